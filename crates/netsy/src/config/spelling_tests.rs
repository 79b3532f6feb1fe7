//! Equivalent spellings of a cluster file give the same settings, and impossible ones are reported by key.

use super::*;
use netsy_objects::Provider;
use serde_json::{Value, json};

fn with(key: &str, value: impl Into<Value>) -> Result<Loaded, Vec<String>> {
    let mut root = json!({ "cluster_id": "c", "storage.bucket_name": "bkt" });
    root[key] = value.into();
    parse(&root.to_string())
}

fn effective<'a>(loaded: &'a Loaded, key: &str) -> &'a Effective {
    loaded.effective.iter().find(|line| line.key == key).expect(key)
}

#[test]
fn every_key_applies_when_dotted_quoted_and_padded() {
    for default in with("cluster_id", "c").unwrap().effective {
        let loaded = with(&default.key, format!(" {}\r", default.value.trim_matches('"'))).unwrap();
        let line = effective(&loaded, &default.key);
        assert_eq!((&line.value, line.source), (&default.value, SettingSource::File), "{}", default.key);
    }
}

#[test]
fn partly_dotted_keys_merge_and_the_nested_value_wins() {
    let text = r#"{ "cluster_id": "c", "storage.bucket_name": "bkt", "replication.quorum": 1,
        "replication": { "quorum": 0, "chunk_buffer.threshold_age": "3s" },
        "replication.chunk_buffer": { "threshold_size_mb": 7 } }"#;
    let Loaded { config, warnings, .. } = parse(text).unwrap();
    assert_eq!((config.quorum, config.chunk_age.as_secs(), config.chunk_bytes), (0, 3, 7 << 20));
    assert!(matches!(&warnings[..], [only] if only.starts_with("replication.quorum is set twice")), "{warnings:?}");
}

#[test]
fn values_are_normalized() {
    for (key, value, expected) in [
        ("storage.provider", json!("S3"), "s3"),
        ("storage.class", json!("intelligent-tiering"), "INTELLIGENT_TIERING"),
        ("storage.bucket_name", json!("s3://bkt/"), "bkt"),
        ("storage.bucket_name", json!("tenant:My_Bucket"), "tenant:My_Bucket"),
        ("storage.endpoint", json!("HTTPS://[::1]:9000/s3 "), "https://[::1]:9000/s3"),
        ("storage.path_style", json!("True"), "true"),
        ("snapshot.threshold_records", json!("1e+06"), "1000000"),
        ("limits.db_bytes_max", json!(1.073741824e9), "1 GiB"),
        ("compaction_interval", json!(0), "0s"),
    ] {
        assert_eq!(effective(&with(key, value).unwrap(), key).value.trim_matches('"'), expected);
    }
}

#[test]
fn impossible_values_are_rejected_by_key() {
    for (key, values) in [
        ("storage.bucket_name", json!(["bkt/dir", "gs://bkt", "${BUCKET}", "a b", "a\u{1b}b", " ", ["a"]])),
        (
            "storage.endpoint",
            json!(["host:9000", "ftp://host", "https://host:port", "https://a,https://b", "https://"]),
        ),
        ("storage.endpoint", json!(["https://me:hunter2@host", "https://host/?sig=hunter2"])),
        ("storage.region", json!(["EU (Frankfurt)", "a,b"])),
        ("storage.key_prefix", json!(["a//b", "../a", "a b"])),
        ("storage.class", json!(["EXPRESS_ONEZONE", "PREMIUM"])),
        ("replication.quorum", json!(["", 1.5, "1.000", true, [0]])),
        ("replication.qourum", json!([0])),
        ("heartbeat_interval", json!([500, "500"])),
    ] {
        for value in values.as_array().unwrap() {
            let problems = with(key, value.clone()).expect_err(&value.to_string()).concat();
            assert!(problems.contains(key) && !problems.contains("hunter2"), "{value}: {problems}");
        }
    }
}

#[test]
fn encodings_and_line_endings_do_not_change_the_settings() {
    let lines =
        [r#"{ "cluster_id": "c", "storage.bucket_name": "bkt", // größer"#, r#""replication.quorum": 0"#, "\n}"];
    for (bom, newline) in [("\u{feff}", "\r\n"), ("", "\r")] {
        let text = format!("{bom}{}", lines.join(newline));
        let utf16 = |order: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(order).collect::<Vec<_>>();
        for bytes in [text.clone().into_bytes(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
            assert_eq!(parse(&document::decode(&bytes).unwrap()).unwrap().config.quorum, 0);
        }
    }
    assert!(document::decode(b"{\n// gr\xf6\n}").unwrap_err().to_string().starts_with("line 2 is not valid UTF-8"));
}

#[test]
fn go_netsy_settings_apply_or_warn() {
    for (key, value) in [
        ("elector.primary_prior_timeout", json!("5s")),
        ("replication.degradation_count", json!(2)),
        ("snapshot.cleanup_batch_size", json!(250)),
        ("snapshot.cleanup_batch_interval", json!("1s")),
        ("snapshot.cleanup_strategy", json!("auto")),
        ("snapshot.threshold_records", json!(0)),
        ("replication.chunk_buffer.threshold_age_minutes", json!(0)),
        ("storage.kms_key_id", json!("")),
        ("replication.quorum", Value::Null),
        ("snapshot", Value::Null),
    ] {
        let warnings = with(key, value).unwrap().warnings;
        assert!(matches!(&warnings[..], [only] if only.starts_with(key)), "{key}: {warnings:?}");
    }
    assert_eq!(with("heartbeat_interval", 2_000_000_000).unwrap().config.keys.heartbeat_interval.as_secs(), 2);
    assert!(with("elector.deregistration_timeout", "-1s").unwrap().config.keys.deregistration_timeout.is_zero());
    assert_eq!(with("snapshot.threshold_age_minutes", 0).unwrap().config.snapshot_age, values::DURATION_MAX);
}

#[test]
fn azure_takes_a_container_and_an_account_url() {
    let section = json!({ "provider": "Azure", "endpoint": "https://127.0.0.1:10000/account", "class": "premium", "region": "x" });
    let Loaded { config, warnings, .. } = with("storage", section).unwrap();
    assert_eq!((config.storage.provider, config.storage.class.as_deref()), (Provider::Azure, Some("PREMIUM")));
    assert!(warnings[0].starts_with("storage.region has no effect"), "{warnings:?}");
}

#[test]
fn only_a_changed_location_has_a_previous_one() {
    let previous = |key: &str, value: &str| {
        let root = json!({ "cluster_id": "c", "storage": { "bucket_name": "bkt" }, key: value });
        parse(&root.to_string()).unwrap().previous_storage
    };
    assert_eq!(previous("storage.timeout", "3s"), None);
    assert_eq!(previous("storage.key_prefix", "a").unwrap().key_prefix, "");
    assert_eq!(previous("storage.endpoint", "https://store.example").unwrap().endpoint, None);
    assert_eq!(previous("storage.provider", "gcs").unwrap().provider, Provider::S3);
}
