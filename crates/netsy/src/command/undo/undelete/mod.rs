//! `netsy undelete`.

mod plan;

use super::recovery::{Recovery, announce_next_plan};
use super::undelete::plan::{Planning, Proposal};
use super::{Confirmation, UndoArgs, listing, report};
use crate::command::output::{count, text};
use crate::command::progress;
use crate::command::source::point;
use crate::command::terminal::say;
use crate::logs;
use anyhow::{Context, bail, ensure};
use clap::Args;
use netsy_api::ids::Revision;
use netsy_api::printable::escaped;
use netsy_backup::Point;
use netsy_undo::{
    ApplyError, IfOutdated, Layout, Prepared, ProblemReason, Protection, RETAIN, Revisions, Scope, UndeleteTarget,
    Written,
};
use std::collections::BTreeSet;
use std::ffi::OsString;

/// Whatever keeps taking the plan's keys must be stopped.
const PLANS_MAX: usize = 3;

#[derive(Args)]
pub struct UndeleteArgs {
    /// Keys to recreate, exactly as stored, or Kubernetes objects like deployment/web.
    #[arg(value_name = "KEY", required_unless_present_any = ["prefix", "namespace", "crd", "release", "range"])]
    names: Vec<OsString>,
    /// Recreate the keys that start with this. Can be repeated.
    #[arg(long)]
    prefix: Vec<OsString>,
    /// Recreate this CustomResourceDefinition, such as dbs.example.com, and its objects. Can be repeated.
    #[arg(long, value_name = "NAME")]
    crd: Vec<String>,
    /// Undo the deletion with these revisions, as `netsy history --deleted` lists it. Defaults to the latest deletion.
    #[arg(long, value_name = "FIRST..LAST", value_parser = point::parse_range, conflicts_with_all = ["to", "since"])]
    range: Option<Revisions>,
    /// Recreate all selected keys that existed at this point: a revision, a time like 08:50 or 2027-01-05T10:00Z, or
    /// "15m ago".
    #[arg(long, visible_alias = "at", value_name = "POINT", value_parser = point::parse)]
    to: Option<Point>,
    /// Look for the latest deletion no further back than the last snapshot before this point.
    #[arg(long, value_name = "POINT", value_parser = point::parse_past, conflicts_with = "to")]
    since: Option<Point>,
    #[command(flatten)]
    undo: UndoArgs,
}

pub fn run(args: &UndeleteArgs) -> anyhow::Result<()> {
    let target = match (args.range, args.to) {
        (Some(revisions), _) => UndeleteTarget::Range(revisions),
        (None, Some(point)) => UndeleteTarget::Point(point),
        (None, None) => UndeleteTarget::Latest { since: args.since, until: Revision(i64::MAX) },
    };
    let mut undelete = Undelete {
        args,
        layout: Layout::new(&args.undo.subject.etcd_prefix),
        target,
        protection: None,
        confirmed: BTreeSet::new(),
        recovery: Recovery::default(),
    };

    let result = undelete.plan_and_write();
    for (key, policy) in undelete.protection.iter().flat_map(|protection| &protection.retained) {
        logs::on_stderr(&format!(
            "warning: {} keeps the reclaim policy {RETAIN}: set it back to {} once the volume is bound to its claim",
            text(key),
            escaped(policy.as_bytes())
        ));
    }
    result
}

/// What the command remembers from one plan to the next.
struct Undelete<'a> {
    args: &'a UndeleteArgs,
    layout: Layout,
    target: UndeleteTarget,
    /// `Some` once the endangered volumes have been protected.
    protection: Option<Protection>,
    /// The keys of a plan that the operator has confirmed, and that was put off for its volumes' sake.
    confirmed: BTreeSet<Box<[u8]>>,
    recovery: Recovery,
}

/// What has become of a plan.
enum Outcome {
    Done,
    /// Nothing was written, because this key has changed.
    Outdated(Box<[u8]>),
    /// The plan is written, but the deletion may go on.
    Revived,
}

