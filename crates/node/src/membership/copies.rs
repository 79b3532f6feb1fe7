//! Lets `copies_min` follow the number of members, in a cluster that began with one.
//!
//! A single member acknowledges from its own disk. A cluster that has grown must not, also when the others have stopped. The
//! manifest records that netsy has raised the setting, so that an operator's choice is never lowered.

use super::change::VOTERS_TIMEOUT;
use super::{MemberError, OperatorError};
use crate::handle::Node;
use netsy_mutants::{Mutant, is_mutant};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Node {
    /// Precedes the change that gives the cluster a second voting member, so that a retry cannot skip it. The caller has
    /// the turn to change the members.
    pub(super) async fn require_second_copy(&self) -> Result<(), MemberError> {
        let registry = &self.components.registry;
        let has_second_copy = registry.manifest().is_some_and(|manifest| manifest.copies_min > 1);

        // An automatic setting is requested again, because an earlier request to lower it may still be pending.
        if has_second_copy && !registry.store.is_copies_min_automatic() {
            return Ok(());
        }

        // The origin is stored first, because the engine may still raise the setting after this call is cancelled.
        self.store_copies_min_origin(true).await.map_err(MemberError::CopiesMin)?;
        self.set_quorum_settings(None, Some(2)).await.map_err(MemberError::CopiesMin)
    }

    /// On the Primary, brings an automatic `copies_min` up to date. The caller has the turn to change the members.
    pub(super) async fn adjust_copies_min(&self) {
        let registry = &self.components.registry;
        let Some(manifest) = registry.manifest() else { return };

        // A restore also makes the setting automatic, and a lone node outside etcd mode still needs two copies.
        if !registry.is_etcd_mode() || !follows_members(registry.store.is_copies_min_automatic()) {
            return;
        }

        // A lost member may return.
        let members = registry.members();
        let voting = members.current().chain(members.lost()).filter(|member| !member.is_learner()).count();
        let stated = registry.stated_durabilities().into_iter().filter_map(|(_, stated)| stated.copies_min);
        let wanted = stated.fold(voting.clamp(1, 2), usize::max);

        // Only an operator chooses a higher value.
        if manifest.copies_min == wanted || manifest.copies_min > 2 {
            return;
        }

        let adjusted = tokio::time::timeout(VOTERS_TIMEOUT, self.set_quorum_settings(None, Some(wanted))).await;
        if !matches!(adjusted, Ok(Ok(()))) {
            tracing::debug!(wanted, "could not adjust copies_min to the members; retrying");
            registry.changed.notify_one();
        }
    }

    /// Ends the automatic setting, because an operator is about to choose `copies_min`.
    pub(super) async fn pin_copies_min(&self) -> Result<(), OperatorError> {
        if !self.components.registry.store.is_copies_min_automatic() {
            return Ok(());
        }

        let _turn = self.components.membership_change.lock().await;
        self.store_copies_min_origin(false).await
    }

    /// Records in the manifest whether `copies_min` follows the members. The caller has the turn to change the members.
    async fn store_copies_min_origin(&self, is_automatic: bool) -> Result<(), OperatorError> {
        let store = &self.components.registry.store;
        let _proposal = store.propose_copies_min_automatic(is_automatic);
        while store.is_copies_min_automatic() != is_automatic {
            if !self.is_primary() {
                return Err(OperatorError::NotPrimary);
            }
            self.components.driver.request_manifest_rewrite();
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

/// A `copies_min` that netsy has raised follows the number of members.
fn follows_members(is_automatic: bool) -> bool {
    is_automatic && !is_mutant(Mutant::CopiesMinStaysRaised)
}
