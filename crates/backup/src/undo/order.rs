//! Orders a plan's writes so that Kubernetes keeps the objects that come back.
//!
//! The controllers act between the transactions, and no order suits them all. This one keeps what holds data.
//!
//! - Definitions come first, then namespaces, accounts, and the other passive objects, which a controller would otherwise
//!   create again, empty. Deletions come last.
//! - The garbage collector deletes an object whose owner is missing. So a passive object is written without its owners, and
//!   gets them back at the end. Any other object follows its owners.
//! - A controller that sees an owner alone creates the dependents again, with new UIDs. So they share its transaction, but
//!   only one of each resource, because a watch on a resource resumes by revision.
//! - An encrypted object does not show its owners. They are almost always older, so these keep their order of creation. Its
//!   claims and revisions all share a StatefulSet's transaction: they are safe neither before nor after it.

use super::kubernetes::{CLAIMS, CRDS, KeyPath, Layout, NAMESPACES, Object, PODS, SERVICES, SLICES, is_encrypted};
use super::owners::without_owners;
use super::plan::{Action, Step};
use crate::Values;
use std::collections::{BTreeMap, HashMap};
use std::io;

/// The default of `limits.txn_ops_max`.
const TRANSACTION_STEPS_MAX: usize = 128;
const TRANSACTION_BYTES_MAX: usize = 1 << 20;
/// A longer chain of owners is a cycle.
const OWNERS_DEPTH_MAX: usize = 64;
const CRD_WAVE: usize = 0;
const NAMESPACE_WAVE: usize = 1;
/// The token controller deletes a Secret whose account is missing.
const ACCOUNT_WAVE: usize = 2;
const PASSIVE_WAVE: usize = 3;
const OBJECT_WAVE: usize = 4;
const REVISIONS: &str = "controllerrevisions";
const PASSIVE: [&str; 5] = ["configmaps", "secrets", CLAIMS, "persistentvolumes", REVISIONS];

/// How to write a plan in several transactions.
#[derive(Debug, Default)]
pub struct Order {
    pub waves: Vec<Wave>,
    /// The steps that are first written [`without_owners`], each with the steps of its owners.
    pub detached: BTreeMap<usize, Vec<usize>>,
    /// The steps that write Kubernetes' objects, in ascending order.
    pub objects: Vec<usize>,
    /// Those among them that a controller derives from others, and replaces when it likes.
    pub derived: Vec<usize>,
    pub has_encrypted: bool,
}

/// Transactions that may run in parallel, once the previous wave has finished.
#[derive(Debug, Default)]
pub struct Wave {
    /// Kubernetes needs a moment to observe the earlier waves. An API server does not serve a new definition at once. The
    /// garbage collector remembers deleted owners, and acts on that if it meets an object before the object's owner.
    pub needs_pause: bool,
    /// Each has the indexes of its steps, owners first.
    pub transactions: Vec<Vec<usize>>,
}

/// `values` must be those of the steps' plan. Keys that are not Kubernetes' form one wave, in their own order.
pub fn order(steps: &[Step], values: &Values, layout: &Layout) -> io::Result<Order> {
    let mut items = Vec::with_capacity(steps.len());
    for step in steps {
        let value = step.wanted.map(|wanted| values.get(&wanted)).transpose()?.unwrap_or_default();
        let created = step.wanted.map_or(0, |wanted| wanted.create_revision.0);
        items.push(Item::new(&step.key, &value, step.action(), created, layout));
    }
    Ok(arrange(items, layout))
}

struct Item<'a> {
    key: &'a [u8],
    path: Option<KeyPath<'a>>,
    action: Action,
    created: i64,
    bytes: usize,
    object: Option<Box<Object>>,
    is_encrypted: bool,
    is_detachable: bool,
}