impl Undelete<'_> {
    fn plan_and_write(&mut self) -> anyhow::Result<()> {
        let mut proposal = self.propose_with_safe_volumes()?;
        let mut plans_left = PLANS_MAX;
        loop {
            let key = match self.write(&proposal)? {
                Outcome::Done => return Ok(()),
                Outcome::Outdated(key) => key,
                Outcome::Revived => {
                    announce_next_plan()?;
                    proposal = self.propose_with_safe_volumes()?;
                    continue;
                }
            };

            plans_left -= 1;
            let outdated = format!("nothing was written, because {} changed after the plan was made", text(&key));
            ensure!(plans_left > 0, "{outdated}: stop whatever writes the selected keys, and run the command again");
            logs::on_stderr(&format!("{outdated}: planning again"));

            let next = self.propose()?;
            self.refuse_replaced_claim(&proposal, &next)?;
            proposal = next;
        }
    }

    fn propose_with_safe_volumes(&mut self) -> anyhow::Result<Proposal> {
        let mut proposal = self.propose()?;
        while proposal.review.rescue.is_needed(self.protection.as_ref()) && !self.args.undo.dry_run {
            self.protect_volumes(&proposal)?;
            proposal = self.propose()?;
        }
        Ok(proposal)
    }

    fn propose(&mut self) -> anyhow::Result<Proposal> {
        let UndeleteArgs { names, prefix, crd, undo, .. } = self.args;
        let selection = undo.selection(names, prefix)?;
        let source = undo.source.find()?;

        let proposal = progress::run(async |progress| {
            let timeline = undo.open(&source, progress).await?;
            let mut subject = undo.resolve(&timeline, selection).await?;
            subject.crds.extend(crd.iter().cloned());
            if subject.named_scopes().is_empty() {
                subject.add(Scope::Prefix(vec![]));
            }

            let protection = self.protection.as_ref();
            let planning = Planning { args: undo, timeline: &timeline, subject: &subject, protection, progress };
            let proposal = planning.propose(&mut self.target).await?;
            progress::warn_of_damage(&timeline);
            Ok(proposal)
        })?;

        self.recovery.add(&proposal.review);
        Ok(proposal)
    }

    /// Makes the confirmed plan's disks safe. The rest of the plan waits until Kubernetes has ceased deleting. A volume
    /// that the deletion reaches meanwhile is retained without another question.
    fn protect_volumes(&mut self, proposal: &Proposal) -> anyhow::Result<()> {
        if self.protection.is_none() {
            self.present(proposal)?;
            self.args.undo.confirm()?;
            self.confirmed = proposal.prepared.plan.steps.iter().map(|step| step.key.clone()).collect();
        }

        let Proposal { prepared, review, .. } = proposal;
        let protection = self.protection.get_or_insert_default();
        progress::run(async |progress| {
            progress.begin("protecting the volumes");
            let mut failures = 0;
            let report = |error: ApplyError| {
                logs::on_stderr(&format!("not protected: {:#}", anyhow::Error::new(error)));
                failures += 1;
            };
            let cluster = self.args.undo.connect().await?;
            protection
                .retain_and_revive(&cluster, prepared, &review.rescue, &self.confirmed, &self.layout, report)
                .await;

            let remedy = "set each volume's reclaim policy to Retain with kubectl now, and remove the cause above";
            ensure!(failures == 0, "{} could not be protected: {remedy}", count(failures, "object"));
            netsy_runtime::hold::point("undelete.protected").await;
            Ok(())
        })?;

        let volumes = count(protection.retained.len(), "volume");
        let objects = count(protection.revived_count, "terminating object");
        say(&format!("Set {volumes} to {RETAIN}, and revived {objects}. Planning the rest again.\n"))
    }

    /// A controller that has created one claim again has probably bound it to a new, empty volume.
    fn refuse_replaced_claim(&self, outdated: &Proposal, next: &Proposal) -> anyhow::Result<()> {
        let was_planned = |key: &[u8]| outdated.prepared.plan.step_for(key).is_some();
        let Some(key) = next.review.existing.iter().find(|key| self.is_claim(key) && was_planned(key)) else {
            return Ok(());
        };

        bail!(
            "nothing was written, because a new claim has replaced {}: stop whatever creates it, delete it, and run the \
             command again with --to {}",
            text(key),
            next.prepared.plan.at.revision
        )
    }

    fn is_claim(&self, key: &[u8]) -> bool {
        self.layout.resource(key) == "persistentvolumeclaims"
    }

    fn present(&self, proposal: &Proposal) -> anyhow::Result<()> {
        let Proposal { prepared, review, notes, .. } = proposal;
        let plan = &prepared.plan;
        if self.protection.is_none() {
            for note in notes {
                logs::on_stderr(note);
            }
        }

        let undo = &self.args.undo;
        let mut lines = format!("Undeleting from {}:\n{}", plan.at, listing::keys(prepared, review, &undo.view)?);
        for key in &review.existing {
            lines += &format!("  leave   {} (it exists again)\n", text(key));
        }
        if self.protection.is_none() {
            for key in review.rescue.volumes.keys() {
                lines += &format!("  retain  {} (at once, and until its claim is bound again)\n", text(key));
            }
        }
        say(&format!("{lines}{}{} to undelete.\n", listing::totals(plan), count(plan.steps.len(), "key")))?;

        if self.protection.is_none() && !review.claims.is_empty() {
            logs::on_stderr(report::VOLUME_NOTE);
        }
        report::warn(prepared, review, &undo.commands());
        for key in review.existing.iter().filter(|key| self.is_claim(key)) {
            let name = text(key);
            logs::on_stderr(&format!("warning: {name} exists again, and may be a new claim without the old volume"));
        }
        Ok(())
    }

    fn write(&mut self, proposal: &Proposal) -> anyhow::Result<Outcome> {
        self.present(proposal)?;
        let plan = &proposal.prepared.plan;
        let is_confirmed = plan.steps.iter().all(|step| self.confirmed.contains(&step.key));
        let confirmation = if is_confirmed { Confirmation::Given } else { Confirmation::Needed };

        let applied = self.args.undo.apply(&proposal.prepared, IfOutdated::WriteNothing, confirmation);
        if let Some(ApplyError::Outdated(index)) = applied.as_ref().err().and_then(|error| error.downcast_ref()) {
            return Ok(Outcome::Outdated(plan.steps[*index].key.clone()));
        }

        let written = applied?.unwrap_or_default();
        let undo = &self.args.undo;
        if undo.dry_run {
            return Ok(Outcome::Done);
        }

        self.recovery.note_written(plan);
        if self.note_revivals(&proposal.prepared, &written)? {
            return Ok(Outcome::Revived);
        }

        // Every check reports its findings. An endangered disk is the most urgent failure.
        let objects_checked = self.check_objects(proposal, &written);
        let claims_checked = self.check_claims();
        let revived = self.protection.as_ref().map(|own| own.revived_containers.clone()).unwrap_or_default();
        let recovered = self.recovery.check(undo, &proposal.prepared, &proposal.review, &revived);
        claims_checked.and(objects_checked).and(recovered).map(|()| Outcome::Done)
    }

    /// Returns whether the plan has revived a further container, and if so remembers what it has written.
    fn note_revivals(&mut self, prepared: &Prepared, written: &[Written]) -> anyhow::Result<bool> {
        let mut revived = prepared.revived_containers(written)?;
        revived.retain(|key| !self.protection.as_ref().is_some_and(|own| own.revived_containers.contains(key)));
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
        self.confirmed.extend(prepared.plan.steps.iter().map(|step| step.key.clone()));
        Ok(true)
    }

    fn check_objects(&self, proposal: &Proposal, written: &[Written]) -> anyhow::Result<()> {
        let Proposal { prepared, review, subject, .. } = proposal;
        let plan = &prepared.plan;
        let earlier = self.protection.iter().flat_map(|protection| protection.written.keys());
        let total = plan.steps.len() + earlier.filter(|key| plan.step_for(key).is_none()).count();
        if total == 0 {
            return Ok(());
        }

        self.recovery.print_reversal(&self.args.undo, subject)?;
        let mut problems = progress::run(async |progress| {
            Ok(netsy_undo::problems(&self.args.undo.connect().await?, prepared, written, review, progress).await?)
        })
        .context("the plan was written, but it is not known whether the objects have stayed")?;

        // The operator who names a key wants that very object.
        for problem in &mut problems {
            problem.is_derived &= !subject.selection.names(problem.key);
        }

        let back = total - problems.iter().filter(|problem| plan.step_for(problem.key).is_some()).count();
        say(&format!("Undeleted {}.\n", count(back, "key")))?;
        for problem in &problems {
            let verdict = if problem.is_derived { "left to its controller" } else { "not undeleted" };
            logs::on_stderr(&format!("{verdict}: {}: {}", text(problem.key), problem.reason));
        }

        problems.retain(|problem| !problem.is_derived);
        let failed = count(problems.len(), "key");
        ensure!(
            problems.iter().all(|problem| matches!(problem.reason, ProblemReason::Failed(_))),
            "{failed} not undeleted: stop whatever writes or deletes them, remove any replacements, and run the command \
             again with --to {}",
            plan.at.revision
        );
        ensure!(problems.is_empty(), "{failed} not undeleted: see above");
        Ok(())
    }

    /// Fails if a selected claim is terminating, or lacks its volume. The other claims' volumes get their policies back.
    fn check_claims(&mut self) -> anyhow::Result<()> {
        let undo = &self.args.undo;

        // The bucket may not have a release yet, and `Retain` has hidden it since.
        let was_released = |volume: &[u8]| self.protection.as_ref().is_some_and(|own| own.released.contains(volume));
        for claim in self.recovery.claims.values_mut() {
            claim.was_released |= claim.volume.as_deref().is_some_and(was_released);
        }

        let faults = self.recovery.claim_faults(undo, &self.layout)?;
        if let Some(protection) = &mut self.protection {
            let safe_claims = self.recovery.claims.iter().filter(|(key, _)| !faults.contains_key(&key[..]));
            let safe_volumes = safe_claims.filter_map(|(_, claim)| claim.volume.as_deref()).collect();
            let restored = progress::run(async |progress| {
                progress.begin("waiting until the volumes are bound");
                Ok(protection.restore_policies(&undo.connect().await?, safe_volumes).await?)
            })?;
            if restored > 0 {
                say(&format!("Restored the reclaim policy of {}.\n", count(restored, "bound volume")))?;
            }
        }

        ensure!(faults.is_empty(), "the data of {} is lost or in danger: see above", count(faults.len(), "claim"));
        Ok(())
    }
}
