//! Writes a command for the operator to copy. It is printable ASCII, whatever the keys are.

use crate::command::node_client::NodeArgs;
use crate::command::source::SourceArgs;
use crate::command::terminal::quoted;
use netsy_api::ids::Revision;
use netsy_undo::{Inverse, Layout, Revisions, Scope, Subject};

/// With `=`, a value that starts with a dash does not pass for a flag.
fn flag(name: &str, value: &[u8]) -> String {
    format!("{name}={}", quoted(value))
}

/// A kubectl command for the object that has this key.
pub fn kubectl(verb: &str, key: &[u8], layout: &Layout) -> String {
    let arguments: Vec<String> = layout.kubectl_arguments(key).iter().map(quoted).collect();
    format!("kubectl {verb} {}", arguments.join(" "))
}

/// Writes commands for one cluster. Each is `None` if its scope has a zero byte, which no argument can have.
pub struct Commands {
    /// The flags that name the same bucket and nodes. They have no password.
    source_flags: String,
    etcd_prefix: String,
}

impl Commands {
    pub fn new(source: &SourceArgs, etcd_prefix: &str) -> Self {
        Self::for_node(source, &source.node, etcd_prefix)
    }

    /// The commands read the bucket that the node reports.
    pub fn for_own_bucket(node: &NodeArgs, etcd_prefix: &str) -> Self {
        Self { source_flags: node.as_options(), etcd_prefix: etcd_prefix.to_owned() }
    }

    pub(super) fn for_node(source: &SourceArgs, node: &NodeArgs, etcd_prefix: &str) -> Self {
        let node = node.as_options();
        let source_flags = match source.given_flag() {
            Some((name, value)) => format!("{} {node}", flag(name, value.as_encoded_bytes())),
            None => node,
        };
        Self { source_flags, etcd_prefix: etcd_prefix.to_owned() }
    }

    pub fn revert(&self, scope: &Scope, to: Revision) -> Option<String> {
        self.command(&format!("revert --to={to}"), scope, select(scope))
    }

    pub fn undelete(&self, scope: &Scope, to: Revision) -> Option<String> {
        self.command(&format!("undelete --to={to}"), scope, self.select_with_objects(scope))
    }

    /// Undoes the scope's part of a deletion.
    pub fn undo(&self, scope: &Scope, revisions: Revisions) -> Option<String> {
        self.command(&format!("undelete --range={revisions}"), scope, self.select_with_objects(scope))
    }

    /// Undoes one change of a key.
    pub fn inverse(&self, key: &[u8], inverse: Inverse) -> Option<String> {
        let scope = Scope::Key(key.to_vec());
        match inverse {
            Inverse::Revert(to) => self.revert(&scope, to),
            Inverse::Undelete(to) => self.undelete(&scope, to),
        }
    }

    /// Reverts the subject's keys that were written in these ascending revisions. `None` also without any.
    pub fn revert_writes(&self, subject: &Subject, writes: &[Revisions]) -> Option<String> {
        let to = writes.first()?.first.0 - 1;
        let ranges = writes.iter().map(Revisions::to_string).collect::<Vec<_>>().join(",");

        let mut flags = vec![];
        let mut names = vec![];
        for scope in &subject.selection.scopes {
            match scope {
                Scope::Prefix(prefix) => flags.push(flag("--prefix", prefix)),
                Scope::Key(key) => names.push(quoted(key)),
            }
        }
        flags.extend(subject.releases.first().map(|release| flag("--namespace", release.namespace.as_bytes())));
        flags.extend(subject.releases.iter().map(|release| flag("--release", release.name.as_bytes())));

        // Beside anything else, `--namespace` only says where that is.
        let has_only_namespaces = flags.is_empty() && names.is_empty() && subject.crds.is_empty();
        for name in &subject.namespaces {
            if has_only_namespaces {
                flags.push(flag("--namespace", name.as_bytes()));
            } else {
                names.push(quoted(format!("namespace/{name}")));
            }
        }
        names.extend(subject.crds.iter().map(|name| quoted(format!("crd/{name}"))));

        if !names.is_empty() {
            flags.push(format!("-- {}", names.join(" ")));
        }
        let start = format!("revert --to={to} --changed-in={ranges}");
        // Only builds the command line. `None` if the first scope has a zero byte, which no argument can hold.
        self.command(&start, subject.named_scopes().first()?, flags.join(" "))
    }

    /// Prints a Kubernetes object as it was at a revision.
    pub fn get_manifest(&self, key: &[u8], at: Revision) -> Option<String> {
        let scope = Scope::Key(key.to_vec());
        self.command(&format!("get --at={at} -o yaml"), &scope, select(&scope))
    }

    /// The key of a namespace or CRD also selects its objects.
    fn select_with_objects(&self, scope: &Scope) -> String {
        let subject = Subject::of_scope(scope, Layout::new(&self.etcd_prefix));
        match (subject.namespaces.first(), subject.crds.first()) {
            (Some(name), _) => flag("--namespace", name.as_bytes()),
            (_, Some(name)) => flag("--crd", name.as_bytes()),
            (None, None) => select(scope),
        }
    }

    fn command(&self, start: &str, scope: &Scope, selection: String) -> Option<String> {
        if scope.bytes().contains(&0) {
            return None;
        }

        let mut words: Vec<String> = vec![format!("netsy {start}"), self.source_flags.clone()];
        if self.etcd_prefix != Layout::DEFAULT_PREFIX {
            words.push(flag("--etcd-prefix", self.etcd_prefix.as_bytes()));
        }
        words.push(selection);
        Some(words.join(" "))
    }
}

fn select(scope: &Scope) -> String {
    match scope {
        Scope::Prefix(prefix) => flag("--prefix", prefix),
        Scope::Key(key) => format!("-- {}", quoted(key)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_key_passes_for_a_flag_or_is_cut_short() {
        let commands = Commands { source_flags: "--bucket=b".to_owned(), etcd_prefix: "/k".to_owned() };
        let revert = |scope: Scope| commands.revert(&scope, Revision(7));
        let start = "netsy revert --to=7 --bucket=b --etcd-prefix=/k";
        assert_eq!(revert(Scope::Key(b"--yes".to_vec())), Some(format!("{start} -- --yes")));
        assert_eq!(revert(Scope::Prefix(vec![])), Some(format!("{start} --prefix=''")));
        assert_eq!(revert(Scope::Prefix(b"a\0b".to_vec())), None);
    }
}
