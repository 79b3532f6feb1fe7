//! What every restore promises, whatever its source (docs/reference/backups.md).
//!
//! A source describes itself in [`SourceFacts`] and [`Contents`]. [`plan`] turns those, the target's settings and the
//! operator's flags into a [`Plan`] or a [`Refusal`]. It does no I/O. A fact that is unknown takes the safe branch.
//!
//! | the restored cluster is | rule |
//! |---|---|
//! | current | [`check_current`] |
//! | at the requested point | The timeline resolves it, or refuses an ambiguous time |
//! | ahead of its clients | [`revision`] |
//! | closed to the same people | [`users`] |
//! | open to the same keys | [`data_key`] |
//! | as durable | [`replication`] |
//! | alone in its prefix | [`check_prefix`] |

mod facts;
mod refusal;

pub use facts::{
    Access, Contents, Currency, Encryption, Flags, Issued, LaterAccess, SourceFacts, SourceKind, TargetFacts,
};
pub use refusal::Refusal;

use crate::point::{CLOCK_SKEW_MAX_MS, Point};
use netsy_api::ids::{Revision, UnixMillis};
use netsy_api::revision_bump::unreachable_revision;
use netsy_bucket::control::durability::{Durability, StatedDurability};
use netsy_bucket::control::replication::Replication;
use netsy_bucket::encryption::KeyObject;

/// Leaves room for centuries of writes and bumps.
const REVISION_MAX: i64 = 1 << 62;
/// The start of 2020.
const UNKNOWN_AGE_EPOCH: UnixMillis = UnixMillis(1_577_836_800_000);
/// A source of unknown age counts as this fraction of the time since that epoch. The bump then still grows with the date,
/// by 10,000 revisions a second, and stays far below the 1e14 from which Lua prints numbers in exponent form.
const UNKNOWN_AGE_DIVISOR: i64 = 100;

/// What a restore will write.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The new cluster's name.
    pub cluster_id: String,
    /// The new cluster's revision. If it is above the source's, the history is compacted.
    pub revision: Revision,
    pub users: Users,
    pub is_auth_enabled: bool,
    pub data_key: DataKey,
    pub replication: Replication,
    /// A lone member in etcd mode may lower `copies_min` to the source's 1, which is also its own default.
    pub copies_follow_members: bool,
}

/// Where the new cluster's users and roles come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Users {
    /// It has none.
    LeftOut,
    /// The restored point.
    OfPoint,
    /// The last known state of the source's cluster.
    Later,
}

/// What encrypts the new cluster.
#[derive(Clone, Debug)]
pub enum DataKey {
    /// Nothing.
    Absent,
    /// A key that only the target's wrapping keys open.
    New,
    /// The source's key with all its wrappings, because some of those wrapping keys are not at hand.
    OfSource(KeyObject),
}

/// Applies the rules that do not need the source's contents, so that a large source is not read in vain.
pub fn screen(source: &SourceFacts, target: &TargetFacts, flags: &Flags) -> Result<(), Refusal> {
    check_flags(source, flags)?;
    data_key(source, target, flags)?;
    check_current(source, flags)?;
    check_prefix(source, target, flags)
}

/// Applies every rule.
pub fn plan(
    source: &SourceFacts,
    contents: &Contents,
    target: &TargetFacts,
    flags: &Flags,
    now: UnixMillis,
) -> Result<Plan, Refusal> {
    screen(source, target, flags)?;
    check_confirmed_revision(source, contents, flags)?;

    let users = users(source, contents, flags)?;
    let replication = replication(source, target);
    let source_has_one_copy = source.replication.is_some_and(|source| source.copies_min == 1);
    let has_default_copies = target.stated.copies_min.is_none() && !target.is_command_known;
    let source_name = if target.is_named { None } else { source.cluster_id.as_ref() };

    Ok(Plan {
        cluster_id: source_name.unwrap_or(&target.cluster_id).clone(),
        revision: revision(contents, flags, now)?,
        users,
        is_auth_enabled: is_auth_enabled(contents, users)?,
        data_key: data_key(source, target, flags)?,
        replication,
        copies_follow_members: source_has_one_copy && has_default_copies && replication.copies_min == 2,
    })
}

