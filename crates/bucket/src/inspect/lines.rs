//! Prints one JSON object per line, as JSON or as text.

use super::values::escaped;
use netsy_api::printable;
use serde_json::{Value, json};
use std::io::{self, Write};

/// How an object is printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InspectFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    JsonLines,
}

pub(super) struct Lines<'a> {
    out: &'a mut dyn Write,
    format: InspectFormat,
}

impl<'a> Lines<'a> {
    pub(super) fn new(out: &'a mut dyn Write, format: InspectFormat) -> Self {
        Self { out, format }
    }

    /// Prints one line. In text format, nested lists of objects follow on indented lines.
    pub(super) fn line(&mut self, value: Value) -> io::Result<()> {
        match self.format {
            InspectFormat::JsonLines => self.print(&value.to_string()),
            InspectFormat::Text => {
                let kind = value.get("type").and_then(Value::as_str).unwrap_or_default().to_string();
                self.text(0, &kind, &value)
            }
        }
    }

    /// Prints a whole JSON document. The text format pretty-prints it.
    pub(super) fn document(&mut self, kind: &str, value: Value) -> io::Result<()> {
        match self.format {
            InspectFormat::JsonLines => self.line(json!({"type": kind, "content": value})),
            InspectFormat::Text => self.print(&format!("{value:#}")),
        }
    }

    /// JSON escapes newlines in strings, but not every character that a terminal acts on.
    fn print(&mut self, text: &str) -> io::Result<()> {
        writeln!(self.out, "{}", printable::lines(text))
    }

    fn text(&mut self, depth: usize, title: &str, value: &Value) -> io::Result<()> {
        let Value::Object(fields) = value else { return Ok(()) };
        let mut line = format!("{:depth$}{title}", "", depth = depth * 4);
        let is_list = |value: &Value| matches!(value, Value::Array(items) if items.iter().any(Value::is_object));
        for (name, field) in fields.iter().filter(|(name, field)| *name != "type" && !is_list(field)) {
            match field {
                // Only JSON lines print long values in full.
                Value::String(text) if name == "value" || name == "value_hex" => {
                    line.push_str(&format!(" {name}={}", escaped(text)));
                }
                field => line.push_str(&format!(" {name}={field}")),
            }
        }
        self.print(&line)?;
        for item in fields.values().filter(|field| is_list(field)).filter_map(Value::as_array).flatten() {
            // `{"put": {…}}`
            let Some((name, inner)) = item.as_object().and_then(|item| item.iter().next()) else { continue };
            self.text(depth + 1, name, inner)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_text_stays_on_its_line_and_controls_no_terminal() {
        let text = "a\nresult\u{1b}\u{7f}\u{9b}\u{202e}\u{2067}";
        let value = json!({"type": "row", "key": text, "value": text});
        for format in [InspectFormat::Text, InspectFormat::JsonLines] {
            let mut line = Vec::<u8>::new();
            let mut document = Vec::<u8>::new();
            Lines::new(&mut line, format).line(value.clone()).unwrap();
            Lines::new(&mut document, format).document("kind", value.clone()).unwrap();
            assert!(line.trim_ascii_end().iter().all(|byte| (b' '..=b'~').contains(byte)));
            assert!(document.is_ascii());
            let parsed: Value = serde_json::from_slice(&document).unwrap();
            assert_eq!(parsed.get("content").unwrap_or(&parsed), &value);
        }
    }
}
