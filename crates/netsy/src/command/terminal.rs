//! Text for a terminal: output, shell words and times.

use anyhow::{Context, ensure};
use jiff::Timestamp;
use std::io::{IsTerminal, Write};

/// Prints text or JSON to standard output, with control and bidirectional characters other than newline escaped.
pub fn say(text: &str) -> anyhow::Result<()> {
    say_verbatim(&netsy_api::printable::lines(text))
}

/// Prints data to standard output, and ignores a closed pipe.
pub fn say_verbatim(text: &str) -> anyhow::Result<()> {
    let mut out = std::io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => Err(error).context("writing the output"),
        _ => Ok(()),
    }
}

/// Asks a question on the terminal, and returns whether the reply is yes.
pub fn confirms(question: &str) -> anyhow::Result<bool> {
    ensure!(std::io::stdin().is_terminal(), "there is no terminal to confirm on: pass --yes. Nothing was done");
    write!(std::io::stderr(), "{question} [y/N] ")?;
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    Ok(["y", "yes"].contains(&answer.trim().to_lowercase().as_str()))
}

/// Quotes a word for a command that users copy. Bytes other than printable ASCII need `$'…'`, which bash, zsh and ksh read.
pub fn quoted(word: impl AsRef<[u8]>) -> String {
    let word = word.as_ref();
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"%+,-./:=@_".contains(byte);
    let text = String::from_utf8_lossy(word);
    if !word.is_empty() && word.iter().all(is_plain) {
        return text.into_owned();
    }
    if word.iter().all(|byte| (b' '..=b'~').contains(byte)) {
        return format!("'{}'", text.replace('\'', r"'\''"));
    }
    let mut escaped = String::new();
    for byte in word {
        if is_plain(byte) {
            escaped.push(char::from(*byte));
        } else {
            escaped += &format!("\\{byte:03o}");
        }
    }
    format!("$'{escaped}'")
}

/// Formats a Unix time in milliseconds as UTC.
pub fn format_time(time_ms: i64) -> String {
    match Timestamp::from_millisecond(time_ms) {
        Ok(time) => time.strftime("%F %T%.3f UTC").to_string(),
        Err(_) => format!("{time_ms} ms after 1970"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_reads_back_every_quoted_word() {
        let mut words: Vec<Vec<u8>> = vec![vec![], b"$(echo a) `echo b` {c,d} $HOME".to_vec()];
        for byte in 1..=u8::MAX {
            words.extend([vec![byte], vec![b'\'', byte, b'7', b'\\'], vec![0xff, byte, b'7', b'\n']]);
        }
        let line = words.iter().map(quoted).collect::<Vec<String>>().join(" ");
        assert!(line.bytes().all(|byte| (b' '..=b'~').contains(&byte)));
        let script = format!("printf '%s\\0' {line}");
        let output = std::process::Command::new("bash").env("LC_ALL", "C").arg("-c").arg(script).output().unwrap();
        words.push(vec![]);
        assert_eq!(output.stdout, words.join(&0_u8));
    }

    #[test]
    fn times_are_formatted_in_utc() {
        assert_eq!(format_time(0), "1970-01-01 00:00:00.000 UTC");
        assert_eq!(format_time(1_764_077_696_123), "2025-11-25 13:34:56.123 UTC");
        assert_eq!(format_time(i64::MAX), format!("{} ms after 1970", i64::MAX));
    }
}
