use super::*;
use netsy_objects::Provider;
use std::collections::BTreeMap;

const MINIMAL: &str = r#"{ "cluster_id": "prod-1", "storage": { "bucket_name": "b" } }"#;

fn problems(text: &str) -> Vec<String> {
    parse(text).expect_err("should be refused")
}

/// The defaults that docs/reference/configuration.md lists for the keys of the cluster file.
fn documented() -> BTreeMap<String, String> {
    let page = include_str!("../../../../docs/reference/configuration.md");
    let (_, table) = page.split_once("\n## Cluster file\n").expect("the table");
    let (table, _) = table.split_once("\n## ").expect("its end");
    let mut found = BTreeMap::new();
    for row in table.lines().filter(|line| line.starts_with("| `")) {
        // Take the code spans of the first two cells. A key with a leading dot is in the section of the row's first
        // key.
        let code = |cell: &'static str| -> Vec<&'static str> { cell.split('`').skip(1).step_by(2).collect() };
        let cells: Vec<_> = row.split('|').skip(1).take(2).map(code).collect();
        let section = cells[0][0].rsplit_once('.').map_or("", |(section, _)| section);
        for (key, default) in cells[0].iter().zip(&cells[1]) {
            let key = if key.starts_with('.') { format!("{section}{key}") } else { (*key).to_owned() };
            found.insert(key, (*default).to_owned());
        }
    }
    found
}

#[test]
fn defaults_are_those_of_the_documentation() {
    let loaded = parse(MINIMAL).expect("valid");
    let documented = documented();
    let defaults = loaded.effective.iter().filter(|shown| shown.source == SettingSource::Default);
    let other: Vec<_> = defaults.filter(|shown| documented.get(&shown.key) != Some(&shown.value)).collect();
    assert!(other.is_empty(), "docs/reference/configuration.md lacks these, or says something else: {other:?}");
    let c = &loaded.config;
    assert_eq!(c.quorum, -1);
    assert_eq!(c.copies_min, 2);
    assert_eq!(c.read_lease, Duration::ZERO);
    assert_eq!(c.chunk_bytes, 4 << 20);
    assert_eq!(c.request_bytes_max, 1_572_864);
    assert_eq!(c.storage.provider, Provider::S3);
    let shown = loaded.effective.iter().find(|e| e.key == "limits.request_bytes_max").expect("shown");
    assert_eq!((shown.value.as_str(), shown.source), ("\"1.5 MiB\"", SettingSource::Default));
    let id = loaded.effective.iter().find(|e| e.key == "cluster_id").expect("shown");
    assert_eq!(id.source, SettingSource::File);
}

#[test]
fn comments_and_trailing_commas_are_allowed() {
    let loaded =
        parse("{ // name\n \"cluster_id\": \"a\", /* x */ \"storage\": {\"provider\": \"file\", \"path\": \"/d\",},}");
    assert_eq!(loaded.expect("valid").config.storage.provider, Provider::File);
}

#[test]
fn other_json_extensions_are_refused() {
    for text in [
        r#"{"cluster_id": "a" "storage": {"bucket_name": "b"}}"#,
        r#"{'cluster_id': "a", "storage": {"bucket_name": "b"}}"#,
        r#"{"cluster_id": "a", "storage": {"bucket_name": "b"}, "replication": {"quorum": +1}}"#,
        r#"{"cluster_id": "a", "storage": {"bucket_name": "b"}, "replication": {"quorum": 0x1}}"#,
    ] {
        assert!(problems(text)[0].starts_with("not valid JSON"), "{text}");
    }
}