/// A flag has its effect, or is refused.
fn check_flags(source: &SourceFacts, flags: &Flags) -> Result<(), Refusal> {
    use SourceKind::{Backup, Bucket, DataDirectory, RunningMember, SnapshotFile};

    let has_points = matches!(source.kind, Bucket | Backup);
    if flags.point != Point::Latest && !has_points {
        return Err(Refusal::NoEarlierPoints);
    }

    let refuse = |flag, applies_to| Err(Refusal::FlagWithoutEffect { flag, applies_to });
    if flags.allow_incomplete && !has_points {
        return refuse("--allow-incomplete", "a bucket or backup");
    }
    if flags.allow_stale && !matches!(source.kind, Bucket | Backup | DataDirectory | RunningMember) {
        return refuse("--allow-stale", "a bucket, a backup, a data directory or a running member");
    }
    if flags.keep_revisions && !matches!(source.kind, SnapshotFile | RunningMember) {
        return refuse("--keep-revisions", "a snapshot file or a running member");
    }
    if flags.earlier_users && !has_points && source.kind != DataDirectory {
        return refuse("--earlier-users", "a bucket, a backup or a data directory");
    }
    Ok(())
}

/// `latest` is the latest state of the source's cluster.
fn check_current(source: &SourceFacts, flags: &Flags) -> Result<(), Refusal> {
    match &source.currency {
        Currency::Doubtful(why) if needs_latest(flags) => Err(Refusal::Stale { kind: source.kind, why: why.clone() }),
        Currency::Doubtful(_) | Currency::Copy | Currency::Complete | Currency::CompleteAt(_) => Ok(()),
    }
}

/// A proxy may have sent the read that confirmed a revision to another member than the snapshot's.
fn check_confirmed_revision(source: &SourceFacts, contents: &Contents, flags: &Flags) -> Result<(), Refusal> {
    match source.currency {
        Currency::CompleteAt(confirmed) if needs_latest(flags) && contents.at.revision < confirmed => {
            let why = format!("it ends at revision {}, and its cluster has reached {confirmed}", contents.at.revision);
            Err(Refusal::Stale { kind: source.kind, why })
        }
        _ => Ok(()),
    }
}

fn needs_latest(flags: &Flags) -> bool {
    flags.point == Point::Latest && !accepts_loss(flags)
}

fn accepts_loss(flags: &Flags) -> bool {
    flags.allow_stale || flags.allow_incomplete
}

/// A Primary uploads without looking, and no write can be made conditional on another object. So only a prefix that the
/// source's nodes do not know is safe from them.
fn check_prefix(source: &SourceFacts, target: &TargetFacts, flags: &Flags) -> Result<(), Refusal> {
    let is_same_prefix = source.location.as_ref() == Some(&target.location);
    if is_same_prefix && !flags.allow_same_prefix {
        return Err(Refusal::SamePrefix { location: target.location.clone() });
    }
    Ok(())
}

/// No revision is issued twice.
fn revision(contents: &Contents, flags: &Flags, now: UnixMillis) -> Result<Revision, Refusal> {
    let abandoned = if flags.keep_revisions { &[][..] } else { &contents.issued };
    let floor = abandoned.iter().map(|issued| unreachable_after(*issued, now)).fold(contents.at.revision, Ord::max);
    let revision = floor.0.saturating_add_unsigned(flags.bump_revision.unwrap_or(0));
    if revision > REVISION_MAX {
        return Err(Refusal::RevisionTooHigh { limit: REVISION_MAX });
    }
    Ok(Revision(revision))
}

/// A revision that the cluster cannot have reached by `now`. A time in the future is as good as none.
fn unreachable_after(issued: Issued, now: UnixMillis) -> Revision {
    let known = issued.time.filter(|time| time.0 <= now.0.saturating_add(CLOCK_SKEW_MAX_MS));
    let assumed = UnixMillis(now.0 - (now.0 - UNKNOWN_AGE_EPOCH.0) / UNKNOWN_AGE_DIVISOR);
    unreachable_revision(issued.revision, known.unwrap_or(assumed), now)
}

