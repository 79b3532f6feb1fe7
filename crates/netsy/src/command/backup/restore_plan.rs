//! Describes the plan of a restore, with a sentence for each rule.

use super::freshness::Freshness;
use netsy_backup::contract::{Contents, Currency, DataKey, Flags, LaterAccess, Plan, TargetFacts, Users};
use netsy_backup::{Point, Prepared, RestoreSource, utc};
use netsy_bucket::control::replication::Replication;
use netsy_bucket::encryption::KeySettings;
use netsy_node::Elections;

/// `keys` are the target's.
pub fn describe(
    source: &RestoreSource,
    prepared: &Prepared<'_>,
    target: &TargetFacts,
    keys: &KeySettings,
    flags: &Flags,
) -> String {
    let Prepared { plan, contents, .. } = prepared;
    [
        format!("Restoring revision {} of {} into {}.\n", contents.at.revision, source.name(), target.location),
        time(contents),
        currency(source, contents, flags),
        revision(plan, contents),
        users(plan, contents),
        replication(plan, source.facts.replication),
        encryption(plan, keys),
        members(contents),
    ]
    .concat()
}

fn time(contents: &Contents) -> String {
    match contents.issued.first().and_then(|point| point.time) {
        Some(time) => format!("That revision is from {}.\n", utc(time)),
        None => "The snapshot does not record its time.\n".to_owned(),
    }
}

fn currency(source: &RestoreSource, contents: &Contents, flags: &Flags) -> String {
    match (&source.facts.currency, source.timeline()) {
        _ if flags.point != Point::Latest => String::new(),
        (Currency::Complete | Currency::CompleteAt(_), _) if !flags.allow_incomplete => {
            "It has every write acknowledged until this command started.\n".to_owned()
        }
        (_, Some(timeline)) => Freshness::of(timeline, contents.at).sentence(),
        (Currency::Doubtful(why), None) => format!("It may lack acknowledged writes, because {why}.\n"),
        (_, None) => String::new(),
    }
}

fn revision(plan: &Plan, contents: &Contents) -> String {
    if plan.revision == contents.at.revision {
        return "Revisions and history are unchanged.\n".to_owned();
    }
    format!("The new revision is {} and the history is compacted, so watchers will relist.\n", plan.revision)
}

fn users(plan: &Plan, contents: &Contents) -> String {
    let origin = match (plan.users, contents.later_access) {
        (Users::LeftOut, _) => return "Authentication is off, and there are no users or roles.\n".to_owned(),
        _ if !plan.is_auth_enabled => return "Authentication is off.\n".to_owned(),
        (Users::OfPoint, _) => "that revision",
        (Users::Later, LaterAccess::LastReadable(_)) => "the source's last readable state",
        (Users::Later, _) => "the source's latest state",
    };
    format!("Authentication is on, with the users and roles of {origin}.\n")
}

/// Names the chosen settings, and those of the source if they differ.
fn replication(plan: &Plan, source: Option<Replication>) -> String {
    let comparison = match source {
        Some(source) if source == plan.replication => ", as the source had".to_owned(),
        Some(source) => format!("; the source had {}", settings(source)),
        None => "; the source does not record its own".to_owned(),
    };
    let exception =
        if plan.copies_follow_members { " A single member in etcd mode returns to copies_min 1." } else { "" };
    format!("It has {}{comparison}.{exception}\n", settings(plan.replication))
}

fn settings(Replication { quorum, copies_min, voters_elect }: Replication) -> String {
    let Some(voters_elect) = voters_elect else { return format!("quorum {quorum} and copies_min {copies_min}") };
    let elections = if voters_elect { Elections::Voters } else { Elections::Bucket };
    format!("quorum {quorum}, copies_min {copies_min} and elections {:?}", elections.name())
}

fn encryption(plan: &Plan, keys: &KeySettings) -> String {
    match &plan.data_key {
        DataKey::Absent => String::new(),
        DataKey::New => {
            let names: Vec<_> = keys.wrapping_keys.iter().map(|key| key.name()).collect();
            format!("It is encrypted: the nodes need the wrapping key {}.\n", names.join(" or "))
        }
        DataKey::OfSource(shared) => format!(
            "It is encrypted with the source's data key, so the same wrapping keys open it: {}.\n",
            shared.wrapped_by().join(", ")
        ),
    }
}

fn members(contents: &Contents) -> String {
    if contents.members.is_empty() {
        return String::new();
    }
    format!("The source's members were {}.\n", contents.members.join(","))
}
