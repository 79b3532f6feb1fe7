//! No plan leaves out a password unnoticed.

use super::ownership::{install, release};
use super::*;

const DB: &str = "example.com/dbs/shop/pg";
const PASSWORD: &str = "secrets/shop/pg-password";
const TOKEN: &str = "secrets/shop/token";

fn generate(history: &mut History, password: &str) {
    let owner = json!({ "uid": DB, "controller": true });
    let metadata = json!({ "uid": password, "ownerReferences": [owner] });
    history.create(PASSWORD, json!({ "metadata": metadata, "data": { "password": password } }));
}

fn database() -> History {
    let mut history = History::default();
    history.create_all(&[DB, TOKEN]);
    generate(&mut history, "old");
    history
}

fn encrypt(history: &mut History, key: &str, content: &str) {
    history.put(key, format!("{ENCRYPTED}{content}").into());
}

#[test]
fn a_secret_that_its_controller_generates_again_was_deleted_by_mistake() {
    for (pause_seconds, deletions) in [(1, 1), (3600, 0)] {
        let mut history = database();
        history.delete(PASSWORD);
        assert!(history.deletions().is_empty());

        history.pause(pause_seconds);
        generate(&mut history, "new");
        assert_eq!(history.deletions().len(), deletions);
    }
}

#[test]
fn a_controlled_secret_belongs_to_a_burst_of_its_namespace() {
    let shop = namespaces(&["shop"]);
    for keys in [[PASSWORD, TOKEN], [TOKEN, PASSWORD]] {
        let mut history = database();
        for key in keys {
            history.delete(key);
        }
        assert_eq!(keys_of(&history.undelete(&shop).plan), [PASSWORD, TOKEN]);

        history.pause(3600);
        generate(&mut history, "new");
        assert_eq!(shortened(history.undelete(&shop).review.superseded.keys()), [PASSWORD]);
    }

    let mut history = database();
    history.delete(TOKEN);
    history.pause(6);
    history.delete(PASSWORD);
    assert_eq!(keys_of(&history.undelete(&shop).plan), [TOKEN]);
}

#[test]
fn a_regenerated_secret_has_the_point_of_its_own_deletion() {
    let mut history = History::default();
    history.create_all(&["configmaps/other/a"]);
    history.delete("configmaps/other/a");
    history.pause(60);
    history.create(TOKEN, json!({ "data": "rotated" }));
    let rotated = history.revision();
    history.recreate(TOKEN, json!({ "data": "new" }));

    let review = history.undelete(&namespaces(&["other", "shop"])).review;
    assert_eq!(Vec::from_iter(review.superseded.into_values()), [rotated]);
}

#[test]
fn an_encrypted_secret_returns_with_the_custom_resource_whose_deletion_took_it() {
    let mut history = History::default();
    let cache = "example.com/dbs/shop/redis";
    let cache_password = "secrets/shop/redis-password";
    let elsewhere = "secrets/other/pg-password";
    history.create_all(&[DB, cache]);
    history.create_controlled("roles/shop/pg", DB);
    for key in [PASSWORD, cache_password, elsewhere, TOKEN] {
        encrypt(&mut history, key, "old");
    }
    let point = history.revision();

    // The finalizer takes long, and the garbage collector is slow.
    history.mark(DB);
    history.pause(600);
    history.delete(DB);
    history.pause(4);
    history.delete("roles/shop/pg");
    history.pause(4);
    for key in [cache, PASSWORD, cache_password, elsewhere] {
        history.delete(key);
    }
    history.pause(6);
    history.delete(TOKEN);

    for planned in [history.undelete(&named(DB)), history.undelete_to(&named(DB), point)] {
        assert_eq!(keys_of(&planned.plan), [DB, "roles/shop/pg", PASSWORD]);
    }
    assert_eq!(keys_of(&history.undelete(&named(cache)).plan), [cache, cache_password]);

    let doubtful = [PASSWORD, cache_password, TOKEN].map(|key| (key, Skip::HiddenOwner));
    assert_eq!(skipped(&history.revert(&named(DB), point).plan), doubtful);
    assert_eq!(skipped(&history.revert(&namespaces(&["shop"]), point).plan), []);

    // A second run, once the first has written the owner.
    history.create(DB, json!({ "status": "new" }));
    assert_eq!(skipped(&history.revert(&named(DB), point).plan), doubtful);
}

