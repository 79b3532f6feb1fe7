//! The log: all key changes by revision, as the surviving nodes have them at the end of a run.

use crate::violation::{Kind, Report};
use netsy_api::mvccpb::{Event, KeyValue};
use std::collections::BTreeMap;

/// The changes of one revision.
#[derive(Clone, Debug, PartialEq)]
pub struct Step {
    /// The revision.
    pub revision: i64,
    /// At least one event, in write order. `prev_kv` is ignored.
    pub events: Vec<Event>,
}

/// A base state and every change after it.
#[derive(Clone, Debug, PartialEq)]
pub struct Log {
    /// The revision of the base state; 1 for an empty store.
    pub base_revision: i64,
    /// The keys of the base state.
    pub base: Vec<KeyValue>,
    /// In ascending order. A correct log has no gaps.
    pub steps: Vec<Step>,
}

impl Default for Log {
    fn default() -> Self {
        Self { base_revision: 1, base: Vec::new(), steps: Vec::new() }
    }
}

/// The revision of an event.
pub fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// Groups consecutive events of the same revision into steps.
pub fn steps(events: impl IntoIterator<Item = Event>) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    for event in events {
        let revision = revision_of(&event);
        match steps.last_mut() {
            Some(last) if last.revision == revision => last.events.push(event),
            _ => steps.push(Step { revision, events: vec![event] }),
        }
    }
    steps
}

/// Ignores `prev_kv`: a watch may not have requested it, or the server may have compacted it.
pub(crate) fn same_events(a: &[Event], b: &[Event]) -> bool {
    a.len() == b.len() && a.iter().zip(b).all(|(a, b)| a.r#type == b.r#type && a.kv == b.kv)
}

impl Log {
    /// A log that starts from an empty store.
    pub fn new(steps: Vec<Step>) -> Self {
        Self { steps, ..Self::default() }
    }

    /// The last revision.
    pub fn head(&self) -> i64 {
        self.steps.last().map_or(self.base_revision, |step| step.revision)
    }

    /// Merges the partial logs of several observers (nodes, or watches of all keys). Where two differ, reports a
    /// violation and keeps the first.
    pub fn merge<'a>(parts: impl IntoIterator<Item = (&'a str, &'a [Step])>, report: &mut Report) -> Self {
        let mut all: BTreeMap<i64, (&str, &Step)> = BTreeMap::new();
        for (name, steps) in parts {
            for step in steps {
                let (first, known) = all.entry(step.revision).or_insert((name, step));
                if !same_events(&known.events, &step.events) {
                    report.add(
                        Kind::NodesDiffer,
                        format!(
                            "revision {} is {:?} for {first}, {:?} for {name}",
                            step.revision, known.events, step.events
                        ),
                    );
                }
            }
        }
        Self::new(all.into_values().map(|(_, step)| step.clone()).collect())
    }

    pub(crate) fn check_dense(&self, report: &mut Report) {
        let mut last = self.base_revision;
        for step in &self.steps {
            if step.revision != last + 1 {
                report.add(Kind::LogGap, format!("after revision {last} the log goes on with {}", step.revision));
            }
            if step.events.is_empty() || step.events.iter().any(|event| revision_of(event) != step.revision) {
                report.add(Kind::LogGap, format!("revision {} has no events of its own: {step:?}", step.revision));
            }
            last = step.revision;
        }
    }
}
