//! `netsy get` of a whole Kubernetes namespace.

use super::get::{Format, check_applicable};
use crate::command::output::{count, listed, text};
use crate::command::secrets::Secrets;
use crate::command::{progress, terminal};
use crate::logs;
use anyhow::{Context, bail, ensure};
use netsy_backup::{Moment, Point, Timeline, Values};
use netsy_undo::{Declarations, Subject};
use serde_json::Value;

/// Prints what people had declared in the subject's only namespace. Returns the point that it has read.
pub async fn print(
    timeline: &Timeline,
    subject: &Subject,
    point: Point,
    format: Format,
    secrets: Secrets,
) -> anyhow::Result<Moment> {
    let scopes = subject.named_scopes();
    let [scope] = &scopes[..] else { bail!("--namespace is given {} times: pass it once", scopes.len()) };
    let name = text(subject.namespaces.first().context("no namespace is named")?.as_bytes());

    let mut state = timeline.state(point, subject.outer_scopes().common_prefix()).await?;
    state.keys.retain(|key, _| subject.contains(key));
    let at = state.at;
    let remedy = "`netsy history --deleted` lists the deletions, each with the revision at which it began";
    ensure!(
        state.keys.contains_key(scope.bytes()),
        "the namespace {name} does not exist at {at}: correct the name or --etcd-prefix, or choose another point. {remedy}"
    );

    let values = Values::fetch(timeline, at, state.keys.values()).await?;
    let mut declarations = Declarations::new(&subject.layout);
    for (key, version) in &state.keys {
        declarations.add(key, &values.get(version)?);
    }
    ensure!(
        !declarations.is_terminating,
        "Kubernetes was already deleting the namespace {name} at {at}: choose an earlier point. {remedy}"
    );

    let is_shown = |object: &&Value| secrets.show_secrets || object["kind"] != "Secret";
    let (objects, hidden): (Vec<&Value>, Vec<&Value>) = declarations.objects().into_iter().partition(is_shown);
    progress::clear();
    for object in &objects {
        // A CRD with `spec.preserveUnknownFields` fails the command before the list is printed.
        warn(check_applicable(&name_of(object), object)?);
    }
    terminal::say_verbatim(&format.list(&objects))?;

    report_omissions(&declarations, &objects, &hidden);
    let unreadable = &declarations.unreadable;
    ensure!(
        unreadable.is_empty(),
        "the output lacks {} that Kubernetes has encrypted, or that netsy cannot decode ({}): bring the namespace back \
         with `netsy undelete`, and read them with kubectl",
        count(unreadable.len(), "object"),
        listed(unreadable.iter().map(|key| text(key)))
    );
    logs::on_stderr(&format!("{} of the namespace {name} at {at}", count(objects.len(), "object")));
    Ok(at)
}

/// Warns of what the other cluster needs besides the printed objects.
fn report_omissions(declarations: &Declarations<'_>, objects: &[&Value], hidden: &[&Value]) {
    let warn_of = |names: Vec<String>, sentence: &str| {
        warn((!names.is_empty()).then(|| format!("{sentence}: {}", listed(names.into_iter()))));
    };
    let secrets = hidden.iter().map(|object| name_of(object));
    warn_of(secrets.collect(), "the output lacks the Secrets unless you pass --show-secrets");

    let finished = declarations.finished.iter().map(|key| text(key));
    warn_of(finished.collect(), "the output lacks the finished Jobs and Pods, which would run again");

    let definitions = declarations.definitions().into_iter().map(|name| text(name.as_bytes()));
    warn_of(definitions.collect(), "apply these CRDs first, which `netsy get crd/NAME -o yaml` prints");

    let has_claims = |object: &&&Value| {
        object["kind"] == "PersistentVolumeClaim" || object["spec"]["volumeClaimTemplates"].is_array()
    };
    let with_claims = objects.iter().filter(has_claims).map(|object| name_of(object));
    warn_of(with_claims.collect(), "the contents of volumes are not in netsy, so copy those of");
}

fn warn(warning: Option<String>) {
    if let Some(warning) = warning {
        logs::on_stderr(&format!("warning: {warning}"));
    }
}

/// `KIND/NAME`, quoted.
fn name_of(object: &Value) -> String {
    let kind = object["kind"].as_str().unwrap_or_default();
    let name = object["metadata"]["name"].as_str().unwrap_or_default();
    text(format!("{kind}/{name}").as_bytes())
}
