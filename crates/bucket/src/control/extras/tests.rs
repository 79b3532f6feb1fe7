use super::*;
use crate::control::elections;
use crate::control::feature_level::FeatureLevel;
use crate::control::manifest::{ClusterManifest, ElectorLock, Extra, JsonObject, Registration};
use netsy_api::ids::Session;
use serde_json::{Value, json};

fn fixture<T: JsonObject>(name: &str) -> (T, Vec<u8>) {
    let bytes = std::fs::read(format!("{}/tests/fixtures/{name}.json", env!("CARGO_MANIFEST_DIR"))).unwrap();
    (T::from_json(&bytes).unwrap(), bytes)
}

/// Blanks every value, and writes it again from its typed form.
fn rewrite(extra: &mut Extra) {
    let stored = extra.clone();
    extra.values_mut().for_each(|value| *value = Value::Null);
    macro_rules! copy {
        ($($field:ident),*) => { $(if let Some(value) = $field.get(&stored) { $field.set(extra, &value); })* };
    }
    copy!(FEATURE_LEVEL, CLUSTER_UID, ELECTIONS, ENCRYPTION, ETCD_IMPORT, LOG_COMPLETE_UNTIL, LOG_REACH);
    copy!(SUPPORTS, PROCESS, PLACE, PROBED_STORE, TRUSTED_CAS, MEMBER, REMOVED_AT_MS, LOST);
    copy!(PROBED_ENDPOINT, REPLACED, REPLACED_BOOTS, LEADERLESS_AT, COPIES_MIN_AUTOMATIC);
}

fn check_round_trip<T: JsonObject>(names: &[&str], extra: fn(&mut T) -> &mut Extra) {
    for name in names {
        let (mut object, bytes) = fixture::<T>(name);
        rewrite(extra(&mut object));
        assert_eq!(object.to_json().unwrap(), bytes, "{name}");
    }
}

fn extra(text: &str) -> Extra {
    serde_json::from_str(text).unwrap()
}

/// Maps compare equal in any order, so the tests compare text.
fn text(extra: &Extra) -> String {
    json!(extra).to_string()
}

#[test]
fn a_registration_names_the_database_that_it_replaced() {
    let (earlier, _) = fixture::<Registration>("registration-v3");
    let mut later = Registration { incarnation: Incarnation(earlier.incarnation.0 ^ 1), ..earlier.clone() };
    later.set_replaced(&earlier, &[]);
    let stored = Registration::from_json(&later.to_json().unwrap()).unwrap();
    assert_eq!(stored.extra["replaced"], json!([earlier.incarnation.to_string()]));
    assert!(stored.has_replaced(&earlier) && !earlier.has_replaced(&stored));
}

#[test]
fn the_fixtures_round_trip_through_the_typed_fields() {
    let manifests =
        ["cluster-v3", "cluster-level3-v3", "cluster-voters-v3", "cluster-imported-v3", "cluster-automatic-copies-v3"];
    check_round_trip::<ClusterManifest>(&manifests, |manifest| &mut manifest.extra);
    check_round_trip::<ElectorLock>(&["elector-v3", "elector-level3-v3"], |lock| &mut lock.extra);
    check_round_trip::<Registration>(&["registration-v3", "registration-level3-v3"], |node| &mut node.extra);
}

#[test]
fn the_fields_without_a_fixture_round_trip() {
    let id = "0123456789abcdef0123456789abcdef";
    let stored = json!({
        "encryption": { "key": id, "plaintext_remains": true },
        "process": { "session": id, "start": format!("{id}/3") },
        "probed_store": "s3://bucket/prefix",
        "probed_endpoint": { "url": "https://store.example", "start": format!("{id}/3") },
        "replaced": [id],
        "replaced_boots": [[id, 7]],
        "leaderless_at": 12,
    });
    let mut fields = extra(&stored.to_string());
    rewrite(&mut fields);
    assert_eq!(text(&fields), stored.to_string());
}

#[test]
fn an_update_keeps_unknown_and_malformed_fields_in_their_places() {
    let mut fields = extra(r#"{"z":null,"member":{"x":1,"name":"n"},"probed_store":"a","place":7,"a":[1.5]}"#);
    PROBED_STORE.set(&mut fields, &"b".to_owned());
    REMOVED_AT_MS.set(&mut fields, &UnixMillis(1));
    let expected = r#"{"z":null,"member":{"x":1,"name":"n"},"probed_store":"b","place":7,"a":[1.5],"removed_at_ms":1}"#;
    assert_eq!(text(&fields), expected);
}

#[test]
fn the_last_field_takes_the_place_of_elections() {
    let mut fields = extra(r#"{"elections":"voters","a":1,"b":2}"#);
    elections::record(false, &mut fields);
    assert_eq!(text(&fields), r#"{"b":2,"a":1}"#);
}

#[test]
fn a_malformed_field_of_a_registration_counts_as_absent() {
    let (mut registration, _) = fixture::<Registration>("registration-v3");
    registration.extra.extend(extra(r#"{"member":1,"process":null,"trusted_cas":[1],"removed_at_ms":"x"}"#));
    assert!(registration.membership().is_none() && registration.trusted_cas().is_empty());
    assert!(registration.names_process(registration.incarnation, Session(1)));
    assert_eq!(registration.feature_level_max(), FeatureLevel(2));
    registration.remove(UnixMillis(5));
    assert_eq!((registration.is_removed(), registration.removed_at()), (true, UnixMillis(0)));
}

#[test]
fn a_manifest_is_refused_only_for_the_malformed_fields_that_decide_how_nodes_run() {
    let refusal = |fields: &str| {
        let manifest = ClusterManifest { extra: extra(fields), ..fixture::<ClusterManifest>("cluster-v3").0 };
        manifest.check().err().map(|error| error.to_string())
    };
    assert_eq!(refusal(r#"{"cluster_uid":1,"log_reach":1,"etcd_import":1,"elections":"bucket"}"#), None);
    for (fields, expected) in [
        (r#"{"feature_level":0}"#, "feature_level is 0, expected a number from 1"),
        (r#"{"feature_level":"2"}"#, r#"feature_level is "2", expected a number from 1"#),
        (r#"{"elections":null}"#, r#"elections is null, expected "voters" or "bucket""#),
        (r#"{"encryption":{}}"#, "encryption: missing field `key`"),
    ] {
        assert_eq!(refusal(fields).as_deref(), Some(expected));
    }
}

#[test]
fn wrapping_keys_count_only_for_the_start_that_recorded_them() {
    let (mut registration, _) = fixture::<Registration>("registration-v3");
    registration.set_wrapping_keys(vec!["file:#1".to_owned()]);
    assert_eq!(registration.wrapping_keys(), ["file:#1"]);
    registration.boot += 1;
    assert!(registration.wrapping_keys().is_empty());
}
