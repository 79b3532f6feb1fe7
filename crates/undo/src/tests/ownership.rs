//! A selection includes what it owns.

use super::volumes::{CLAIM, VOLUME, bind};
use super::*;
use crate::Release;

const DEFINITION: &str = "apiextensions.k8s.io/customresourcedefinitions/dbs.example.com";
const DB: &str = "example.com/dbs/shop/pg";
const SET: &str = "statefulsets/shop/pg";
const JOB: &str = "jobs/shop/migration";
const PASSWORD: &str = "secrets/shop/password";

/// A database whose CRD has been deleted, and the revision before that.
fn swept_database(policy: &str) -> (History, Revision) {
    let mut history = History::default();
    history.create_all(&["namespaces/shop", DEFINITION, DB, "configmaps/shop/unrelated"]);
    for key in [SET, JOB, PASSWORD] {
        history.create_controlled(key, DB);
    }
    history.patch(JOB, json!({ "status": { "conditions": [{ "type": "Complete", "status": "True" }] } }));
    history.create_controlled("pods/shop/pg-0", SET);
    bind(&mut history, policy);
    history.patch(CLAIM, json!({ "metadata": { "ownerReferences": [{ "uid": SET, "controller": true }] } }));
    let point = history.revision();

    history.mark(DEFINITION);
    for key in [DB, DEFINITION, "configmaps/shop/unrelated", SET, JOB, PASSWORD, "pods/shop/pg-0", CLAIM, VOLUME] {
        history.delete(key);
    }
    (history, point)
}

#[test]
fn a_root_selects_all_that_its_deletion_took() {
    let (history, point) = swept_database("Retain");
    let all = [DEFINITION, DB, JOB, CLAIM, VOLUME, PASSWORD, SET];

    for (root, expected) in [(DEFINITION, &all[..]), (DB, &all[1..]), (SET, &[CLAIM, VOLUME, SET])] {
        let subject = named(root);
        for planned in
            [history.undelete(&subject), history.undelete_to(&subject, point), history.revert(&subject, point)]
        {
            assert_eq!(keys_of(&planned.plan), expected, "{root}");
            assert_eq!(planned.review.claims.len(), 1, "{root}");
        }
    }
}

#[test]
fn an_excluded_owner_takes_its_dependents_out_of_the_selection() {
    let (history, point) = swept_database("Retain");
    let mut subject = named(DEFINITION);
    subject.selection.excluded.push(format!("{ROOT}{SET}").into());

    for planned in [history.undelete(&subject), history.revert(&subject, point)] {
        assert_eq!(keys_of(&planned.plan), [DEFINITION, DB, JOB, PASSWORD]);
    }
}

#[test]
fn a_revert_does_not_pretend_that_a_deleted_disk_is_back() {
    let (history, point) = swept_database("Delete");
    let planned = history.revert(&named(SET), point);
    assert_eq!(keys_of(&planned.plan), [CLAIM, SET]);
    assert_eq!(planned.review.claims.len(), 1);
}

pub(super) fn install(history: &mut History, key: &str, release: &str) {
    let annotations = json!({ "meta.helm.sh/release-name": release, "meta.helm.sh/release-namespace": "shop" });
    history.create(key, json!({ "metadata": { "annotations": annotations } }));
}

fn status(status: &str) -> Value {
    json!({ "metadata": { "labels": { "status": status } } })
}

pub(super) fn release(name: &str) -> Subject {
    let releases = vec![Release { namespace: "shop".to_owned(), name: name.to_owned() }];
    Subject { releases, ..namespaces(&[]) }
}

#[test]
fn a_helm_release_selects_its_objects_in_any_namespace_with_either_driver() {
    for driver in ["configmaps", "secrets"] {
        let mut history = History::default();
        let record = format!("{driver}/shop/sh.helm.release.v1.web.v1");
        history.create(&record, status("deployed"));
        install(&mut history, "clusterroles/web", "web");
        install(&mut history, "roles/other/web", "web");
        install(&mut history, "clusterroles/api", "api");
        let point = history.revision();

        history.patch(&record, status("uninstalling"));
        for key in ["clusterroles/web", "clusterroles/api", "roles/other/web", &record] {
            history.delete(key);
        }

        let mut expected = ["clusterroles/web", "roles/other/web", &record];
        expected.sort();
        for subject in [release("web"), namespaces(&["shop"])] {
            let listed = history.index().losses.deletions(&subject).remove(0);
            for planned in [history.undelete(&subject), history.undo(&listed), history.revert(&subject, point)] {
                assert_eq!(keys_of(&planned.plan), expected);
                assert_eq!(writes(&planned)[&record]["metadata"]["labels"]["status"], "deployed");
            }
        }
    }
}

#[test]
fn a_revert_of_a_release_undoes_its_upgrade() {
    let mut history = History::default();
    let [first, second] = [1, 2].map(|version| format!("secrets/shop/sh.helm.release.v1.web.v{version}"));
    history.create(&first, status("deployed"));
    install(&mut history, "deployments/shop/web", "web");
    install(&mut history, "deployments/shop/api", "api");
    let point = history.revision();

    history.create(&second, status("deployed"));
    history.patch(&first, status("superseded"));
    install(&mut history, "clusterroles/new", "web");
    for key in ["deployments/shop/web", "deployments/shop/api"] {
        history.patch(key, json!({ "spec": { "replicas": 0 } }));
    }

    let expected = [
        "delete clusterroles/new",
        "update deployments/shop/web",
        &format!("update {first}"),
        &format!("delete {second}"),
    ];
    let planned = history.revert(&release("web"), point);
    assert_eq!(listed(&planned.plan), expected);
    assert_eq!(planned.review.unmatched, []);
}

#[test]
fn a_pruned_record_sets_off_nothing() {
    let mut history = History::default();
    let failed = "secrets/shop/sh.helm.release.v1.web.v1";
    history.create(failed, status("failed"));
    install(&mut history, "clusterroles/web", "web");
    history.delete(failed);
    history.pause(60);
    history.delete("clusterroles/web");
    assert_eq!(history.deletions().len(), 2);
}

#[test]
fn a_release_selects_an_object_that_was_deleted_without_helm() {
    let mut history = History::default();
    history.create("secrets/shop/sh.helm.release.v1.web.v1", status("deployed"));
    install(&mut history, "deployments/shop/web", "web");
    install(&mut history, "deployments/shop/api", "api");
    history.create_controlled("replicasets/shop/web-1", "deployments/shop/web");
    let point = history.revision();
    for key in ["deployments/shop/web", "deployments/shop/api", "replicasets/shop/web-1"] {
        history.delete(key);
    }

    let subject = release("web");
    for planned in [history.undelete(&subject), history.undelete_to(&subject, point), history.revert(&subject, point)] {
        assert_eq!(keys_of(&planned.plan), ["deployments/shop/web", "replicasets/shop/web-1"]);
    }
}

#[test]
fn an_object_that_returns_without_its_namespace_is_reported() {
    let mut history = History::default();
    let aggregated = "example.org/things/shop/a";
    history.create_all(&["namespaces/shop", PASSWORD, aggregated]);
    let point = history.revision();
    history.delete_at_once(&["namespaces/shop", PASSWORD, aggregated]);

    for (subject, expected) in [(named(PASSWORD), &["namespaces/shop"][..]), (namespaces(&["shop"]), &[])] {
        for planned in [history.undelete(&subject), history.revert(&subject, point)] {
            assert_eq!(Vec::from_iter(planned.review.missing.iter().map(|key| short(key))), expected);
        }
    }
}
