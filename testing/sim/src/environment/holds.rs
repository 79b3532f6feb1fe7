//! The points at which a script holds a machine's tasks.

use futures::FutureExt;
use futures::future::BoxFuture;
use netsy_runtime::simulation::Point;
use std::collections::BTreeMap;
use tokio::sync::oneshot;

/// Each held point has a sender for every task that has arrived there. Dropping the sender releases the task.
#[derive(Default)]
pub(crate) struct Holds(BTreeMap<Point, Vec<oneshot::Sender<()>>>);

impl Holds {
    pub(crate) fn hold(&mut self, point: Point) {
        self.0.entry(point).or_default();
    }

    pub(crate) fn release(&mut self, point: Point) {
        self.0.remove(&point);
    }

    pub(crate) fn release_all(&mut self) {
        self.0.clear();
    }

    pub(crate) fn is_held(&self, point: Point) -> bool {
        self.0.contains_key(&point)
    }

    /// Whether a task that is still alive waits at `point`.
    pub(crate) fn is_reached(&self, point: Point) -> bool {
        self.0.get(&point).is_some_and(|tasks| tasks.iter().any(|task| !task.is_closed()))
    }

    /// If `point` is held, returns a future that resolves on its release.
    pub(crate) fn arrive(&mut self, point: Point) -> Option<BoxFuture<'static, ()>> {
        let tasks = self.0.get_mut(&point)?;
        let (sender, released) = oneshot::channel();
        tasks.push(sender);
        Some(released.map(drop).boxed())
    }
}
