//! Logs and counts what the engine reports.

use super::quorum_loss::names;
use crate::driver::Driver;
use crate::host::failpoint;
use netsy_protocol::command::Report;
use std::sync::atomic::Ordering;

impl Driver {
    /// Logs a report from the engine, and updates the metrics and status that depend on it.
    pub(super) fn report(&self, report: Report) {
        if let Report::DiskHangs(hangs) = &report {
            self.context.state.stall.disk_hangs.store(*hangs, Ordering::Relaxed);
        }

        match report {
            Report::BecameElector => tracing::info!(event = "elector_begun", "this node is the Elector"),
            Report::NoElector => tracing::info!(event = "elector_ended", "this node is no longer the Elector"),
            Report::ElectionBegan { term, why } => {
                self.context.metrics.elections.begin();
                self.notices.elections.lock().began(term, why);
                tracing::info!(event = "election_begun", term = term.0, why, "election started");
            }
            Report::ElectionOver { end, promised, refused, silent } => {
                self.context.metrics.elections.end(end, promised, refused, silent);
            }
            Report::ElectionFailed { term, why } => {
                tracing::info!(event = "election_failed", term = term.0, why, "election failed")
            }
            Report::Elected { term, primary } => {
                self.notices.elections.lock().won(term);
                tracing::info!(
                    event = "primary_elected",
                    term = term.0,
                    primary = %primary.node_id,
                    "Primary elected"
                );
            }
            Report::QuorumLost { .. } | Report::QuorumBack => {
                let status = self.status();
                self.notices.quorum.lock().observe(&status);
            }
            Report::QuorumLate => {
                self.context.metrics.late_quorums.fetch_add(1, Ordering::Relaxed);
                tracing::warn!(event = "quorum_late", "the quorum is late: committing writes through the object log");
            }
            Report::QuorumInTime => tracing::info!(event = "quorum_in_time", "the quorum has caught up"),
            Report::SealInHole(seq) => {
                tracing::info!(
                    event = "seal_in_hole",
                    seq = seq.0,
                    "the seal was written into a gap left by garbage collection"
                )
            }
            Report::SealTaken(seq) => {
                tracing::info!(event = "seal_taken", seq = seq.0, "the seal's sequence number was taken")
            }
            Report::ChangeBegan => tracing::debug!("voter or quorum change started"),
            Report::ChangeDone => {
                let status = self.status();
                if let Some(manifest) = status.manifest {
                    let voters: Vec<_> = manifest.voters.iter().map(|v| v.node_id.clone()).collect();
                    tracing::info!(
                        event = "voters_changed",
                        voters = %names(&voters),
                        quorum = manifest.quorum,
                        copies_min = manifest.copies_min,
                        "voters or quorum changed"
                    );
                }
                failpoint::hit("start.voters-changed");
            }
            Report::ChangeLost => {
                tracing::warn!(event = "voters_change_lost", "a voter or quorum change was interrupted")
            }
            Report::LateSwap => {
                tracing::info!(event = "late_swap", "a write of cluster.json with an unknown outcome had succeeded")
            }
            Report::Recovered { term, index } => tracing::warn!(
                event = "recovered",
                term = term.0,
                index = index.0,
                "recovered from quorum loss: writes acknowledged after this entry, or in later terms, are lost unless \
             they were uploaded"
            ),
            Report::Declined(why) => {
                tracing::warn!(event = "wish_declined", %why, "an operator request was rejected");
                *self.notices.rejection.lock() = Some(why);
            }
            Report::Forgetful(peer) => {
                tracing::error!(
                    event = "peer_forgetful",
                    %peer,
                    "a node's log went backwards, as after restoring a backup: it will quarantine its database and \
                     restore from the bucket"
                );
            }
            Report::FarBehind(peer) => tracing::info!(
                event = "follower_far_behind",
                %peer,
                "a replica is far behind: it will catch up from the bucket before it replicates"
            ),
            Report::DiskHangs(true) => tracing::error!(
                event = "disk_hangs",
                "a local disk operation has stalled for seconds: this node stores nothing until it finishes"
            ),
            Report::DiskHangs(false) => tracing::info!(event = "disk_goes_on", "the stalled disk operation finished"),
            Report::Deregistered(peer) => {
                self.context.metrics.elections.deregistered.fetch_add(1, Ordering::Relaxed);
                tracing::info!(event = "node_deregistered", %peer, "deregistered a node that stopped sending heartbeats");
            }
        }
    }
}
