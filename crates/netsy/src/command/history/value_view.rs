//! Prints values, and what differs between them, for people.

use crate::command::output;
use crate::command::secrets::Secrets;
use crate::logs;
use clap::Args;
use netsy_api::mvccpb::KeyValue;
use netsy_api::printable::escaped;
use netsy_undo::{Difference, Object, Part};
use serde_json::Value;
use std::io::{self, IsTerminal, Seek, Write};
use std::process::Command;

/// For one pair of values.
const DIFFERENCES_MAX: usize = 200;
/// Of a long field or line, this much is shown before the first byte that differs.
const CONTEXT_BYTES: usize = 40;
/// The shell's statuses for a command that it cannot run.
const NOT_RUN: [i32; 2] = [126, 127];

#[derive(Args, Default)]
pub struct ViewArgs {
    /// Pipe each value through this shell command, such as "auger decode", and use its output.
    #[arg(long, value_name = "COMMAND")]
    pub decoder: Option<String>,
    #[command(flatten)]
    pub secrets: Secrets,
}

/// For the commands that compare values.
#[derive(Args, Default)]
pub struct ChangeViewArgs {
    #[command(flatten)]
    view: ViewArgs,
    /// Also show what changed in the status and the bookkeeping of Kubernetes objects.
    #[arg(long)]
    all_fields: bool,
}

impl ViewArgs {
    /// The decoder's output. Without a decoder, and for a value that it rejects, the value itself.
    pub fn decoded(&self, key: &[u8], value: &[u8]) -> io::Result<Vec<u8>> {
        let Some(decoder) = &self.decoder else { return Ok(value.to_vec()) };
        // A pipe would block once the decoder's output is full.
        let mut input = tempfile::tempfile()?;
        input.write_all(value)?;
        input.rewind()?;
        let run = Command::new("/bin/sh").arg("-c").arg(decoder).stdin(input).output()?;
        if run.status.success() {
            return Ok(run.stdout);
        }
        let said = output::value(run.stderr.trim_ascii(), 0);
        if run.status.code().is_some_and(|code| NOT_RUN.contains(&code)) {
            return Err(io::Error::other(format!("--decoder {decoder:?} cannot be run: {said}: correct the command")));
        }
        let key = output::text(key);
        logs::on_stderr(&format!(
            "warning: --decoder failed on {key} with {}, {said}: using the raw value",
            run.status
        ));
        Ok(value.to_vec())
    }
}

impl ChangeViewArgs {
    pub fn json(&self, kv: &KeyValue) -> Value {
        self.view.secrets.json(kv)
    }

    /// The value in one line.
    pub fn summary(&self, key: &[u8], value: &[u8], lease: i64, manager: Option<String>) -> String {
        let what = match Object::of(value) {
            Some(object) => object.kind + &manager.map(|name| format!(", manager {name}")).unwrap_or_default(),
            None if netsy_undo::is_encrypted(value) => "encrypted by Kubernetes".to_owned(),
            None if self.view.secrets.hides(key, value) => "hidden".to_owned(),
            None => return output::value(value, lease),
        };
        format!("{} ({} bytes){}", escaped(what.as_bytes()), value.len(), output::lease(lease))
    }

    /// What follows the summaries of a change. Scripts read one line for each change, and take a short value from its end,
    /// so only a terminal or a decoder gets more lines.
    pub fn details(&self, key: &[u8], before: Option<&[u8]>, after: Option<&[u8]>) -> io::Result<String> {
        let is_expanded = self.view.decoder.is_some() || io::stdout().is_terminal();
        let is_secret = before.into_iter().chain(after).any(|value| self.view.secrets.hides(key, value));
        let fits_summary = |value: &[u8]| value.len() <= output::PRINTED_BYTES_MAX && Object::of(value).is_none();

        let (mut differences, summaries_show_both) = match (before, after) {
            _ if self.view.decoder.is_some() && !is_secret => {
                let decoded = |value: Option<&[u8]>| value.map_or(Ok(vec![]), |value| self.view.decoded(key, value));
                (netsy_undo::differences(&decoded(before)?, &decoded(after)?, false), false)
            }
            (Some(before), Some(after)) => {
                (netsy_undo::differences(before, after, is_secret), fits_summary(before) && fits_summary(after))
            }
            _ => return Ok(String::new()),
        };
        let Some(first) = differences.first() else { return Ok(String::new()) };
        let is_single_line = first.place.is_empty();
        if summaries_show_both && (!is_expanded || is_single_line) {
            return Ok(String::new());
        }

        let omitted = differences.extract_if(.., |difference| difference.is_minor && !self.all_fields).count();
        let mut lines: Vec<String> = differences.iter().take(DIFFERENCES_MAX).map(line).collect();
        if differences.len() > DIFFERENCES_MAX {
            lines.push(format!("and {} more: see `netsy get`", differences.len() - DIFFERENCES_MAX));
        }
        if omitted > 0 {
            lines.push(format!("({} of status or bookkeeping: pass --all-fields)", output::count(omitted, "field")));
        }

        Ok(if is_expanded { format!("\n    {}", lines.join("\n    ")) } else { format!("  | {}", lines.join(" | ")) })
    }
}

fn line(difference: &Difference) -> String {
    let skipped = difference.skipped_bytes(output::PRINTED_BYTES_MAX, CONTEXT_BYTES);
    let shown = |part: &Part| match part {
        Part::Text(text) if skipped > 0 => format!("…{}", output::value(&text[skipped..], 0)),
        Part::Text(text) => output::value(text, 0),
        Part::Literal(literal) => literal.clone(),
        Part::Hidden => "(hidden; pass --show-secrets)".to_owned(),
    };
    let change = match (&difference.before, &difference.after) {
        (Some(Part::Hidden), Some(Part::Hidden)) => format!("changed {}", shown(&Part::Hidden)),
        (Some(before), Some(after)) => format!("{} -> {}", shown(before), shown(after)),
        (Some(before), None) => format!("removed {}", shown(before)),
        (None, after) => format!("added {}", after.as_ref().map(shown).unwrap_or_default()),
    };
    if difference.place.is_empty() { change } else { format!("{}: {change}", escaped(difference.place.as_bytes())) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_at_the_end_of_a_long_line_is_shown() {
        let [before, after] = ["short", "endless"].map(|end| format!("{}{end}", "x".repeat(500)));
        let details = ChangeViewArgs::default().details(b"k", Some(before.as_bytes()), Some(after.as_bytes())).unwrap();
        assert!(details.contains("xshort\" -> …\"") && details.ends_with("xendless\""), "{details}");
    }

    #[test]
    fn a_decoder_does_not_reveal_a_secret() {
        let secret = |data: &str| format!(r#"{{"apiVersion":"v1","kind":"Secret","metadata":{{}},"data":"{data}"}}"#);
        let before = secret("first");
        let after = secret("second");
        let details = |decoder: &str, show_secrets: bool| {
            let view = ViewArgs { decoder: Some(decoder.to_owned()), secrets: Secrets { show_secrets } };
            ChangeViewArgs { view, all_fields: false }.details(b"k", Some(before.as_bytes()), Some(after.as_bytes()))
        };
        assert_eq!(details("tr a-z A-Z", false).unwrap(), "\n    data: changed (hidden; pass --show-secrets)");
        assert_eq!(details("tr a-z A-Z", true).unwrap(), "\n    DATA: \"FIRST\" -> \"SECOND\"");
        assert!(details("exit 127", true).unwrap_err().to_string().contains("cannot be run"));
    }
}
