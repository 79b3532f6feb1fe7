use super::*;
use crate::deletions::Revisions;
use crate::kubernetes::controllers::AUTOMANAGED;

const SHOP: &str = "namespaces/shop";

#[test]
fn what_controllers_clean_up_is_no_deletion() {
    let mut history = History::default();
    history.create_all(&["deployments/shop/web", "events/shop/e", "pods/shop/bare"]);
    let finished = json!({ "conditions": [{ "type": "Complete", "status": "True" }] });
    history.create("jobs/shop/done", json!({ "spec": { "ttlSecondsAfterFinished": 0 }, "status": finished }));
    history.create("jobs/shop/migration", json!({ "status": finished }));
    let api_service = "apiregistration.k8s.io/apiservices/v1.example.com";
    history.create(api_service, json!({ "metadata": { "labels": { AUTOMANAGED: "true" } } }));
    history.put("pods/shop/secret", "k8s:enc:aescbc:v1:key:x".into());
    for (key, controller) in [
        ("replicasets/shop/old", "deployments/shop/web"),
        ("pods/shop/web", "replicasets/shop/old"),
        ("configmaps/shop/of-job", "jobs/shop/done"),
        ("persistentvolumeclaims/shop/scratch", "pods/shop/web"),
        ("persistentvolumeclaims/shop/data", "deployments/shop/web"),
    ] {
        history.create_controlled(key, controller);
    }

    for key in [
        "replicasets/shop/old",
        "pods/shop/web",
        "persistentvolumeclaims/shop/scratch",
        "jobs/shop/done",
        "configmaps/shop/of-job",
        "pods/shop/secret",
        "events/shop/e",
        api_service,
    ] {
        history.delete(key);
        assert!(history.deletions().is_empty(), "{key}");
    }

    for (number, key) in
        ["persistentvolumeclaims/shop/data", "pods/shop/bare", "jobs/shop/migration"].into_iter().enumerate()
    {
        history.pause(6);
        history.delete(key);
        assert_eq!(history.deletions()[number].scope, Scope::Key(format!("{ROOT}{key}").into()));
    }
}

#[test]
fn a_deletion_keeps_its_name_while_kubernetes_goes_on_deleting() {
    let mut history = History::default();
    history.create_all(&[SHOP, "configmaps/shop/a", "configmaps/shop/b", "secrets/other/s"]);
    history.delete("configmaps/shop/a");
    history.mark(SHOP);
    let early = history.deletions().remove(0);
    assert!(early.is_terminating);

    history.pause(20);
    history.delete("secrets/other/s");
    history.delete("configmaps/shop/b");
    history.delete(SHOP);

    let [own, other] = &history.deletions()[..] else { panic!("two deletions") };
    assert_eq!((own.revisions, own.count, own.is_terminating), (early.revisions, 3, false));
    assert_eq!(keys_of(&history.undo(&early).plan), ["configmaps/shop/a", "configmaps/shop/b", SHOP]);
    assert_eq!(keys_of(&history.undo(other).plan), ["secrets/other/s"]);
}

#[test]
fn a_request_that_deletes_several_keys_is_a_deletion_of_its_own() {
    let mut history = History::default();
    let keys = ["a", "b", "c", "d", "e", "f"].map(|name| format!("configmaps/shop/{name}"));
    let keys = keys.each_ref().map(String::as_str);
    history.create_all(&keys);
    history.delete(keys[0]);
    history.delete_at_once(&keys[1..4]);
    history.delete(keys[4]);
    history.delete(keys[5]);

    let plans: Vec<Planned> = history.deletions().iter().map(|deletion| history.undo(deletion)).collect();
    let written: Vec<Vec<&str>> = plans.iter().map(|planned| keys_of(&planned.plan)).collect();
    assert_eq!(written, [&keys[..1], &keys[1..4], &keys[4..]]);
}

#[test]
fn a_selection_narrows_a_burst_and_reports_the_rest() {
    let mut history = History::default();
    let keys = ["clusterroles/web", "configmaps/other/c", "configmaps/shop/c"];
    history.create_all(&keys);
    for key in keys {
        history.delete(key);
    }

    let planned = history.undelete(&namespaces(&["shop"]));
    assert_eq!(keys_of(&planned.plan), keys[2..]);
    let [rest] = &planned.review.remainders[..] else { panic!("one remainder") };
    assert_eq!(rest.keys.iter().map(|key| short(key)).collect::<Vec<_>>(), keys[..2]);

    let whole = history.undo(&rest.deletion);
    assert_eq!(keys_of(&whole.plan), keys);
    assert!(whole.review.remainders.is_empty());
}

