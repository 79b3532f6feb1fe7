//! Holds a restored cluster to the rules, against the model.

use super::cluster::{self, Key};
use super::life::{Kind, Life, MINUTES, Source};
use super::restore::{Outcome, Wanted};
use super::state::{Account, ModelState};
use crate::contract::default_target;
use netsy_backup::{Point, State, Timeline};
use netsy_bucket::control::placeholder::ClusterObject;
use netsy_mvcc::auth::{ROOT, auth_state};
use netsy_runtime::progress::Progress;
use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    Current,
    AtRequestedPoint,
    AheadOfClients,
    ClosedToSamePeople,
    OpenToSameKeys,
    AsDurable,
}

#[derive(Debug)]
pub struct Violation {
    /// `None` for a refusal without a remedy that works.
    pub rule: Option<Rule>,
    #[expect(dead_code, reason = "a failed test prints it")]
    pub details: String,
}

pub async fn check(outcome: &Outcome, source: &Source, life: &Life) -> Result<(), Violation> {
    let require = |rule, holds: bool| {
        let Outcome { attempt, revision, .. } = outcome;
        let minutes = life.clock_minutes(source.entries);
        let revisions = Vec::from_iter(life.states[1..=source.entries].iter().map(|state| state.revision.0));
        let details = format!("{attempt:?} of {:?} gave {revision} of {revisions:?} at {minutes:?}", source.path);
        if holds { Ok(()) } else { Err(Violation { rule: Some(rule), details }) }
    };
    let restored = read(outcome, &outcome.attempt.keys).await.expect("the restored cluster");

    // Entries without a revision of their own share that of an earlier one, so several may fit.
    let mut entries = acceptable_entries(outcome, source, life);
    entries.retain(|&entry| {
        life.states[entry].revision == outcome.revision && has_data_of(&restored, &life.states[entry])
    });
    let point_rule = if outcome.attempt.wanted == Wanted::Latest { Rule::Current } else { Rule::AtRequestedPoint };
    require(point_rule, !entries.is_empty())?;

    require(Rule::AheadOfClients, restored.at.revision > life.states[MINUTES].revision)?;
    require(Rule::ClosedToSamePeople, entries.iter().any(|&entry| is_closed(&restored, entry, outcome, source, life)))?;
    for key in [Key::OfNodes, Key::Offline] {
        let opens = read(outcome, &[key]).await.is_some();
        require(Rule::OpenToSameKeys, opens == (source.keys.is_empty() || source.keys.contains(&key)))?;
    }
    require(Rule::AsDurable, is_as_durable(outcome, source).await)
}

/// `None` if these keys do not open the restored cluster.
async fn read(outcome: &Outcome, keys: &[Key]) -> Option<State> {
    let bucket = cluster::open_read_only(outcome.target.path(), keys).await;
    Timeline::open(bucket, &Progress::default()).await.ok()?.state(Point::Latest, b"").await.ok()
}

/// The last entry that a restore of this source can know about. A copy stands for its own moment.
fn last_known(source: &Source, life: &Life) -> usize {
    match source.kind {
        Kind::DataDirectory { .. } => source.entries.max(life.uploaded),
        _ => source.entries,
    }
}

/// The entries after which the state is what the operator has asked for.
fn acceptable_entries(outcome: &Outcome, source: &Source, life: &Life) -> Vec<usize> {
    let flags = outcome.attempt.flags;
    let all = 0..=source.entries;
    match outcome.attempt.wanted {
        Wanted::Latest if flags.allow_incomplete => all.collect(),
        Wanted::Latest if flags.allow_stale => vec![source.entries],
        Wanted::Latest => match source.kind {
            Kind::Bucket | Kind::LeftBucket | Kind::RunningMember { .. } => vec![MINUTES],
            Kind::Backup { .. } | Kind::DataDirectory { .. } | Kind::SnapshotFile => vec![last_known(source, life)],
        },
        Wanted::Revision(revision) => all.filter(|&entry| life.states[entry].revision == revision).collect(),

        // A jump that no step back shows leaves only the Primary's clock to go by.
        Wanted::AfterMinute(minute) if flags.allow_incomplete || may_hide_jump(source, life) => {
            let time = life.time_after(minute);
            let is_before = |entry: usize| entry == 0 || life.log[entry - 1].1.time <= time;
            let is_last = |entry: usize| flags.allow_incomplete || entry == source.entries || !is_before(entry + 1);
            all.filter(|&entry| entry == minute || (is_before(entry) && is_last(entry))).collect()
        }
        Wanted::AfterMinute(minute) => vec![minute],
    }
}

/// Whether the step back lies beyond the source's end, or may lie in its damage.
fn may_hide_jump(source: &Source, life: &Life) -> bool {
    let is_damaged = matches!(source.kind, Kind::Backup { is_damaged: true });
    life.ends_with_wrong_clock(source.entries) || (is_damaged && life.has_wrong_clock(source.entries))
}

fn has_data_of(restored: &State, expected: &ModelState) -> bool {
    let has_key = |(key, value): (&String, &super::state::Value)| {
        restored.keys.get(key.as_bytes()).is_some_and(|found| {
            let has_revisions =
                found.create_revision == value.create_revision && found.mod_revision == value.mod_revision;
            has_revisions
                && found.has_value(value.bytes.as_bytes())
                && found.version == value.version
                && found.lease == value.lease
        })
    };
    restored.keys.len() == expected.keys.len()
        && expected.keys.iter().all(has_key)
        && restored.leases.keys().eq(&expected.leases)
}

/// `point` is the restored entry.
fn is_closed(restored: &State, point: usize, outcome: &Outcome, source: &Source, life: &Life) -> bool {
    let auth = auth_state(&restored.records).expect("valid records");
    let account = |name: &str| {
        let user = auth.user(name).expect("a listed user");
        let is_root = user.roles.iter().any(|role| role == ROOT);
        (name.to_owned(), Account { password_hash: user.password_hash.clone(), is_root })
    };
    let users: BTreeMap<_, _> = auth.user_names().map(account).collect();

    let flags = outcome.attempt.flags;
    let last = last_known(source, life);
    let first_acceptable = if flags.allow_incomplete { point } else { last };
    (first_acceptable..=last).any(|later| {
        let of_users = if flags.earlier_users { point } else { later };
        let is_protected = life.states[point].is_auth_enabled || life.states[later].is_auth_enabled;
        users == life.states[of_users].users && auth.is_enabled() == is_protected
    })
}

async fn is_as_durable(outcome: &Outcome, source: &Source) -> bool {
    let bucket = cluster::open_read_only(outcome.target.path(), &[]).await;
    let Ok(Some((ClusterObject::Manifest(manifest), _))) = ClusterObject::read(&*bucket).await else { return false };

    let restored = manifest.replication().durability();
    let of_new_cluster = outcome.attempt.stated.unwrap_or(default_target().replication);
    let is_as_strong = |voters: usize| {
        [source.replication, of_new_cluster]
            .iter()
            .all(|other| restored.copies(voters) >= other.durability().copies(voters))
    };
    (1..=3).all(is_as_strong)
}
