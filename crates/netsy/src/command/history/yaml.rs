//! Writes JSON values as YAML that every version of YAML reads alike, and that is safe to print on a terminal.

use netsy_api::printable;
use serde_json::Value;

/// YAML 1.1, which kubectl reads, has these as booleans or null.
const KEYWORDS: [&str; 9] = ["y", "n", "yes", "no", "on", "off", "true", "false", "null"];
/// YAML reads these as line breaks, or allows them only as escapes.
const ESCAPED_ONLY: [char; 6] = ['\u{85}', '\u{2028}', '\u{2029}', '\u{feff}', '\u{fffe}', '\u{ffff}'];

/// `value` is an object or a list: readers disagree on the indentation of a block that has no parent.
pub fn document(value: &Value) -> String {
    lines(value).into_iter().map(|line| line + "\n").collect()
}

/// At least one line.
fn lines(value: &Value) -> Vec<String> {
    match value {
        Value::Object(fields) if !fields.is_empty() => {
            fields.iter().flat_map(|(name, value)| field(name, value)).collect()
        }
        Value::Array(items) if !items.is_empty() => items.iter().flat_map(|item| after("-", &lines(item))).collect(),
        Value::String(text) if fits_block(text) => block(text),
        Value::String(text) => vec![string(text)],
        other => vec![other.to_string()],
    }
}

fn field(name: &str, value: &Value) -> Vec<String> {
    let label = format!("{}:", string(name));
    let own = lines(value);
    match value {
        Value::Object(fields) if !fields.is_empty() => [label].into_iter().chain(indented(&own)).collect(),
        Value::Array(items) if !items.is_empty() => [label].into_iter().chain(own).collect(),
        _ => after(&label, &own),
    }
}

/// Puts the first line after `label`, and indents the others.
fn after(label: &str, lines: &[String]) -> Vec<String> {
    let first = format!("{label} {}", lines[0]);
    [first].into_iter().chain(indented(&lines[1..])).collect()
}

fn indented(lines: &[String]) -> impl Iterator<Item = String> {
    lines.iter().map(|line| if line.is_empty() { String::new() } else { format!("  {line}") })
}

/// A block has no escapes, so it cannot hold what a reader would change or a terminal would act on.
fn fits_block(text: &str) -> bool {
    let is_multi_line = text.contains('\n') && !text.trim().is_empty();
    let is_printable = |part: &str| printable::line(part) == part;
    is_multi_line && !text.contains(ESCAPED_ONLY) && text.split(['\n', '\t']).all(is_printable)
}

/// A literal block: its header, then the lines of the text, which the parent indents by two.
fn block(text: &str) -> Vec<String> {
    // A reader would otherwise take the text's own leading blanks for indentation.
    let indentation = if text.starts_with([' ', '\t', '\n']) { "2" } else { "" };
    let final_newlines = text.len() - text.trim_end_matches('\n').len();
    let chomping = match final_newlines {
        0 => "-",
        1 => "",
        _ => "+",
    };

    let header = format!("|{indentation}{chomping}");
    [header].into_iter().chain(text.split_terminator('\n').map(str::to_owned)).collect()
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
    use proptest::prelude::*;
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

    #[test]
    fn a_string_of_several_lines_is_a_block() {
        let value = json!({ "a": "x — y\n\n\tz\n", "b": [" x\ny", { "c": "x\n\n" }], "d": "x\r\n" });
        let expected = "a: |\n  x — y\n\n  \tz\nb:\n- |2-\n   x\n  y\n- c: |+\n    x\n\nd: \"x\\U0000000d\\n\"\n";
        assert_eq!(document(&value), expected);
    }

    /// Mostly blanks and YAML's own syntax, which random characters would rarely form.
    fn awkward_text() -> impl Strategy<Value = String> {
        let words = vec!["a", "é", "#", "- ", ": ", "---", "...", "|", "\"", "\\", "\u{a0}"];
        let piece = prop_oneof![
            20 => prop::sample::select(vec!["\n", "\n", " ", "\t"]).prop_map(str::to_owned),
            10 => prop::sample::select(words).prop_map(str::to_owned),
            1 => prop::sample::select(ESCAPED_ONLY.to_vec()).prop_map(String::from),
            1 => any::<char>().prop_map(String::from),
        ];
        prop::collection::vec(piece, 0..10).prop_map(|pieces| pieces.concat())
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(4000))]

        #[test]
        fn a_reader_gets_every_string_back(text in awkward_text()) {
            let written = document(&json!({ "a": text, "b": [text, [text], { "c": text }], "d": { "e": text } }));
            let is_safe = |c: char| !c.is_control() || matches!(c, '\n' | '\t');
            prop_assert!(written.chars().all(is_safe), "{:?}", written);

            let read = &yaml_rust2::YamlLoader::load_from_str(&written).unwrap()[0];
            for found in [&read["a"], &read["b"][0], &read["b"][1][0], &read["b"][2]["c"], &read["d"]["e"]] {
                prop_assert_eq!(found.as_str(), Some(text.as_str()), "{:?}", written);
            }
        }
    }
}
