//! JSON objects from feature level 2 on. `NETSY_WRITE_FIXTURES=1` writes missing fixtures from those of schema 2.

use netsy_api::destination::Destination;
use netsy_api::ids::{ClusterIdentity, LogIndex, Nonce, Revision, UnixMillis};
use netsy_bucket::control::claim::Claim;
use netsy_bucket::control::complete_until::CompleteUntil;
use netsy_bucket::control::feature_level::FeatureLevel;
use netsy_bucket::control::identity::IdentityObject;
use netsy_bucket::control::import::{Archive, DirectorySummary, EtcdMember, ImportLock, ImportRecord, ImportReport};
use netsy_bucket::control::manifest::{
    ClusterManifest, ElectorLock, JsonObject, ManifestError, Registration, SnapshotManifest,
};
use netsy_bucket::control::reach::LogReach;
use netsy_objects::layout::MemberId;
use std::fmt::Debug;
use std::path::PathBuf;

fn path(name: &str, schema: u32) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(format!("tests/fixtures/{name}-v{schema}.json"))
}

fn schema_2<T: JsonObject>(name: &str) -> T {
    T::from_json(&std::fs::read(path(name, 2)).unwrap()).unwrap()
}

fn check_schema_3<T: JsonObject + PartialEq + Debug>(name: &str, upgrade: impl FnOnce(&mut T)) {
    let mut object = schema_2(name);
    upgrade(&mut object);
    check_fixture(name, &object);
}

fn check_fixture<T: JsonObject + PartialEq + Debug>(name: &str, object: &T) {
    if std::env::var_os("NETSY_WRITE_FIXTURES").is_some() && !path(name, 3).exists() {
        std::fs::write(path(name, 3), object.to_json().unwrap()).unwrap();
    }
    let bytes = std::fs::read(path(name, 3)).unwrap();
    assert_eq!(&T::from_json(&bytes).unwrap(), object);
    assert_eq!(object.to_json().unwrap(), bytes);
    let compact = serde_json::from_slice::<serde_json::Value>(&bytes).unwrap().to_string();
    assert_eq!(&T::from_json(compact.as_bytes()).unwrap(), object, "indentation is not covered");
    for bit in 0..bytes.len() * 8 {
        let mut damaged = bytes.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        assert!(T::from_json(&damaged).ok().is_none_or(|read| read == *object), "{name}: bit {bit} was misread");
    }
}

#[test]
fn schema_3_is_stable_and_no_flipped_bit_is_misread() {
    check_schema_3("cluster", |manifest: &mut ClusterManifest| manifest.raise_feature_level(FeatureLevel(2)));
    check_schema_3("elector", |lock: &mut ElectorLock| lock.schema_version = 3);
    check_schema_3("snapshot", |snapshot: &mut SnapshotManifest| snapshot.schema_version = 3);
    check_schema_3("registration", |registration: &mut Registration| {
        registration.schema_version = 3;
        registration.set_feature_level_max(FeatureLevel(2));
    });
}

#[test]
fn a_cluster_above_the_supported_level_is_refused() {
    let mut manifest: ClusterManifest = schema_2("cluster");
    assert_eq!(manifest.feature_level(), FeatureLevel::FIRST);
    manifest.raise_feature_level(FeatureLevel(FeatureLevel::MAX.0 + 1));
    let refused = ClusterManifest::check(&manifest);
    assert!(
        matches!(&refused, Err(ManifestError::Unsupported(why)) if why.contains("use a newer netsy")),
        "{refused:?}"
    );
}

#[test]
fn a_claim_of_support_does_not_survive_a_rollback() {
    let mut registration: Registration = schema_2("registration");
    assert_eq!(registration.feature_level_max(), FeatureLevel::FIRST);
    registration.set_feature_level_max(FeatureLevel(2));
    assert_eq!(registration.feature_level_max(), FeatureLevel(2));
    registration.boot += 1;
    assert_eq!(registration.feature_level_max(), FeatureLevel::FIRST);
}

#[test]
fn the_origin_of_copies_min_is_stable_and_needs_no_new_level() {
    let mut manifest: ClusterManifest = schema_2("cluster");
    manifest.raise_feature_level(FeatureLevel(5));
    let set_by_operator = manifest.clone();

    manifest.set_copies_min_automatic(true);
    check_fixture("cluster-automatic-copies", &manifest);
    assert!(manifest.is_copies_min_automatic() && !set_by_operator.is_copies_min_automatic());

    manifest.set_copies_min_automatic(false);
    assert_eq!(manifest, set_by_operator);
}

