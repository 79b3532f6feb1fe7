//! Writes JSON values as YAML that every version of YAML reads alike, and that is safe to print on a terminal.

use serde_json::Value;

/// YAML 1.1, which kubectl reads, has these as booleans or null.
const KEYWORDS: [&str; 9] = ["y", "n", "yes", "no", "on", "off", "true", "false", "null"];

pub fn document(value: &Value) -> String {
    lines(value).into_iter().map(|line| line + "\n").collect()
}

fn lines(value: &Value) -> Vec<String> {
    let mut all = vec![];
    match value {
        Value::Object(fields) if !fields.is_empty() => {
            for (name, value) in fields {
                let name = string(name);
                let own = lines(value);
                match value {
                    Value::Object(fields) if !fields.is_empty() => {
                        all.push(format!("{name}:"));
                        all.extend(own.iter().map(|line| format!("  {line}")));
                    }
                    Value::Array(items) if !items.is_empty() => {
                        all.push(format!("{name}:"));
                        all.extend(own);
                    }
                    _ => all.push(format!("{name}: {}", own.concat())),
                }
            }
        }
        Value::Array(items) if !items.is_empty() => {
            for own in items.iter().map(lines) {
                all.extend(
                    own.iter().enumerate().map(|(at, line)| format!("{} {line}", if at == 0 { '-' } else { ' ' })),
                );
            }
        }
        Value::String(text) => all.push(string(text)),
        other => all.push(other.to_string()),
    }
    all
}

fn string(text: &str) -> String {
    let is_plain = text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '/')
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_./:".contains(c))
        && !text.ends_with(':')
        && !KEYWORDS.iter().any(|keyword| keyword.eq_ignore_ascii_case(text));
    if is_plain {
        return text.to_owned();
    }
    let mut quoted = String::from('"');
    for c in text.chars() {
        match c {
            '"' | '\\' => quoted.extend(['\\', c]),
            '\n' => quoted += "\\n",
            ' '..='~' => quoted.push(c),
            _ if c.is_alphanumeric() => quoted.push(c),
            _ => quoted += &format!("\\U{:08x}", u32::from(c)),
        }
    }
    quoted + "\""
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn strings_stay_strings_and_text() {
        let value = json!({ "a": [{ "b": "nginx:1", "c": [[1], {}] }, "on"], "1e3": { "d": "é\u{1b}\n\"#", "e": [] } });
        let expected =
            "a:\n- b: nginx:1\n  c:\n  - - 1\n  - {}\n- \"on\"\n\"1e3\":\n  d: \"é\\U0000001b\\n\\\"#\"\n  e: []\n";
        assert_eq!(document(&value), expected);
        let read = yaml_rust2::YamlLoader::load_from_str(expected).unwrap();
        assert_eq!(read[0]["1e3"]["d"].as_str(), value["1e3"]["d"].as_str());
    }
}
