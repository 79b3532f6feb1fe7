//! `netsy get`.

use super::value_view::ViewArgs;
use super::{namespace, yaml};
use crate::command::backup::freshness;
use crate::command::output;
use crate::command::progress;
use crate::command::source::subject::SubjectArgs;
use crate::command::source::{self, Source, SourceArgs, point};
use crate::logs;
use anyhow::{Context, bail, ensure};
use clap::{Args, ValueEnum};
use netsy_api::printable;
use netsy_api::printable::escaped;
use netsy_backup::{Moment, Point, Timeline, Values};
use netsy_runtime::progress::Progress;
use netsy_undo::Scope;
use serde_json::{Value, json};
use std::ffi::OsString;
use std::io::{IsTerminal, Write};

/// Kubernetes' limit on an object's annotations, in one of which `kubectl apply` keeps a copy of the object.
const ANNOTATION_BYTES_MAX: usize = 256 << 10;

#[derive(Args)]
pub struct GetArgs {
    /// The key, exactly as stored, or a Kubernetes object like deployment/web. Without it, --namespace with --output
    /// prints what people had declared in the whole namespace.
    #[arg(value_name = "KEY", required_unless_present = "namespace")]
    name: Option<OsString>,
    /// A revision, a time like 08:50 or 2027-01-05T10:00Z, "15m ago", or latest. Defaults to latest with --output, and
    /// is required otherwise.
    #[arg(long, value_name = "POINT", value_parser = point::parse, required_unless_present = "output")]
    at: Option<Point>,
    /// Print Kubernetes objects as `kubectl apply` accepts them.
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
pub enum Format {
    Yaml,
    Json,
}

impl Format {
    fn document(self, object: &Value) -> String {
        match self {
            Self::Yaml => yaml::document(object),
            Self::Json => printable::lines(&format!("{object:#}\n")).into_owned(),
        }
    }

    pub fn list(self, objects: &[&Value]) -> String {
        match self {
            Self::Yaml => objects.iter().map(|object| self.document(object)).collect::<Vec<String>>().join("---\n"),
            Self::Json => self.document(&json!({ "apiVersion": "v1", "kind": "List", "items": objects })),
        }
    }
}

impl GetArgs {
    fn point(&self) -> Point {
        self.at.unwrap_or(Point::Latest)
    }

    async fn open(&self, source: &Source<'_>, progress: &Progress) -> anyhow::Result<Timeline> {
        let mut timeline = source.open(progress).await?;
        if self.allow_stale {
            timeline.allow_stale();
        }
        timeline.require_current(self.point())?;
        Ok(timeline)
    }

    /// `at` is the state that was read.
    fn warn_of_source(&self, timeline: &Timeline, at: Moment) {
        progress::warn_of_damage(timeline);
        if self.point() == Point::Latest {
            freshness::warn_if_behind(timeline, at);
        }
    }
}

pub fn run(args: &GetArgs) -> anyhow::Result<()> {
    match &args.name {
        Some(name) => print_key(args, name),
        None => print_namespace(args),
    }
}

fn print_namespace(args: &GetArgs) -> anyhow::Result<()> {
    let format =
        args.output.context("--namespace has no key: name one like deployment/web, or pass -o yaml for all")?;
    let source = args.source.find()?;
    progress::run(async |progress| {
        let timeline = args.open(&source, progress).await?;
        let subject = args.subject.resolve_one(&timeline, None, None).await?;
        let at = namespace::print(&timeline, &subject, args.point(), format, args.view.secrets).await?;
        args.warn_of_source(&timeline, at);
        Ok(())
    })
}

fn print_key(args: &GetArgs, name: &OsString) -> anyhow::Result<()> {
    ensure!(!name.is_empty(), "the key is empty: name one key, or use `netsy diff` for many");

    let source = args.source.find()?;
    let (key, at, version, value) = progress::run(async |progress| {
        let timeline = args.open(&source, progress).await?;
        let scopes = args.subject.resolve_one(&timeline, Some(name), None).await?.named_scopes();
        let key = scopes.first().context("no key is named")?.bytes();
        let state = timeline.state(args.point(), key).await?;
        let Some(version) = state.keys.get(key).copied() else {
            let point = Point::Revision(state.at.revision);
            let scope = Scope::Key(key.to_vec());
            bail!("{}", source::unmatched(&timeline, point, &[scope]).await?.concat());
        };

        let value = Values::fetch(&timeline, state.at, std::iter::once(&version)).await?.get(&version)?;
        args.warn_of_source(&timeline, state.at);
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

        value = format.document(&object).into_bytes();
    } else if out.is_terminal() {
        // A pipe or a file gets the exact bytes.
        value = legible(&value).into_bytes();
    }

    output::unless_closed(out.write_all(&value).and_then(|()| out.flush()).map_err(Into::into))?;
    logs::on_stderr(&format!("{name} at {at}, written at revision {}", version.mod_revision));
    Ok(())
}

/// Fails for an object that the API server no longer lets anyone create. Returns a warning if kubectl needs a flag.
pub fn check_applicable(name: &str, object: &Value) -> anyhow::Result<Option<String>> {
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
    let text = match netsy_undo::indented(value) {
        Some(document) => document.into_bytes(),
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
