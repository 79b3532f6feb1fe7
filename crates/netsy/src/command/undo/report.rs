//! Puts what a plan leaves out or endangers into words.

use crate::command::output::{count, listed, text};
use crate::command::source::shell::Commands;
use crate::command::status_text::binary_size;
use crate::logs;
use netsy_api::plan::{BYTES_MAX, WRITES_MAX};
use netsy_api::printable::escaped;
use netsy_undo::{
    ApplyError, ClaimFault, ClusterError, ExpectedClaim, Prepared, Remainder, Review, Shortage, Skip, UndoPlan,
    Warnings,
};

pub const VOLUME_NOTE: &str = "netsy has the claims and volumes as objects, but not the contents of their disks.";
/// How to make space for deleted keys.
const SPACE_REMEDY: &str = "deleted and overwritten values count against a quota until a compaction. Run `etcdctl \
    compact` with the current revision, which leaves the bucket's history as it is, or raise the quota";

pub fn reason(skip: &Skip) -> String {
    match skip {
        Skip::LeaseEnded => "its lease has ended".to_owned(),
        Skip::Leased => "it was attached to a lease, like a lock: name the key to write it".to_owned(),
        Skip::HoldsVolume => "a disk may depend on it: name the key to write it".to_owned(),
        Skip::HoldsExcluded => "Kubernetes would delete an unselected object with it".to_owned(),
        Skip::NamedHolder => "Kubernetes would delete a claim or an unselected object with it".to_owned(),
        Skip::DiskDeleted => "its reclaim policy deletes its disk: name the key if the disk exists".to_owned(),
        Skip::MayHaveRun => "it may have finished since: name the key to run it again".to_owned(),
        Skip::Controlled => "its controller manages it: name the key to write it".to_owned(),
        Skip::FollowsOwner => "its controller changes it after its owner".to_owned(),
        Skip::HiddenOwner => "it may belong to the selection, but its value does not decode".to_owned(),
        Skip::HiddenFinalizers => {
            "it must be deleted, but its value does not decode, and may have finalizers".to_owned()
        }
        Skip::OtherEncoding => "Kubernetes stores it in another encoding now".to_owned(),
        Skip::AddressTaken { address, holder } => {
            format!("{} has its {} now", text(holder), escaped(address.as_bytes()))
        }
    }
}

fn keys(keys: impl IntoIterator<Item: AsRef<[u8]>>) -> Option<String> {
    let names: Vec<String> = keys.into_iter().map(|key| text(key.as_ref())).collect();
    (!names.is_empty()).then(|| listed(names.into_iter()))
}

/// Why Kubernetes would delete the plan's objects again.
pub fn refusal(plan: &UndoPlan, review: &Review) -> Option<String> {
    if let Some(keys) = keys(&review.being_deleted) {
        let example = review.before_deletion.map(|before| format!(" such as --to {before},")).unwrap_or_default();
        return Some(format!(
            "at {}, Kubernetes was already deleting {keys}, and would do so again: choose an earlier point,{example} or \
             pass --exclude",
            plan.at
        ));
    }
    keys(&review.terminating).map(|keys| {
        format!(
            "{keys} is still terminating, so Kubernetes would delete its objects again: select it with --namespace or \
             --crd, or wait until it is gone"
        )
    })
}

/// Why the API server may be unable to read values of the plan.
pub fn retired_keys(hazards: &Warnings) -> Option<String> {
    let encrypted = keys(&hazards.retired_keys)
        .map(|names| format!("values under Kubernetes' encryption key {names}, which no live value uses any more"));
    let plaintext = keys(&hazards.retired_plaintext)
        .map(|resources| format!("plaintext values of {resources}, whose live values are all encrypted now"));

    let found: Vec<String> = encrypted.into_iter().chain(plaintext).collect();
    if found.is_empty() {
        return None;
    }
    Some(format!(
        "the plan has {}. One value that it cannot read keeps the API server from listing that resource: check that \
         every API server has the key, or the provider `identity` for plaintext, then pass --allow-retired-key",
        found.join(", and ")
    ))
}