impl<'a> Item<'a> {
    fn new(key: &'a [u8], value: &[u8], action: Action, created: i64, layout: &Layout) -> Self {
        let (object, bytes) = (Object::of(value).map(Box::new), 2 * key.len() + value.len());
        let (path, is_encrypted) = (layout.path(key), is_encrypted(value));
        let mut item = Self { key, path, action, created, bytes, object, is_encrypted, is_detachable: false };
        item.is_detachable = action == Action::Create
            && item.has_owners()
            && item.early_wave().is_some_and(|wave| wave >= ACCOUNT_WAVE)
            && without_owners(value).is_some();
        item
    }

    fn is_kubernetes(&self) -> bool {
        self.object.is_some() || self.is_encrypted
    }

    fn resource(&self) -> &str {
        match (self.path, &self.object) {
            (Some(path), _) => path.resource,
            (None, Some(object)) => &object.kind,
            (None, None) => "",
        }
    }

    /// The wave of a definition, a namespace or a passive object.
    fn early_wave(&self) -> Option<usize> {
        match self.resource() {
            _ if !self.is_kubernetes() => None,
            CRDS | "CustomResourceDefinition" => Some(CRD_WAVE),
            NAMESPACES | "Namespace" => Some(NAMESPACE_WAVE),
            _ if self.is_encrypted => None,
            "serviceaccounts" => Some(ACCOUNT_WAVE),
            resource => PASSIVE.contains(&resource).then_some(PASSIVE_WAVE),
        }
    }

    fn has_owners(&self) -> bool {
        self.object.as_ref().is_some_and(|object| !object.owners.is_empty())
    }

    fn is_derived(&self) -> bool {
        let name = self.path.map_or("", |path| path.name);
        let is_replaced_pod = self.resource() == PODS && self.object.as_ref().is_none_or(|pod| pod.has_controller);
        is_replaced_pod
            || [SLICES, "services/endpoints"].contains(&self.resource())
            || (self.resource(), name) == ("configmaps", "kube-root-ca.crt")
    }

    /// The possible keys of the object for which a controller creates this one, where no legible owner reference says so.
    fn origins(&self, layout: &Layout) -> Vec<Vec<u8>> {
        let Some(KeyPath { resource, namespace: Some(namespace), name }) = self.path else { return vec![] };
        let key = |resource: &str, name: &str| layout.key(resource, &format!("{namespace}/{name}"));
        let stem = name.rsplit_once('-').map_or("", |(stem, _)| stem);
        match (resource, name) {
            _ if !self.is_kubernetes() => vec![],
            ("serviceaccounts", "default") | ("configmaps", "kube-root-ca.crt") => {
                vec![layout.key(NAMESPACES, namespace)]
            }
            ("services/endpoints", _) => vec![key(SERVICES, name)],
            _ if !self.is_encrypted => vec![],
            ("replicasets", _) => vec![key("deployments", stem)],
            (REVISIONS, _) => vec![key("statefulsets", stem), key("daemonsets", stem)],
            // TEMPLATE-SET-ORDINAL, where both names may have hyphens.
            (CLAIMS, _) => stem.match_indices('-').map(|(at, _)| key("statefulsets", &stem[at + 1..])).collect(),
            _ => vec![],
        }
    }
}

