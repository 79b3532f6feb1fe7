//! Decides whether the application has recovered once a plan is written. Exit status 0 must mean that it has.

use super::{UndoArgs, report};
use crate::command::output::{count, text};
use crate::command::progress;
use crate::command::source::shell::{Commands, kubectl};
use crate::command::terminal::say;
use crate::logs;
use anyhow::{Context, ensure};
use netsy_api::ids::Revision;
use netsy_api::printable::escaped;
use netsy_undo::{ClaimFault, ExpectedClaim, Layout, Prepared, Review, Rollout, Scope, Shortfall, Skip, UndoPlan};
use std::collections::{BTreeMap, BTreeSet};

/// What must hold in the end, over all the plans of one command.
#[derive(Default)]
pub struct Recovery {
    pub claims: BTreeMap<Box<[u8]>, ExpectedClaim>,
    workloads: BTreeMap<Box<[u8]>, u64>,
    unchecked: BTreeSet<Box<[u8]>>,
    hidden_owners: BTreeMap<Box<[u8]>, Revision>,
    lacks_losses: bool,
}

impl Recovery {
    pub fn add(&mut self, review: &Review) {
        self.claims.extend(review.claims.clone());
        self.workloads.extend(review.workloads.clone());
        self.unchecked.extend(review.unchecked.clone());
        self.hidden_owners.extend(review.hidden_owners.clone());
        self.lacks_losses |= review.lacks_losses;
    }

    /// Reports and returns the claims that are terminating, or lack their volumes.
    pub fn claim_faults(&self, undo: &UndoArgs, layout: &Layout) -> anyhow::Result<BTreeMap<&[u8], ClaimFault>> {
        if self.claims.is_empty() {
            return Ok(BTreeMap::new());
        }

        let faults = progress::run(async |progress| {
            progress.begin("checking the claims' volumes");
            Ok(netsy_undo::claim_faults(&undo.connect().await?, &self.claims, layout).await?)
        })
        .context("the plan was written, but it is not known whether the claims have their volumes")?;
        for (key, fault) in &faults {
            logs::on_stderr(&report::claim_fault(key, &self.claims[*key], *fault));
        }
        Ok(faults)
    }

    /// Waits for the workloads. Fails unless they have their Pods, and the plan has left nothing to the operator.
    /// `revived` has the keys of the revived namespaces.
    pub fn check(
        &self,
        undo: &UndoArgs,
        prepared: &Prepared,
        review: &Review,
        revived: &BTreeSet<Box<[u8]>>,
    ) -> anyhow::Result<()> {
        let plan = &prepared.plan;
        let commands = undo.commands();
        let mut faults = left_to_operator(plan, review, &commands);
        faults.extend(self.hidden_owners.iter().map(|(key, point)| (&key[..], hidden_owner(key, *point, &commands))));
        faults.extend(self.unchecked.iter().map(|key| (&key[..], undecodable(key, &plan.layout))));

        // These need the operator now, and may be why a workload has no Pods.
        for (key, fault) in &faults {
            logs::on_stderr(&format!("not recovered: {}: {fault}", text(key)));
        }

        // This also writes: it recreates workloads that a namespace left without Pods, and deletes blocking Pods.
        let Rollout { renewed, deleted_pods, shortfalls } = progress::run(async |progress| {
            Ok(prepared.await_workloads(&undo.connect().await?, &self.workloads, revived, progress).await?)
        })
        .context("the plan was written, but it is not known whether the workloads have their Pods")?;
        for key in &renewed {
            say(&format!("Created {} again, because its namespace had refused its Pods.\n", text(key)))?;
        }
        for key in &deleted_pods {
            say(&format!("Deleted {}, because its StatefulSet was waiting for it to become ready.\n", text(key)))?;
        }
        for shortfall in &shortfalls {
            logs::on_stderr(&format!("not recovered: {}: {}", text(shortfall.key), lack(shortfall, &plan.layout)));
        }

        let failed = faults.len() + shortfalls.len();
        ensure!(failed == 0, "{} not recovered: see above", count(failed, "object"));
        ensure!(
            !self.lacks_losses,
            "the history after the point is incomplete, so it is not known whether the objects' dependents are back: \
             `netsy revert --dry-run --to {} --namespace NAME` lists what their namespace still lacks",
            plan.at.revision
        );
        if !self.workloads.is_empty() {
            say(&format!("{} available.\n", count(self.workloads.len(), "workload")))?;
        }
        Ok(())
    }
}

