//! etcd-style membership, kept in the registrations of nodes that run in etcd mode.

use crate::control::extras;
use crate::control::manifest::{ClusterManifest, Registration, Voter};
use netsy_api::ids::{Incarnation, UnixMillis};
use serde::{Deserialize, Serialize};

/// The incarnation of a member that was added and has not started yet.
pub const UNSTARTED: Incarnation = Incarnation(0);
/// How many of its node's earlier databases a registration names.
const REPLACED_MAX: usize = 16;

/// A member that stays listed until it is removed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Membership {
    /// etcd's `--name`. Empty until an added member starts.
    pub name: String,
    /// It gets no vote until it is promoted.
    pub learner: bool,
    /// It must stop, and may not start again.
    pub removed: bool,
    /// MemberUpdate has set the peer URLs, which now override the member's flags.
    pub peer_urls_updated: bool,
}

impl Registration {
    /// `None` for a node that joins and leaves by itself.
    pub fn membership(&self) -> Option<Membership> {
        extras::MEMBER.get(&self.extra)
    }

    /// Makes the node a listed member.
    pub fn set_membership(&mut self, membership: &Membership) {
        extras::MEMBER.set(&mut self.extra, membership);
    }
}

/// The members among the `records` of a member list, as the entries of etcd's `--initial-cluster`. A node that joins by
/// itself needs no entry.
pub fn initial_cluster<'a>(records: impl Iterator<Item = &'a [u8]>) -> Vec<String> {
    let mut entries = vec![];
    for record in records.filter_map(|record| serde_json::from_slice::<Registration>(record).ok()) {
        let Some(membership) = record.membership().filter(|membership| !membership.removed) else { continue };
        entries.extend(record.peer_urls.iter().map(|url| format!("{}={url}", membership.name)));
    }
    entries.sort();
    entries
}

impl ClusterManifest {
    /// Whether netsy has raised `copies_min` for a second member, and no operator has set it since. It then follows the
    /// number of members.
    pub fn is_copies_min_automatic(&self) -> bool {
        extras::COPIES_MIN_AUTOMATIC.get(&self.extra) == Some(true)
    }

    /// The field is left out unless it is true.
    pub fn set_copies_min_automatic(&mut self, is_automatic: bool) {
        if is_automatic {
            extras::COPIES_MIN_AUTOMATIC.set(&mut self.extra, &true);
        } else {
            self.extra.shift_remove(extras::COPIES_MIN_AUTOMATIC.name);
        }
    }
}

impl Registration {
    /// Whether MemberRemove has removed the member. Nothing undoes that.
    pub fn is_removed(&self) -> bool {
        self.membership().is_some_and(|member| member.removed)
    }

    /// When the member was removed; 0 if an older release did it.
    pub fn removed_at(&self) -> UnixMillis {
        extras::REMOVED_AT_MS.get(&self.extra).unwrap_or_default()
    }

    /// When the registration was last marked as stopped; 0 if that is not recorded.
    pub fn stopped_at(&self) -> UnixMillis {
        extras::STOPPED_AT_MS.get(&self.extra).unwrap_or_default()
    }

    /// Marks the registration as stopped.
    pub fn stop(&mut self, now: UnixMillis) {
        self.stopped = true;
        extras::STOPPED_AT_MS.set(&mut self.extra, &now);
    }

    /// Removes the member permanently.
    pub fn remove(&mut self, now: UnixMillis) {
        self.set_membership(&Membership { removed: true, ..self.membership().unwrap_or_default() });
        if !self.extra.contains_key(extras::REMOVED_AT_MS.name) {
            extras::REMOVED_AT_MS.set(&mut self.extra, &now);
        }
    }

    /// Records that this registration overwrites `earlier`, and keeps the boot counters of the other databases. No number of
    /// starts pushes out that of one of the `voters`.
    pub fn set_replaced(&mut self, earlier: &Self, voters: &[Voter]) {
        if earlier.incarnation == self.incarnation {
            return;
        }
        let before = extras::REPLACED.get(&earlier.extra).unwrap_or_default();
        let others = [earlier.incarnation].into_iter().chain(before).filter(|other| *other != self.incarnation);
        let is_kept =
            |(age, other): &(usize, Incarnation)| *age < REPLACED_MAX || voters.iter().any(|v| v.incarnation == *other);
        let replaced: Vec<_> = others.enumerate().filter(is_kept).map(|(_, other)| other).collect();
        let known = replaced.iter().filter_map(|other| Some((*other, earlier.boot_of(*other)?)));
        extras::REPLACED_BOOTS.set(&mut self.extra, &known.collect());
        extras::REPLACED.set(&mut self.extra, &replaced);
    }

    /// Whether this registration is that of `database`, or has replaced it.
    pub fn names_database(&self, database: Incarnation) -> bool {
        database == self.incarnation || extras::REPLACED.get(&self.extra).is_some_and(|all| all.contains(&database))
    }

    /// The last boot counter of a `database` that it names. An older release keeps none when it replaces one.
    pub fn boot_of(&self, database: Incarnation) -> Option<u64> {
        let replaced = extras::REPLACED_BOOTS.get(&self.extra).unwrap_or_default();
        let mut boots = [(self.incarnation, self.boot)].into_iter().chain(replaced);
        boots.find(|(other, _)| *other == database && self.names_database(database)).map(|(_, boot)| boot)
    }

    /// Whether it shows that a disk of `database` with the counter `boot` is a backup. If an older release has dropped the
    /// counter, every disk must count as one.
    pub fn outdates(&self, database: Incarnation, boot: u64) -> bool {
        self.names_database(database) && self.boot_of(database).is_none_or(|last| boot < last)
    }

    /// Raises the boot counters of the databases that it has replaced to those that `other` knows.
    pub fn raise_boots(&mut self, other: &Self) {
        let Some(mut boots) = extras::REPLACED_BOOTS.get(&self.extra) else { return };
        for (database, boot) in &mut boots {
            *boot = other.boot_of(*database).map_or(*boot, |known| known.max(*boot));
        }
        extras::REPLACED_BOOTS.set(&mut self.extra, &boots);
    }

    /// Whether an older release wrote it, and may have overwritten a registration of `database` without naming that.
    pub fn may_hide(&self, database: Incarnation) -> bool {
        self.incarnation != UNSTARTED && self.probed_endpoint().is_none() && !self.names_database(database)
    }

    /// Whether `other` is that of an earlier database of this node.
    pub fn has_replaced(&self, other: &Self) -> bool {
        self.node_id == other.node_id && self.incarnation != other.incarnation && self.names_database(other.incarnation)
    }

    /// Whether a recovery declared the node lost, and it has not run since.
    pub fn is_lost(&self) -> bool {
        self.stopped && extras::LOST.get(&self.extra) == Some(self.start())
    }

    /// Marks the node as lost and stopped, or as running again.
    pub fn set_lost(&mut self, lost: bool) {
        self.stopped = lost;
        let start = self.start();
        if lost { extras::LOST.set(&mut self.extra, &start) } else { drop(self.extra.shift_remove(extras::LOST.name)) }
    }
}
