//! Divides a plan into commits. Most plans are one commit, so that no controller sees a part of them.
//!
//! A controller's create fails if the key exists, and most confirm against the API server before they delete. Only
//! the controllers that act on stale caches make a separate [`Stage`] necessary.

use super::{Action, Step};
use crate::kubernetes::controllers::{FIXTURES, ROLLOUT_HISTORY, is_derived};
use crate::kubernetes::object::Object;
use crate::kubernetes::{CLAIMS, CRDS, KeyPath, Layout, NAMESPACES, PODS, VOLUMES, has_kubernetes_prefix};
use netsy_api::plan;
use netsy_backup::Values;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;

/// An upper bound on a write's encoded size, excluding key and value.
const WRITE_FRAME_BYTES: usize = 48;
const PASSIVE: [&str; 4] = ["configmaps", "secrets", CLAIMS, VOLUMES];

/// How to write a plan.
#[derive(Debug, Default)]
pub struct Commits {
    pub commits: Vec<Commit>,
    /// The plan is too large for one request.
    pub is_split: bool,
    /// The steps that write Kubernetes' objects, in ascending order.
    pub objects: Vec<usize>,
    /// The steps among `objects` whose object a controller derives from other objects, and may replace at any time.
    pub derived: Vec<usize>,
    /// The steps that are first written without their owner references, each with the steps of its owners.
    pub detached: BTreeMap<usize, Vec<usize>>,
    pub has_encrypted: bool,
    /// What all the commits together cost of the database's quota.
    pub quota_bytes: u64,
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
    /// If the garbage collector meets an object before its owner, it examines that owner, and deletes it if it
    /// remembers the owner's own owner as absent. So such an object follows later if its controller can replace it
    /// meanwhile, and is otherwise [detached](Commits::detached).
    Dependents,
    /// Pods with the same risk, whose owners may be among the `Dependents`. An encrypted Pod does not show its owner.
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

/// Divides a plan's steps into commits. `values` must belong to the same plan.
pub fn commits(steps: &[Step], values: &Values, layout: &Layout) -> io::Result<Commits> {
    let mut items = Vec::with_capacity(steps.len());
    let mut quota_bytes = 0;
    for step in steps {
        let value = match &step.wanted {
            Some(wanted) => values.get(wanted)?,
            None => vec![],
        };
        if step.wanted.is_some() {
            quota_bytes += plan::put_quota_bytes(step.key.len() + value.len());
        }
        let action = if step.is_replacement() { Action::Create } else { step.action() };
        items.push(Item::new(&step.key, &value, action, layout));
    }

    let commits = divide(&items, Size { writes: plan::WRITES_MAX, bytes: plan::BYTES_MAX });
    Ok(Commits { quota_bytes, ..commits })
}

/// What decides the commit of one step.
struct Item<'a> {
    /// `None` unless the step writes a Kubernetes object.
    path: Option<KeyPath<'a>>,
    /// A namespace belongs to itself.
    namespace: Option<&'a str>,
    action: Action,
    bytes: usize,
    /// `None` also for an encrypted object.
    object: Option<Box<Object>>,
    /// The object can be created without its owner references, and get them back later.
    is_detachable: bool,
    /// See [`is_derived`].
    is_derived: bool,
}

impl<'a> Item<'a> {
    fn new(key: &'a [u8], value: &[u8], action: Action, layout: &Layout) -> Self {
        let object = Object::of(value).map(Box::new);
        let namespace = layout.namespace(key);
        let is_kubernetes_value = object.is_some() || has_kubernetes_prefix(value);
        let path = if is_kubernetes_value { layout.path(key) } else { None };

        let has_owners = object.as_ref().is_some_and(|object| !object.owners.is_empty());
        let is_detachable = action == Action::Create && has_owners;

        let is_derived = path.is_some_and(|path| is_derived(path, value, object.as_deref()));

        let bytes = WRITE_FRAME_BYTES + key.len() + value.len();
        Self { path, namespace, action, bytes, object, is_detachable, is_derived }
    }

    fn resource(&self) -> &str {
        self.path.map_or("", |path| path.resource)
    }

