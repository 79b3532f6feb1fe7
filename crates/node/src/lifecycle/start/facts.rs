//! Reads the bucket, and turns what it holds into the facts of a start (R11, R13). Nothing here changes the cluster.

use super::database::ClusterBinding;
use super::fit::{BucketView, Fit, check_not_removed};
use super::owner::OwnerCheck;
use super::plan::{Bucket, Disk, Facts, Owner, Registered, Wait};
use crate::cluster::manifest::cache::ClusterCache;
use crate::cluster::manifest::guard::Mismatch;
use crate::cluster::manifest::store::ManifestStore;
use crate::cluster::members::registrations::keeps_name;
use crate::error::StartError;
use crate::lifecycle::rules;
use crate::lifecycle::settings::NodeSettings;
use crate::log::term_starts::TermStart;
use crate::refusal::{Refusal, StartFailure};
use futures::StreamExt;
use netsy_api::ids::{LogIndex, Term};
use netsy_api::log::Entry;
use netsy_bucket::control::manifest::{ClusterManifest, Registration};
use netsy_bucket::log::ObjectLog;
use netsy_bucket::read::ReadError;
use netsy_localdb::Identity;
use netsy_objects::probe;
use std::collections::HashSet;
use std::time::Duration;
use tokio::time::Instant;

/// How long a running Primary gets to upload the entries of a superseded database (R30).
const UPLOAD_WAIT: Duration = Duration::from_secs(5);

/// The term that the cluster's last recovery from quorum loss began.
fn recovery_term(manifest: &ClusterManifest) -> Option<Term> {
    manifest.recovered.map(|recovered| recovered.term)
}

/// The facts of a start, and the failure that explains why they are not all in its favour.
pub(super) struct Assessment {
    pub(super) facts: Facts,
    obstacle: Option<StartFailure>,
}

impl Assessment {
    pub(super) fn new(disk: Disk) -> Self {
        let facts = Facts {
            disk,
            bucket: Bucket::Usable,
            registered: Registered::Current,
            owner: Owner::Unknown,
            wait: Wait::Unlimited,
        };
        Self { facts, obstacle: None }
    }

    /// Turns the failure of a step on `store` into a fact for the next plan. A failure that is about neither the bucket
    /// nor a member, such as a disk error, is returned instead.
    pub(super) fn record(&mut self, failure: StartFailure, store: &ManifestStore) -> Result<(), StartFailure> {
        let facts = &mut self.facts;
        let mismatch = store.guard.mismatch();

        match &failure {
            StartFailure::Refused(refusal) => match **refusal {
                Refusal::Removed(_) => facts.registered = Registered::Removed,
                _ if refusal.has_remote_owner() => facts.owner = Owner::Remote,
                Refusal::NameInUse { .. } => facts.owner = Owner::Connected,
                _ => facts.bucket = Bucket::Wrong,
            },
            StartFailure::Error(StartError::Behind) => facts.registered = Registered::Superseded,
            StartFailure::Error(error) => {
                let is_about_bucket = error.bucket_is_out() || error.is_failed_request();
                if !is_about_bucket {
                    return Err(failure);
                }

                // The guard fails all requests to a bucket that is not as this node left it, so a mismatch is the real
                // cause.
                facts.bucket = match mismatch {
                    Some(restored @ Mismatch::Replaced) => {
                        let refusal = Refusal::ClusterRestored(restored.explain(&store.describe()));
                        return self.record(refusal.into(), store);
                    }
                    // R31: a member with its disk starts on either bucket, as in an outage.
                    Some(moving) if moving.is_move() => Bucket::Silent,
                    Some(_) => Bucket::Changed,
                    None if failure.bucket_is_out() => Bucket::Silent,
                    None => Bucket::Refusing,
                };
            }
        }

        self.obstacle = Some(failure);
        Ok(())
    }

    /// The newest failure. If no step has failed, the obstacle is the doubt whether a live process owns the prefix.
    pub(super) fn into_obstacle(self) -> StartFailure {
        let doubt = "this node has not run here before, and no registered node of its cluster responds";
        self.obstacle.unwrap_or_else(|| StartError::Local(doubt.to_owned()).into())
    }
}

