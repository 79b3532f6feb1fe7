//! `netsy get`.

use super::value_view::ViewArgs;
use super::yaml;
use crate::command::backup::freshness;
use crate::command::output;
use crate::command::progress;
use crate::command::source::subject::SubjectArgs;
use crate::command::source::{self, SourceArgs, point};
use crate::logs;
use anyhow::{Context, bail, ensure};
use clap::{Args, ValueEnum};
use netsy_api::printable;
use netsy_api::printable::escaped;
use netsy_backup::{Point, Values};
use netsy_undo::Scope;
use serde_json::Value;
use std::ffi::OsString;
use std::io::{IsTerminal, Write};

/// Kubernetes' limit on an object's annotations, in one of which `kubectl apply` keeps a copy of the object.
const ANNOTATION_BYTES_MAX: usize = 256 << 10;

#[derive(Args)]
pub struct GetArgs {
    /// The key, exactly as stored, or a Kubernetes object like deployment/web.
    #[arg(value_name = "KEY")]
    name: OsString,
    /// A revision, a time like 08:50 or 2027-01-05T10:00Z, "15m ago", or latest. Defaults to latest with --output, and
    /// is required otherwise.
    #[arg(long, value_name = "POINT", value_parser = point::parse, required_unless_present = "output")]
    at: Option<Point>,
    /// Print a Kubernetes object as `kubectl apply` accepts it.
    #[arg(long, short, value_name = "FORMAT", conflicts_with = "decoder")]
    output: Option<Format>,
    #[command(flatten)]
    subject: SubjectArgs,
    /// Use the bucket's last state if it is not known to be complete up to the requested time, or if its
    /// cluster has moved to another bucket.
    #[arg(long)]
    allow_stale: bool,
    #[command(flatten)]
    view: ViewArgs,
    #[command(flatten)]
    source: SourceArgs,
}

#[derive(Clone, Copy, ValueEnum)]
enum Format {
    Yaml,
    Json,
}

pub fn run(args: &GetArgs) -> anyhow::Result<()> {
    ensure!(!args.name.is_empty(), "the key is empty: name one key, or use `netsy diff` for many");

    let requested = args.at.unwrap_or(Point::Latest);
    let source = args.source.find()?;
    let (key, at, version, value) = progress::run(async |progress| {
        let mut timeline = source.open(progress).await?;
        if args.allow_stale {
            timeline.allow_stale();
        }
        timeline.require_current(requested)?;

        let scopes = args.subject.resolve_one(&timeline, Some(&args.name), None).await?.named_scopes();
        let key = scopes.first().context("no key is named")?.bytes();
        let state = timeline.state(requested, key).await?;
        let Some(version) = state.keys.get(key).copied() else {
            let point = Point::Revision(state.at.revision);
            let scope = Scope::Key(key.to_vec());
            bail!("{}", source::unmatched(&timeline, point, &[scope]).await?.concat());
        };

        let value = Values::fetch(&timeline, state.at, std::iter::once(&version)).await?.get(&version)?;
        progress::warn_of_damage(&timeline);
        if requested == Point::Latest {
            freshness::warn_if_behind(&timeline, state.at);
        }
        Ok((key.to_vec(), state.at, version, value))
    })?;

    let name = output::text(&key);
    ensure!(!args.view.secrets.hides(&key, &value), "{name} is a Kubernetes Secret: pass --show-secrets to print it");
    let mut value = args.view.decoded(&key, &value)?;

    let mut out = std::io::stdout().lock();
    if let Some(format) = args.output {
        ensure!(
            !netsy_undo::is_encrypted(&value),
            "Kubernetes has encrypted {name}: bring it back with `netsy undelete` or `revert`"
        );
        let object = netsy_undo::manifest(&value)
            .with_context(|| format!("{name} is no Kubernetes object: leave out --output"))?;
        if let Some(warning) = check_applicable(&name, &object)? {
            logs::on_stderr(&format!("warning: {warning}"));
        }

        value = match format {
            Format::Yaml => yaml::document(&object),
            Format::Json => printable::lines(&format!("{object:#}\n")).into_owned(),
        }
        .into_bytes();
    } else if out.is_terminal() {
        // A pipe or a file gets the exact bytes.
        value = legible(&value).into_bytes();
    }

    output::unless_closed(out.write_all(&value).and_then(|()| out.flush()).map_err(Into::into))?;
    logs::on_stderr(&format!("{name} at {at}, written at revision {}", version.mod_revision));
    Ok(())
}

/// Fails for an object that the API server no longer lets anyone create. Returns a warning if kubectl needs a flag.
fn check_applicable(name: &str, object: &Value) -> anyhow::Result<Option<String>> {
    // Without the setting, the API server would prune fields from the definition's objects.
    let is_definition = object["apiVersion"] == "apiextensions.k8s.io/v1";
    let keeps_unknown_fields = is_definition && object["spec"]["preserveUnknownFields"] == true;
    ensure!(
        !keeps_unknown_fields,
        "{name} has spec.preserveUnknownFields, which Kubernetes refuses in a new definition: bring it back with \
         `netsy undelete` or `revert`, or leave out --output to read it"
    );

    let is_too_large = object.to_string().len() > ANNOTATION_BYTES_MAX;
    Ok(is_too_large.then(|| format!("{name} is too large for a plain `kubectl apply`: pass --server-side to kubectl")))
}

/// Decoded, in lines, and without control characters.
pub fn legible(value: &[u8]) -> String {
    let text = match netsy_undo::decode(value) {
        Some(document) => format!("{document:#}").into_bytes(),
        None => value.strip_suffix(b"\n").unwrap_or(value).to_vec(),
    };
    let mut shown = String::new();
    for chunk in text.utf8_chunks() {
        let between_tabs: Vec<_> = chunk.valid().split('\t').map(printable::lines).collect();
        shown += &between_tabs.join("\t");
        shown += &escaped(chunk.invalid());
    }
    shown + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn what_kubectl_would_refuse_is_reported_with_its_remedy() {
        let check =
            |spec: Value| check_applicable("k", &json!({ "apiVersion": "apiextensions.k8s.io/v1", "spec": spec }));
        assert_eq!(check(json!({ "group": "example.com" })).unwrap(), None);

        let refusal = check(json!({ "preserveUnknownFields": true })).unwrap_err();
        assert!(refusal.to_string().contains("netsy undelete"));

        let warning = check(json!({ "group": "x".repeat(ANNOTATION_BYTES_MAX) })).unwrap();
        assert!(warning.unwrap().contains("--server-side"));
    }
}