#[test]
fn the_objects_of_a_move_are_stable_and_no_claim_is_a_manifest() {
    let claim = Claim::new("prod", ClusterIdentity(0x1234), Nonce(9), 0);
    check_fixture("claim", &claim);
    check_fixture("claim-numbered", &Claim::new("prod", ClusterIdentity(0x1234), Nonce(9), 2));
    let refused = ClusterManifest::from_json(&claim.to_json().unwrap()).unwrap_err();
    assert!(refused.to_string().contains("cluster prod is moving here"), "{refused}");

    let destination =
        |number| Destination { number, claim: Nonce(number.into()), url: format!("s3://bucket-{number}") };
    let mut manifest: ClusterManifest = schema_2("cluster");
    manifest.set_moved_here(&destination(1));
    let mut stopped = manifest.clone();
    stopped.set_stopped_to_move(&destination(2));
    check_fixture("cluster-stopped-to-move", &stopped);
    assert_eq!((stopped.moved_to(), stopped.left_for()), (None, Some(destination(2))));
    stopped.term = stopped.term.next();
    assert_eq!(stopped.left_for(), None, "the cluster has come back");

    manifest.set_moved_to(&destination(2));
    check_fixture("cluster-moved", &manifest);
    assert_eq!((manifest.moves(), manifest.moved_to()), (1, Some(destination(2))));
    assert_eq!(manifest.feature_level(), FeatureLevel(6));
}

#[test]
fn the_fields_of_level_3_are_stable() {
    let uid = ClusterIdentity(0x1234);
    let reach = LogReach { last_index: LogIndex(7), revision: Revision(5) };
    check_fixture("identity", &IdentityObject::new(uid));

    let mut manifest: ClusterManifest = schema_2("cluster");
    manifest.raise_feature_level(FeatureLevel(3));
    manifest.set_cluster_uid(uid);
    reach.record(&mut manifest.extra);
    LogReach { last_index: LogIndex(6), ..reach }.record(&mut manifest.extra);
    check_fixture("cluster-level3", &manifest);
    assert_eq!((manifest.cluster_uid(), LogReach::of(&manifest.extra)), (Some(uid), Some(reach)));
    assert!(!manifest.voters_elect());
    netsy_bucket::control::elections::record(true, &mut manifest.extra);
    check_fixture("cluster-voters", &manifest);
    assert!(manifest.voters_elect());

    let mut lock = ElectorLock { schema_version: 3, ..schema_2("elector") };
    let complete = CompleteUntil { time: UnixMillis(2_000), reach };
    complete.record(&mut lock.extra);
    check_fixture("elector-level3", &lock);
    assert_eq!(CompleteUntil::of(&lock.extra), Some(complete));

    let mut registration = Registration { schema_version: 3, ..schema_2("registration") };
    registration.set_place(9);
    registration.set_trusted_cas(&["ab".repeat(32)]);
    registration.set_lost(true);
    registration.remove(UnixMillis(1_000));
    check_fixture("registration-level3", &registration);
    assert!(registration.is_at(9) && registration.is_lost() && registration.is_removed());
    // An older release copies the fields into the registration of its own start.
    registration.boot += 1;
    assert!(!registration.is_at(9) && !registration.is_lost());
}

#[test]
fn the_objects_of_an_import_are_stable() {
    let directory = DirectorySummary {
        cluster_id: MemberId(0xc1),
        member_id: MemberId(0xa),
        restored: false,
        contents: "term 2, entry 9".into(),
        written_at: UnixMillis(1_000),
        applied: 8,
        last_pending: 9,
    };
    let mut report = ImportReport::new(directory.clone(), Nonce(1));
    report.seen = vec![Nonce(2)];
    report.joined = Some(Nonce(3));
    check_fixture("import-report", &report);

    let archive = Archive { prefix: "replaced/20270105T100000.000Z".into(), is_complete: true };
    check_fixture("import-lock", &ImportLock::new(Some(MemberId(0xa)), Nonce(4), Some(archive)));

    let member = EtcdMember { id: MemberId(0xa), name: "a".into(), peer_urls: vec!["http://a:2380".into()] };
    let record = ImportRecord { id: Nonce(3), sources: vec![directory], members: vec![member] };
    let mut manifest: ClusterManifest = schema_2("cluster");
    manifest.raise_feature_level(FeatureLevel(2));
    record.record(&mut manifest);
    check_fixture("cluster-imported", &manifest);
    assert_eq!(ImportRecord::of(&manifest), Some(record));
}