    fn owner_uids(&self) -> impl Iterator<Item = &str> {
        let owners = self.object.iter().flat_map(|object| &object.owners);
        owners.map(|owner| owner.uid.as_str())
    }

    /// The item's place within its commit. Objects that others need come first, before a controller can miss them.
    fn group(&self) -> Group {
        match self.resource() {
            CRDS | NAMESPACES => Group::Containers,
            "serviceaccounts" => Group::Accounts,
            resource if PASSIVE.contains(&resource) => Group::Passive,
            _ => Group::Others,
        }
    }

    /// Whether Kubernetes creates this object in every active namespace.
    fn is_automatic(&self) -> bool {
        self.path.is_some_and(|path| FIXTURES.contains(&(path.resource, path.name)))
    }

    /// Whether the step overwrites an existing namespace, which is how a plan revives a terminating namespace.
    fn revives_namespace(&self) -> bool {
        self.resource() == NAMESPACES && self.action == Action::Update
    }

    /// Chooses when the item is committed. `ends_chain`: the plan creates both its owner and that owner's owner.
    fn stage(&self, ends_chain: bool, revived_namespaces: &BTreeSet<Option<&str>>) -> Stage {
        // Kubernetes must observe a CRD or a revived namespace before their objects arrive. But it would create its own
        // default account and root CA in that namespace meanwhile, so those two cannot wait.
        let would_be_replaced = self.is_automatic() && revived_namespaces.contains(&self.namespace);
        if self.resource() == CRDS || self.revives_namespace() || would_be_replaced {
            return Stage::Containers;
        }

        // If the garbage collector sees the end of a chain first, it may delete the middle. So the end comes later,
        // provided that nothing is lost if its controller replaces it meanwhile. Encryption hides a Pod's owners.
        let has_hidden_owners = self.object.is_none();
        match (self.resource(), self.action) {
            (PODS, Action::Create) if ends_chain || has_hidden_owners => Stage::Pods,
            (resource, Action::Create) if ends_chain && ROLLOUT_HISTORY.contains(&resource) => Stage::Dependents,
            _ => Stage::Objects,
        }
    }
}

#[derive(Clone, Copy, Default)]
struct Size {
    writes: usize,
    bytes: usize,
}

