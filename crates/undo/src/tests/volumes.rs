use super::*;

const SHOP: &str = "namespaces/shop";
pub(super) const CLAIM: &str = "persistentvolumeclaims/shop/data";
pub(super) const VOLUME: &str = "persistentvolumes/disk";

pub(super) fn bind(history: &mut History, policy: &str) {
    let spec = json!({ "persistentVolumeReclaimPolicy": policy, "claimRef": { "uid": CLAIM } });
    history.create(VOLUME, json!({ "spec": spec, "status": { "phase": "Bound" } }));
    history.create(CLAIM, json!({ "spec": { "volumeName": "disk" } }));
}

/// What Kubernetes does after `kubectl delete namespace`, step by step.
const SWEEP: [fn(&mut History); 6] = [
    |history| history.mark(SHOP),
    |history| history.mark(CLAIM),
    |history| history.delete(CLAIM),
    |history| history.patch(VOLUME, json!({ "status": { "phase": "Released" } })),
    |history| history.mark(VOLUME),
    |history| history.delete(VOLUME),
];

#[test]
fn at_each_moment_of_a_sweep_the_disk_is_rescued_or_reported() {
    let expected: [(&[&str], usize, bool); 6] = [
        (&[SHOP], 1, false),
        (&[SHOP, CLAIM], 2, false),
        (&[SHOP, CLAIM], 1, false),
        (&[SHOP, CLAIM], 1, true),
        (&[SHOP, CLAIM, VOLUME], 2, true),
        (&[SHOP, CLAIM, VOLUME], 0, true),
    ];

    let mut history = History::default();
    history.create_all(&[SHOP]);
    bind(&mut history, "Delete");
    for (step, (keys, revivals, was_released)) in SWEEP.into_iter().zip(expected) {
        history.pause(6);
        step(&mut history);
        assert_eq!(history.deletions().len(), 1);

        let planned = history.undelete(&namespaces(&["shop"]));
        let review = &planned.review;
        assert_eq!(keys_of(&planned.plan), keys);
        assert_eq!(review.rescue.volumes.len(), usize::from(history.live.contains_key(VOLUME)), "{review:?}");
        assert_eq!(review.rescue.revivals.len(), revivals, "{review:?}");
        assert_eq!(review.claims.values().map(|claim| claim.was_released).collect::<Vec<_>>(), [was_released]);
        assert!(writes(&planned).get(VOLUME).is_none_or(|volume| volume["status"]["phase"] == "Bound"));
    }
}

#[test]
fn a_retained_volume_needs_no_rescue() {
    let mut history = History::default();
    history.create_all(&[SHOP]);
    bind(&mut history, "Retain");
    for step in &SWEEP[..4] {
        step(&mut history);
        let review = history.undelete(&namespaces(&["shop"])).review;
        assert!(review.rescue.is_empty() && review.claims.values().all(|claim| !claim.was_released), "{review:?}");
    }
}

#[test]
fn a_claim_selects_its_own_volume_and_no_other() {
    let mut history = History::default();
    bind(&mut history, "Retain");
    history.create_all(&["persistentvolumes/other", "configmaps/shop/c"]);
    history.mark(VOLUME);
    history.mark(CLAIM);
    history.delete("persistentvolumes/other");
    history.delete("configmaps/shop/c");

    let planned = history.undelete(&namespaces(&["shop"]));
    assert_eq!(keys_of(&planned.plan), ["configmaps/shop/c", CLAIM, VOLUME]);
    assert!(writes(&planned).values().all(|object| object["metadata"]["deletionTimestamp"].is_null()));
}

#[test]
fn a_volume_that_another_claim_has_taken_is_left_alone() {
    let mut history = History::default();
    bind(&mut history, "Delete");
    history.delete(CLAIM);
    history.patch(VOLUME, json!({ "spec": { "claimRef": { "uid": "another" } } }));
    assert!(history.undelete(&namespaces(&["shop"])).review.rescue.is_empty());
}

#[test]
fn a_volume_returns_without_its_claim_only_as_retained() {
    let mut history = History::default();
    history.create_all(&[SHOP]);
    bind(&mut history, "Delete");
    for step in SWEEP {
        step(&mut history);
    }
    assert!(history.undelete(&namespaces(&["shop"])).plan.retained.is_empty());

    let alone = Subject::of_scope(&Scope::Key(format!("{ROOT}{VOLUME}").into()), Layout::new(ROOT));
    assert_eq!(history.undelete(&alone).plan.retained.iter().map(|key| short(key)).collect::<Vec<_>>(), [VOLUME]);
}
