//! Divides a plan into commits. Most plans are one commit, so that no controller sees a part of them.
//!
//! A controller's create fails if the key exists, and most confirm against the API server before they delete. Only those
//! that act on old knowledge need a [`Stage`] of its own.

use super::kubernetes::{CLAIMS, CRDS, KeyPath, Layout, NAMESPACES, Object, PODS, SLICES, is_encrypted};
use super::owners::without_owners;
use super::plan::{Action, Step};
use crate::Values;
use netsy_api::plan;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;

/// An upper bound on a write's encoded size, excluding key and value.
const WRITE_FRAME_BYTES: usize = 48;
const PASSIVE: [&str; 4] = ["configmaps", "secrets", CLAIMS, "persistentvolumes"];
const ROOT_CA: (&str, &str) = ("configmaps", "kube-root-ca.crt");
/// Their owners' controllers create them again, and nothing is lost.
const REPLACEABLE: [&str; 3] = ["replicasets", "controllerrevisions", SLICES];

/// How to write a plan.
#[derive(Debug, Default)]
pub struct Commits {
    pub commits: Vec<Commit>,
    /// The plan is too large for one request.
    pub is_split: bool,
    /// The steps that write Kubernetes' objects, in ascending order.
    pub objects: Vec<usize>,
    /// Those among them that a controller derives from others, and replaces when it likes.
    pub derived: Vec<usize>,
    /// The steps that are first written [`without_owners`], each with the steps of its owners.
    pub detached: BTreeMap<usize, Vec<usize>>,
    pub has_encrypted: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub struct Commit {
    /// Kubernetes needs a moment to observe the previous commit.
    pub needs_pause: bool,
    /// The indexes of its steps. Where a server takes only single writes, each group must follow the one before.
    pub groups: Vec<Vec<usize>>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    /// An API server does not serve a new definition at once, and the controller of a terminating namespace may be in a
    /// pass that deletes whole collections. A deleted namespace comes with its objects: alone, it would get new ones.
    Containers,
    Objects,
    /// If the garbage collector meets an object before its owner, it examines that owner, and deletes it if it remembers
    /// the owner's own owner as absent. So such an object follows later if its controller can replace it meanwhile, and is
    /// otherwise [detached](Commits::detached).
    Dependents,
    /// The same for Pods, which may be dependents of those. An encrypted Pod does not show its owner.
    Pods,
}

/// The order within a commit.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Group {
    Containers,
    /// The token controller deletes a Secret whose account is missing.
    Accounts,
    /// A controller would create these again, empty.
    Passive,
    Others,
}

/// `values` must be those of the steps' plan.
pub fn commits(steps: &[Step], values: &Values, layout: &Layout) -> io::Result<Commits> {
    let mut items = Vec::with_capacity(steps.len());
    for step in steps {
        let value = step.wanted.map(|wanted| values.get(&wanted)).transpose()?.unwrap_or_default();
        items.push(Item::new(&step.key, &value, step.action(), layout));
    }
    Ok(divide(&items, Size { writes: plan::WRITES_MAX, bytes: plan::BYTES_MAX }))
}

struct Item<'a> {
    /// `None` unless it writes a Kubernetes object.
    path: Option<KeyPath<'a>>,
    /// A namespace belongs to itself.
    namespace: Option<&'a str>,
    action: Action,
    bytes: usize,
    /// `None` also for an encrypted one.
    object: Option<Box<Object>>,
    is_detachable: bool,
}

impl<'a> Item<'a> {
    fn new(key: &'a [u8], value: &[u8], action: Action, layout: &Layout) -> Self {
        let object = Object::of(value).map(Box::new);
        let namespace = layout.namespace(key);
        let path = layout.path(key).filter(|_| object.is_some() || is_encrypted(value));
        let has_owners = object.as_ref().is_some_and(|object| !object.owners.is_empty());
        let is_detachable = action == Action::Create && has_owners && without_owners(value).is_some();
        Self { path, namespace, action, bytes: WRITE_FRAME_BYTES + key.len() + value.len(), object, is_detachable }
    }

    fn resource(&self) -> &str {
        self.path.map_or("", |path| path.resource)
    }

    fn owner_uids(&self) -> impl Iterator<Item = &str> {
        self.object.iter().flat_map(|object| &object.owners).map(|owner| owner.uid.as_str())
    }

    fn group(&self) -> Group {
        match self.resource() {
            CRDS | NAMESPACES => Group::Containers,
            "serviceaccounts" => Group::Accounts,
            resource if PASSIVE.contains(&resource) => Group::Passive,
            _ => Group::Others,
        }
    }