#[test]
fn each_part_of_a_selection_returns_as_it_was_before_its_own_deletion() {
    let mut history = History::default();
    history.create_all(&["configmaps/first/c"]);
    history.delete("configmaps/first/c");
    history.create("configmaps/second/c", json!({ "data": "old" }));
    history.patch("configmaps/second/c", json!({ "data": "new" }));
    history.delete("configmaps/second/c");

    let written = writes(&history.undelete(&namespaces(&["first", "second"])));
    assert_eq!((written.len(), &written["configmaps/second/c"]["data"]), (2, &json!("new")));

    // So does each deletion of a range that has several.
    let index = history.index();
    let both = index.losses.deletions_in(&everything(), Revisions { first: Revision(1), last: history.revision() });
    assert_eq!(writes(&plan(&index, &everything(), &both)), written);
}

#[test]
fn a_helm_release_returns_as_deployed_with_its_older_versions() {
    for keeps_history in [false, true] {
        let mut history = History::default();
        let old = "secrets/shop/sh.helm.release.v1.web.v1";
        let current = "secrets/shop/sh.helm.release.v1.web.v2";
        let status = |status: &str| json!({ "metadata": { "labels": { "status": status } } });
        history.create(old, status("superseded"));
        history.create(current, status("deployed"));
        history.create_all(&["clusterroles/web"]);
        let before = history.live.clone();

        history.patch(current, status("uninstalling"));
        history.delete("clusterroles/web");
        // `--wait` puts the rest off.
        history.pause(60);
        if keeps_history {
            history.patch(current, status("uninstalled"));
        } else {
            history.delete(old);
            history.delete(current);
        }

        let [deletion] = &history.deletions()[..] else { panic!("one deletion") };
        let written = writes(&history.undo(deletion));
        assert_eq!(written.len(), if keeps_history { 2 } else { 3 });
        assert!(!deletion.is_terminating && written.iter().all(|(key, value)| before[key].0 == *value), "{written:?}");
    }
}

#[test]
fn an_owner_that_is_back_sets_off_nothing() {
    let mut history = History::default();
    let claim = "persistentvolumeclaims/shop/data";
    history.create_all(&["statefulsets/shop/pg"]);
    history.create_controlled(claim, "statefulsets/shop/pg");
    history.delete("statefulsets/shop/pg");
    history.create_all(&["statefulsets/shop/pg"]);

    history.pause(60);
    history.delete(claim);
    assert_eq!(history.deletions().len(), 2);
}

#[test]
fn a_sweep_that_goes_on_after_a_revival_belongs_to_the_deletion() {
    let mut history = History::default();
    history.create_all(&[SHOP, "configmaps/shop/swept", "configmaps/shop/later"]);
    history.mark(SHOP);
    history.pause(6);
    history.unmark(SHOP);
    history.pause(6);
    history.delete("configmaps/shop/swept");
    history.pause(11);
    history.delete("configmaps/shop/later");

    let deletions = history.deletions();
    assert_eq!(deletions.len(), 2);
    assert_eq!(keys_of(&history.undo(&deletions[0]).plan), ["configmaps/shop/swept"]);
}

#[test]
fn an_encrypted_namespace_that_is_stuck_returns_with_its_pods_and_its_marked_objects() {
    let mut history = History::default();
    let encrypted = |text: &str| Value::from(format!("k8s:enc:aescbc:v1:key:{text}"));
    let keys = [SHOP, "pods/shop/p", "roles/shop/stuck", "serviceaccounts/shop/default"];
    for key in keys {
        history.put(key, encrypted("intact"));
    }
    history.pause(100);
    history.put(SHOP, encrypted("marked"));
    assert!(history.deletions().is_empty());
    assert!(history.index().losses.unrest(&namespaces(&["shop"]), &[]).is_some());

    history.pause(5);
    history.delete("pods/shop/p");
    history.put("roles/shop/stuck", encrypted("marked"));
    history.delete("serviceaccounts/shop/default");
    history.put(SHOP, encrypted("status"));

    let [deletion] = &history.deletions()[..] else { panic!("one deletion") };
    assert!(deletion.is_inferred && deletion.is_terminating);
    assert_eq!(writes(&history.undo(deletion)), keys.map(|key| (key.to_owned(), encrypted("intact"))).into());
}

#[test]
fn a_window_has_the_beginning_only_if_a_pause_precedes_it() {
    let mut history = History::default();
    history.create_all(&["configmaps/shop/a", "configmaps/shop/b"]);
    history.delete("configmaps/shop/a");
    history.pause(6);
    history.delete("configmaps/shop/b");

    let losses = history.index().losses;
    let has_beginning =
        history.deletions().iter().map(|deletion| losses.has_beginning_of(deletion)).collect::<Vec<_>>();
    assert_eq!(has_beginning, [false, true]);
}

#[test]
fn a_deletion_whose_mark_was_compacted_has_no_name() {
    let mut history = History::default();
    history.create_all(&[SHOP]);
    history.mark(SHOP);
    history.patch(SHOP, json!({ "status": "stuck" }));
    assert!(!history.deletions()[0].is_cut_off);

    history.rows.drain(..2);
    assert!(history.deletions()[0].is_cut_off);
}
