//! A plan writes what people declared, as the API server would, and knows what must hold afterwards.

use super::*;
use crate::kubernetes::decode;
use crate::kubernetes::frame::tests::compressed;
use crate::kubernetes::lifecycle::Exit;
use crate::kubernetes::protobuf::tests::{envelope, message};
use crate::kubernetes::workload::{Workload, blocks_rollout};

const WEB: &str = "deployments/shop/web";

fn shop() -> Subject {
    namespaces(&["shop"])
}

#[test]
fn a_revert_leaves_the_status_and_the_finalizers_and_raises_the_generation() {
    let mut history = History::default();
    let version = |number: u8| {
        json!({
            "metadata": { "generation": number, "finalizers": [format!("f{number}")] },
            "spec": { "replicas": number },
            "status": { "observedGeneration": number, "availableReplicas": number },
        })
    };
    let db = "example.com/dbs/shop/pg";
    for key in [WEB, db, "cronjobs/shop/report"] {
        history.create(key, version(1));
    }
    let point = history.revision();
    history.patch(WEB, version(2));
    history.patch(db, json!({ "metadata": { "labels": { "a": "b" } } }));
    history.patch("cronjobs/shop/report", json!({ "status": { "lastScheduleTime": "2027-01-05T10:00:00Z" } }));

    let planned = history.revert(&shop(), point);
    let written = writes(&planned);
    assert_eq!(written.keys().collect::<Vec<_>>(), [WEB, db]);

    let mut expected = history.live[WEB].0.clone();
    merge(&mut expected, json!({ "metadata": { "generation": 3 }, "spec": { "replicas": 1 } }));
    assert_eq!(written[WEB], expected);
    assert_eq!(written[db]["metadata"]["generation"], 1);
    assert_eq!(planned.review.workloads, [(format!("{ROOT}{WEB}").into_bytes().into(), 1)].into());
}

#[test]
fn a_revert_leaves_what_controllers_create_unless_it_is_named() {
    let mut history = History::default();
    history.create_all(&[WEB, "cronjobs/shop/report", "leases/shop/leader", "example.com/certs/shop/tls"]);
    history.create_controlled("replicasets/shop/old", WEB);
    history.create_controlled("secrets/shop/tls", "example.com/certs/shop/tls");
    history.create(
        "services/endpoints/shop/web",
        json!({ "subsets": [{ "addresses": [{ "targetRef": { "kind": "Pod" } }] }] }),
    );
    history.create_all(&["services/endpoints/shop/manual"]);
    let point = history.revision();

    let changed = ["leases/shop/leader", "replicasets/shop/old", "secrets/shop/tls", "services/endpoints/shop/web"];
    for key in changed.into_iter().chain(["services/endpoints/shop/manual"]) {
        history.patch(key, json!({ "spec": "changed" }));
    }
    history.create_controlled("replicasets/shop/new", WEB);
    history.create_controlled("jobs/shop/report-1", "cronjobs/shop/report");

    let planned = history.revert(&shop(), point);
    assert_eq!(keys_of(&planned.plan), ["services/endpoints/shop/manual"]);
    assert!(matches!(&planned.plan.skipped[..], [(step, Skip::Controlled)] if short(&step.key) == "secrets/shop/tls"));
    assert_eq!(planned.review.transient, 5);

    for key in changed {
        assert_eq!(keys_of(&history.revert(&named(key), point).plan), [key]);
    }
}

#[test]
fn a_newer_object_is_replaced_but_a_newer_namespace_is_only_updated() {
    let mut history = History::default();
    history.create("namespaces/shop", json!({ "metadata": { "labels": { "team": "shop" } } }));
    history.create_all(&[WEB, "serviceaccounts/shop/default"]);
    let point = history.revision();
    for key in ["namespaces/shop", WEB, "serviceaccounts/shop/default"] {
        history.recreate(key, json!({}));
    }

    let planned = history.revert(&shop(), point);
    assert_eq!(listed(&planned.plan), ["replace deployments/shop/web", "update namespaces/shop"]);
    let written = writes(&planned);
    assert_eq!(written[WEB]["metadata"]["uid"], WEB);
    assert_eq!(written["namespaces/shop"]["metadata"]["uid"], "newer");
}

