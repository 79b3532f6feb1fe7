//! Helm's releases. Helm keeps a *record* of each version of a release, and names the release in each of its objects.

use super::selection::Scope;
use super::{CONFIG_MAPS, KeyPath, Layout, SECRETS};

/// A record's name is this, the release's name, `.v` and the version.
const RECORD_PREFIX: &str = "sh.helm.release.v1.";
/// `HELM_DRIVER` chooses one of these.
const RECORD_RESOURCES: [&str; 2] = [SECRETS, CONFIG_MAPS];

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Release {
    /// Where its records are. Its objects may be anywhere.
    pub namespace: String,
    pub name: String,
}

impl Release {
    /// `None` unless the key is that of a record.
    pub(crate) fn of_record(path: KeyPath<'_>) -> Option<Self> {
        if !RECORD_RESOURCES.contains(&path.resource) {
            return None;
        }

        let (name, _version) = path.name.strip_prefix(RECORD_PREFIX)?.rsplit_once(".v")?;
        Some(Self { namespace: path.namespace?.to_owned(), name: name.to_owned() })
    }

    /// The two prefixes, of which one has the release's records.
    pub(crate) fn record_scopes(&self, layout: &Layout) -> [Scope; 2] {
        let start = format!("{}/{RECORD_PREFIX}{}.v", self.namespace, self.name);
        RECORD_RESOURCES.map(|resource| Scope::Prefix(layout.key(resource, &start)))
    }
}