#[test]
fn a_key_given_twice_is_named() {
    let twice = problems(r#"{"cluster_id": "a", "storage": {"bucket_name": "b", "region": "r", "bucket_name": "c"}}"#);
    assert_eq!(twice, ["storage.bucket_name: is given twice: keep one of them"]);
}

#[test]
fn an_unknown_key_names_the_nearest_known_one() {
    let p = problems(
        r#"{ "cluster_id": "a", "storage": { "bucket_name": "b", "key_prefx": "x" }, "compaction_intervall": "5m" }"#,
    );
    assert!(p.iter().any(|p| p.contains("\"storage.key_prefx\"") && p.contains("\"storage.key_prefix\"")), "{p:?}");
    assert!(p.iter().any(|p| p.contains("\"compaction_intervall\"") && p.contains("\"compaction_interval\"")), "{p:?}");
    let section = problems(r#"{ "cluster_id": "a", "storag": { "bucket_name": "b" } }"#);
    assert!(
        section.iter().any(|p| p.ends_with("unknown key \"storag\"; the nearest known key is \"storage\"")),
        "{section:?}"
    );
}

#[test]
fn every_problem_is_reported_at_once_and_names_key_and_value() {
    let p = problems(
        r#"{ "cluster_id": "Bad--Name", "storage": { "provider": "s4" }, "replication": { "quorum": -2, "read_lease": 5 } }"#,
    );
    for part in ["cluster_id", "storage.provider: \"s4\"", "replication.quorum: -2", "replication.read_lease: 5"] {
        assert!(p.iter().any(|p| p.contains(part)), "{part} in {p:?}");
    }
}

#[test]
fn a_section_of_the_wrong_type_is_unknown_not_ignored() {
    let p = problems(r#"{ "cluster_id": "a", "storage": "file" }"#);
    assert!(p.iter().any(|p| p.contains("unknown key \"storage\"")), "{p:?}");
}

#[test]
fn rules_between_keys() {
    let with = |extra: &str| format!(r#"{{ "cluster_id": "a", "storage": {{ "bucket_name": "b" }}, {extra} }}"#);
    assert!(problems(&with(r#""replication": {"quorum": 5}"#))[0].contains("voters_max"));
    let both = r#""replication": {"chunk_buffer": {"threshold_age": "1s", "threshold_age_minutes": 1}}"#;
    assert!(problems(&with(both))[0].contains("threshold_age_minutes"));
    let minutes = parse(&with(r#""replication": {"chunk_buffer": {"threshold_age_minutes": 2}}"#)).expect("valid");
    assert_eq!(minutes.config.chunk_age, Duration::from_secs(120));
    assert!(problems(&with(r#""elector": {"leader_timeout": "1s"}"#))[0].contains("at least \"2s\""));
    let kms = r#"{ "cluster_id": "a", "storage": { "bucket_name": "b", "encryption": "customer-managed" } }"#;
    assert!(problems(kms)[0].contains("storage.kms_key_id"));
    let slow =
        parse(r#"{ "cluster_id": "a", "storage": { "bucket_name": "b", "class": "STANDARD_IA" } }"#).expect("valid");
    assert_eq!(slow.warnings.len(), 1);
}

#[test]
fn ineffective_settings_get_a_warning() {
    let unused = parse(
        r#"{ "cluster_id": "a", "storage": { "provider": "file", "path": "d", "bucket_name": "b" },
             "replication": { "copies_min": 9 } }"#,
    );
    let warnings = unused.expect("valid").warnings;
    assert_eq!(warnings.len(), 2, "{warnings:?}");
    assert!(warnings[0].starts_with("storage.bucket_name has no effect with storage.provider \"file\""));
    assert!(warnings[1].starts_with("replication.copies_min 9 is more than replication.voters_max, 5"));
    assert_eq!(parse(MINIMAL).expect("valid").warnings, Vec::<String>::new());
    let plain = parse(
        r#"{ "cluster_id": "a", "storage": { "provider": "file", "path": "d", "encryption": "customer-managed",
             "kms_key_id": "k" } }"#,
    );
    let warnings = plain.expect("valid").warnings;
    assert!(warnings.iter().any(|w| w.starts_with("storage.encryption has no effect with")), "{warnings:?}");
}

proptest::proptest! {
    #[test]
    fn no_text_panics(text in "\\PC*") {
        let _ = parse(&text);
    }

    #[test]
    fn no_value_of_a_known_key_panics(key in proptest::sample::select(vec![
        "heartbeat_interval", "storage", "limits", "replication", "snapshot", "cluster_id", "elector",
    ]), value in "(null|true|-?[0-9]{1,30}|\"[a-z0-9.]{0,8}\"|\\[\\]|\\{\\}|\\{\"a\":\\{\\}\\})") {
        let _ = parse(&format!("{{\"{key}\": {value}}}"));
    }
}

/// Mutates a complete file that has every kind of value.
#[test]
fn fuzz_configuration() {
    use netsy_fuzz::Verdict;
    let whole = r#"{ // a cluster
        "cluster_id": "prod-1", /* its name */
        "storage": { "provider": "s3", "bucket_name": "b", "key_prefix": "p/q", "endpoint": "http://127.0.0.1:9000",
            "region": "eu-west-1", "path_style": true, "allow_http": true, "class": "STANDARD", "timeout": "10s" },
        "replication": { "quorum": 0, "copies_min": 2, "chunk_buffer": { "threshold_size_mb": 4, "threshold_age": "1s" } },
        "snapshot": { "threshold_records": 10000, "retention": "24h", },
        "limits": { "request_bytes_max": "1.5 MiB", "txn_ops_max": 128, "db_bytes_max": 8589934592 },
        "compaction_interval": "5m", "drain_timeout": "30s",
    }"#;
    assert!(parse(whole).is_ok());
    let corpus = [whole, MINIMAL].map(|text| text.as_bytes().to_vec());
    netsy_fuzz::run("configuration", &corpus, 10_000, |input| Verdict::from(&parse(&String::from_utf8_lossy(input))));
}

/// The nesting is deep enough to overflow any stack.
#[test]
fn excessive_nesting_is_refused() {
    for open in ["[", "{\"a\":", "/*", "\"", "[{\"cluster_id\":"] {
        assert!(parse(&open.repeat(200_000)).is_err(), "{open}");
        assert!(parse(&format!("{{\"cluster_id\": \"a\", \"storage\": {}", open.repeat(200_000))).is_err(), "{open}");
    }
}