#[test]
fn an_object_that_was_terminating_does_not_return() {
    let mut history = History::default();
    let keys = ["roles/shop/gone", "roles/shop/revived", "roles/shop/stuck"];
    history.create_all(&keys);
    for key in keys {
        history.mark(key);
    }
    let point = history.revision();
    history.delete(keys[0]);
    history.unmark(keys[1]);
    history.patch(keys[2], json!({ "status": "waiting" }));

    assert_eq!(listed(&history.revert(&shop(), point).plan), ["delete roles/shop/revived"]);
}

#[test]
fn a_status_returns_only_where_nothing_can_rebuild_it() {
    let status = json!({ "phase": "Done", "currentRevision": "r" });
    let only_history = json!({ "currentRevision": "r" });
    for (key, has_finalizer, expected) in [
        ("statefulsets/shop/a", false, &only_history),
        ("services/specs/shop/a", true, &only_history),
        ("example.com/balancers/shop/a", true, &only_history),
        ("example.com/runs/shop/a", false, &status),
        ("jobs/shop/a", true, &status),
        ("persistentvolumeclaims/shop/a", true, &status),
    ] {
        let mut history = History::default();
        let finalizers = Vec::from_iter(has_finalizer.then_some("cleanup"));
        history.create(key, json!({ "metadata": { "finalizers": finalizers }, "status": status }));
        history.delete(key);

        let written = writes(&history.undelete(&shop()));
        assert_eq!(&written[key]["status"], expected, "{key}");
        assert_eq!(written[key]["metadata"]["finalizers"].is_array(), *expected == status, "{key}");
    }
}

#[test]
fn a_cron_job_returns_without_its_jobs_and_makes_up_for_no_run() {
    let mut history = History::default();
    let report = "cronjobs/shop/report";
    let long_ago = "2001-01-01T00:00:00Z";
    history.create(
        report,
        json!({ "metadata": { "creationTimestamp": long_ago }, "status": { "lastScheduleTime": long_ago } }),
    );
    let owner = json!({ "kind": "CronJob", "uid": report, "controller": true });
    history.create("jobs/shop/report-1", json!({ "metadata": { "ownerReferences": [owner] } }));
    history.delete(report);
    history.delete("jobs/shop/report-1");

    let written = writes(&history.undelete(&shop()));
    assert_eq!((written.len(), &written[report]["status"]), (1, &Value::Null));
    assert!(written[report]["metadata"]["creationTimestamp"].as_str().unwrap() > "2020");
}

#[test]
fn a_revert_runs_no_job_again_that_may_have_expired() {
    let mut history = History::default();
    let keys = ["jobs/shop/finished", "jobs/shop/running"];
    for key in keys {
        history.create(key, json!({ "spec": { "ttlSecondsAfterFinished": 60 } }));
    }
    history.patch(keys[0], json!({ "status": { "conditions": [{ "type": "Complete", "status": "True" }] } }));
    let point = history.revision();
    history.delete_at_once(&keys);

    let plan = history.revert(&shop(), point).plan;
    assert!(plan.steps.is_empty());
    assert!(matches!(&plan.skipped[..], [(step, Skip::MayHaveRun)] if short(&step.key) == keys[1]));
    assert_eq!(keys_of(&history.revert(&named(keys[1]), point).plan), keys[1..]);
}

#[test]
fn a_job_that_finished_after_the_point_does_not_run_again() {
    let mut history = History::default();
    let finished = "jobs/shop/finished";
    let interrupted = "jobs/shop/interrupted";
    history.create_all(&[finished, interrupted]);
    let point = history.revision();
    history.patch(finished, json!({ "status": { "conditions": [{ "type": "Complete", "status": "True" }] } }));
    history.patch(interrupted, json!({ "status": { "active": 1 } }));
    history.delete_at_once(&[finished, interrupted]);

    assert_eq!(keys_of(&history.undelete(&shop()).plan), [finished, interrupted]);
    assert_eq!(keys_of(&history.undelete_to(&shop(), point).plan), [interrupted]);
    assert_eq!(keys_of(&history.undelete_to(&named(finished), point).plan), [finished]);
    assert!(history.revert(&shop(), point).plan.steps.is_empty());
}

