//! The cases of a restore's contract that the model does not generate.

use netsy_api::ids::{Revision, UnixMillis};
use netsy_backup::contract::{
    self, Access, Contents, Currency, DataKey, Encryption, Flags, Issued, LaterAccess, Plan, Refusal, SourceFacts,
    SourceKind, TargetFacts, Users,
};
use netsy_backup::{Moment, Point};
use netsy_bucket::control::durability::StatedDurability;
use netsy_bucket::control::replication::Replication;
use netsy_bucket::encryption::{KeyObject, Wrapping};
use netsy_objects::layout::KeyId;

const NOW: UnixMillis = UnixMillis(1_800_000_000_000);
const HOUR_MS: i64 = 3_600_000;
const REVISION: Revision = Revision(500);

/// A target that is named only by its URL.
pub fn default_target() -> TargetFacts {
    TargetFacts {
        location: "s3://bucket/new".into(),
        cluster_id: "etcd-cluster".into(),
        is_named: false,
        replication: Replication { quorum: -1, copies_min: 2, voters_elect: None },
        stated: StatedDurability::default(),
        is_command_known: false,
        wrapping_keys: vec![],
    }
}

struct Case {
    source: SourceFacts,
    contents: Contents,
    target: TargetFacts,
    flags: Flags,
    now: UnixMillis,
}

impl Case {
    fn of(kind: SourceKind) -> Self {
        let source = SourceFacts {
            kind,
            cluster_id: None,
            location: None,
            currency: Currency::Copy,
            encryption: Encryption::Plaintext,
            replication: None,
        };
        let contents = Contents {
            at: Moment { revision: REVISION, time: NOW },
            issued: vec![Issued { revision: REVISION, time: None }],
            access: Access { is_enabled: true, revision: 5, has_root: true },
            later_access: LaterAccess::Unchanged,
            members: vec![],
        };
        Self { source, contents, target: default_target(), flags: Flags::default(), now: NOW }
    }

    fn plan(&self) -> Result<Plan, Refusal> {
        contract::plan(&self.source, &self.contents, &self.target, &self.flags, self.now)
    }
}

#[test]
fn a_second_restore_of_a_source_of_unknown_age_passes_the_revisions_of_the_first() {
    let in_the_future = Some(UnixMillis(NOW.0 + 1_000 * HOUR_MS));
    for time in [None, in_the_future] {
        let mut case = Case::of(SourceKind::SnapshotFile);
        case.contents.issued[0].time = time;
        let first = case.plan().unwrap().revision.0;
        case.now = UnixMillis(NOW.0 + HOUR_MS);
        let second = case.plan().unwrap().revision.0;

        assert!(second - first >= 3_600 * 10_000, "{first}, {second}");
        assert!(second < 100_000_000_000_000, "Lua would print {second} in exponent form");
    }
}

#[test]
fn a_flag_has_its_effect_or_is_refused() {
    let none = Flags::default();
    for (kind, flags, flag) in [
        (SourceKind::Bucket, Flags { keep_revisions: true, ..none }, "--keep-revisions"),
        (SourceKind::DataDirectory, Flags { keep_revisions: true, ..none }, "--keep-revisions"),
        (SourceKind::SnapshotFile, Flags { allow_stale: true, ..none }, "--allow-stale"),
        (SourceKind::GoBucket, Flags { allow_incomplete: true, ..none }, "--allow-incomplete"),
        (SourceKind::RunningMember, Flags { earlier_users: true, ..none }, "--earlier-users"),
        (SourceKind::GoBucket, Flags { point: Point::Revision(REVISION), ..none }, "--at"),
    ] {
        let refusal = Case { flags, ..Case::of(kind) }.plan().unwrap_err().to_string();
        assert!(refusal.contains(flag), "{kind:?}: {refusal}");
    }

    let flags = Flags { keep_revisions: true, without_auth: true, ..none };
    let plan = Case { flags, ..Case::of(SourceKind::SnapshotFile) }.plan().unwrap();
    assert_eq!((plan.revision, plan.users, plan.is_auth_enabled), (REVISION, Users::LeftOut, false));
}

#[test]
fn a_snapshot_below_the_confirmed_revision_is_stale() {
    let mut case = Case::of(SourceKind::RunningMember);
    case.source.currency = Currency::CompleteAt(REVISION.next());
    assert!(matches!(case.plan(), Err(Refusal::Stale { .. })));
}

#[test]
fn an_earlier_point_needs_the_latest_writes_only_where_they_can_withdraw_a_user() {
    let mut case = Case::of(SourceKind::Bucket);
    case.source.currency = Currency::Doubtful("its cluster has crashed".into());
    case.flags.point = Point::Revision(REVISION);
    assert!(matches!(case.plan(), Err(Refusal::Stale { .. })));

    case.contents.access.is_enabled = false;
    assert!(case.plan().is_ok());
}

#[test]
fn a_replaced_cluster_that_never_had_the_snapshots_users_does_not_take_them_away() {
    let mut case = Case::of(SourceKind::SnapshotFile);
    case.contents.later_access = LaterAccess::Latest(Access { is_enabled: false, revision: 1, has_root: false });
    let plan = case.plan().unwrap();
    assert_eq!((plan.users, plan.is_auth_enabled), (Users::OfPoint, true));
}

#[test]
fn a_data_key_is_shared_only_with_wrapping_keys_that_already_open_it() {
    let wrapping = |key: &str| Wrapping { key: key.into(), wrapped: String::new() };
    let stored = KeyObject {
        schema_version: 3,
        id: KeyId([0; 16]),
        created_at: NOW,
        wrappings: vec![wrapping("nodes"), wrapping("offline")],
    };
    let data_key = |configured: &[&str], drop_others| {
        let mut case = Case::of(SourceKind::Backup);
        case.source.encryption = Encryption::ByDataKey(stored.clone());
        case.target.wrapping_keys = configured.iter().map(|name| name.to_string()).collect();
        case.flags.drop_others = drop_others;
        case.plan().map(|plan| plan.data_key)
    };

    assert!(matches!(data_key(&["nodes"], false), Ok(DataKey::OfSource(_))));
    assert!(matches!(data_key(&["nodes"], true), Ok(DataKey::New)));
    assert!(matches!(data_key(&["nodes", "offline", "other"], false), Ok(DataKey::New)));
    assert_eq!(
        data_key(&["nodes", "other"], false).unwrap_err(),
        Refusal::KeysLeftOut { names: vec!["offline".into()] }
    );
    assert_eq!(data_key(&[], true).unwrap_err(), Refusal::Plaintext);
}
