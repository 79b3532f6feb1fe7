//! Finds the key of an object that is named as for kubectl, such as `deployment/web`.

use super::kubernetes::{CRDS, Layout, NAMESPACES, SERVICES};
use super::schema;
use crate::history::{Cause, scan_changes};
use crate::{Result, Timeline};
use netsy_api::log::Row;
use std::io;

const CRD_KIND: &str = "CustomResourceDefinition";
const SHORT_NAMES: [(&str, &str); 21] = [
    ("cj", "cronjob"),
    ("cm", "configmap"),
    ("crd", "customresourcedefinition"),
    ("crds", "customresourcedefinition"),
    ("deploy", "deployment"),
    ("ds", "daemonset"),
    ("ep", "endpoints"),
    ("hpa", "horizontalpodautoscaler"),
    ("ing", "ingress"),
    ("netpol", "networkpolicy"),
    ("ns", "namespace"),
    ("pdb", "poddisruptionbudget"),
    ("po", "pod"),
    ("pv", "persistentvolume"),
    ("pvc", "persistentvolumeclaim"),
    ("quota", "resourcequota"),
    ("rs", "replicaset"),
    ("sa", "serviceaccount"),
    ("sc", "storageclass"),
    ("sts", "statefulset"),
    ("svc", "service"),
];
/// The resources whose keys do not have their plural.
const STORED_AS: [(&str, &str); 6] = [
    ("customresourcedefinitions", CRDS),
    ("endpoints", "services/endpoints"),
    ("ingresses", "ingress"),
    ("nodes", "minions"),
    ("replicationcontrollers", "controllers"),
    ("services", SERVICES),
];

fn plural(kind: &str) -> String {
    match kind.strip_suffix('y') {
        Some(stem) => format!("{stem}ies"),
        None if kind.ends_with("ss") => format!("{kind}es"),
        None if kind.ends_with('s') => kind.to_owned(),
        None => format!("{kind}s"),
    }
}

/// The resource in an object's key, and its name. A custom resource is `PLURAL.GROUP/NAME`.
fn parse(word: &[u8]) -> Option<(String, &str)> {
    let (kind, name) = std::str::from_utf8(word).ok()?.split_once('/')?;
    if name.is_empty() || name.contains('/') {
        return None;
    }
    let kind = kind.to_ascii_lowercase();
    let (kind, group) = kind.split_once('.').unwrap_or((&kind, ""));
    if group.contains('.') && !group.ends_with(".k8s.io") {
        return Some((format!("{group}/{kind}"), name));
    }
    let kind = SHORT_NAMES.iter().find(|(short, _)| *short == kind).map_or(kind, |(_, long)| long);
    let known = schema::kinds().chain([CRD_KIND]).map(str::to_ascii_lowercase);
    let resource = match known.map(|known| (plural(&known), known)).find(|names| names.0 == kind || names.1 == kind) {
        Some((plural, _)) => STORED_AS.iter().find(|own| own.0 == plural).map_or(plural, |own| own.1.to_owned()),
        None if group.is_empty() => return None,
        None => format!("{group}/{kind}"),
    };
    Some((resource, name))
}

impl Layout {
    /// The key of `KIND/NAME` in a namespace. `None` for a word of another form, and for a namespace or a definition.
    pub fn key_in(&self, namespace: &str, word: &[u8]) -> Option<Vec<u8>> {
        let (resource, name) = parse(word).filter(|(resource, _)| ![NAMESPACES, CRDS].contains(&resource.as_str()))?;
        Some(self.key(&resource, &format!("{namespace}/{name}")))
    }

    /// The key of `KIND/NAME` outside the namespaces or in `default`. `None` if the history has neither, or has a key that is
    /// spelled like the word.
    pub async fn find_key(&self, timeline: &Timeline, word: &[u8]) -> Result<Option<Vec<u8>>> {
        let Some((resource, name)) = parse(word) else { return Ok(None) };
        let keys = [word.to_vec(), self.key(&resource, name), self.key(&resource, &format!("default/{name}"))];
        let mut first = keys.len();
        let visit = |key: &[u8], _: &Row, _: Cause<'_>| -> io::Result<()> {
            first = keys[..first].iter().position(|own| own == key).unwrap_or(first);
            Ok(())
        };
        match scan_changes(timeline, None, visit).await {
            // The command's own point may lie before the damage.
            Ok(_) | Err(crate::Error::Unavailable { .. }) => Ok(keys.get(first).filter(|_| first > 0).cloned()),
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kubectls_names_lead_to_their_keys() {
        let key =
            |word: &str| Layout::new("/r").key_in("n", word.as_bytes()).map(|key| String::from_utf8(key).unwrap());
        for (word, resource) in [
            ("deployment/a", "deployments"),
            ("Deployments.apps/a", "deployments"),
            ("svc/a", "services/specs"),
            ("ingress.networking.k8s.io/a", "ingress"),
            ("networkpolicies/a", "networkpolicies"),
            ("services.example.com/a", "example.com/services"),
            ("gateways.gateway.networking.k8s.io/a", "gateway.networking.k8s.io/gateways"),
        ] {
            assert_eq!(key(word), Some(format!("/r/{resource}/n/a")), "{word}");
        }
        assert_eq!(["app/a", "/pods/a", "pods/a/b", "pods/", "ns/a"].map(key), [const { None }; 5]);
    }
}