/// Names what else a burst has cost, and the command that undoes all of it.
fn remainder(remainder: &Remainder, commands: &Commands) -> String {
    let Remainder { deletion, keys: lost } = remainder;
    let command = commands.undo(&deletion.scope, deletion.revisions);
    let advice = command.map(|command| format!(". If that was the same mistake, undo all of it: {command}"));
    format!(
        "{} outside the selection went in the same burst of deletes: {}{}",
        count(lost.len(), "key"),
        keys(lost).unwrap_or_default(),
        advice.unwrap_or_default()
    )
}

pub fn warnings(plan: &UndoPlan, review: &Review, commands: &Commands) -> Vec<String> {
    let owners = review.unknown_owners.iter().map(|owner| escaped(format!("{} {}", owner.kind, owner.name).as_bytes()));
    let taken = plan.skipped.iter().filter(|(_, skip)| matches!(skip, Skip::AddressTaken { .. })).count();
    let kept = plan.skipped.iter().filter(|(_, skip)| *skip == Skip::HoldsVolume).count();
    let remedy = "leave out --to to get the keys as they were just before their deletion";
    let warnings = [
        keys(&review.changed_later).map(|keys| format!("the plan has outdated values of {keys}: {remedy}")),
        keys(&review.created_later).map(|keys| format!("the plan lacks {keys}, created after its point: {remedy}")),
        keys(&review.missing)
            .map(|keys| format!("objects of the plan need the deleted {keys}, so the command will fail: add --namespace or --crd")),
        (!review.unknown_owners.is_empty()).then(|| {
            format!(
                "the plan lacks the owners {}: if one is gone or has a new UID, Kubernetes deletes its dependents again",
                listed(owners)
            )
        }),
        keys(review.superseded.keys())
            .map(|keys| format!("the plan leaves {keys}, created again with other content, so the command will fail")),
        keys(review.hidden_owners.keys())
            .map(|keys| format!("the plan leaves {keys}, whose owner is hidden, so the command will fail: name it, or exclude it")),
        review.lacks_losses.then(|| "the plan may lack what its objects owned, so the command will fail".to_owned()),
        keys(&review.unchecked)
            .map(|keys| format!("{keys} cannot be checked, because a value does not decode, so the command will fail")),
        (taken > 0).then(|| {
            format!("the plan skips {} whose address or node port is taken, so the command will fail", count(taken, "Service"))
        }),
        retired_keys(&review.hazards),
        keys(&review.hazards.unconfirmed_keys).map(|names| {
            format!("no live value of the same resource uses Kubernetes' encryption key {names}: check that every API \
                 server still has it")
        }),
        keys(&plan.retained).map(|keys| {
            format!("the plan gives {keys} the reclaim policy Retain, because its claim is not known to exist")
        }),
        keys(&review.encrypted_releases).map(|keys| {
            format!("the status of the Helm release in {keys} is encrypted: unless `helm status` shows `deployed`, run \
                 `helm rollback NAME REVISION` with its latest revision")
        }),
        (kept > 0).then(|| format!("the plan keeps {}: claims and volumes, and what they need", count(kept, "key"))),
    ];

    let remainders = review.remainders.iter().map(|rest| remainder(rest, commands));
    remainders.chain(warnings.into_iter().flatten()).collect()
}

/// Prints the [`warnings`], and those about how the plan will be written.
pub fn warn(prepared: &Prepared, review: &Review, commands: &Commands) {
    let Prepared { plan, commits, is_atomic, .. } = prepared;
    let own = [
        (!is_atomic && commits.objects.len() > 1).then(|| {
            "this cluster cannot commit a plan at once, because its migration from etcd is pending. A running \
             controller can replace or delete an object meanwhile: stop kube-controller-manager and any operators first"
                .to_owned()
        }),
        (*is_atomic && commits.is_split).then(|| {
            format!(
                "the plan exceeds the {WRITES_MAX} keys or {} MiB of one commit, so it is written in {} parts, split by \
                 namespace where possible. If one namespace is that large, stop kube-controller-manager first",
                BYTES_MAX >> 20,
                commits.commits.len()
            )
        }),
    ];
    for warning in warnings(plan, review, commands).into_iter().chain(own.into_iter().flatten()) {
        logs::on_stderr(&format!("warning: {warning}"));
    }
}

