//! Finds the losses in a stream of changes, with what set each of them off. It remembers the live keys, but no values.

use super::BURST_GAP_MS;
use super::container::{Container, STATUS_GAP_MS};
use super::facts::{Facts, Uid};
use super::loss::{End, Loss, Losses, Put};
use super::secrets::{ControlledSecrets, PossibleOwners};
use super::uninstalls::HiddenUninstalls;
use crate::kubernetes::subject::Subject;
use crate::kubernetes::{CLAIMS, PODS, SECRETS, SLICES, VOLUMES};
use netsy_api::ids::{Revision, UnixMillis};
use netsy_api::log::{Mutation, Row};
use netsy_api::writer::Writer;
use netsy_backup::history::{ChangeCause, ChangeCauses};
use netsy_backup::scan::Batch;
use netsy_backup::{Moment, Range};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;

/// The tracker remembers the UIDs of at least this many routine losses, and at most twice as many.
const ROUTINE_UIDS: usize = 100_000;

/// A key that exists. There may be millions, so it is small.
#[derive(Clone, Copy)]
struct Life {
    last_put: Put,
    written_at: UnixMillis,
    created: Revision,
    has_lease: bool,
    facts: Facts,
}

impl Life {
    fn last_written(&self) -> Moment {
        Moment { revision: self.last_put.revision, time: self.written_at }
    }

    fn was_updated(&self) -> bool {
        self.last_put.revision > self.created
    }
}

/// Stands for a key, in less space.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct KeyHash([u8; 16]);

impl KeyHash {
    fn of(key: &[u8]) -> Self {
        Self(xxhash_rust::xxh3::xxh3_128(key).to_le_bytes())
    }
}

/// A loss that waits for the end of its revision, in which its owner or its namespace may be deleted too.
struct Pending {
    loss: Loss,
    has_lease: bool,
}

pub(crate) struct Tracker<'a> {
    subject: &'a Subject,
    causes: ChangeCauses,
    /// The revision of the snapshot with which the scan began.
    base: Revision,
    lives: BTreeMap<KeyHash, Life>,
    /// For each marked object whose loss was kept, the index of that loss.
    marked: BTreeMap<KeyHash, usize>,
    /// For each named key, the first of its last run of closely spaced updates.
    run_starts: BTreeMap<KeyHash, Moment>,
    containers: BTreeMap<Vec<u8>, Container>,
    /// The objects that are neither gone nor marked.
    intact: HashSet<Uid>,
    /// The objects that are lost, each with the index of its loss.
    lost: HashMap<Uid, usize>,
    /// The objects that were lost routinely: the recent generation, and the one before.
    routinely_lost: [HashSet<Uid>; 2],
    controlled_secrets: ControlledSecrets,
    possible_owners: PossibleOwners,
    hidden_uninstalls: HiddenUninstalls,
    pending: Vec<Pending>,
    losses: Vec<Loss>,
    /// The time of the last loss that was not routine.
    last_loss_at: Option<UnixMillis>,
    releases: HashMap<Box<[u8]>, Revision>,
}

impl<'a> Tracker<'a> {
    pub(crate) fn new(subject: &'a Subject) -> Self {
        Self {
            subject,
            causes: ChangeCauses::default(),
            base: Revision(0),
            lives: BTreeMap::new(),
            marked: BTreeMap::new(),
            run_starts: BTreeMap::new(),
            containers: BTreeMap::new(),
            intact: HashSet::new(),
            lost: HashMap::new(),
            routinely_lost: Default::default(),
            controlled_secrets: ControlledSecrets::default(),
            possible_owners: PossibleOwners::default(),
            hidden_uninstalls: HiddenUninstalls::default(),
            pending: vec![],
            losses: vec![],
            last_loss_at: None,
            releases: HashMap::new(),
        }
    }

    pub(crate) fn add_batch(&mut self, batch: Batch) -> io::Result<()> {
        // The scan begins again after a gap in the log. A key that was deleted in the gap must not seem to exist.
        if let Batch::Begin(snapshot) = &batch {
            let base = snapshot.as_ref().map_or(Revision(0), |snapshot| snapshot.revision);
            *self = Self { base, ..Self::new(self.subject) };
        }

        let mut causes = std::mem::take(&mut self.causes);
        let rows = causes.rows_of(batch);
        causes.each_change(&rows, |key, row, cause| {
            self.add_change(key, row, cause);
            Ok(())
        })?;
        self.causes = causes;
        Ok(())
    }

