//! Makes Kubernetes' objects leave as `kubectl delete` does, and waits for their finalizers.

use super::Prepared;
use super::cluster::Cluster;
use super::error::{Result, WriteFailure};
use super::keys::{ATTEMPTS_MAX, WRITES_PARALLEL, overwrite, write};
use super::write::Written;
use crate::kubernetes::lifecycle::{Exit, finalizers};
use crate::kubernetes::object::Object;
use crate::kubernetes::{PLAIN_DATA, decode_object};
use crate::plan::Step;
use crate::plan::value::{Manner, now};
use futures::{StreamExt, TryStreamExt, stream};
use netsy_api::ids::Revision;
use netsy_api::mvccpb::KeyValue;
use netsy_runtime::progress::Progress;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const POLL: Duration = Duration::from_millis(250);

/// How far an object has come in leaving.
pub(super) enum Departure {
    Gone,
    /// The object with this create revision is terminating.
    Marked(Revision),
    Refused(Written),
}

impl Prepared {
    /// Whether the step removes an object whose key cannot simply be deleted.
    pub(super) fn needs_mark(&self, step: &Step) -> Result<bool> {
        if !matches!(step.manner, Manner::Leave | Manner::Replace) {
            return Ok(false);
        }
        Ok(self.plan.live_value(step)?.is_some_and(|live| self.exit(step, &live) != Exit::Delete))
    }

    /// A plan removes an opaque object only if it need not fear finalizers.
    fn exit(&self, step: &Step, live: &[u8]) -> Exit {
        Exit::of(self.plan.layout.resource(&step.key), live, now()).unwrap_or(Exit::Delete)
    }

    /// Whether the object that a step must replace is one that a controller may write or create again at any time.
    fn is_regenerated(&self, step: &Step, current: &KeyValue) -> bool {
        let has_controller = Object::of(&current.value).is_some_and(|object| object.controller().is_some());
        let is_new = current.create_revision > self.plan.cluster_revision.0;
        let is_new_data = is_new && PLAIN_DATA.contains(&self.plan.layout.resource(&step.key));
        step.is_replacement() && (has_controller || is_new_data)
    }

    /// Deletes or marks the step's object. It must be as the plan has seen it, unless a controller has written it.
    pub(super) async fn dismiss(&self, cluster: &impl Cluster, step: &Step) -> Result<Departure> {
        for _ in 0..ATTEMPTS_MAX {
            let Some(current) = cluster.current(&step.key).await? else { return Ok(Departure::Gone) };
            if !self.is_regenerated(step, &current) && !self.is_as_planned(step, &current)? {
                return Ok(Departure::Refused(Written::Changed));
            }

            let marked = Departure::Marked(Revision(current.create_revision));
            let (put, departure) = match self.exit(step, &current.value) {
                Exit::Pending => return Ok(marked),
                Exit::Delete => (None, Departure::Gone),
                Exit::Mark(value) => (Some(overwrite(&current, value)), marked),
            };
            match write(cluster, &Step::new(&step.key, Revision(current.mod_revision), None), put).await? {
                Written::At(_) => return Ok(departure),
                Written::Changed => {}
                failed => return Ok(Departure::Refused(failed)),
            }
        }
        Ok(Departure::Refused(Written::Failed(WriteFailure::KeepsChanging)))
    }

    /// Takes the indexes of steps, each with the create revision of its marked object. Returns those whose objects
    /// still exist once none has left for `stall_max`.
    pub(super) async fn await_departures(
        &self,
        cluster: &impl Cluster,
        mut marked: Vec<(usize, Revision)>,
        stall_max: Duration,
        progress: &Progress,
    ) -> Result<Vec<(usize, WriteFailure)>> {
        if marked.is_empty() {
            return Ok(vec![]);
        }

        progress.begin("waiting for finalizers");
        let read_if_staying = async |(index, created): (usize, Revision)| -> Result<Option<(usize, KeyValue)>> {
            let current = cluster.current(&self.plan.steps[index].key).await?;
            Ok(current.filter(|current| current.create_revision == created.0).map(|current| (index, current)))
        };

        let mut last_departure = Instant::now();
        loop {
            let reads: Vec<_> =
                stream::iter(marked.clone()).map(read_if_staying).buffered(WRITES_PARALLEL).try_collect().await?;
            let staying: Vec<(usize, KeyValue)> = reads.into_iter().flatten().collect();
            if staying.len() < marked.len() {
                last_departure = Instant::now();
            }
            if staying.is_empty() || last_departure.elapsed() >= stall_max {
                return Ok(staying.iter().map(|(index, current)| (*index, still_leaving(&current.value))).collect());
            }

            marked = staying.iter().map(|(index, current)| (*index, Revision(current.create_revision))).collect();
            sleep(POLL).await;
        }
    }
}

fn still_leaving(value: &[u8]) -> WriteFailure {
    let object = decode_object(value).unwrap_or_default();
    let blockers = match &finalizers(&object)[..] {
        [] => "its controller".to_owned(),
        names => format!("the controller of {}", netsy_api::printable::escaped(names.join(", ").as_bytes())),
    };
    WriteFailure::StillLeaving { blockers }
}
