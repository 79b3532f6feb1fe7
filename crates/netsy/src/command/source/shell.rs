//! Writes a command for the operator to copy. It is printable ASCII, whatever the keys are.

use crate::command::node_client::NodeArgs;
use crate::command::source::SourceArgs;
use netsy_api::ids::Revision;
use netsy_undo::{Inverse, Layout, Revisions, Scope, Subject};

/// One word for a shell. Bytes other than printable ASCII need `$'…'`, which bash, zsh and ksh read.
fn quoted(word: &[u8]) -> String {
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"/.-_:".contains(byte);
    let text = String::from_utf8_lossy(word);
    if !word.is_empty() && word.iter().all(is_plain) {
        return text.into_owned();
    }
    if word.iter().all(|byte| (b' '..=b'~').contains(byte)) {
        return format!("'{}'", text.replace('\'', r"'\''"));
    }
    let mut escaped = String::new();
    for byte in word {
        if is_plain(byte) {
            escaped.push(char::from(*byte));
        } else {
            escaped += &format!("\\{byte:03o}");
        }
    }
    format!("$'{escaped}'")
}

/// With `=`, a value that starts with a dash does not pass for a flag.
fn flag(name: &str, value: &[u8]) -> String {
    format!("{name}={}", quoted(value))
}

/// A kubectl command for the object that has this key.
pub fn kubectl(verb: &str, key: &[u8], layout: &Layout) -> String {
    let arguments: Vec<String> = layout.kubectl_arguments(key).iter().map(|word| quoted(word.as_bytes())).collect();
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

    /// Reverts what the subject's keys went through after one revision and up to another.
    pub fn revert_between(&self, subject: &Subject, to: Revision, until: Revision) -> Option<String> {
        let mut flags = vec![];
        let mut names = vec![];
        for scope in &subject.selection.scopes {
            match scope {
                Scope::Prefix(prefix) => flags.push(flag("--prefix", prefix)),
                Scope::Key(key) => names.push(quoted(key)),
            }
        }
        flags.extend(subject.selection.excluded.iter().map(|prefix| flag("--exclude", prefix)));
        flags.extend(subject.releases.first().map(|release| flag("--namespace", release.namespace.as_bytes())));
        flags.extend(subject.releases.iter().map(|release| flag("--release", release.name.as_bytes())));

        // Beside anything else, `--namespace` only says where that is.
        let has_only_namespaces = flags.is_empty() && names.is_empty() && subject.crds.is_empty();
        for name in &subject.namespaces {
            if has_only_namespaces {
                flags.push(flag("--namespace", name.as_bytes()));
            } else {
                names.push(quoted(format!("namespace/{name}").as_bytes()));
            }
        }
        names.extend(subject.crds.iter().map(|name| quoted(format!("crd/{name}").as_bytes())));

        if !names.is_empty() {
            flags.push(format!("-- {}", names.join(" ")));
        }
        self.command(&format!("revert --to={to} --until={until}"), subject.named_scopes().first()?, flags.join(" "))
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
    fn a_shell_reads_back_every_quoted_word() {
        let mut words: Vec<Vec<u8>> = vec![vec![], b"$(echo a) `echo b` {c,d} $HOME".to_vec()];
        for byte in 1..=u8::MAX {
            words.extend([vec![byte], vec![b'\'', byte, b'7', b'\\'], vec![0xff, byte, b'7', b'\n']]);
        }
        let line = words.iter().map(|word| quoted(word)).collect::<Vec<String>>().join(" ");
        assert!(line.bytes().all(|byte| (b' '..=b'~').contains(&byte)));
        let script = format!("printf '%s\\0' {line}");
        let output = std::process::Command::new("bash").env("LC_ALL", "C").arg("-c").arg(script).output().unwrap();
        words.push(vec![]);
        assert_eq!(output.stdout, words.join(&0_u8));
    }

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