#[test]
fn a_job_that_may_have_finished_neither_replaces_a_newer_one_nor_returns_unchecked() {
    let mut history = History::default();
    let newer = "jobs/shop/a";
    let terminating = "jobs/shop/b";
    let encrypted = "jobs/shop/c";
    history.create_all(&[newer, terminating]);
    history.put(encrypted, format!("{ENCRYPTED}running").into());
    let point = history.revision();
    history.put(encrypted, format!("{ENCRYPTED}finished").into());
    history.recreate(newer, json!({}));
    history.patch(terminating, json!({ "status": { "conditions": [{ "type": "Complete", "status": "True" }] } }));
    history.mark(terminating);
    history.delete(encrypted);

    let plan = history.revert(&shop(), point).plan;
    assert_eq!(skipped(&plan), [newer, terminating, encrypted].map(|key| (key, Skip::MayHaveRun)));
    assert!(skipped(&history.undelete_to(&shop(), point).plan).contains(&(encrypted, Skip::MayHaveRun)));

    let planned = history.undelete(&shop());
    assert_eq!(writes(&planned)[encrypted], format!("{ENCRYPTED}finished"));
    assert_eq!(shortened(&planned.review.unchecked), [encrypted]);
}

#[test]
fn a_revert_of_a_custom_resource_expects_the_workloads_of_its_operator() {
    let mut history = History::default();
    let db = "example.com/dbs/shop/pg";
    let shard = "example.com/shards/shop/pg";
    let changed = "statefulsets/shop/pg";
    let deleted = "statefulsets/shop/proxy";
    history.create_all(&[db]);
    history.create_controlled(shard, db);
    for key in [changed, deleted] {
        history.create_controlled(key, shard);
        history.patch(key, json!({ "status": { "availableReplicas": 1 } }));
    }
    let point = history.revision();
    for key in [db, shard, changed] {
        history.patch(key, json!({ "spec": { "replicas": 0 } }));
    }
    history.delete(deleted);

    for planned in [history.revert(&shop(), point), history.revert_only(&named(db), point, &[db])] {
        assert_eq!(keys_of(&planned.plan), [db]);
        assert_eq!(Vec::from_iter(planned.plan.followers().into_keys().map(short)), [changed, deleted]);
        assert_eq!(shortened(planned.review.workloads.keys()), [changed, deleted]);
    }

    // After the revert, the operator has not acted.
    history.create(db, json!({ "metadata": { "generation": 3 } }));
    for subject in [shop(), named(db)] {
        let planned = history.revert(&subject, point);
        assert!(planned.plan.steps.is_empty());
        assert_eq!(shortened(planned.review.workloads.keys()), [changed, deleted]);
    }
}

#[test]
fn compressed_objects_have_the_same_plans_and_checks() {
    let mut history = History::default();
    history.create(WEB, json!({ "status": { "availableReplicas": 2 } }));
    history.create_controlled("replicasets/shop/web", WEB);
    history.create_controlled("pods/shop/web", "replicasets/shop/web");
    let point = history.revision();
    for key in [WEB, "replicasets/shop/web", "pods/shop/web"] {
        history.delete(key);
    }
    for row in &mut history.rows {
        if let Mutation::Put { value, .. } = &mut row.mutation {
            *value = compressed(value).into();
        }
    }

    for planned in [history.undelete(&named(WEB)), history.revert(&named(WEB), point)] {
        assert_eq!(keys_of(&planned.plan), [WEB, "replicasets/shop/web"]);
        assert_eq!(Vec::from_iter(planned.review.workloads.into_values()), [2]);
    }
}

#[test]
fn a_second_run_still_expects_the_workloads() {
    let mut history = History::default();
    let other = "deployments/other/web";
    for key in [WEB, other] {
        history.create(key, json!({ "status": { "availableReplicas": 1 } }));
    }
    let point = history.revision();
    history.delete(WEB);
    history.create_all(&[WEB]);

    let subject = everything();
    for planned in [history.undelete(&subject), history.undelete_to(&subject, point), history.revert(&subject, point)] {
        assert!(planned.plan.steps.is_empty());
        assert_eq!(shortened(planned.review.workloads.keys()), [WEB]);
    }
}

