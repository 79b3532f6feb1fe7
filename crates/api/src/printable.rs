//! Escapes the characters with which text can control a terminal, or change the order in which a line is displayed.

use std::borrow::Cow;

/// Escapes all of them but newline. JSON stays valid, and keeps its meaning.
pub fn lines(text: &str) -> Cow<'_, str> {
    escape(text, |c| c != '\n' && is_unsafe(c))
}

/// Also escapes newline.
pub fn line(text: &str) -> Cow<'_, str> {
    escape(text, is_unsafe)
}

/// Escapes a key or a value: control characters, quotes and invalid UTF-8.
pub fn escaped(bytes: &[u8]) -> String {
    let chunks = bytes.utf8_chunks();
    chunks.map(|chunk| format!("{}{}", chunk.valid().escape_debug(), chunk.invalid().escape_ascii())).collect()
}

/// Control characters, Unicode's line and paragraph separators, and its `Bidi_Control` characters.
fn is_unsafe(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

fn escape(text: &str, is_escaped: fn(char) -> bool) -> Cow<'_, str> {
    if !text.contains(is_escaped) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if !is_escaped(c) {
            escaped.push(c);
        } else if c < ' ' {
            escaped.extend(c.escape_debug());
        } else {
            // Only these can occur in a JSON string, so they get JSON's syntax.
            escaped.push_str(&format!("\\u{:04x}", u32::from(c)));
        }
    }
    Cow::Owned(escaped)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_characters_that_affect_the_display_are_escaped() {
        let text = "é \"日本\\\u{1b}[2J\r\u{7f}\u{9b}\u{202e}\u{2066}\n";
        assert_eq!(line(text), r#"é "日本\\u{1b}[2J\r\u007f\u009b\u202e\u2066\n"#);
        assert_eq!(lines("a\u{200f}\nb"), "a\\u200f\nb");
    }
}