/// Why a plan is not begun.
pub fn shortage(shortage: &Shortage) -> String {
    let [needed, free, quota] = [shortage.needed_bytes, shortage.free_bytes, shortage.quota_bytes].map(binary_size);
    let lack = match &shortage.prefix {
        Some(prefix) => format!("{needed} below {}, and {free} of its quota", text(prefix)),
        None => format!("{needed}, and {free} of the database's quota"),
    };
    format!("nothing was written, because the plan needs {lack} of {quota} is free: {SPACE_REMEDY}")
}

/// Adds what to do after a commit has failed.
pub fn with_remedy(error: ApplyError, Prepared { plan, commits, .. }: &Prepared) -> anyhow::Error {
    let ApplyError::Commit { index, source } = error else { return error.into() };
    let count = commits.commits.len();
    let at = plan.at.revision;
    let which = if count == 1 { "the plan".to_owned() } else { format!("part {} of {count}", index + 1) };
    let again = format!("run the command again with --to {at} for what is missing");

    let mut remedy = match *source {
        ApplyError::Cluster(ClusterError::NoSpace(_)) => {
            format!("{which} was not written: {SPACE_REMEDY}. Then {again}")
        }
        ApplyError::Cluster(ClusterError::TooLarge(_) | ClusterError::Refused(_)) => {
            format!("{which} was refused; remove the cause, and then {again}")
        }
        _ => format!("{which} is written either whole or not at all; {again}"),
    };
    for index in commits.detached.keys() {
        remedy +=
            &format!("\n{} may lack its owners: pass it to `netsy revert --to {at}`", text(&plan.steps[*index].key));
    }
    anyhow::Error::new(*source).context(remedy)
}

/// One line, with what can still be done.
pub fn claim_fault(key: &[u8], expected: &ExpectedClaim, fault: ClaimFault) -> String {
    let claim = format!("the claim {}", text(key));
    let volume = format!("the volume {}", text(expected.volume.as_deref().unwrap_or_default()));
    let retain = "Check that its persistentVolumeReclaimPolicy is Retain";
    let if_lost = "If the disk is gone, restore its data from a backup";

    match fault {
        ClaimFault::Missing => {
            format!(
                "{claim} is not back, so {volume} is released. {retain}, and pass the claim's key to `netsy undelete`"
            )
        }
        ClaimFault::Terminating => format!(
            "{claim} is terminating, and Kubernetes releases its volume once no Pod uses it. Keep its Pods running, and \
             pass that key to `netsy undelete`. If the claim is meant to go, pass it to --exclude"
        ),
        ClaimFault::Replaced => format!(
            "{claim} was created again, without {volume}. {retain}. To use that volume, stop whatever creates the claim, \
             delete the new claim, and run `netsy undelete` with --to"
        ),
        ClaimFault::VolumeMissing => {
            format!("{volume} of {claim} was deleted. If its disk exists, pass that key to `netsy undelete`. {if_lost}")
        }
        ClaimFault::VolumeTerminating => format!(
            "{volume} of {claim} is terminating. {retain} and that its disk exists, and pass that key to `netsy undelete`"
        ),
        ClaimFault::VolumeReleased => format!(
            "{volume} of {claim} was released, and its provisioner may have deleted the disk. {retain} and that the disk \
             exists. {if_lost}"
        ),
        ClaimFault::VolumeTaken => {
            format!("{volume} of {claim} belongs to another claim now. Check which claim should have its data")
        }
    }
}