#[test]
fn only_a_rollout_that_needs_nobody_must_finish() {
    let partitioned = json!({ "updateStrategy": { "rollingUpdate": { "partition": 1 } } });
    for (resource, spec, has_recovered) in [
        ("deployments", json!({}), false),
        ("deployments", json!({ "paused": true }), true),
        ("statefulsets", json!({}), false),
        ("statefulsets", partitioned, true),
        ("statefulsets", json!({ "updateStrategy": { "type": "OnDelete" } }), true),
        ("replicasets", json!({}), true),
    ] {
        let status = json!({ "replicas": 1, "availableReplicas": 1 });
        let object = json!({ "apiVersion": "v1", "kind": "K", "metadata": {}, "spec": spec, "status": status });
        let workload = Workload::of(resource, object.to_string().as_bytes()).unwrap();
        assert_eq!(workload.has_recovered(1), has_recovered, "{resource} {spec}");

        let pod = json!({ "metadata": { "labels": { "controller-revision-hash": "old" }, "ownerReferences": [{}] } });
        assert!(resource != "statefulsets" || blocks_rollout(&pod, &object) != has_recovered, "{spec}");
    }
}

#[test]
fn an_undelete_reports_a_newer_namespace_or_default_account_that_lacks_something() {
    let keys = ["namespaces/shop", "serviceaccounts/shop/default"];
    for (fields, expected) in [(json!({}), &[][..]), (json!({ "metadata": { "labels": { "a": "b" } } }), &keys)] {
        let mut history = History::default();
        for key in keys {
            history.create(key, fields.clone());
        }
        history.delete_at_once(&keys);
        for key in keys {
            history.create(key, json!({ "metadata": { "uid": "newer" } }));
        }
        assert_eq!(shortened(history.undelete(&shop()).review.superseded.keys()), expected);
    }
}

#[test]
fn an_object_leaves_as_kubectl_makes_it_leave() {
    let exit = |resource: &str, fields: Value| {
        let mut object = json!({ "apiVersion": "v1", "kind": "K", "metadata": {} });
        merge(&mut object, fields);
        Exit::of(resource, object.to_string().as_bytes(), jiff::Timestamp::UNIX_EPOCH).unwrap()
    };
    let marked = |resource: &str, fields: Value| match exit(resource, fields) {
        Exit::Mark(value) => decode(&value).unwrap(),
        other => panic!("{resource}: {other:?}"),
    };

    assert_eq!(exit("roles", json!({})), Exit::Delete);
    assert_eq!(exit("roles", json!({ "metadata": { "deletionTimestamp": "1970-01-01T00:00:00Z" } })), Exit::Pending);
    assert_eq!(exit("pods", json!({ "spec": { "nodeName": "n" }, "status": { "phase": "Failed" } })), Exit::Delete);

    let guarded = marked("roles", json!({ "metadata": { "finalizers": ["f"], "generation": 1 } }));
    let expected = json!({
        "finalizers": ["f"],
        "generation": 2,
        "deletionTimestamp": "1970-01-01T00:00:00Z",
        "deletionGracePeriodSeconds": 0,
    });
    assert_eq!(guarded["metadata"], expected);

    let pod = marked("pods", json!({ "spec": { "nodeName": "n", "terminationGracePeriodSeconds": 7 } }));
    assert_eq!(pod["metadata"]["deletionTimestamp"], "1970-01-01T00:00:07Z");
    let namespace = marked("namespaces", json!({ "spec": { "finalizers": ["kubernetes"] } }));
    assert_eq!(namespace["status"]["phase"], "Terminating");
    let definition = marked(crate::kubernetes::CRDS, json!({}));
    assert_eq!(definition["metadata"]["finalizers"], json!(["customresourcecleanup.apiextensions.k8s.io"]));
}

