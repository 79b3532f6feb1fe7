//! Finds the key of an object that is named as for kubectl, such as `deployment/web`.

use crate::kubernetes::{CRDS, Layout, NAMESPACES, SERVICES, schema};
use netsy_api::log::Row;
use netsy_backup::history::{ChangeCause, scan_changes};
use netsy_backup::{Result, Timeline};
use std::io;

const CRD_KIND: &str = "CustomResourceDefinition";
const SHORT_NAMES: [(&str, &str); 29] = [
    ("cj", "cronjob"),
    ("cm", "configmap"),
    ("crd", "customresourcedefinition"),
    ("crds", "customresourcedefinition"),
    ("csr", "certificatesigningrequest"),
    ("deploy", "deployment"),
    ("ds", "daemonset"),
    ("ep", "endpoints"),
    ("ev", "event"),
    ("hpa", "horizontalpodautoscaler"),
    ("ing", "ingress"),
    ("ip", "ipaddress"),
    ("limits", "limitrange"),
    ("netpol", "networkpolicy"),
    ("no", "node"),
    ("ns", "namespace"),
    ("pc", "priorityclass"),
    ("pdb", "poddisruptionbudget"),
    ("po", "pod"),
    ("pv", "persistentvolume"),
    ("pvc", "persistentvolumeclaim"),
    ("quota", "resourcequota"),
    ("rc", "replicationcontroller"),
    ("rs", "replicaset"),
    ("sa", "serviceaccount"),
    ("sc", "storageclass"),
    ("sts", "statefulset"),
    ("svc", "service"),
    ("vac", "volumeattributesclass"),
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

/// The plural of a built-in kind in lower case, such as `networkpolicies` or `ingresses`. `endpoints` is already
/// plural.
fn plural(kind: &str) -> String {
    match kind.strip_suffix('y') {
        Some(stem) => format!("{stem}ies"),
        None if kind.ends_with("ss") => format!("{kind}es"),
        None if kind.ends_with('s') => kind.to_owned(),
        None => format!("{kind}s"),
    }
}

/// Parses kubectl's `KIND[.GROUP]/NAME` into the resource as keys spell it, and the name. A custom resource must be
/// written `PLURAL.GROUP/NAME`.
fn parse(word: &[u8]) -> Option<(String, &str)> {
    let (kind, name) = std::str::from_utf8(word).ok()?.split_once('/')?;
    if name.is_empty() || name.contains('/') {
        return None;
    }
    Some((resource_of(kind)?, name))
}

/// How keys spell the resource that kubectl calls `KIND[.GROUP]`.
pub(crate) fn resource_of(kind: &str) -> Option<String> {
    // A built-in group has no dot, like `apps`, or ends with `.k8s.io`. Other groups may reuse a built-in kind's name.
    let kind = kind.to_ascii_lowercase();
    let (kind, group) = kind.split_once('.').unwrap_or((&kind, ""));
    let is_custom_group = group.contains('.') && !group.ends_with(".k8s.io");
    if is_custom_group {
        return Some(format!("{group}/{kind}"));
    }

    let kind = SHORT_NAMES.iter().find(|(short, _)| *short == kind).map_or(kind, |(_, long)| long);
    match built_in_resource(kind) {
        Some(resource) => Some(resource),
        None if group.is_empty() => None,
        // Some custom resources, such as the Gateway API's, also have a group below `k8s.io`.
        None => Some(format!("{group}/{kind}")),
    }
}

/// How keys spell the resource of a built-in kind, which is given in lower case, as singular or plural.
fn built_in_resource(kind: &str) -> Option<String> {
    let mut known_kinds = schema::kinds().chain([CRD_KIND]).map(str::to_ascii_lowercase);
    let singular = known_kinds.find(|known| known == kind || plural(known) == kind)?;

    let resource = plural(&singular);
    let exception = STORED_AS.into_iter().find(|(name, _)| *name == resource);
    Some(exception.map_or(resource, |(_, stored_as)| stored_as.to_owned()))
}

impl Layout {
    /// The key of `KIND/NAME` in a namespace. `None` for a word of another form, and for a namespace or a definition.
    pub fn key_in(&self, namespace: &str, word: &[u8]) -> Option<Vec<u8>> {
        let (resource, name) = parse(word)?;
        if [NAMESPACES, CRDS].contains(&resource.as_str()) {
            return None;
        }
        Some(self.key(&resource, &format!("{namespace}/{name}")))
    }

    /// The key of `KIND/NAME` as a cluster-scoped object, or else in the namespace `default`. `None` if the history has
    /// neither, or if `word` is itself a key of the history, and so is meant literally.
    pub async fn find_key(&self, timeline: &Timeline, word: &[u8]) -> Result<Option<Vec<u8>>> {
        let Some((resource, name)) = parse(word) else { return Ok(None) };
        let cluster_scoped = self.key(&resource, name);
        let in_default = self.key(&resource, &format!("default/{name}"));

        let mut has_literal = false;
        let mut has_cluster_scoped = false;
        let mut has_in_default = false;
        let visit = |key: &[u8], _: &Row, _: ChangeCause<'_>| -> io::Result<()> {
            has_literal |= key == word;
            has_cluster_scoped |= key == cluster_scoped;
            has_in_default |= key == in_default;
            Ok(())
        };
        match scan_changes(timeline, None, visit).await {
            // Damage can end the scan early. That is no error here, as the command's point may lie before the damage.
            Ok(_) | Err(netsy_backup::Error::Unavailable { .. }) => {}
            Err(error) => return Err(error),
        }

        if has_literal {
            return Ok(None);
        }
        if has_cluster_scoped {
            return Ok(Some(cluster_scoped));
        }
        Ok(has_in_default.then_some(in_default))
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

    #[test]
    fn every_short_name_is_of_a_known_kind() {
        for (short, _) in SHORT_NAMES {
            assert!(resource_of(short).is_some(), "{short}");
        }
    }
}