/// For each item, the items that must not be written after it.
fn owners(items: &[Item<'_>], layout: &Layout) -> Vec<Vec<usize>> {
    let mut by_key: HashMap<&[u8], usize> = HashMap::new();
    let mut by_uid: HashMap<&str, usize> = HashMap::new();
    let mut encrypted: HashMap<(Option<&str>, &str), Vec<usize>> = HashMap::new();
    for (index, item) in items.iter().enumerate().filter(|(_, item)| item.is_kubernetes()) {
        by_key.insert(item.key, index);
        if let Some(object) = &item.object {
            by_uid.insert(object.uid.as_str(), index);
        } else if let Some(path) = item.path {
            encrypted.entry((path.namespace, path.name)).or_default().push(index);
        }
    }
    let mut all = Vec::with_capacity(items.len());
    for item in items {
        let mut owners: Vec<usize> = vec![];
        owners.extend(item.origins(layout).iter().find_map(|key| by_key.get(key.as_slice()).copied()));
        if let Some(object) = &item.object {
            for owner in &object.owners {
                if let Some(index) = by_uid.get(owner.uid.as_str()) {
                    owners.push(*index);
                    continue;
                }
                for namespace in [Some(object.namespace.as_str()), None] {
                    owners.extend(encrypted.get(&(namespace, owner.name.as_str())).into_iter().flatten().copied());
                }
            }
        }
        all.push(owners);
    }
    all
}

fn arrange(mut items: Vec<Item<'_>>, layout: &Layout) -> Order {
    let (mut owners, mut order) = (owners(&items, layout), Order::default());
    for (index, item) in items.iter_mut().enumerate().filter(|(_, item)| item.is_kubernetes()) {
        if item.is_detachable && !owners[index].is_empty() {
            order.detached.insert(index, std::mem::take(&mut owners[index]));
            item.object.iter_mut().for_each(|object| object.owners.clear());
        }
        order.objects.push(index);
        order.derived.extend(item.is_derived().then_some(index));
        order.has_encrypted |= item.is_encrypted;
    }
    Order { waves: waves(&items, owners, layout), ..order }
}

fn waves(items: &[Item<'_>], owners: Vec<Vec<usize>>, layout: &Layout) -> Vec<Wave> {
    // What depends on an encrypted object is ordered with those.
    let mut is_late: Vec<bool> = items.iter().map(|item| item.is_encrypted && item.early_wave().is_none()).collect();
    for _ in 0..OWNERS_DEPTH_MAX {
        let with_dependents: Vec<bool> =
            owners.iter().zip(&is_late).map(|(own, late)| *late || own.iter().any(|owner| is_late[*owner])).collect();
        if std::mem::replace(&mut is_late, with_dependents) == is_late {
            break;
        }
    }
    let has_kubernetes = items.iter().any(Item::is_kubernetes);
    let is_last = |item: &Item<'_>| has_kubernetes && item.action == Action::Delete;
    let mut sequence: Vec<usize> = (0..items.len()).collect();
    sequence.sort_by_key(|index| match &items[*index] {
        item if is_last(item) => (4, 0),
        item if item.is_encrypted && item.resource() == PODS => (3, item.created),
        item if is_late[*index] => (2, item.created),
        // The newest dependent, such as the current ReplicaSet, gets the place in its owner's transaction.
        item if item.is_kubernetes() => (1, -item.created),
        _ => (0, 0),
    });
    let mut placer = Placer {
        items,
        layout,
        owners,
        placed: vec![None; items.len()],
        transactions: vec![],
        floor: OBJECT_WAVE,
        top: OBJECT_WAVE,
    };
    let mut run = None;
    for index in sequence {
        let item = &items[index];
        // Consecutive objects of one resource share a wave, and so do the deletions.
        let own_run = if is_last(item) { Some(None) } else { is_late[index].then(|| Some(item.resource())) };
        if own_run != run {
            (run, placer.floor) = (own_run, placer.top + 1);
        }
        placer.place(index, 0);
    }
    placer.finish()
}

struct Placer<'a> {
    items: &'a [Item<'a>],
    layout: &'a Layout,
    owners: Vec<Vec<usize>>,
    /// Each item's transaction.
    placed: Vec<Option<usize>>,
    /// Each with its wave.
    transactions: Vec<(usize, Vec<usize>)>,
    /// The earliest wave for the next ordinary object.
    floor: usize,
    /// The last wave so far.
    top: usize,
}

