//! `limits.prefix_bytes_max`, and `limits.clear_nospace`, whose default depends on the command.

use super::reader::{Reader, SettingSource};
use super::values;
use crate::input::trim;
use netsy_node::PrefixQuota;
use serde_json::Value;

pub(super) const PREFIXES_KEY: &str = "limits.prefix_bytes_max";
const CLEAR_KEY: &str = "limits.clear_nospace";
/// Every write is compared with each pattern.
const PATTERNS_MAX: usize = 256;
/// As much of a prefix as tells its counter from others.
const PATTERN_BYTES_MAX: usize = 256;

/// The quotas by prefix. Percentages are resolved late, because etcd's flags can still change the main quota.
#[derive(Clone, Debug, Default)]
pub struct PrefixLimits(Vec<(String, Limit)>);

#[derive(Clone, Copy, Debug)]
enum Limit {
    Bytes(u64),
    Percent(f64),
}

/// Why a prefix or its limit is refused. The caller adds the prefix.
#[derive(Debug, thiserror::Error)]
enum QuotaError {
    #[error("write a prefix of 1 to {PATTERN_BYTES_MAX} bytes")]
    PatternLength,
    #[error("* stands for a whole name and needs a / after it, as in \"/registry/*/\"")]
    PartialWildcard,
    #[error("a name begins or ends with a space, so it would limit nothing: remove the space")]
    PaddedName,
    #[error("{0} is not a limit: write a size from \"1 KiB\", a percentage up to \"100%\", or 0 for no limit")]
    NotLimit(Value),
}

impl PrefixLimits {
    pub(super) fn read(r: &mut Reader<'_>) -> Self {
        let Some(found) = r.find(PREFIXES_KEY) else { return Self::default() };
        let Some(object) = found.as_object().filter(|object| object.len() <= PATTERNS_MAX) else {
            let example = r#"{ "/registry/*/": "40%" }"#;
            r.refuse(PREFIXES_KEY, format!("write an object with at most {PATTERNS_MAX} prefixes, like {example}"));
            return Self::default();
        };
        let mut limits: Vec<(String, Limit)> = Vec::new();
        for (pattern, value) in object {
            let trimmed = trim(pattern);
            match check_pattern(trimmed).and_then(|()| limit(value)) {
                Ok(_) if limits.iter().any(|(known, _)| known == trimmed) => {
                    r.refuse(PREFIXES_KEY, format!("{trimmed:?} is given twice: keep one of them"));
                }
                Ok(limit) => limits.push((trimmed.to_owned(), limit)),
                Err(problem) => r.refuse(PREFIXES_KEY, format!("{pattern:?}: {problem}")),
            }
        }
        r.record_effective(PREFIXES_KEY, found.to_string(), SettingSource::File);
        // The last of two equally specific patterns applies, whatever their order in the file.
        limits.sort_by(|a, b| a.0.cmp(&b.0));
        Self(limits)
    }

    pub(super) fn quotas(&self, db_bytes_max: u64) -> Vec<PrefixQuota> {
        let quota = |(pattern, limit): &(String, Limit)| {
            let bytes_max = match *limit {
                Limit::Bytes(bytes) => bytes,
                Limit::Percent(percent) => (db_bytes_max as f64 * percent / 100.0).ceil() as u64,
            };
            PrefixQuota { pattern: pattern.clone(), bytes_max }
        };
        self.0.iter().map(quota).collect()
    }
}

fn check_pattern(pattern: &str) -> Result<(), QuotaError> {
    if !(1..=PATTERN_BYTES_MAX).contains(&pattern.len()) {
        return Err(QuotaError::PatternLength);
    }
    if pattern.ends_with('*') || pattern.split('/').any(|level| level != "*" && level.contains('*')) {
        return Err(QuotaError::PartialWildcard);
    }
    if pattern.split('/').any(|level| trim(level) != level) {
        return Err(QuotaError::PaddedName);
    }
    Ok(())
}

fn limit(value: &Value) -> Result<Limit, QuotaError> {
    let text = value.as_str().map(trim);
    let limit = match text.and_then(|text| text.strip_suffix('%')) {
        Some(number) => trim(number).parse::<f64>().ok().filter(|n| *n > 0.0 && *n <= 100.0).map(Limit::Percent),
        None => {
            let number = values::integer(value).and_then(|n| u64::try_from(n).ok());
            let bytes = number.or_else(|| values::bytes(text?).ok());
            // A small number is a fraction, or a percentage that lacks its sign. Only a true zero exempts.
            let is_zero = number == Some(0) || text.is_some_and(|text| !text.contains(|c| matches!(c, '1'..='9')));
            bytes.filter(|bytes| *bytes >= 1024 || is_zero).map(Limit::Bytes)
        }
    };
    limit.ok_or_else(|| QuotaError::NotLimit(value.clone()))
}

/// `None` unless the file chooses.
pub(super) fn read_clear_nospace(r: &mut Reader<'_>) -> Option<bool> {
    let chosen = r.optional_bool(CLEAR_KEY);
    if chosen.is_none() {
        r.record_effective(CLEAR_KEY, "true".to_owned(), SettingSource::Default);
    }
    chosen
}

#[cfg(test)]
mod tests {
    use crate::config::parse;
    use serde_json::{Value, json};

    fn quotas(prefixes: &Value) -> Result<Vec<String>, Vec<String>> {
        let file = json!({ "cluster_id": "c", "storage.bucket_name": "b", "limits.prefix_bytes_max": prefixes });
        let quotas = parse(&file.to_string())?.config.prefix_limits.quotas(10_000);
        Ok(quotas.iter().map(|quota| format!("{} {}", quota.pattern, quota.bytes_max)).collect())
    }

    #[test]
    fn prefixes_keep_their_dots_and_take_sizes_and_percentages() {
        let found = quotas(&json!({ "/r/kyverno.io/": "2 KiB", "/r/*/": "40 %", "/r/leases/": 0 })).expect("valid");
        assert_eq!(found, ["/r/*/ 4000", "/r/kyverno.io/ 2048", "/r/leases/ 0"]);
    }

    #[test]
    fn a_prefix_is_trimmed_like_every_other_string() {
        assert_eq!(quotas(&json!({ " /r/\t": "1%", "/s/ ": "0 B" })), Ok(vec!["/r/ 100".into(), "/s/ 0".into()]));
        assert!(quotas(&json!({ "/r/": "1%", "/r/ ": 0 })).is_err_and(|problems| problems[0].contains("twice")));
    }

    #[test]
    fn bad_prefixes_and_limits_are_rejected() {
        let patterns = ["", " ", "/r/*", "/r/a*/", "/r/ a/", "/r /"].map(|pattern| json!({ pattern: "1%" }));
        let limits = [json!("0%"), json!("101%"), json!(40), json!(-1), json!("much"), Value::Null];
        let fractions = ["0.4", ".04", "0.9 B", "0.0001 KiB", "4e-1"].map(|text| json!(text));
        let limits = limits.into_iter().chain(fractions).chain([json!(0.4)]);
        for bad in patterns.into_iter().chain(limits.map(|limit| json!({ "/r/": limit }))).chain([json!("40%")]) {
            let problems = quotas(&bad).expect_err("invalid");
            assert!(problems[0].starts_with("limits.prefix_bytes_max: "), "{bad}: {problems:?}");
        }
    }
}