    /// Takes the puts and deletes in log order.
    pub(crate) fn add_change(&mut self, key: &[u8], row: &Row, cause: ChangeCause<'_>) {
        let at = Moment { revision: row.revision, time: row.time };
        if self.pending.first().is_some_and(|pending| pending.loss.last.revision < at.revision) {
            self.settle();
        }

        let Mutation::Put { value, create_revision, lease, .. } = &row.mutation else {
            return self.delete(key, at, cause);
        };
        if at.revision <= self.base && !self.needs_past_of(key) {
            return;
        }

        let life = Life {
            last_put: Put { position: row.position, revision: at.revision },
            written_at: at.time,
            created: *create_revision,
            has_lease: lease.0 != 0,
            facts: Facts::of(self.subject.layout.path(key), value),
        };
        self.put(key, life, cause.writer);
    }

    /// Other keys are tracked only once they change, because a snapshot may have very many of them.
    fn needs_past_of(&self, key: &[u8]) -> bool {
        self.subject.covers(key) || self.subject.layout.path(key).is_some()
    }

    /// Records a put. The put that first marks an object for deletion begins a loss, and a later put without a mark
    /// ends that loss as revived.
    fn put(&mut self, key: &[u8], life: Life, writer: &Writer) {
        let hash = KeyHash::of(key);
        let at = life.last_written();
        let facts = life.facts;
        let old = self.lives.insert(hash, life);
        let is_new = old.is_none();
        if is_new {
            self.controlled_secrets.add_creation(key, at.time, &mut self.losses);
        }

        let was_marked = old.is_some_and(|old| old.facts.is_marked());
        if !facts.is_marked() {
            self.set_intact(facts.uid);
            if let Some(index) = self.marked.remove(&hash) {
                self.losses[index].end = End::Revived(at);
            }
        } else if !was_marked {
            let intact = old.map(|old| old.last_put);
            self.propose(Loss { intact, ..new_loss(key, &life, at, End::Pending, writer) }, life.has_lease);
        } else if let Some(index) = self.marked.get(&hash) {
            self.losses[*index].last = at;
        }

        let continues_run = old.is_some_and(|old| old.was_updated() && at.time.0 - old.written_at.0 <= STATUS_GAP_MS);
        if !continues_run && self.subject.names(key) {
            self.run_starts.insert(hash, at);
        }

        if facts.is_encrypted {
            self.hidden_uninstalls.add_put(&self.subject.layout, key, at, life.was_updated());
        }
        if facts.is_released_volume {
            self.releases.insert(key.into(), at.revision);
        }
        if facts.is_kubernetes {
            self.record_in_containers(key, &life, is_new, writer);
        }
    }

    fn set_intact(&mut self, uid: Option<Uid>) {
        let Some(uid) = uid else { return };
        if !self.intact.insert(uid) {
            return;
        }

        // An undelete brings an object back with its UID.
        self.lost.remove(&uid);
        for generation in &mut self.routinely_lost {
            generation.remove(&uid);
        }
    }

    /// Records what may later show a mark that encryption hides.
    fn record_in_containers(&mut self, key: &[u8], life: &Life, is_new: bool, writer: &Writer) {
        if !is_new && !life.facts.is_encrypted {
            return;
        }
        let layout = &self.subject.layout;
        let Some(path) = layout.path(key) else { return };
        let at = life.last_written();
        let creation = Moment { revision: life.created, time: at.time };
        let is_encrypted_update = life.facts.is_encrypted && life.was_updated();

        if layout.is_container(key) {
            let container = self.containers.entry(key.to_vec()).or_default();
            if is_new {
                container.add_creation(None, creation);
            }
            if is_encrypted_update {
                container.add_update(at, writer);
            }
        }

        for container_key in layout.containers(path) {
            let container = self.containers.entry(container_key).or_default();
            if is_new {
                container.add_creation(Some(path), creation);
            }
            if is_encrypted_update && container.may_be_terminating(&self.losses) {
                container.updated_objects.insert(key.into(), at);
            }
        }
    }

    fn delete(&mut self, key: &[u8], at: Moment, cause: ChangeCause<'_>) {
        let hash = KeyHash::of(key);
        let Some(life) = self.lives.remove(&hash) else { return self.delete_untracked(key, at, cause) };

        if life.facts.is_marked() {
            if let Some(index) = self.marked.remove(&hash) {
                self.losses[index].last = at;
                self.losses[index].end = End::Deleted;
            }
            return;
        }

        let mut loss = Loss { intact: Some(life.last_put), ..new_loss(key, &life, at, End::Deleted, cause.writer) };
        if let Some(mark) = self.hidden_mark(key, &life) {
            loss = Loss { began: mark, intact: None, is_inferred: true, ..loss };
        }
        self.propose(loss, life.has_lease);
    }

