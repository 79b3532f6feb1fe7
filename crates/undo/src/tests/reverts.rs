use super::volumes::{CLAIM, VOLUME, bind};
use super::*;

fn kept(plan: &UndoPlan) -> Vec<&str> {
    plan.skipped.iter().filter(|(_, skip)| *skip == Skip::HoldsVolume).map(|(step, _)| short(&step.key)).collect()
}

#[test]
fn a_revert_keeps_newer_claims_with_their_volumes_owners_and_namespaces() {
    let mut history = History::default();
    history.create_all(&["configmaps/other/old"]);
    let point = history.revision();

    history.create_all(&["namespaces/shop", "example.com/dbs/shop/db", "configmaps/shop/new", "events/shop/e"]);
    history.create_controlled("statefulsets/shop/pg", "example.com/dbs/shop/db");
    history.create_controlled("pods/shop/pg-0", "statefulsets/shop/pg");
    bind(&mut history, "Delete");
    history.patch(CLAIM, json!({ "metadata": { "ownerReferences": [{ "uid": "statefulsets/shop/pg" }] } }));
    history.delete("configmaps/other/old");

    let planned = history.revert(&everything(), point);
    assert_eq!(keys_of(&planned.plan), ["configmaps/other/old", "configmaps/shop/new"]);
    assert_eq!(
        kept(&planned.plan),
        ["example.com/dbs/shop/db", "namespaces/shop", CLAIM, VOLUME, "statefulsets/shop/pg"]
    );
    assert_eq!(planned.review.transient, 2);

    let sets = Subject::of_scope(&Scope::Prefix(format!("{ROOT}statefulsets/").into()), Layout::new(ROOT));
    assert_eq!(kept(&history.revert(&sets, point).plan), ["statefulsets/shop/pg"]);

    for key in [CLAIM, "pods/shop/pg-0"] {
        let named = Subject::of_scope(&Scope::Key(format!("{ROOT}{key}").into()), Layout::new(ROOT));
        assert_eq!(keys_of(&history.revert(&named, point).plan), [key]);
    }
}

#[test]
fn a_revert_revives_a_claim_but_never_unbinds_one() {
    let mut history = History::default();
    history.create_all(&[CLAIM]);
    let unbound = history.revision();
    history.patch(CLAIM, json!({ "spec": { "volumeName": "disk" } }));
    assert_eq!(kept(&history.revert(&everything(), unbound).plan), [CLAIM]);

    let bound = history.revision();
    history.mark(CLAIM);
    assert_eq!(keys_of(&history.revert(&everything(), bound).plan), [CLAIM]);
}

#[test]
fn a_revert_keeps_a_claim_through_owners_that_it_does_not_select() {
    let mut history = History::default();
    history.create_all(&["configmaps/shop/old"]);
    let point = history.revision();
    history.create_all(&["example.com/dbs/shop/db"]);
    history.create_controlled("statefulsets/shop/pg", "example.com/dbs/shop/db");
    history.create_controlled(CLAIM, "statefulsets/shop/pg");

    let dbs = Subject::of_scope(&Scope::Prefix(format!("{ROOT}example.com/").into()), Layout::new(ROOT));
    let plan = history.revert(&dbs, point).plan;
    assert_eq!((keys_of(&plan), kept(&plan)), (vec![], vec!["example.com/dbs/shop/db"]));
}

#[test]
fn a_revert_keeps_the_namespace_of_an_excluded_object() {
    let mut history = History::default();
    history.create_all(&["configmaps/other/old"]);
    let point = history.revision();
    history.create_all(&["namespaces/shop", "secrets/shop/wanted", "configmaps/shop/new"]);

    let mut subject = namespaces(&["shop"]);
    assert!(keys_of(&history.revert(&subject, point).plan).contains(&"namespaces/shop"));

    subject.selection.excluded.push(format!("{ROOT}secrets/").into());
    let plan = history.revert(&subject, point).plan;
    assert_eq!(listed(&plan), ["delete configmaps/shop/new"]);
    assert!(matches!(&plan.skipped[..], [(step, Skip::HoldsExcluded)] if short(&step.key) == "namespaces/shop"));
}

