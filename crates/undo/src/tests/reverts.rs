use super::volumes::{CLAIM, VOLUME, bind};
use super::*;
use crate::plan::Skip;

fn revert(history: &History, subject: &Subject, to: Revision) -> Planned {
    let at = Moment { revision: to, time: UnixMillis(0) };
    history.index().preview_revert(subject, at, &Progress::default()).unwrap()
}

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

    let planned = revert(&history, &everything(), point);
    assert_eq!(keys_of(&planned.plan), ["configmaps/other/old", "configmaps/shop/new"]);
    assert_eq!(
        kept(&planned.plan),
        ["example.com/dbs/shop/db", "namespaces/shop", CLAIM, VOLUME, "statefulsets/shop/pg"]
    );
    assert_eq!(planned.review.transient, 2);

    let sets = Subject::of_scope(&Scope::Prefix(format!("{ROOT}statefulsets/").into()), Layout::new(ROOT));
    assert_eq!(kept(&revert(&history, &sets, point).plan), ["statefulsets/shop/pg"]);

    for key in [CLAIM, "pods/shop/pg-0"] {
        let named = Subject::of_scope(&Scope::Key(format!("{ROOT}{key}").into()), Layout::new(ROOT));
        assert_eq!(keys_of(&revert(&history, &named, point).plan), [key]);
    }
}

#[test]
fn a_revert_revives_a_claim_but_never_unbinds_one() {
    let mut history = History::default();
    history.create_all(&[CLAIM]);
    let unbound = history.revision();
    history.patch(CLAIM, json!({ "spec": { "volumeName": "disk" } }));
    assert_eq!(kept(&revert(&history, &everything(), unbound).plan), [CLAIM]);

    let bound = history.revision();
    history.mark(CLAIM);
    assert_eq!(keys_of(&revert(&history, &everything(), bound).plan), [CLAIM]);
}
