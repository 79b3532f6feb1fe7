//! The decisions at both ends of a replication stream: who is served and counted (R4, R11), and what is applied (R8).

use super::local_log::LocalLog;
use super::primary::Primary;
use crate::config::Config;
use crate::manifest::{Manifest, ProcessId};
use crate::quorum::Voter;
use netsy_api::ids::{LogIndex, Term};
use netsy_mutants::{Mutant, is_mutant};

/// R1: a report that `primary` was elected never stands in for a manifest that this process has read itself.
pub(super) fn reported_manifest(
    known: Option<&Manifest>,
    term: Term,
    primary: &ProcessId,
    config: &Config,
) -> Option<Manifest> {
    if is_mutant(Mutant::ActsUnread) && *primary == config.me {
        return known.map(|known| Manifest { term, primary: primary.clone(), ..known.clone() });
    }
    None
}

/// R2: accepting a chunk first raises the promise to its term.
pub(super) fn raises_promise(chunk: Term, promised: Term) -> bool {
    chunk > promised && !is_mutant(Mutant::AdoptWithoutPromise)
}

/// R18: entries in the object log depose a Primary that the voters chose, unless it `holds` them.
pub(super) fn is_deposed_by_piece(holds: bool) -> bool {
    !holds && !is_mutant(Mutant::LackingPrimaryLeads)
}

/// R4: a Primary serves replicas only after the takeover, which may still change its log.
pub(super) fn serves_replicas(primary: &Primary) -> bool {
    primary.replicates() || is_mutant(Mutant::ServeBeforeSeal)
}

/// R8: nothing is applied up to a Primary's `commit` index before the log is verified with that Primary.
pub(super) fn applicable_unverified(log: &LocalLog, commit: LogIndex) -> Option<LogIndex> {
    if is_mutant(Mutant::CommitUnverified) {
        return Some(commit.min(log.durable()));
    }
    None
}

/// R8: a committed entry is applied whether or not it is durable here, except while the database still has the entries
/// that it replaces. Those would be marked as applied, and read in its place.
pub(super) fn applicable(log: &LocalLog) -> LogIndex {
    if is_mutant(Mutant::AppliesBeforeTruncation) {
        return log.end().last_index;
    }
    if log.is_truncating() { log.durable() } else { log.end().last_index }
}

/// R21: the last Primary may later resume the cluster from its disk alone, so that must hold its whole log.
pub(crate) fn may_empty_voters(log: &LocalLog) -> bool {
    log.durable() >= log.end().last_index || is_mutant(Mutant::LastPrimaryKeepsBacklog)
}

/// R8: what a node loads from the object log is stored, but not applied.
pub(super) fn applicable_after_load(log: &LocalLog, is_replica: bool) -> Option<LogIndex> {
    if is_mutant(Mutant::ReplicaAheadOfPrimary) && is_replica {
        return Some(log.end().last_index);
    }
    None
}

/// R11: a receipt or a read confirmation counts for its sender's incarnation, whichever one the manifest names.
pub(crate) fn counted_voter(sender: Voter, manifest: &Manifest) -> Voter {
    if is_mutant(Mutant::IgnoreIncarnation) {
        return manifest.voters.iter().find(|named| named.node_id == sender.node_id).cloned().unwrap_or(sender);
    }
    sender
}

/// R11: a database that holds less than it acknowledged has lost data, and must not keep its incarnation.
pub(super) fn has_lost_data(common: LogIndex, acknowledged: LogIndex) -> bool {
    common < acknowledged && !is_mutant(Mutant::IgnoreIncarnation)
}