#[test]
fn naming_an_owner_or_a_namespace_does_not_give_up_its_claims() {
    let mut history = History::default();
    history.create_all(&["configmaps/other/old"]);
    let point = history.revision();
    history.create_all(&["namespaces/shop", "statefulsets/shop/pg"]);
    history.create_controlled(CLAIM, "statefulsets/shop/pg");

    for key in ["namespaces/shop", "statefulsets/shop/pg"] {
        let mut subject = namespaces(&[]);
        subject.selection.scopes.push(Scope::Key(format!("{ROOT}{key}").into()));
        let plan = history.revert(&subject, point).plan;
        assert!(plan.steps.is_empty() && matches!(&plan.skipped[..], [(_, Skip::NamedHolder)]), "{key}");

        subject.selection.scopes.push(Scope::Key(format!("{ROOT}{CLAIM}").into()));
        assert_eq!(keys_of(&history.revert(&subject, point).plan).len(), 2, "{key}");
    }
}

#[test]
fn a_volume_whose_disk_was_deleted_returns_only_if_it_is_named() {
    let mut history = History::default();
    bind(&mut history, "Delete");
    let point = history.revision();
    history.delete_at_once(&[CLAIM, VOLUME]);

    let plan = history.revert(&everything(), point).plan;
    assert_eq!(keys_of(&plan), [CLAIM]);
    assert!(matches!(&plan.skipped[..], [(_, Skip::DiskDeleted)]));
    assert_eq!(keys_of(&history.revert(&named(VOLUME), point).plan), [VOLUME]);
}

#[test]
fn the_reversal_of_a_revert_returns_what_kubernetes_deleted_for_it() {
    let mut history = History::default();
    let db = "example.com/dbs/shop/db";
    let password = "secrets/shop/password";
    let other = "configmaps/shop/other";
    history.create_all(&["namespaces/shop", db, other, "namespaces/new", "configmaps/new/a", "pods/new/bare"]);
    history.create_controlled(password, db);
    let point = history.revision();
    for key in [db, password, other, "configmaps/new/a", "pods/new/bare", "namespaces/new"] {
        history.delete(key);
    }

    let plan = history.revert_only(&namespaces(&["shop", "new"]), point, &[db, "namespaces/new"]).plan;
    assert_eq!(keys_of(&plan), ["configmaps/new/a", db, "namespaces/new", "pods/new/bare", password]);
}

#[test]
fn the_reversal_of_an_undelete_keeps_the_namespace_of_an_object_that_others_have_created() {
    let mut history = History::default();
    history.create_all(&["configmaps/other/old"]);
    let point = history.revision();
    let undeleted = ["configmaps/shop/back", "namespaces/shop"];
    history.create_all(&undeleted);
    history.create_all(&["serviceaccounts/shop/default"]);
    assert_eq!(keys_of(&history.revert_only(&namespaces(&["shop"]), point, &undeleted).plan), undeleted);

    history.create_all(&["configmaps/shop/theirs"]);
    let plan = history.revert_only(&namespaces(&["shop"]), point, &undeleted).plan;
    assert_eq!(keys_of(&plan), ["configmaps/shop/back"]);
    assert_eq!(skipped(&plan), [("namespaces/shop", Skip::HoldsExcluded)]);
}

#[test]
fn a_revert_of_an_owner_reports_a_newer_claim_in_place_of_the_one_that_it_owned() {
    let mut history = History::default();
    let set = "statefulsets/shop/pg";
    history.create_all(&[set]);
    bind(&mut history, "Retain");
    history.patch(CLAIM, json!({ "metadata": { "ownerReferences": [{ "uid": set }] } }));
    let point = history.revision();
    history.delete(set);
    history.recreate(CLAIM, json!({}));

    assert_eq!(shortened(history.revert(&named(set), point).review.claims.keys()), [CLAIM]);
}
