//! Turns keys, prefixes and Kubernetes' names on the command line into the keys that they select.

use crate::command::output::text;
use crate::command::progress;
use crate::logs;
use anyhow::{bail, ensure};
use clap::Args;
use netsy_backup::Timeline;
use netsy_undo::{Layout, Scope, Selection, Subject};
use std::ffi::OsString;

#[derive(Args)]
pub struct SubjectArgs {
    /// A Kubernetes namespace with its objects, or the namespace of each KIND/NAME.
    #[arg(long, short, value_name = "NAME")]
    namespace: Vec<String>,
    /// The --etcd-prefix of Kubernetes' API server.
    #[arg(long, value_name = "PREFIX", default_value = Layout::DEFAULT_PREFIX)]
    pub etcd_prefix: String,
}

impl SubjectArgs {
    pub fn has_namespace(&self) -> bool {
        !self.namespace.is_empty()
    }

    pub fn namespaces(&self) -> &[String] {
        &self.namespace
    }

    /// The subject, with each `KIND/NAME` replaced by its key. Without a namespace, a key that is spelled that way comes first.
    pub async fn resolve(&self, timeline: &Timeline, selection: Selection) -> anyhow::Result<Subject> {
        let layout = Layout::new(&self.etcd_prefix);
        for name in &self.namespace {
            ensure!(!name.is_empty() && !name.contains('/'), "--namespace {name:?} is not a name: write one like shop");
        }

        let mut subject = Subject::new(Selection { scopes: vec![], excluded: selection.excluded }, layout.clone());
        let mut namespace_qualifies_key = false;
        for scope in selection.scopes {
            let Scope::Key(word) = &scope else {
                subject.selection.scopes.push(scope);
                continue;
            };

            let keys: Vec<Vec<u8>> = self.namespace.iter().filter_map(|name| layout.key_in(name, word)).collect();
            match &keys[..] {
                [] => match layout.find_key(timeline, word).await? {
                    Some(key) => {
                        progress::clear();
                        logs::on_stderr(&format!("{} is the key {}", text(word), text(&key)));
                        subject.add(Scope::Key(key));
                    }
                    None => subject.selection.scopes.push(scope),
                },
                [key] => subject.selection.scopes.push(Scope::Key(key.clone())),
                _ => bail!("{} may be in any of several namespaces: pass --namespace once", text(word)),
            }
            namespace_qualifies_key |= !keys.is_empty();
        }

        if !namespace_qualifies_key {
            subject.namespaces.extend(self.namespace.iter().cloned());
        }
        Ok(subject)
    }

    /// For a command that only reads, and takes at most one key or prefix. With none, every key is selected.
    pub async fn resolve_one(
        &self,
        timeline: &Timeline,
        key: Option<&OsString>,
        prefix: Option<&OsString>,
    ) -> anyhow::Result<Subject> {
        let bytes = |word: &OsString| word.as_encoded_bytes().to_vec();
        let mut scope = key.map(bytes).map(Scope::Key).or(prefix.map(bytes).map(Scope::Prefix));
        if self.namespace.is_empty() {
            scope.get_or_insert(Scope::Prefix(vec![]));
        }

        let subject = self.resolve(timeline, Selection { scopes: Vec::from_iter(scope), excluded: vec![] }).await?;
        let selects_whole_namespace = !self.namespace.is_empty() && subject.only_key().is_none();
        if let Some(key) = key
            && selects_whole_namespace
        {
            bail!(
                "{} names no object in a namespace: write it like deployment/web or dbs.example.com/main, or leave out \
                 --namespace",
                text(key.as_encoded_bytes())
            );
        }
        Ok(subject)
    }
}

/// For a sentence.
pub fn name(subject: &Subject) -> String {
    let scopes = subject.selection.scopes.iter().map(|scope| match scope {
        Scope::Prefix(prefix) => format!("the prefix {}", text(prefix)),
        Scope::Key(key) => text(key),
    });
    let namespaces = subject.namespaces.iter().map(|name| format!("the namespace {}", text(name.as_bytes())));
    let crds = subject.crds.iter().map(|name| format!("the definition {}", text(name.as_bytes())));
    let releases = subject.releases.iter().map(|own| format!("the Helm release {}", text(own.name.as_bytes())));
    scopes.chain(namespaces).chain(crds).chain(releases).collect::<Vec<_>>().join(", ")
}