impl Placer<'_> {
    fn place(&mut self, index: usize, depth: usize) {
        for owner in self.owners[index].clone() {
            if self.placed[index].is_none() && depth < OWNERS_DEPTH_MAX {
                self.place(owner, depth + 1);
            }
        }
        if self.placed[index].is_some() {
            return;
        }
        // The wave and transaction of each owner.
        let mut after: Vec<(usize, usize)> = self.owners[index]
            .iter()
            .filter_map(|owner| self.placed[*owner])
            .map(|at| (self.transactions[at].0, at))
            .collect();
        after.sort_unstable();
        after.dedup();
        let floor = self.items[index].early_wave().unwrap_or(self.floor);
        let last = after.pop();
        if let Some((wave, at)) = last
            && after.iter().all(|other| other.0 < wave)
            && (wave >= floor || !self.items[index].origins(self.layout).is_empty())
            && self.may_join(index, &self.transactions[at].1)
        {
            self.transactions[at].1.push(index);
            self.placed[index] = Some(at);
            return;
        }
        let wave = last.map_or(floor, |(wave, _)| floor.max(wave + 1));
        self.top = self.top.max(wave);
        self.placed[index] = Some(self.transactions.len());
        self.transactions.push((wave, vec![index]));
    }

    fn may_join(&self, index: usize, transaction: &[usize]) -> bool {
        let item = &self.items[index];
        let others: Vec<&Item<'_>> = transaction.iter().map(|other| &self.items[*other]).collect();
        let may_repeat = item.is_encrypted && [CLAIMS, REVISIONS].contains(&item.resource());
        item.action == Action::Create
            && !self.needs_pause(index)
            && others.len() < TRANSACTION_STEPS_MAX
            && others.iter().all(|other| other.action == Action::Create || other.resource() == NAMESPACES)
            && (may_repeat || others.iter().all(|other| other.resource() != item.resource()))
            && others.iter().map(|other| other.bytes).sum::<usize>() + item.bytes <= TRANSACTION_BYTES_MAX
    }

    /// Whether the object may have a new owner that has an owner itself.
    fn needs_pause(&self, index: usize) -> bool {
        let item = &self.items[index];
        let mut owners = self.owners[index].iter().map(|owner| &self.items[*owner]);
        (item.is_encrypted && item.resource() == PODS)
            || (item.has_owners() && owners.any(|owner| owner.action == Action::Create && owner.has_owners()))
    }

    fn finish(self) -> Vec<Wave> {
        let mut waves: BTreeMap<usize, Wave> = BTreeMap::new();
        for (number, transaction) in &self.transactions {
            let wave = waves.entry(*number).or_default();
            wave.needs_pause |= transaction.iter().any(|index| self.needs_pause(*index));
            wave.transactions.push(transaction.clone());
        }
        // The controller of a terminating namespace may be in a pass that deletes whole collections.
        let revives = |item: &Item<'_>| item.early_wave() == Some(NAMESPACE_WAVE) && item.action == Action::Update;
        let paused_after =
            [(CRD_WAVE, waves.contains_key(&CRD_WAVE)), (NAMESPACE_WAVE, self.items.iter().any(revives))];
        for (number, _) in paused_after.into_iter().filter(|(_, needs_pause)| *needs_pause) {
            waves.range_mut(number + 1..).take(1).for_each(|(_, next)| next.needs_pause = true);
        }
        waves.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn object(uid: &str, owners: &[&str]) -> String {
        let owners: Vec<_> = owners.iter().map(|uid| json!({ "uid": uid, "name": uid })).collect();
        let metadata = json!({ "uid": uid, "namespace": "n", "ownerReferences": owners });
        json!({ "apiVersion": "v1", "kind": "K", "metadata": metadata }).to_string()
    }

    /// The keys are in their order of creation. An empty value is a deletion.
    fn ordered(writes: &[(&str, String)]) -> Vec<(bool, Vec<Vec<usize>>)> {
        let layout = Layout::new("/");
        let mut items = vec![];
        for (created, (key, value)) in writes.iter().enumerate() {
            let action = if value.is_empty() { Action::Delete } else { Action::Create };
            items.push(Item::new(key.as_bytes(), value.as_bytes(), action, created as i64, &layout));
        }
        arrange(items, &layout).waves.into_iter().map(|wave| (wave.needs_pause, wave.transactions)).collect()
    }

    #[test]
    fn definitions_namespaces_and_owners_come_first() {
        let waves = ordered(&[
            ("/pods/n/p", object("p", &["new"])),
            ("/replicasets/n/old", object("old", &["d"])),
            ("/replicasets/n/new", object("new", &["d"])),
            ("/deployments/n/d", object("d", &[])),
            ("/secrets/n/s", "k8s:enc:x".to_owned()),
            ("/serviceaccounts/n/default", object("a", &[])),
            ("/namespaces/n", object("n", &[])),
            ("/apiextensions.k8s.io/customresourcedefinitions/c", object("c", &[])),
            ("/configmaps/n/gone", String::new()),
        ]);
        let expected = [
            (false, vec![vec![7]]),
            (true, vec![vec![6, 5]]),
            (false, vec![vec![3, 2]]),
            (true, vec![vec![1], vec![0]]),
            (false, vec![vec![4]]),
            (false, vec![vec![8]]),
        ];
        assert_eq!(waves, expected);
    }

    #[test]
    fn accounts_and_claims_precede_the_set_that_owns_them() {
        let waves = ordered(&[
            ("/statefulsets/n/pg", object("pg", &[])),
            ("/persistentvolumeclaims/n/data-pg-0", object("0", &["pg"])),
            ("/persistentvolumeclaims/n/data-pg-1", object("1", &["pg"])),
            ("/serviceaccounts/n/a", object("a", &[])),
        ]);
        assert_eq!(waves, [(false, vec![vec![3]]), (false, vec![vec![2], vec![1]]), (false, vec![vec![0]])]);
    }

    #[test]
    fn encrypted_claims_share_the_transaction_of_their_set() {
        let keys =
            ["/statefulsets/n/my-pg", "/persistentvolumeclaims/n/a-b-my-pg-0", "/persistentvolumeclaims/n/c-my-pg-1"];
        assert_eq!(ordered(&keys.map(|key| (key, "k8s:enc:x".to_owned()))), [(false, vec![vec![0, 1, 2]])]);
    }

    #[test]
    fn other_keys_are_one_wave() {
        let waves = ordered(&[("/a", String::new()), ("/namespaces/n", "1".to_owned()), ("/z", "{}".to_owned())]);
        assert_eq!(waves, [(false, vec![vec![0], vec![1], vec![2]])]);
    }

    /// Every graph of owners among three objects, including cycles.
    #[test]
    fn each_step_is_written_once_and_not_before_its_owner() {
        let (keys, uids) = (["/a/n/0", "/a/n/1", "/b/n/2"], ["0", "1", "2"]);
        for graph in 0..512_usize {
            let owns = |owner: usize, dependent: usize| (graph >> (3 * owner + dependent)) & 1 == 1;
            let write = |at: usize| {
                let owners: Vec<&str> = (0..3).filter(|owner| owns(*owner, at)).map(|owner| uids[owner]).collect();
                (keys[at], object(uids[at], &owners))
            };
            let mut places = vec![];
            for (wave, (_, transactions)) in ordered(&[0, 1, 2].map(write)).into_iter().enumerate() {
                for (at, transaction) in transactions.into_iter().enumerate() {
                    places.extend(transaction.into_iter().map(|index| (index, wave, at)));
                }
            }
            places.sort_unstable();
            assert_eq!(places.iter().map(|place| place.0).collect::<Vec<_>>(), [0, 1, 2], "{graph}");
            let edges: Vec<(usize, usize)> = (0..9).map(|at| (at / 3, at % 3)).filter(|(a, b)| owns(*a, *b)).collect();
            if edges.iter().all(|(a, b)| a < b) || edges.iter().all(|(a, b)| a > b) {
                for (owner, dependent) in edges {
                    let (a, b) = (places[owner], places[dependent]);
                    assert!(a.1 < b.1 || (a.1, a.2) == (b.1, b.2), "{graph}");
                }
            }
        }
    }
}