/// The objects that no write of a key can recover, each with what to do.
fn left_to_operator<'a>(plan: &'a UndoPlan, review: &'a Review, commands: &Commands) -> Vec<(&'a [u8], String)> {
    let mut faults = vec![];
    for (key, point) in &review.superseded {
        let revert = commands.revert(&Scope::Key(key.to_vec()), *point).unwrap_or_default();
        let fault = format!(
            "it exists again, and its content is not known to be what the other objects were using. To keep it, pass \
             it to --exclude. To get the earlier content: {revert}"
        );
        faults.push((&key[..], fault));
    }

    for key in &review.missing {
        let undelete = commands.undelete(&Scope::Key(key.clone()), plan.at.revision).unwrap_or_default();
        faults.push((
            &key[..],
            format!("objects of the plan belong to it, but it was deleted. To get it back: {undelete}"),
        ));
    }

    for (step, skip) in &plan.skipped {
        let point = plan.point_of(step);
        let get_manifest = || commands.get_manifest(&step.key, point).unwrap_or_default();
        let delete = || kubectl("delete", &step.key, &plan.layout);
        let remedy = match skip {
            Skip::AddressTaken { .. } => format!(
                "Remove that field from its manifest, and pass the rest to `kubectl apply -f -`. To get the manifest: {}",
                get_manifest()
            ),
            Skip::OtherEncoding => {
                format!("Pass its manifest to `kubectl replace -f -`. To get the manifest: {}", get_manifest())
            }
            Skip::HiddenFinalizers => format!("Run `{}`, and then this command again", delete()),
            Skip::NamedHolder => format!("If that is intended, run `{}`, and then this command again", delete()),
            _ => continue,
        };
        faults.push((&step.key[..], format!("{}. {remedy}", report::reason(skip))));
    }
    faults
}

fn hidden_owner(key: &[u8], point: Revision, commands: &Commands) -> String {
    let revert = commands.revert(&Scope::Key(key.to_vec()), point).unwrap_or_default();
    format!("{}. To leave it, pass it to --exclude. To revert it too: {revert}", report::reason(&Skip::HiddenOwner))
}

fn undecodable(key: &[u8], layout: &Layout) -> String {
    format!(
        "its Pods, volume or addresses could not be checked, because a value is encrypted or in an unknown format: \
         check them with `{}`",
        kubectl("describe", key, layout)
    )
}

fn lack(shortfall: &Shortfall<'_>, layout: &Layout) -> String {
    let state = match &shortfall.now {
        None => "it is gone, or no longer decodes".to_owned(),
        Some(now) if !now.is_observed => {
            "its controller has not observed it: check that kube-controller-manager runs".to_owned()
        }
        Some(now) if now.existing == 0 => "it has no Pods".to_owned(),
        Some(now) if now.outdated > 0 => {
            format!("it still has {} of another version", count(now.outdated as usize, "Pod"))
        }
        Some(now) => {
            format!("{} available, and earlier {}", count(now.available as usize, "Pod"), shortfall.available_earlier)
        }
    };
    let failure = shortfall.now.as_ref().and_then(|now| now.failure.as_ref());
    let failure = failure.map(|message| format!(" ({})", escaped(message.as_bytes()))).unwrap_or_default();
    format!("{state}{failure}. See `{}`", kubectl("describe", shortfall.key, layout))
}

/// Follows a plan that has revived a container.
pub fn announce_next_plan() -> anyhow::Result<()> {
    say("The controller of a revived namespace or CRD may still delete objects. Planning again.\n")?;
    progress::run(async |_| {
        netsy_runtime::hold::point("undo.revived").await;
        Ok(())
    })
}