/// Divides the items into stages that Kubernetes must observe in order, and each stage into commits within `size_max`.
fn divide(items: &[Item<'_>], size_max: Size) -> Commits {
    let owners = created_owners(items);
    let revivals = items.iter().filter(|item| item.revives_namespace());
    let revived_namespaces: BTreeSet<Option<&str>> = revivals.map(|item| item.namespace).collect();

    let mut result = Commits::default();
    let mut stages: BTreeMap<Stage, BTreeMap<Option<&str>, Vec<usize>>> = BTreeMap::new();
    for (index, item) in items.iter().enumerate() {
        // In a chain, the plan creates both the item's owner and that owner's owner.
        let ends_chain = owners[index].iter().any(|owner| !owners[*owner].is_empty());
        let stage = item.stage(ends_chain, &revived_namespaces);
        let namespaces = stages.entry(stage).or_default();
        namespaces.entry(item.namespace).or_default().push(index);

        // If Kubernetes' garbage collector sees the end of a chain first, it may delete the middle. An end that cannot
        // wait for a later stage is therefore detached: first written without its owner references.
        if ends_chain && item.is_detachable && stage == Stage::Objects {
            result.detached.insert(index, owners[index].clone());
        }

        let is_kubernetes_object = item.path.is_some();
        if is_kubernetes_object {
            result.objects.push(index);
            result.has_encrypted |= item.object.is_none();
            let controller_may_replace_it = item.is_derived || stage == Stage::Dependents;
            if controller_may_replace_it {
                result.derived.push(index);
            }
        }
    }

    for namespaces in stages.into_values() {
        let parts = pack(items, namespaces.into_values(), size_max);
        result.detach_from_later_owners(items, &owners, &parts);
        result.add_stage(items, parts);
    }
    result
}

/// For each item, the indexes of the items that create its owners. An encrypted object shows no UID or owners.
fn created_owners(items: &[Item<'_>]) -> Vec<Vec<usize>> {
    let mut created_by_uid: HashMap<&str, usize> = HashMap::new();
    for (index, item) in items.iter().enumerate() {
        if item.action == Action::Create
            && let Some(object) = &item.object
        {
            created_by_uid.insert(&object.uid, index);
        }
    }

    let index_of = |uid: &str| created_by_uid.get(uid).copied();
    let owners_of = |item: &Item<'_>| item.owner_uids().filter_map(index_of).collect();
    items.iter().map(owners_of).collect()
}

impl Commits {
    /// Has an object first written without its owner references if a later part of its stage creates an owner.
    /// Kubernetes' garbage collector would otherwise delete the object before that part is committed.
    fn detach_from_later_owners(&mut self, items: &[Item<'_>], owners: &[Vec<usize>], parts: &[Vec<usize>]) {
        let mut part_of: BTreeMap<usize, usize> = BTreeMap::new();
        for (number, part) in parts.iter().enumerate() {
            part_of.extend(part.iter().map(|index| (*index, number)));
        }

        for (&index, part) in &part_of {
            let comes_later = |owner: &usize| part_of.get(owner).is_some_and(|owners_part| owners_part > part);
            if items[index].is_detachable && owners[index].iter().any(comes_later) {
                self.detached.insert(index, owners[index].clone());
            }
        }
    }

    /// Adds a commit for each part of a stage. A stage has several parts only if it is too large for one request.
    fn add_stage(&mut self, items: &[Item<'_>], parts: Vec<Vec<usize>>) {
        self.is_split |= parts.len() > 1;

        for (number, part) in parts.into_iter().enumerate() {
            let mut groups: BTreeMap<Group, Vec<usize>> = BTreeMap::new();
            for index in part {
                let group = items[index].group();
                groups.entry(group).or_default().push(index);
            }

            // Kubernetes needs time to observe the previous stage, but not the previous part of this stage.
            let begins_later_stage = number == 0 && !self.commits.is_empty();
            self.commits.push(Commit { needs_pause: begins_later_stage, groups: groups.into_values().collect() });
        }
    }
}

/// Fills parts of at most `size_max` with whole namespaces, each given as the indexes of its items. A namespace is
/// split only if it is too large by itself, and then in the order of its [`Group`]s.
fn pack(items: &[Item<'_>], namespaces: impl Iterator<Item = Vec<usize>>, size_max: Size) -> Vec<Vec<usize>> {
    let mut parts = vec![];
    let mut part = vec![];
    let mut used = Size::default();
    for mut namespace in namespaces {
        namespace.sort_by_key(|index| items[*index].group());
        let whole = Size { writes: namespace.len(), bytes: namespace.iter().map(|index| items[*index].bytes).sum() };

        for (at, index) in namespace.into_iter().enumerate() {
            let single = Size { writes: 1, bytes: items[index].bytes };
            let begins_namespace = at == 0;
            let needed = if begins_namespace { whole } else { single };

            // An empty part takes the item even if that exceeds the limit, because a new part would have no more space.
            let fits = used.writes + needed.writes <= size_max.writes && used.bytes + needed.bytes <= size_max.bytes;
            if !fits && !part.is_empty() {
                parts.push(std::mem::take(&mut part));
                used = Size::default();
            }

            part.push(index);
            used = Size { writes: used.writes + 1, bytes: used.bytes + single.bytes };
        }
    }

    parts.push(part);
    parts
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kubernetes::controllers::AUTOMANAGED;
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
    fn only_an_api_service_that_the_api_server_registers_is_derived() {
        let metadata = json!({ "labels": { AUTOMANAGED: "true" } });
        let automanaged = json!({ "apiVersion": "v1", "kind": "APIService", "metadata": metadata }).to_string();
        let writes = [
            ("/apiregistration.k8s.io/apiservices/v1.example.com", automanaged),
            ("/apiregistration.k8s.io/apiservices/v1beta1.metrics.k8s.io", object("m", &[])),
        ];
        assert_eq!(divided(&writes, 9).derived, [0]);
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
