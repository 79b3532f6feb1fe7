//! Translates the settings of Go Netsy (Netsy 1.0) that netsy spells differently or does not have.

use super::values;
use serde_json::Value;
use std::time::Duration;

const WITHOUT_EFFECT: [(&str, &str); 5] = [
    ("elector.primary_prior_timeout", "the previous Primary is fenced, not waited for"),
    ("replication.degradation_count", "see elector.degradation_count and replication.quorum_timeout"),
    ("snapshot.cleanup_batch_size", "see snapshot.retention"),
    ("snapshot.cleanup_batch_interval", "see snapshot.retention"),
    ("snapshot.cleanup_strategy", "see snapshot.retention"),
];

/// Go Netsy does not distinguish 0 from an absent key.
const ZERO_IS_UNSET: [&str; 5] = [
    "elector.degradation_count",
    "replication.chunk_buffer.threshold_size_mb",
    "replication.chunk_buffer.threshold_age_minutes",
    "snapshot.threshold_records",
    "snapshot.threshold_size_mb",
];

/// Go Netsy reads a bare number as nanoseconds.
const DURATIONS: [&str; 3] = ["heartbeat_interval", "elector.deregistration_timeout", "compaction_interval"];
/// A smaller number was probably meant as seconds or milliseconds, and is rejected for its missing unit.
const NANOSECONDS_MIN: u64 = 100_000_000;

/// Rewrites Go Netsy's settings in a cluster file into netsy's, and removes those that have no effect.
pub fn translate(root: &mut Value, warnings: &mut Vec<String>) {
    for (key, hint) in WITHOUT_EFFECT {
        if let Some((section, name)) = key.split_once('.')
            && let Some(Value::Object(section)) = root.get_mut(section)
            && section.remove(name).is_some()
        {
            warnings.push(format!("{key} is a Go Netsy setting and has no effect ({hint}): remove it"));
        }
    }

    for key in ZERO_IS_UNSET {
        if let Some(value) = find(root, key).filter(|value| values::integer(value) == Some(0)) {
            *value = Value::Null;
            warnings.push(format!("{key} is 0, so the default applies: remove it or set a positive number"));
        }
    }

    for key in DURATIONS {
        if let Some(value) = find(root, key)
            && let Some(nanoseconds) = value.as_u64().filter(|number| *number >= NANOSECONDS_MIN)
        {
            *value = values::format_duration(Duration::from_nanos(nanoseconds)).into();
            warnings.push(format!("{key} {nanoseconds} is read as nanoseconds: write {value}"));
        }
    }

    // A negative timeout is how Go Netsy disables deregistration.
    if let Some(value) = find(root, "elector.deregistration_timeout").filter(|value| is_negative_duration(value)) {
        *value = "0s".into();
    }
}

fn is_negative_duration(value: &Value) -> bool {
    values::integer(value).is_some_and(i64::is_negative)
        || value.as_str().and_then(|text| text.strip_prefix('-')).is_some_and(|text| values::duration(text).is_ok())
}

fn find<'a>(root: &'a mut Value, key: &str) -> Option<&'a mut Value> {
    key.split('.').try_fold(root, |section, name| section.get_mut(name))
}