/// One process, its database and its bucket.
pub(super) struct StartChecks<'a> {
    pub(super) settings: &'a NodeSettings,
    pub(super) store: &'a ManifestStore,
    pub(super) log: ObjectLog,
    /// The cache beside the database, whichever node ID wrote it.
    pub(super) cache: Option<&'a ClusterCache>,
    /// `None` if the database is damaged.
    pub(super) identity: Option<Identity>,
    pub(super) binding: ClusterBinding,
    pub(super) term_starts: Vec<TermStart>,
}

impl StartChecks<'_> {
    pub(super) fn fit(&self) -> Fit<'_> {
        let config = &self.settings.config;
        Fit {
            data_dir: &config.data_dir,
            cluster_id: &config.cluster_id,
            joins_by_itself: self.settings.member.is_none(),
            store: self.store,
            log: &self.log,
            cache: self.cache,
            database: self.identity.as_ref().map(|identity| identity.incarnation),
            binding: self.binding,
        }
    }

    /// Checks the database against the bucket, fills in `facts`, and fails at the first obstacle.
    pub(super) async fn gather(&self, view: &BucketView, facts: &mut Facts) -> Result<(), StartFailure> {
        let node_id = &self.settings.config.node_id;
        let registration = view.registrations.iter().find(|registration| registration.node_id == *node_id);
        self.fit().check(view, registration).await?;

        // A superseded database will be quarantined, which must lose no committed write.
        facts.registered = self.judge(registration, view.manifest.as_ref())?;
        if facts.registered == Registered::Superseded {
            self.check_not_older().await?;
            self.wait_for_same_history(view).await?;
        }

        // A probe writes, so it follows the checks that this is the right store. Each store needs the slow, full probe
        // once.
        let data = &**self.log.bucket();
        if self.fit().last_registered_in_this_bucket() {
            probe::probe_for_restart(data).await?;
        } else {
            probe::probe(data).await?;
        }

        // The owner is another live process that has this node's name or the bucket's prefix.
        if facts.owner == Owner::Unknown {
            facts.owner = OwnerCheck::of(self, view).ask(&view.registrations).await?;
        }

        // While an owner is not ruled out, a voter may run from its disk. Voters that a recovery has declared lost
        // (R12) must not use that time to elect among themselves.
        let may_elect_from_disk = facts.owner != Owner::Absent && self.binding.holds_delegation;
        if may_elect_from_disk && self.was_declared_lost(view) {
            return Err(Refusal::DeclaredLost { store: self.store.location() }.into());
        }
        Ok(())
    }

    /// Whether an operator has recovered the cluster from quorum loss since this node last ran, and left its database
    /// no vote.
    fn was_declared_lost(&self, view: &BucketView) -> bool {
        let known_recovery = self.cache.and_then(|cache| recovery_term(&cache.manifest));
        let newest_recovery = view.manifest.as_ref().and_then(recovery_term);
        let has_missed_recovery = newest_recovery > known_recovery;
        has_missed_recovery && !self.holds_vote(view.manifest.as_ref())
    }

    /// What the `registration` under this node's name shows about the local database, given the voters in `manifest`. A
    /// restored backup, or a database that another has replaced, is superseded and must not vote again (R11).
    pub(super) fn judge(
        &self,
        registration: Option<&Registration>,
        manifest: Option<&ClusterManifest>,
    ) -> Result<Registered, StartFailure> {
        let Some(registration) = registration else { return Ok(Registered::Current) };
        check_not_removed(registration)?;

        // A damaged database has no identity to compare, and a database that this start created has no past.
        let Some(identity) = &self.identity else { return Ok(Registered::Current) };
        if identity.created {
            return Ok(Registered::Current);
        }

        // The registration has a higher boot counter than a backup, even if another database wrote it.
        if rules::is_backup(identity.incarnation, identity.boot_counter, registration) {
            return Ok(Registered::Superseded);
        }

        // An older release does not record the database that it replaces, so its registration may hide a later start of
        // this database. That is ruled out only if this database is known to have registered after the other.
        let cached = self.cache.and_then(ClusterCache::own);
        let is_from_predecessor = cached.is_some_and(|cached| cached.has_replaced(registration));
        if registration.may_hide(identity.incarnation) && !is_from_predecessor {
            return Ok(Registered::Superseded);
        }

        // R24: a voter keeps its name, even if another database has registered under that name.
        let owns_name = registration.incarnation == identity.incarnation || self.holds_vote(manifest);
        Ok(if owns_name { Registered::Current } else { Registered::Superseded })
    }

    /// Whether `manifest` gives this node's vote to the local database, which then keeps the name against any other
    /// (R24).
    pub(super) fn holds_vote(&self, manifest: Option<&ClusterManifest>) -> bool {
        let (Some(manifest), Some(identity)) = (manifest, &self.identity) else { return false };
        keeps_name(manifest, &self.settings.config.node_id, identity.incarnation)
    }

    /// Refuses a bucket that lacks the last chunk that the database knows to be uploaded. Such an old copy has old
    /// registrations too, and must not make a current database look superseded.
    async fn check_not_older(&self) -> Result<(), StartFailure> {
        let uploaded = self.binding.uploaded;
        if self.fit().has_chunk(uploaded).await? {
            return Ok(());
        }

        let data_dir = self.settings.config.data_dir.clone();
        Err(Refusal::OldCopy { data_dir, store: self.store.location(), uploaded }.into())
    }

    /// Checks that the object log has the database's committed entries. If they are merely missing, a running Primary
    /// gets some time to upload them.
    async fn wait_for_same_history(&self, view: &BucketView) -> Result<(), StartFailure> {
        let deadline = Instant::now() + UPLOAD_WAIT;
        while let Err(failure) = self.check_same_history(view).await {
            let awaits_upload = matches!(failure.refusal(), Some(Refusal::OnlyCopy { .. }));
            if !awaits_upload || Instant::now() >= deadline {
                return Err(failure);
            }
            tokio::time::sleep(UPLOAD_WAIT / 10).await;
        }
        Ok(())
    }

    /// R30: a database is quarantined only once the object log has the entries that the database knows to be committed.
    /// Fails if the object log has other entries in their place, or ends before them.
    async fn check_same_history(&self, view: &BucketView) -> Result<(), StartFailure> {
        // Nothing is at risk if the last committed entry is known to be uploaded.
        let Some((committed, committed_term)) = self.binding.not_uploaded else { return Ok(()) };

        // With a recovery in a later term, an operator has already chosen which history survives.
        let recovered = view.manifest.as_ref().and_then(recovery_term);
        if !rules::must_keep(committed_term, recovered) {
            return Ok(());
        }

        // If garbage collection has deleted the following chunks, nothing is left to compare an old backup with.
        let after = self.binding.uploaded;
        let listing = self.log.list(after).await?;
        let Ok(sources) = listing.plan(after, &HashSet::new()) else { return Ok(()) };

        let data_dir = self.settings.config.data_dir.clone();
        let store = self.store.location();
        let mut pieces = self.log.read(sources);
        while let Some(piece) = pieces.next().await {
            let piece = match piece {
                Ok(piece) => piece,
                Err(ReadError::Store(error)) => return Err(error.into()),
                // A deleted or damaged chunk counts as no conflict.
                Err(_) => return Ok(()),
            };

            let conflict = piece.entries.iter().find(|entry| self.conflicts(entry, committed, committed_term));
            if let Some(conflict) = conflict {
                return Err(Refusal::OtherHistory { data_dir, store, committed, differs: conflict.index }.into());
            }

            let reaches_committed = piece.entries.last().is_some_and(|entry| entry.index >= committed);
            if reaches_committed {
                return Ok(());
            }
        }

        Err(Refusal::OnlyCopy { data_dir, store, committed }.into())
    }

    /// Whether an `entry` of the object log contradicts the local log, whose last committed entry has this index and
    /// term.
    fn conflicts(&self, entry: &Entry, committed: LogIndex, committed_term: Term) -> bool {
        if entry.index > committed {
            return false;
        }

        // Terms never fall along a log, so no local entry up to `committed` has a later term.
        let has_later_term = entry.term > committed_term;
        let replaces_last_committed = entry.index == committed && entry.term < committed_term;

        // Copies of the disks can elect a term's number again, so the first entries of the terms must match too (R22).
        let starts_differently = |local: &TermStart| local.index == entry.index && *local != TermStart::of(entry);
        has_later_term || replaces_last_committed || self.term_starts.iter().any(starts_differently)
    }
}