    /// Without the deleted value, the loss can only be mentioned beside those of the subject.
    fn delete_untracked(&mut self, key: &[u8], at: Moment, cause: ChangeCause<'_>) {
        if self.needs_past_of(key) {
            return;
        }

        let loss = untracked_loss(key, at, End::Deleted, cause.writer);
        self.propose(loss, cause.ended_lease(None).is_some());
    }

    /// The mark of an encrypted object that was just deleted. Kubernetes always marks a volume, a claim or a Pod first.
    fn hidden_mark(&self, key: &[u8], life: &Life) -> Option<Moment> {
        // The put that creates an object cannot be its mark.
        if !life.facts.is_encrypted || !life.was_updated() {
            return None;
        }

        match self.subject.layout.resource(key) {
            CLAIMS | VOLUMES => Some(life.last_written()),
            // A Pod's status changes while it terminates. Only a named Pod's loss begins a deletion.
            PODS => self.run_starts.get(&KeyHash::of(key)).copied(),
            _ => None,
        }
    }

    fn propose(&mut self, loss: Loss, has_lease: bool) {
        if let Some(uid) = loss.facts.uid {
            self.intact.remove(&uid);
        }
        self.pending.push(Pending { loss, has_lease });
    }

    /// Classifies the losses of a revision. The containers come first, since they set the others off.
    fn settle(&mut self) {
        let layout = &self.subject.layout;
        let mut pending = std::mem::take(&mut self.pending);
        pending.sort_by_key(|pending| (!layout.is_container(&pending.loss.key), pending.has_lease));

        for Pending { loss, has_lease } in pending {
            self.admit(loss, has_lease);
        }
    }

    /// Whether the loss is part of normal operation, and so neither begins a deletion nor counts in one.
    /// The loss must have its container's loss as its cause, if that has set it off.
    fn is_routine(&self, loss: &Loss, has_lease: bool) -> bool {
        let layout = &self.subject.layout;
        let facts = loss.facts;
        if self.subject.names(&loss.key) {
            return false;
        }
        if has_lease {
            return true;
        }
        if !facts.is_kubernetes || layout.is_container(&loss.key) {
            return false;
        }

        match layout.resource(&loss.key) {
            _ if facts.is_transient => true,
            // An encrypted Pod or EndpointSlice is assumed to have a controller that replaces it.
            PODS | SLICES => facts.is_encrypted,
            // The deletion of a container takes its objects in any order, and is no clean-up.
            _ if loss.cause.is_some() => false,
            CLAIMS => facts.is_owned_by_pod,
            VOLUMES => self.was_parent_lost_routinely(facts),
            // Without its finished Job, an owner that returns would run the Job again.
            _ if facts.is_spent_job => self.parent_loss(facts).is_none(),
            _ => self.has_intact_controller(facts) || self.was_parent_lost_routinely(facts),
        }
    }

    /// The index of the loss of the object's parent, if that takes the object with it.
    fn parent_loss(&self, facts: Facts) -> Option<usize> {
        let index = *self.lost.get(&facts.parent?)?;
        let parent = &self.losses[index];

        // Only `helm uninstall` deletes a release's objects. The mere loss of a record does not.
        let is_uninstalling = parent.facts.is_uninstalled && parent.end == End::Pending;
        (!facts.is_installed || is_uninstalling).then_some(index)
    }

    fn has_intact_controller(&self, facts: Facts) -> bool {
        facts.has_controller && facts.parent.is_some_and(|parent| self.intact.contains(&parent))
    }

    fn was_parent_lost_routinely(&self, facts: Facts) -> bool {
        let Some(parent) = facts.parent else { return false };
        self.routinely_lost.iter().any(|generation| generation.contains(&parent))
    }

