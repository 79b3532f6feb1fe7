//! The decisions at both ends of a replication stream: who is served and counted (R4, R11), and what is applied (R8).

use super::local_log::LocalLog;
use super::primary::Primary;
use crate::config::Config;
use crate::manifest::{Manifest, ProcessId};
use crate::mutant::{Mutant, is_mutant};
use crate::quorum::Voter;
use netsy_api::ids::{LogIndex, Term};

/// R1: a report that `primary` was elected never stands in for a manifest that this process has read itself.
pub(super) fn reported_manifest(
    known: Option<&Manifest>,
    term: Term,
    primary: &ProcessId,
    config: &Config,
) -> Option<Manifest> {
    if is_mutant!(config.mutant, ActsUnread) && *primary == config.me {
        return known.map(|known| Manifest { term, primary: primary.clone(), ..known.clone() });
    }
    None
}

/// R2: accepting a chunk first raises the promise to its term.
pub(super) fn raises_promise(chunk: Term, promised: Term, mutant: Option<Mutant>) -> bool {
    chunk > promised && !is_mutant!(mutant, AdoptWithoutPromise)
}

/// R18: entries in the object log depose a Primary that the voters chose, unless it `holds` them.
pub(super) fn is_deposed_by_piece(holds: bool, mutant: Option<Mutant>) -> bool {
    !holds && !is_mutant!(mutant, LackingPrimaryLeads)
}

/// R4: a Primary serves replicas only after the takeover, which may still change its log.
pub(super) fn serves_replicas(primary: &Primary, mutant: Option<Mutant>) -> bool {
    primary.replicates() || is_mutant!(mutant, ServeBeforeSeal)
}

/// R8: nothing is applied up to a Primary's `commit` index before the log is verified with that Primary.
pub(super) fn applicable_unverified(log: &LocalLog, commit: LogIndex, mutant: Option<Mutant>) -> Option<LogIndex> {
    if is_mutant!(mutant, CommitUnverified) {
        return Some(commit.min(log.durable()));
    }
    None
}

/// R8: a committed entry is applied whether or not it is durable here, except while the database still has the entries
/// that it replaces. Those would be marked as applied, and read in its place.
pub(super) fn applicable(log: &LocalLog, config: &Config) -> LogIndex {
    if is_mutant!(config.mutant, AppliesBeforeTruncation) {
        return log.end().last_index;
    }
    if log.is_truncating() { log.durable() } else { log.end().last_index }
}

/// R21: the last Primary may later resume the cluster from its disk alone, so that must hold its whole log.
pub(crate) fn may_empty_voters(log: &LocalLog, mutant: Option<Mutant>) -> bool {
    log.durable() >= log.end().last_index || is_mutant!(mutant, LastPrimaryKeepsBacklog)
}

/// R8: what a node loads from the object log is stored, but not applied.
pub(super) fn applicable_after_load(log: &LocalLog, is_replica: bool, mutant: Option<Mutant>) -> Option<LogIndex> {
    if is_mutant!(mutant, ReplicaAheadOfPrimary) && is_replica {
        return Some(log.end().last_index);
    }
    None
}

/// R11: a receipt or a read confirmation counts for its sender's incarnation, whichever one the manifest names.
pub(crate) fn counted_voter(sender: Voter, manifest: &Manifest, mutant: Option<Mutant>) -> Voter {
    if is_mutant!(mutant, IgnoreIncarnation) {
        return manifest.voters.iter().find(|named| named.node_id == sender.node_id).cloned().unwrap_or(sender);
    }
    sender
}

/// R11: a database that holds less than it acknowledged has lost data, and must not keep its incarnation.
pub(super) fn has_lost_data(common: LogIndex, acknowledged: LogIndex, mutant: Option<Mutant>) -> bool {
    common < acknowledged && !is_mutant!(mutant, IgnoreIncarnation)
}
