//! What `undelete` and `revert` remember from one plan to the next, and how they keep disks safe meanwhile.

use super::recovery::Recovery;
use super::{UndoArgs, report};
use crate::command::output::{count, text};
use crate::command::progress;
use crate::command::source::shell::Commands;
use crate::command::terminal::say;
use crate::logs;
use anyhow::{bail, ensure};
use netsy_api::printable::escaped;
use netsy_undo::{ApplyError, IfOutdated, Layout, Prepared, Protection, RETAIN, Review, Revisions, Subject, Written};
use std::collections::BTreeSet;

/// One run of a command.
pub struct Run<'a> {
    pub args: &'a UndoArgs,
    pub layout: Layout,
    /// `Some` once volumes have been protected, or a container has been revived.
    pub protection: Option<Protection>,
    /// The keys of the plans that the operator has confirmed.
    confirmed: BTreeSet<Box<[u8]>>,
    /// The revisions that its plans have written.
    writes: Vec<Revisions>,
    /// Whether the source will receive those writes.
    pub is_source_live: bool,
    pub recovery: Recovery,
}

impl<'a> Run<'a> {
    /// Runs a command's plans. However that ends, names the volumes whose reclaim policy is not back.
    pub fn of(args: &'a UndoArgs, plans: impl FnOnce(&mut Self) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let layout = Layout::new(&args.subject.etcd_prefix);
        let mut run = Self {
            args,
            layout,
            protection: None,
            confirmed: BTreeSet::new(),
            writes: vec![],
            is_source_live: false,
            recovery: Recovery::default(),
        };

        let result = plans(&mut run);
        for (key, policy) in run.protection.iter().flat_map(|protection| &protection.retained) {
            logs::on_stderr(&format!(
                "warning: {} keeps the reclaim policy {RETAIN}: set it back to {} once the volume is bound to its claim",
                text(key),
                escaped(policy.as_bytes())
            ));
        }
        result
    }

    /// Whether nothing has been written yet, so that the operator has not seen a plan either.
    pub fn is_first_plan(&self) -> bool {
        self.protection.is_none()
    }

    /// The lines of a plan's listing for the volumes that will be protected.
    pub fn list_endangered(&self, review: &Review) -> String {
        if !self.is_first_plan() {
            return String::new();
        }

        let volumes = review.rescue.volumes.keys();
        volumes.map(|key| format!("  retain  {} (at once, and until its claim is bound again)\n", text(key))).collect()
    }

    pub fn warn(&self, prepared: &Prepared, review: &Review) {
        if self.is_first_plan() && !review.claims.is_empty() {
            logs::on_stderr(report::VOLUME_NOTE);
        }
        report::warn(prepared, review, &self.args.commands());
    }

    /// Makes the plan's disks safe if they are in danger, and returns whether it has. The rest then needs a new plan.
    ///
    /// Only the first plan is presented and confirmed. A volume that the deletion reaches later is retained without a
    /// question.
    pub fn protect_volumes(
        &mut self,
        prepared: &Prepared,
        review: &Review,
        present: impl FnOnce(&Self) -> anyhow::Result<()>,
    ) -> anyhow::Result<bool> {
        if self.args.dry_run || !review.rescue.is_needed(self.protection.as_ref()) {
            return Ok(false);
        }
        if self.is_first_plan() {
            present(self)?;
            self.args.confirm()?;
            self.record_confirmed(prepared);
        }

        let protection = self.protection.get_or_insert_default();
        progress::run(async |progress| {
            progress.begin("protecting the volumes");
            let mut failures = 0;
            let report = |error: ApplyError| {
                logs::on_stderr(&format!("not protected: {:#}", anyhow::Error::new(error)));
                failures += 1;
            };
            let cluster = self.args.connect().await?;
            protection.retain_and_revive(&cluster, prepared, &review.rescue, &self.confirmed, report).await;

            let remedy = "set each volume's reclaim policy to Retain with kubectl now, and remove the cause above";
            ensure!(failures == 0, "{} could not be protected: {remedy}", count(failures, "object"));
            netsy_runtime::hold::point("undo.protected").await;
            Ok(())
        })?;

        let volumes = count(protection.retained.len(), "volume");
        let objects = count(protection.revived_count, "terminating object");
        say(&format!("Set {volumes} to {RETAIN}, and revived {objects}. Planning the rest again.\n"))?;
        Ok(true)
    }

    fn record_confirmed(&mut self, prepared: &Prepared) {
        self.confirmed.extend(prepared.plan.steps.iter().map(|step| step.key.clone()));
    }