#[test]
fn an_encrypted_secret_returns_as_it_was_lost_even_beside_a_stuck_finalizer() {
    for (has_ended, deletions) in [(false, 2), (true, 1)] {
        let mut history = History::default();
        history.create_all(&[DB]);
        encrypt(&mut history, TOKEN, "old");
        history.mark(DB);
        history.pause(600);
        encrypt(&mut history, TOKEN, "rotated");
        history.patch(DB, json!({ "status": "waiting" }));
        if has_ended {
            history.delete(DB);
        }
        history.delete(TOKEN);

        assert_eq!(history.deletions().len(), deletions);
        assert_eq!(writes(&history.undelete(&named(TOKEN)))[TOKEN], format!("{ENCRYPTED}rotated"));
    }
}

#[test]
fn the_encrypted_secret_of_a_release_is_undeleted_with_it_and_reported_by_a_revert() {
    let mut history = History::default();
    let record = "secrets/shop/sh.helm.release.v1.web.v1";
    let web = "deployments/shop/web";
    install(&mut history, web, "web");
    for key in [record, TOKEN] {
        encrypt(&mut history, key, "old");
    }
    let point = history.revision();

    encrypt(&mut history, TOKEN, "new");
    let mut subject = release("web");
    assert_eq!(skipped(&history.revert(&subject, point).plan), [(TOKEN, Skip::HiddenOwner)]);
    assert_eq!(keys_of(&history.revert_only(&subject, point, &[TOKEN]).plan), [TOKEN]);
    subject.selection.excluded.push(format!("{ROOT}{TOKEN}").into());
    assert_eq!(skipped(&history.revert(&subject, point).plan), []);

    for key in [web, TOKEN, record] {
        history.delete(key);
    }
    assert_eq!(keys_of(&history.undelete(&release("web")).plan), [web, record, TOKEN]);
}

const FIRST: &str = "secrets/shop/sh.helm.release.v1.web.v1";
const SECOND: &str = "secrets/shop/sh.helm.release.v1.web.v2";
const WEB: &str = "deployments/shop/web";

/// An upgrade deletes an object too.
fn upgraded_release() -> History {
    let mut history = History::default();
    history.create_all(&["namespaces/shop"]);
    encrypt(&mut history, FIRST, "deployed");
    for key in [WEB, "configmaps/shop/outdated", "configmaps/shop/other"] {
        install(&mut history, key, "web");
    }

    encrypt(&mut history, SECOND, "pending");
    history.delete("configmaps/shop/outdated");
    encrypt(&mut history, FIRST, "superseded");
    encrypt(&mut history, SECOND, "deployed");
    history
}

fn assert_returns_as_deployed(history: &History, subject: &Subject) {
    let written = writes(&history.undelete(subject));
    assert!(written.contains_key(WEB), "{written:?}");
    assert_eq!(written[FIRST], format!("{ENCRYPTED}superseded"));
    assert_eq!(written[SECOND], format!("{ENCRYPTED}deployed"));
}

#[test]
fn an_encrypted_release_returns_as_it_was_before_helm_began_to_uninstall() {
    for wait_seconds in [0, 30] {
        let mut history = upgraded_release();
        history.pause(6);
        encrypt(&mut history, SECOND, "uninstalling");
        history.delete(WEB);
        history.pause(wait_seconds);
        for key in [FIRST, SECOND] {
            history.delete(key);
        }
        assert_returns_as_deployed(&history, &release("web"));
    }
}

#[test]
fn the_last_write_of_an_upgrade_is_not_taken_for_an_uninstall() {
    let mut history = upgraded_release();
    history.pause(6);
    for key in [WEB, FIRST, SECOND] {
        history.delete(key);
    }
    assert_returns_as_deployed(&history, &release("web"));

    let mut history = upgraded_release();
    history.delete("configmaps/shop/other");
    history.pause(6);
    history.mark("namespaces/shop");
    for key in [WEB, FIRST, SECOND, "namespaces/shop"] {
        history.delete(key);
    }
    assert_returns_as_deployed(&history, &namespaces(&["shop"]));
}