    /// Whether Kubernetes creates it in every active namespace.
    fn is_automatic(&self) -> bool {
        self.path.is_some_and(|path| [("serviceaccounts", "default"), ROOT_CA].contains(&(path.resource, path.name)))
    }

    fn is_derived(&self) -> bool {
        let name = self.path.map_or("", |path| path.name);
        let is_replaced_pod = self.resource() == PODS && self.object.as_ref().is_none_or(|pod| pod.has_controller);
        is_replaced_pod
            || [SLICES, "services/endpoints"].contains(&self.resource())
            || (self.resource(), name) == ROOT_CA
    }
}

#[derive(Clone, Copy, Default)]
struct Size {
    writes: usize,
    bytes: usize,
}

fn divide(items: &[Item<'_>], size_max: Size) -> Commits {
    let created = items.iter().enumerate().filter(|(_, item)| item.action == Action::Create);
    let created: HashMap<&str, usize> =
        created.filter_map(|(index, item)| Some((item.object.as_ref()?.uid.as_str(), index))).collect();
    let owners = |index: usize| items[index].owner_uids().filter_map(|uid| created.get(uid).copied());
    let is_revived = |item: &&Item<'_>| (item.resource(), item.action) == (NAMESPACES, Action::Update);
    let revived: BTreeSet<Option<&str>> = items.iter().filter(is_revived).map(|item| item.namespace).collect();
    let mut result = Commits::default();
    let mut stages: BTreeMap<Stage, BTreeMap<Option<&str>, Vec<usize>>> = BTreeMap::new();
    for (index, item) in items.iter().enumerate() {
        let ends_chain = owners(index).any(|owner| owners(owner).next().is_some());
        let stage = match (item.resource(), item.action) {
            (CRDS, _) | (NAMESPACES, Action::Update) => Stage::Containers,
            _ if item.is_automatic() && revived.contains(&item.namespace) => Stage::Containers,
            (PODS, Action::Create) if item.object.is_none() || ends_chain => Stage::Pods,
            (resource, Action::Create) if ends_chain && REPLACEABLE.contains(&resource) => Stage::Dependents,
            _ => Stage::Objects,
        };
        stages.entry(stage).or_default().entry(item.namespace).or_default().push(index);
        if ends_chain && item.is_detachable && stage == Stage::Objects {
            result.detached.insert(index, owners(index).collect());
        }
        if item.path.is_some() {
            result.objects.push(index);
            result.derived.extend((item.is_derived() || stage == Stage::Dependents).then_some(index));
            result.has_encrypted |= item.object.is_none();
        }
    }
    for namespaces in stages.into_values() {
        let parts = pack(items, namespaces.into_values(), size_max);
        result.is_split |= parts.len() > 1;
        let numbered =
            parts.iter().enumerate().flat_map(|(number, part)| part.iter().map(move |index| (*index, number)));
        let part_of: BTreeMap<usize, usize> = numbered.collect();
        for (index, number) in &part_of {
            // The garbage collector would delete it before its owner's part arrives.
            if items[*index].is_detachable && owners(*index).any(|owner| part_of.get(&owner) > Some(number)) {
                result.detached.insert(*index, owners(*index).collect());
            }
        }
        for (number, part) in parts.into_iter().enumerate() {
            let mut groups: BTreeMap<Group, Vec<usize>> = BTreeMap::new();
            part.into_iter().for_each(|index| groups.entry(items[index].group()).or_default().push(index));
            let needs_pause = number == 0 && !result.commits.is_empty();
            result.commits.push(Commit { needs_pause, groups: groups.into_values().collect() });
        }
    }
    result
}

/// Fills commits with whole namespaces. Only one that is too large by itself is cut, with its passive objects first.
fn pack(items: &[Item<'_>], namespaces: impl Iterator<Item = Vec<usize>>, size_max: Size) -> Vec<Vec<usize>> {
    let mut parts = vec![];
    let mut part = vec![];
    let mut used = Size::default();
    for mut namespace in namespaces {
        namespace.sort_by_key(|index| items[*index].group());
        let whole = Size { writes: namespace.len(), bytes: namespace.iter().map(|index| items[*index].bytes).sum() };
        for (at, index) in namespace.into_iter().enumerate() {
            let own = Size { writes: 1, bytes: items[index].bytes };
            let needed = if at == 0 { whole } else { own };
            let fits = used.writes + needed.writes <= size_max.writes && used.bytes + needed.bytes <= size_max.bytes;
            if !fits && !part.is_empty() {
                parts.push(std::mem::take(&mut part));
                used = Size::default();
            }
            part.push(index);
            used = Size { writes: used.writes + 1, bytes: used.bytes + own.bytes };
        }
    }
    parts.push(part);
    parts
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn object(uid: &str, owners: &[&str]) -> String {
        let owners: Vec<_> = owners.iter().map(|uid| json!({ "uid": uid, "name": uid })).collect();
        json!({ "apiVersion": "v1", "kind": "K", "metadata": { "uid": uid, "ownerReferences": owners } }).to_string()
    }

    fn divided(writes: &[(&str, String)], writes_max: usize) -> Commits {
        let layout = Layout::new("/");
        let items: Vec<Item<'_>> = writes
            .iter()
            .map(|(key, value)| Item::new(key.as_bytes(), value.as_bytes(), Action::Create, &layout))
            .collect();
        divide(&items, Size { writes: writes_max, bytes: 1 << 20 })
    }

    fn listed(commits: &Commits) -> Vec<(bool, Vec<usize>)> {
        commits.commits.iter().map(|commit| (commit.needs_pause, commit.groups.concat())).collect()
    }

    #[test]
    fn a_namespace_is_one_commit_after_its_definitions() {
        let writes = [
            ("/statefulsets/n/pg", object("pg", &[])),
            ("/controllerrevisions/n/pg-1", object("1", &["pg"])),
            ("/persistentvolumeclaims/n/data-pg-0", object("0", &["pg"])),
            ("/serviceaccounts/n/default", "k8s:enc:x".to_owned()),
            ("/namespaces/n", object("n", &[])),
            ("/apiextensions.k8s.io/customresourcedefinitions/c", object("c", &[])),
        ];
        assert_eq!(listed(&divided(&writes[..5], 9)), [(false, vec![4, 3, 2, 0, 1])]);
        assert_eq!(listed(&divided(&writes, 9)), [(false, vec![5]), (true, vec![4, 3, 2, 0, 1])]);
    }

    #[test]
    fn a_terminating_namespace_comes_first_with_what_kubernetes_would_create_in_it() {
        let layout = Layout::new("/");
        let items = [
            ("/namespaces/n", Action::Update),
            ("/serviceaccounts/n/app", Action::Create),
            ("/serviceaccounts/n/default", Action::Create),
            ("/serviceaccounts/other/default", Action::Create),
        ];
        let items = items.map(|(key, action)| Item::new(key.as_bytes(), b"k8s:enc:x", action, &layout));
        let commits = divide(&items, Size { writes: 9, bytes: 1 << 20 });
        assert_eq!(listed(&commits), [(false, vec![0, 2]), (true, vec![1, 3])]);
    }

    #[test]
    fn the_end_of_a_chain_of_owners_comes_later_or_without_its_owner() {
        let commits = divided(
            &[
                ("/example.com/dbs/n/db", object("db", &[])),
                ("/statefulsets/n/pg", object("pg", &["db"])),
                ("/controllerrevisions/n/pg-1", object("1", &["pg"])),
                ("/persistentvolumeclaims/n/data-pg-0", object("0", &["pg"])),
                ("/pods/n/pg-0", "k8s:enc:x".to_owned()),
            ],
            9,
        );
        assert_eq!(listed(&commits), [(false, vec![3, 0, 1]), (true, vec![2]), (true, vec![4])]);
        assert_eq!(
            (commits.derived, commits.detached, commits.is_split),
            (vec![2, 4], BTreeMap::from([(3, vec![1])]), false)
        );
    }

    #[test]
    fn no_part_of_a_cut_namespace_names_an_owner_in_a_later_part() {
        let writes = [
            ("/persistentvolumeclaims/n/data-pg-0", object("0", &["pg"])),
            ("/secrets/n/s", object("s", &[])),
            ("/statefulsets/n/pg", object("pg", &[])),
        ];
        for writes_max in 1..=3 {
            let expected = BTreeMap::from_iter((writes_max < 3).then(|| (0, vec![2])));
            assert_eq!(divided(&writes, writes_max).detached, expected, "{writes_max}");
        }
    }

    #[test]
    fn a_large_plan_is_split_between_namespaces() {
        let keys =
            ["/jobs/a/1", "/jobs/b/1", "/jobs/b/2", "/jobs/c/1", "/namespaces/a", "/namespaces/b", "/secrets/b/s"];
        let writes = keys.map(|key| (key, object(key, &[])));
        let commits = divided(&writes, 5);
        assert!(commits.is_split);
        assert_eq!(listed(&commits), [(false, vec![4, 0]), (false, vec![5, 6, 1, 2, 3])]);
        assert_eq!(listed(&divided(&writes, 3)), [(false, vec![4, 0]), (false, vec![5, 6, 1]), (false, vec![2, 3])]);
    }
}