    /// Writes the plan, and returns the result of each step, or none in a dry run. Asks unless the operator has
    /// confirmed all its keys.
    pub fn apply(&mut self, prepared: &Prepared, if_outdated: IfOutdated) -> anyhow::Result<Vec<Written>> {
        let args = self.args;
        if prepared.plan.steps.is_empty() {
            return Ok(vec![]);
        }

        let space_checked = progress::run(async |_| match prepared.shortage(&args.connect().await?).await? {
            Some(shortage) => bail!(report::shortage(&shortage)),
            None => Ok(()),
        });
        if args.dry_run {
            // A dry run succeeds with any plan, so that scripts can list it.
            if let Err(error) = space_checked {
                logs::on_stderr(&format!("warning: {error:#}"));
            }
            return Ok(vec![]);
        }
        space_checked?;

        if !prepared.plan.steps.iter().all(|step| self.confirmed.contains(&step.key)) {
            args.confirm()?;
        }
        progress::run(async |progress| {
            let cluster = args.connect().await?;
            let written = prepared.write(&cluster, if_outdated, progress).await;
            self.writes.extend(cluster.into_writes());
            written.map_err(|error| report::with_remedy(error, prepared))
        })
    }

    /// Prints the command that undoes the plans that have been written.
    pub fn print_reversal(&self, subject: &Subject) -> anyhow::Result<()> {
        let commands = if self.is_source_live {
            self.args.commands()
        } else {
            Commands::for_own_bucket(&self.args.source.node, &self.args.subject.etcd_prefix)
        };

        match commands.revert_writes(subject, &Revisions::merged(self.writes.clone())) {
            Some(command) => say(&format!("To undo this: {command}\n")),
            None => Ok(()),
        }
    }

    /// The namespaces and CRDs that this run has revived.
    pub fn revived_containers(&self) -> BTreeSet<Box<[u8]>> {
        self.protection.as_ref().map(|own| own.revived_containers.clone()).unwrap_or_default()
    }

    /// Returns whether the plan has revived a further container, and if so remembers what it has written.
    pub fn record_revivals(&mut self, prepared: &Prepared, written: &[Written]) -> anyhow::Result<bool> {
        let known = self.revived_containers();
        let mut revived = prepared.revived_containers(written)?;
        revived.retain(|key| !known.contains(key));
        if revived.is_empty() {
            return Ok(false);
        }

        let protection = self.protection.get_or_insert_default();
        protection.revived_containers.extend(revived);
        for (step, written) in prepared.plan.steps.iter().zip(written) {
            if let Written::At(revision) = written {
                protection.written.insert(step.key.clone(), *revision);
            }
        }
        self.record_confirmed(prepared);
        Ok(true)
    }

    /// Fails unless the application has recovered after the last plan. `keys_checked` is the verdict on that plan's keys.
    pub fn finish(
        &mut self,
        prepared: &Prepared,
        review: &Review,
        keys_checked: anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        // Every check reports its findings. An endangered disk is the most urgent failure.
        let claims_checked = self.check_claims();
        let recovered = self.recovery.check(self.args, prepared, review, &self.revived_containers());
        claims_checked.and(keys_checked).and(recovered)
    }

    /// Fails if a selected claim is terminating, or lacks its volume. The other claims' volumes get their policies back.
    fn check_claims(&mut self) -> anyhow::Result<()> {
        // The bucket may not have a release yet, and `Retain` has hidden it since.
        let was_released = |volume: &[u8]| self.protection.as_ref().is_some_and(|own| own.released.contains(volume));
        for claim in self.recovery.claims.values_mut() {
            claim.was_released |= claim.volume.as_deref().is_some_and(was_released);
        }

        let faults = self.recovery.claim_faults(self.args, &self.layout)?;
        if let Some(protection) = &mut self.protection {
            let safe_claims = self.recovery.claims.iter().filter(|(key, _)| !faults.contains_key(&key[..]));
            let safe_volumes = safe_claims.filter_map(|(_, claim)| claim.volume.as_deref()).collect();
            let restored = progress::run(async |progress| {
                progress.begin("waiting until the volumes are bound");
                Ok(protection.restore_policies(&self.args.connect().await?, safe_volumes).await?)
            })?;
            if restored > 0 {
                say(&format!("Restored the reclaim policy of {}.\n", count(restored, "bound volume")))?;
            }
        }

        ensure!(faults.is_empty(), "the data of {} is lost or in danger: see above", count(faults.len(), "claim"));
        Ok(())
    }
}