#[test]
fn an_undelete_reports_only_the_newer_objects_with_other_content() {
    let mut history = History::default();
    history.create_all(&[WEB]);
    for key in ["secrets/shop/regenerated", "secrets/shop/same"] {
        history.create(key, json!({ "data": { "password": "old" } }));
    }
    history.put("secrets/shop/encrypted", format!("{ENCRYPTED}old").into());

    let keys: Vec<String> = history.live.keys().cloned().collect();
    for key in &keys {
        history.delete(key);
    }
    for (key, password) in [("secrets/shop/regenerated", "new"), ("secrets/shop/same", "old")] {
        history.create(key, json!({ "metadata": { "uid": "newer" }, "data": { "password": password } }));
    }
    history.put("secrets/shop/encrypted", format!("{ENCRYPTED}new").into());

    let planned = history.undelete(&shop());
    assert_eq!(keys_of(&planned.plan), [WEB]);
    assert_eq!(shortened(planned.review.superseded.keys()), ["secrets/shop/encrypted", "secrets/shop/regenerated"]);
}

#[test]
fn an_opaque_value_is_reported_only_where_a_check_needs_it() {
    for opaque in [format!("{ENCRYPTED}x"), "\0k8s\x07 a newer algorithm".to_owned()] {
        let mut history = History::default();
        let checked = [WEB, "persistentvolumeclaims/shop/data", "services/specs/shop/web"];
        let keys = [&checked[..], &["roles/shop/r", "secrets/shop/s"]].concat();
        for key in &keys {
            history.put(key, opaque.clone().into());
        }
        let point = history.revision();
        history.delete_at_once(&keys);

        for planned in [history.undelete(&shop()), history.revert(&shop(), point)] {
            assert_eq!((planned.plan.steps.len(), shortened(&planned.review.unchecked)), (5, checked.to_vec()));
        }
    }
}

#[test]
fn a_revert_deletes_no_opaque_object_that_may_have_finalizers() {
    let mut history = History::default();
    history.create_all(&["namespaces/shop"]);
    let point = history.revision();
    for key in ["secrets/shop/s", "services/specs/shop/web"] {
        history.put(key, format!("{ENCRYPTED}x").into());
    }

    let plan = history.revert(&shop(), point).plan;
    assert_eq!(listed(&plan), ["delete secrets/shop/s"]);
    assert!(matches!(&plan.skipped[..], [(step, Skip::HiddenFinalizers)] if short(&step.key).starts_with("services")));
}

#[test]
fn an_object_in_another_encoding_is_not_given_its_earlier_status() {
    let mut history = History::default();
    let key = "services/specs/shop/web";
    history.create(key, json!({ "metadata": { "uid": "web" }, "spec": { "type": "NodePort" } }));
    let point = history.revision();
    let protobuf = envelope("Service", &message(&[(1, b"web"), (5, b"web")]), b"");
    history.put(key, String::from_utf8(protobuf).unwrap().into());

    let plan = history.revert(&named(key), point).plan;
    assert!(plan.steps.is_empty() && matches!(&plan.skipped[..], [(_, Skip::OtherEncoding)]));
}

#[test]
fn a_revert_rescues_the_volumes_of_exactly_the_claims_that_are_in_danger() {
    let mut history = History::default();
    history.create_all(&["namespaces/shop"]);
    for name in ["deleted", "marked", "unreached"] {
        let claim = json!({ "metadata": { "uid": name }, "spec": { "volumeName": name } });
        let volume = json!({ "spec": { "persistentVolumeReclaimPolicy": "Delete", "claimRef": { "uid": name } } });
        history.create(&format!("persistentvolumeclaims/shop/{name}"), claim);
        history.create(&format!("persistentvolumes/{name}"), volume);
    }
    let point = history.revision();
    let rescued = |history: &History, subject: &Subject| {
        shortened(history.revert(subject, point).review.rescue.volumes.keys())
            .join(" ")
            .replace("persistentvolumes/", "")
    };

    let unreached = "persistentvolumeclaims/shop/unreached";
    history.patch(unreached, json!({ "metadata": { "labels": { "a": "b" } } }));
    assert_eq!(rescued(&history, &named(unreached)), "");

    history.delete("persistentvolumeclaims/shop/deleted");
    history.mark("persistentvolumeclaims/shop/marked");
    assert_eq!(rescued(&history, &shop()), "deleted marked");

    history.mark("namespaces/shop");
    assert_eq!(rescued(&history, &shop()), "deleted marked unreached");
}
