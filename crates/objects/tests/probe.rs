//! The startup probe: suitable stores pass and are left clean, and each defect is rejected with the name of its check.

use crate::common;

use std::time::{Duration, Instant, UNIX_EPOCH};

use common::fake::{DIALECTS, config, start, stop};
use netsy_fakestore::{Calls, Conditions, Dialect, FakeStore, Fault, FaultKind, Op};
use netsy_objects::probe::live::{self, Permission, Step};
use netsy_objects::probe::{ConditionCheck, probe};
use netsy_objects::{BucketConfig, SwapOutcome, open};

#[tokio::test(flavor = "multi_thread")]
async fn suitable_stores_pass_and_are_left_clean() {
    for dialect in DIALECTS {
        let (fake, buckets) = start(dialect).await;
        fake.put_object("probe/000000000001-0000000000000000/object", "left by a probe that was killed long ago");
        fake.put_object("log/00000000000000000001.netsy", "data");
        for bucket in [&buckets.data, &buckets.control] {
            probe(&**bucket).await.unwrap();
        }
        assert_eq!(fake.keys(), ["log/00000000000000000001.netsy"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_probe_objects_of_a_node_whose_clock_is_hours_behind_are_kept() {
    for dialect in DIALECTS {
        let (fake, buckets) = start(dialect).await;
        let hours_ago = UNIX_EPOCH.elapsed().unwrap().as_secs() - 2 * 3_600;
        let key = format!("probe/{hours_ago:012}-0000000000000000/object");
        fake.put_object(&key, "under way");
        probe(&*buckets.data).await.unwrap();
        assert_eq!(fake.keys(), [key]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_file_provider_needs_no_probe() {
    let dir = tempfile::tempdir().unwrap();
    let bucket = open(&BucketConfig::file(dir.path())).await.unwrap().data;
    probe(&*bucket).await.unwrap();
    assert!(bucket.list("", None, 1).await.unwrap().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn every_defect_fails_its_named_check() {
    let cases = [
        (Conditions::Ignored, "create-only write"),
        (Conditions::SwapIgnored, "from a stale version"),
        (Conditions::SwapRefused, "from the current version"),
        (Conditions::Racy, "race of create-only writes"),
    ];
    for (conditions, check) in cases {
        for dialect in DIALECTS {
            let (fake, buckets) = start(dialect).await;
            fake.set_conditions(conditions);
            let failed = probe(&*buckets.data).await.unwrap_err();
            assert!(failed.check.contains(check), "{conditions:?}: {failed}");
            assert!(!failed.unavailable);
            let text = failed.to_string();
            assert!(text.contains("Two primaries") && text.contains("test"), "{text}");
            assert_eq!(fake.keys(), Vec::<String>::new(), "not cleaned up after a failure");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn damage_and_missing_versions_are_found() {
    for dialect in DIALECTS {
        for (op, kind, check) in [
            (Op::Get, FaultKind::FlipBody(0), "create an object"),
            (Op::Get, FaultKind::ShortBody(3), "create an object"),
        ] {
            let (fake, buckets) = start(dialect).await;
            fake.inject(Fault::new(Calls::new(op, "*/object"), kind));
            let failed = probe(&*buckets.data).await.unwrap_err();
            assert_eq!(failed.check, check, "{failed}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unavailable_store_is_distinguished_from_an_unsuitable_one() {
    for dialect in DIALECTS {
        let fake = FakeStore::start(dialect).await.unwrap();
        let config = BucketConfig { retry_max_age: Duration::from_millis(500), ..config(&fake) };
        let bucket = open(&config).await.unwrap().data;
        fake.inject(Fault::new(Calls::all(), FaultKind::StatusBefore(403)));
        let failed = probe(&*bucket).await.unwrap_err();
        assert!(!failed.unavailable && failed.to_string().contains("permission"), "{failed}");
        fake.clear_faults();
        fake.inject(Fault::new(Calls::all(), FaultKind::StatusBefore(503)));
        let started = Instant::now();
        let failed = probe(&*bucket).await.unwrap_err();
        assert!(failed.unavailable, "{failed}");
        assert!(started.elapsed() < Duration::from_secs(10));
        stop(fake).await;
        let failed = probe(&*bucket).await.unwrap_err();
        assert!(failed.unavailable && failed.to_string().contains("storage.endpoint"), "{failed}");
    }
}

/// A suitable store behind a bad network passes, whichever of the probe's writes hits a fault.
#[tokio::test(flavor = "multi_thread")]
async fn network_faults_do_not_fail_the_probe() {
    let kinds = [
        FaultKind::StatusAfter(500),
        FaultKind::CloseAfter,
        FaultKind::CloseBefore,
        FaultKind::StatusBefore(409),
        FaultKind::StatusBefore(503),
    ];
    for dialect in DIALECTS {
        for kind in &kinds {
            let (fake, buckets) = start(dialect).await;
            for nth in [0, 1, 2, 3, 5, 8, 20, 40, 50, 60] {
                let hits = fake.inject(Fault::new(Calls::new(Op::Put, "probe/*"), kind.clone()).skip(nth).once());
                probe(&*buckets.data).await.unwrap_or_else(|e| panic!("{dialect:?} {kind:?} at {nth}: {e}"));
                assert_eq!(hits.hits(), 1);
                assert_eq!(fake.keys(), Vec::<String>::new());
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_matches_only_unquoted_etags_works_after_the_probe() {
    for (conditions, quoted) in [(Conditions::UnquotedOnly, false), (Conditions::Enforced, true)] {
        let (fake, buckets) = start(Dialect::S3).await;
        fake.set_conditions(conditions);
        probe(&*buckets.data).await.unwrap();
        fake.put_object("key", "old");
        let version = buckets.control.get("key").await.unwrap().unwrap().version;
        let swap = async || buckets.control.swap("key", Some(&version), "new".into()).await.unwrap();
        assert!(matches!(swap().await, SwapOutcome::Swapped(_)));
        assert_eq!(swap().await, SwapOutcome::Conflict);
        assert_eq!(fake.last_header("if-match").unwrap().starts_with('"'), quoted);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn partly_enforced_swaps_are_refused() {
    for (conditions, text) in
        [(Conditions::UnquotedIgnored, "from a stale version"), (Conditions::SwapCreates, "MinIO, upgrade")]
    {
        let (fake, buckets) = start(Dialect::S3).await;
        fake.set_conditions(conditions);
        let failed = probe(&*buckets.data).await.unwrap_err();
        assert!(!failed.unavailable && failed.to_string().contains(text), "{failed}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_rate_limit_does_not_fail_the_probe() {
    let (fake, buckets) = start(Dialect::Gcs).await;
    fake.set_write_interval(Duration::from_secs(1));
    probe(&*buckets.data).await.unwrap();
    assert!(fake.throttled() > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn races_without_a_winner_do_not_pass() {
    let racers = || Calls::new(Op::Put, "probe/*");
    // Six writes precede the first race, which has 32 writers.
    let (fake, buckets) = start(Dialect::Gcs).await;
    fake.set_conditions(Conditions::Racy);
    fake.inject(Fault::new(racers(), FaultKind::StatusBefore(429)).skip(6).times(32));
    let failed = probe(&*buckets.data).await.unwrap_err();
    assert_eq!((failed.check, failed.unavailable), ("race of create-only writes", false), "{failed}");

    let (fake, buckets) = start(Dialect::Gcs).await;
    fake.inject(Fault::new(racers(), FaultKind::StatusBefore(412)).skip(6).times(32));
    let failed = probe(&*buckets.data).await.unwrap_err();
    assert_eq!((failed.check, failed.unavailable), ("race of create-only writes", true), "{failed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_without_conditional_writes_is_refused_with_alternatives() {
    let (fake, buckets) = start(Dialect::S3).await;
    fake.inject(Fault::new(Calls::new(Op::Put, "*"), FaultKind::Rejected(501, "NotImplemented")));
    let failed = probe(&*buckets.data).await.unwrap_err();
    assert!(!failed.unavailable && failed.found.contains("needs conditional writes"), "{failed}");
    assert!(failed.remedy.contains("not Backblaze B2"), "{failed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_remedy_names_versioning_only_if_the_bucket_has_it() {
    for versioning in [false, true] {
        let (fake, buckets) = start(Dialect::S3).await;
        if versioning {
            fake.enable_versioning();
        }
        probe(&*buckets.data).await.expect("versioning alone is no defect");
        fake.set_conditions(Conditions::Ignored);
        let at_start = probe(&*buckets.data).await.unwrap_err().to_string();
        let later = ConditionCheck::default().run(&*buckets.data).await.unwrap().expect("a finding");
        for text in [at_start, later] {
            assert_eq!(text.contains("has versioning"), versioning, "{text}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_repeated_check_raises_no_false_alarm_and_leaves_at_most_one_object() {
    for dialect in DIALECTS {
        let (fake, buckets) = start(dialect).await;
        let mut check = ConditionCheck::default();
        for kind in [FaultKind::CloseAfter, FaultKind::CloseBefore, FaultKind::StatusBefore(429)] {
            for nth in [0, 1] {
                let fault = fake.inject(Fault::new(Calls::new(Op::Put, "probe/*"), kind.clone()).skip(nth).once());
                assert_eq!(check.run(&*buckets.data).await.unwrap(), None, "{dialect:?} {kind:?} at {nth}");
                assert_eq!((fault.hits(), fake.keys().len()), (1, 0));
            }
        }
        fake.inject(Fault::new(Calls::new(Op::Delete, "*"), FaultKind::StatusBefore(403)));
        assert_eq!(check.run(&*buckets.data).await.unwrap(), None);
        check.run(&*buckets.data).await.unwrap_err();
        assert_eq!(fake.keys().len(), 1);
        fake.clear_faults();
        check.run(&*buckets.data).await.unwrap();
        assert_eq!(fake.keys().len(), 0);
    }
}

async fn live_steps(fake: &FakeStore) -> Vec<Step> {
    // An overloaded machine needs longer than the usual timeout for the large object.
    let patient = BucketConfig { timeout: Duration::from_secs(30), ..config(fake) };
    let buckets = open(&patient).await.unwrap();
    let mut steps = vec![];
    live::check(&*buckets.data, 8 << 20, &mut |step| steps.push(step)).await;
    steps
}

#[tokio::test(flavor = "multi_thread")]
async fn the_live_check_passes_on_suitable_stores_and_removes_only_its_own_objects() {
    for dialect in DIALECTS {
        let fake = FakeStore::start(dialect).await.unwrap();
        let other = "probe/000000000001-0000000000000000/object";
        fake.put_object(other, "another probe's");
        let steps = live_steps(&fake).await;
        assert!(steps.len() == 16 && steps.iter().all(|step| step.problem.is_none()), "{steps:#?}");
        assert_eq!(fake.keys(), [other]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_live_check_names_exactly_the_missing_permissions() {
    let list = (Op::List, Permission::List);
    let write = (Op::Put, Permission::Write);
    let read = (Op::Get, Permission::Read);
    let delete = (Op::Delete, Permission::Delete);
    for denied in [vec![list], vec![write], vec![read], vec![delete], vec![write, delete], vec![list, read, delete]] {
        for dialect in DIALECTS {
            let fake = FakeStore::start(dialect).await.unwrap();
            for (op, _) in &denied {
                fake.inject(Fault::new(Calls::new(*op, "*"), FaultKind::Rejected(403, "AccessDenied")));
            }
            let steps = live_steps(&fake).await;
            let missing: Vec<_> = steps.iter().filter_map(|step| step.missing).collect();
            assert_eq!(missing, denied.iter().map(|(_, permission)| *permission).collect::<Vec<_>>(), "{steps:#?}");
            let is_left = denied.contains(&delete) && !denied.contains(&write);
            let is_named =
                steps.iter().filter_map(|step| step.problem.as_ref()).any(|text| text.contains("is left under"));
            assert_eq!((fake.keys().len(), is_named), (usize::from(is_left), is_left), "{steps:#?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_live_check_blames_no_permission_for_wrong_keys_or_ignored_conditions() {
    let fake = FakeStore::start(Dialect::S3).await.unwrap();
    fake.set_conditions(Conditions::Ignored);
    let steps = live_steps(&fake).await;
    let failed: Vec<_> =
        steps.iter().filter(|step| step.problem.is_some()).map(|step| (step.name, step.missing)).collect();
    assert_eq!(failed, [("create-only writes", None)]);
    assert_eq!(fake.keys(), Vec::<String>::new());

    fake.inject(Fault::new(Calls::all(), FaultKind::Rejected(403, "SignatureDoesNotMatch")));
    let steps = live_steps(&fake).await;
    assert!(matches!(&steps[..], [Step { problem: Some(_), missing: None, .. }]), "{steps:#?}");
}