/// A withdrawn user, password or permission returns only if the operator asks for it.
fn users(source: &SourceFacts, contents: &Contents, flags: &Flags) -> Result<Users, Refusal> {
    if flags.without_auth {
        return Ok(Users::LeftOut);
    }
    if flags.earlier_users {
        return Ok(Users::OfPoint);
    }

    // Another kind of source is restored because its cluster's bucket is damaged, or despite it.
    let needs_whole_history = matches!(source.kind, SourceKind::Bucket | SourceKind::Backup) && !flags.allow_incomplete;
    if matches!(contents.later_access, LaterAccess::LastReadable(_)) && needs_whole_history {
        return Err(Refusal::LaterUsersUnreadable);
    }

    // The writes that the source may lack can have withdrawn a user.
    let has_users = contents.access.is_enabled || contents.later_access.known().is_some_and(|later| later.is_enabled);
    if let Currency::Doubtful(why) = &source.currency
        && has_users
        && !accepts_loss(flags)
    {
        return Err(Refusal::Stale { kind: source.kind, why: why.clone() });
    }

    // The auth revision only grows, so a cluster with a lower one has not continued from the point.
    let has_continued = contents.later_access.known().is_some_and(|later| later.revision >= contents.access.revision);
    Ok(if has_continued { Users::Later } else { Users::OfPoint })
}

/// Data that authentication protected at the point, or protects now, stays protected.
fn is_auth_enabled(contents: &Contents, users: Users) -> Result<bool, Refusal> {
    let later = contents.later_access.known();
    let restored = match (users, later) {
        (Users::LeftOut, _) => return Ok(false),
        (Users::Later, Some(later)) => later,
        (Users::Later | Users::OfPoint, _) => contents.access,
    };

    let is_enabled = contents.access.is_enabled || later.is_some_and(|later| later.is_enabled);
    if is_enabled && !restored.is_enabled && !restored.has_root {
        return Err(Refusal::NoRoot { users });
    }
    Ok(is_enabled)
}

/// Every wrapping key that opened the source opens the target.
/// With `flags.drop_others`, only the configured wrapping keys do. If none is configured, the target is plaintext,
/// for which an encrypted source needs `flags.decrypt`.
fn data_key(source: &SourceFacts, target: &TargetFacts, flags: &Flags) -> Result<DataKey, Refusal> {
    let configured = &target.wrapping_keys;
    if configured.is_empty() {
        let is_plaintext_intended = flags.decrypt || source.encryption == Encryption::Plaintext;
        return if is_plaintext_intended { Ok(DataKey::Absent) } else { Err(Refusal::Plaintext) };
    }

    let (wrapped_by, source_key) = match &source.encryption {
        _ if flags.drop_others => return Ok(DataKey::New),
        Encryption::Plaintext => return Ok(DataKey::New),
        Encryption::ByUnknownKeys => return Err(Refusal::KeysUnknown),
        Encryption::By(wrapped_by) => (wrapped_by.iter().map(String::as_str).collect(), None),
        Encryption::ByDataKey(source_key) => (source_key.wrapped_by(), Some(source_key)),
    };
    let is_configured = |name: &str| configured.iter().any(|key| key == name);
    let left_out: Vec<_> = wrapped_by.iter().copied().filter(|name| !is_configured(name)).map(str::to_owned).collect();
    if left_out.is_empty() {
        return Ok(DataKey::New);
    }

    // Sharing the data key with a further wrapping key would open the source to its holder.
    let adds_no_key = configured.iter().all(|key| wrapped_by.contains(&key.as_str()));
    match source_key {
        Some(source_key) if adds_no_key => Ok(DataKey::OfSource(source_key.clone())),
        _ => Err(Refusal::KeysLeftOut { names: left_out }),
    }
}

/// The cluster is never weaker than the source, or than a new cluster with the target's settings.
fn replication(source: &SourceFacts, target: &TargetFacts) -> Replication {
    let Some(source) = source.replication else { return target.replication };
    let inherited = Durability {
        quorum: target.stated.quorum.unwrap_or(source.quorum),
        copies_min: target.stated.copies_min.unwrap_or(source.copies_min as usize),
    };

    // A cluster is weakest with one voter.
    let meeting = |present: Durability, required: Replication| {
        let required =
            StatedDurability { quorum: Some(required.quorum), copies_min: Some(required.copies_min as usize) };
        present.meeting(required, 1)
    };
    let chosen = [source, target.replication].into_iter().fold(inherited, meeting);

    Replication {
        quorum: chosen.quorum,
        copies_min: chosen.copies_min as u32,
        voters_elect: target.replication.voters_elect.or(source.voters_elect),
    }
}