    /// Finds the cause of a loss, and keeps the loss if a deletion may include it.
    fn admit(&mut self, mut loss: Loss, has_lease: bool) {
        let layout = &self.subject.layout;
        let index = self.losses.len();
        let path = if loss.facts.is_kubernetes { layout.path(&loss.key) } else { None };

        let mut may_follow_hidden_mark = false;
        for key in path.into_iter().flat_map(|path| layout.containers(path)) {
            let container = self.containers.entry(key).or_default();
            let cause = container.cause_of(&loss, &self.losses);
            loss.cause = loss.cause.or(cause);
            may_follow_hidden_mark |= container.add_loss(index, path, &loss);
        }

        loss.is_routine = self.is_routine(&loss, has_lease);
        if !loss.is_routine {
            loss.cause = loss.cause.or(self.parent_loss(loss.facts));
            if loss.cause.is_none() {
                self.hidden_uninstalls.add_root(layout, &mut loss);
                loss.cause = self.possible_owners.cause_of(&loss, layout, &self.losses);
                loss.is_cause_inferred = loss.cause.is_some();
            }
            self.last_loss_at = Some(loss.last.time);
        }

        let is_routine_secret = loss.is_routine && layout.resource(&loss.key) == SECRETS;
        if is_routine_secret && self.has_intact_controller(loss.facts) {
            self.controlled_secrets.add_loss(index, &loss);
            self.remember_routine(loss.facts.uid);
            return self.keep(loss);
        }

        // An undelete reports the leased keys that it leaves out of a burst.
        let is_in_burst = self.last_loss_at.is_some_and(|time| loss.last.time.0 - time.0 <= BURST_GAP_MS);
        let is_reported = is_in_burst && !loss.facts.is_kubernetes;
        if !loss.is_routine || loss.cause.is_some() || may_follow_hidden_mark || is_reported {
            self.keep(loss);
        } else {
            self.remember_routine(loss.facts.uid);
        }
    }

    fn keep(&mut self, loss: Loss) {
        let index = self.losses.len();
        if let Some(uid) = loss.facts.uid {
            self.lost.insert(uid, index);
        }
        if loss.end == End::Pending {
            self.marked.insert(KeyHash::of(&loss.key), index);
        }

        let is_container = loss.facts.is_kubernetes && self.subject.layout.is_container(&loss.key);
        let key = loss.key.to_vec();
        self.losses.push(loss);
        self.possible_owners.add_loss(&self.subject.layout, &self.losses);
        if is_container {
            self.containers.entry(key).or_default().set_loss(index, &mut self.losses);
        }
    }

    fn remember_routine(&mut self, uid: Option<Uid>) {
        let [recent, older] = &mut self.routinely_lost;
        if recent.len() >= ROUTINE_UIDS {
            *older = std::mem::take(recent);
        }
        recent.extend(uid);
    }

    pub(crate) fn finish(mut self, range: Range, omitted: Vec<Range>) -> Losses {
        self.settle();
        std::mem::take(&mut self.controlled_secrets).finish(&self.subject.layout, &mut self.losses);

        let mut possible_marks = BTreeMap::new();
        for (key, mut container) in std::mem::take(&mut self.containers) {
            let Some(life) = self.lives.get(&KeyHash::of(&key)) else { continue };
            if let Some(update) = container.last_update() {
                if container.shows_termination() {
                    self.losses.push(new_loss(&key, life, update, End::Pending, &Writer::Unknown));
                    container.set_loss(self.losses.len() - 1, &mut self.losses);
                } else {
                    possible_marks.insert(key.into(), update);
                }
            }
            self.add_encrypted_survivors(&container);
        }

        for loss in &mut self.losses {
            loss.exists = self.lives.contains_key(&KeyHash::of(&loss.key));
        }
        Losses { range, omitted, all: self.losses, possible_marks, releases: self.releases }
    }

    /// Encryption hides a mark, so any update of an encrypted object in a terminating container is taken to be one.
    fn add_encrypted_survivors(&mut self, container: &Container) {
        let Some(cause) = container.pending_loss(&self.losses) else { return };
        let marked_at = self.losses[cause].began.revision;

        for (key, update) in &container.updated_objects {
            let Some(life) = self.lives.get(&KeyHash::of(key)) else { continue };
            if update.revision > marked_at {
                let mut loss = new_loss(key, life, *update, End::Pending, &Writer::Unknown);
                loss.cause = Some(cause);
                loss.is_routine = self.is_routine(&loss, life.has_lease);
                self.losses.push(Loss { is_inferred: true, ..loss });
            }
        }
    }
}

/// A loss that has not been classified yet.
fn new_loss(key: &[u8], life: &Life, at: Moment, end: End, writer: &Writer) -> Loss {
    Loss { created: life.created, facts: life.facts, ..untracked_loss(key, at, end, writer) }
}

/// Like [`new_loss`], for a key whose past is not known.
fn untracked_loss(key: &[u8], at: Moment, end: End, writer: &Writer) -> Loss {
    Loss {
        key: key.into(),
        began: at,
        last: at,
        end,
        writer: writer.clone(),
        created: Revision(0),
        intact: None,
        facts: Facts::default(),
        is_routine: false,
        is_inferred: false,
        cause: None,
        is_cause_inferred: false,
        exists: false,
    }
}
