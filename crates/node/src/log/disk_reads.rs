//! Reads of the local database for clients. They run on blocking threads, and a client waits a bounded time for each.

use crate::error::NodeError;
use netsy_localdb::{self as localdb, Readers};
use netsy_runtime::simulation;
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

/// Shorter than the request timeout, so that the client learns the cause.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// Reads that run at once, and so the threads that a hung disk can take. Replication needs connections too.
pub(crate) const RUNNING_MAX: usize = 24;

/// An operator needs the status most while the disk hangs.
const STATUS_WAIT_MAX: Duration = Duration::from_secs(1);
const STATUS_RUNNING_MAX: usize = 2;

/// For tasks.
pub(crate) struct DiskReads {
    readers: Readers,
    running: Arc<Semaphore>,
    /// Includes the wait for a thread.
    wait_max: Duration,
}

impl DiskReads {
    pub(crate) fn for_clients(readers: Readers) -> Self {
        Self { readers, running: Arc::new(Semaphore::new(RUNNING_MAX)), wait_max: WAIT_MAX }
    }

    /// Has threads of its own, so that monitoring and clients cannot use up each other's.
    pub(crate) fn for_status(readers: Readers) -> Self {
        Self { readers, running: Arc::new(Semaphore::new(STATUS_RUNNING_MAX)), wait_max: STATUS_WAIT_MAX }
    }

    pub(crate) async fn run<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Readers) -> Result<T, localdb::Error> + Send + 'static,
    ) -> Result<T, NodeError> {
        let readers = self.readers.clone();
        let finished = async {
            let permit = self.running.clone().acquire_owned().await.map_err(failed)?;
            let task = netsy_runtime::spawn_blocking(move || {
                // The thread stays taken after the client has given up.
                let _permit = permit;
                read(&readers)
            });
            task.await.map_err(failed)?.map_err(failed)
        };
        tokio::time::timeout(self.wait_max, finished)
            .await
            .map_err(|_| failed(DiskReadError::Stalled(self.wait_max)))?
    }
}

/// Why a read has no result.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DiskReadError {
    #[error(transparent)]
    Database(#[from] localdb::Error),
    #[error("a read has waited {} s for the disk: use another node", .0.as_secs())]
    Stalled(Duration),
}

fn failed(error: impl ToString) -> NodeError {
    NodeError::Database(error.to_string())
}

/// For one dedicated thread that has other work too. While a read is overdue, the next ones fail at once.
pub(crate) struct ThreadReads {
    readers: Readers,
    running: Arc<Semaphore>,
    /// `None` in a simulation, which has only one thread.
    runtime: Option<Handle>,
}

impl ThreadReads {
    pub(crate) fn new(readers: Readers) -> Self {
        let runtime = if simulation::is_active() { None } else { Handle::try_current().ok() };
        Self { readers, running: Arc::new(Semaphore::new(1)), runtime }
    }

    pub(crate) fn run<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Readers) -> Result<T, localdb::Error> + Send + 'static,
    ) -> Result<T, DiskReadError> {
        let Some(runtime) = &self.runtime else { return Ok(read(&self.readers)?) };
        let permit = self.running.clone().try_acquire_owned().map_err(|_| DiskReadError::Stalled(WAIT_MAX))?;

        let readers = self.readers.clone();
        let (done, result) = sync_channel(1);
        let _entered = runtime.enter();
        netsy_runtime::spawn_blocking(move || {
            let read = read(&readers);
            drop(permit);
            // The caller may have given up.
            let _ = done.send(read);
        });
        Ok(result.recv_timeout(WAIT_MAX).map_err(|_| DiskReadError::Stalled(WAIT_MAX))??)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_nodes::eventually;
    use netsy_localdb::{LocalDb, OpenOptions};

    #[tokio::test]
    async fn a_hung_read_fails_its_caller_and_keeps_its_thread() {
        let directory = tempfile::tempdir().expect("a directory");
        let (_db, readers, _) = LocalDb::open(directory.path(), &OpenOptions::new("c")).expect("open");
        let disk = Arc::new(tokio::sync::RwLock::new(()));
        let hung = disk.write().await;
        let read = || {
            let disk = disk.clone();
            move |_: &Readers| {
                drop(disk.blocking_read());
                Ok(())
            }
        };

        let of_tasks = DiskReads::for_clients(readers.clone());
        let of_status = DiskReads::for_status(readers.clone());
        let of_thread = Arc::new(ThreadReads::new(readers));
        let blocked = (of_thread.clone(), read());
        let blocked = netsy_runtime::spawn_blocking(move || blocked.0.run(blocked.1));
        let polls = futures::future::join_all((0..RUNNING_MAX).map(|_| of_status.run(read()))).await;
        assert!(polls.iter().all(|poll| *poll == Err(failed(DiskReadError::Stalled(STATUS_WAIT_MAX)))));
        assert_eq!(of_tasks.run(|_| Ok(())).await, Ok(()), "polling the status takes no client's thread");

        let results = futures::future::join_all((0..2 * RUNNING_MAX).map(|_| of_tasks.run(read()))).await;
        assert!(results.iter().all(|result| *result == Err(failed(DiskReadError::Stalled(WAIT_MAX)))));
        assert_eq!(of_tasks.running.available_permits(), 0);
        assert!(matches!(blocked.await.expect("no panic"), Err(DiskReadError::Stalled(WAIT_MAX))));
        assert!(matches!(of_thread.run(|_| Ok(())), Err(DiskReadError::Stalled(WAIT_MAX))));

        drop(hung);
        assert_eq!(of_tasks.run(read()).await, Ok(()));
        eventually("the overdue read to end", || of_thread.run(read()).is_ok()).await;
    }
}
