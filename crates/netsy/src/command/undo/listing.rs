//! Lists what a plan writes, and what it leaves out.

use super::report;
use crate::command::history::value_view::ChangeViewArgs;
use crate::command::output::{self, count, text};
use netsy_api::printable::escaped;
use netsy_undo::{Action, Prepared, Review, Step, UndoPlan};
use std::collections::BTreeMap;
use std::io;

/// Nobody reads the changed fields of more keys.
const DETAILED_MAX: usize = 200;
const TRANSIENT: &str = "left to Kubernetes' controllers, such as Pods and Events";

/// One line for each key, with the fields that an update changes.
pub fn keys(prepared: &Prepared, review: &Review, view: &ChangeViewArgs) -> io::Result<String> {
    let plan = &prepared.plan;
    let mut lines = String::new();
    let mut updates = 0;
    for step in &plan.steps {
        let lease = output::lease(step.wanted.map_or(0, |wanted| wanted.lease.0));
        lines += &format!("  {:<7} {}{lease}", step.verb(), text(&step.key));
        if step.action() == Action::Update {
            updates += 1;
            if updates <= DETAILED_MAX {
                lines += &changes(prepared, step, view)?;
            }
        }
        lines.push('\n');
    }

    for (step, skip) in &plan.skipped {
        lines += &format!("  skip    {} ({})\n", text(&step.key), report::reason(skip));
    }
    if review.transient > 0 {
        lines += &format!("  skip    {} ({TRANSIENT})\n", count(review.transient, "key"));
    }
    Ok(lines)
}

fn changes(Prepared { plan, values, .. }: &Prepared, step: &Step, view: &ChangeViewArgs) -> io::Result<String> {
    let live = plan.live_value(step)?.unwrap_or_default();
    let new = plan.new_value(step, values, Some(&live))?.unwrap_or_default();
    let fields = view.details(&step.key, Some(&live), Some(&new))?;
    if !fields.is_empty() || live == new {
        return Ok(fields);
    }

    let summary = |value: &[u8]| view.summary(&step.key, value, 0, None);
    Ok(format!("  {} -> {}", summary(&live), summary(&new)))
}

/// For each action, a line that counts its Kubernetes objects by their resources.
pub fn totals(plan: &UndoPlan) -> String {
    let mut by_verb: BTreeMap<&str, BTreeMap<&str, usize>> = BTreeMap::new();
    for step in &plan.steps {
        let resource = plan.layout.resource(&step.key);
        if !resource.is_empty() {
            *by_verb.entry(step.verb()).or_default().entry(resource).or_default() += 1;
        }
    }

    let mut lines = String::new();
    for (verb, resources) in by_verb {
        let total = |(resource, keys): (&str, usize)| {
            format!("{} ({keys})", escaped(netsy_undo::kubectl_resource(resource).as_bytes()))
        };
        lines += &format!("To {verb}: {}.\n", resources.into_iter().map(total).collect::<Vec<_>>().join(", "));
    }
    lines
}
