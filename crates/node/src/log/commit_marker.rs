//! Updates the [commit mark](CommitMark) on a thread of its own. A store into its mapping waits while the file system is
//! frozen or its journal hangs.

use crate::host::Host;
use netsy_api::ids::{LogIndex, Term};
use netsy_localdb::CommitMark;
use netsy_runtime::{Signal, simulation, sleep_thread};
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The pause after an update that came sooner than this. Commits meanwhile need not wake the thread, and a crash then
/// loses their mark. With fewer commits, a pause would only add a wakeup.
const PAUSE: Duration = Duration::from_millis(1);

/// The thread exits when this is dropped.
pub(crate) struct CommitMarker(Arc<Shared>);

struct Shared {
    mark: Mutex<CommitMark>,
    inbox: Mutex<Inbox>,
    wakeup: Signal,
}

#[derive(Default)]
struct Inbox {
    newest: Option<(LogIndex, Term)>,
    /// The thread will look at the inbox without being woken.
    is_awake: bool,
    is_closed: bool,
}

impl CommitMarker {
    pub(crate) fn start(mark: CommitMark, host: &Arc<Host>) -> io::Result<Self> {
        let shared = Arc::new(Shared { mark: Mutex::new(mark), inbox: Mutex::default(), wakeup: Signal::default() });
        if !simulation::is_active() {
            host.spawn_thread("netsy-mark", "commit mark", shared.clone().run())?;
        }
        Ok(Self(shared))
    }

    /// Records soon that the entry at `index`, created in `term`, is committed.
    pub(crate) fn set(&self, index: LogIndex, term: Term) {
        // The simulator's power losses cover a mark that lags.
        if simulation::is_active() {
            return self.0.mark.lock().set(index, term);
        }

        let mut inbox = self.0.inbox.lock();
        inbox.newest = Some((index, term));
        let was_awake = std::mem::replace(&mut inbox.is_awake, true);
        drop(inbox);

        if !was_awake {
            self.0.wakeup.raise();
        }
    }
}

impl Drop for CommitMarker {
    fn drop(&mut self) {
        self.0.inbox.lock().is_closed = true;
        self.0.wakeup.raise();
    }
}

impl Shared {
    async fn run(self: Arc<Self>) {
        let mut idle_since = Instant::now();
        loop {
            let (newest, is_closed) = {
                let mut inbox = self.inbox.lock();
                inbox.is_awake = inbox.newest.is_some();
                (inbox.newest.take(), inbox.is_closed)
            };

            if let Some((index, term)) = newest {
                self.mark.lock().set(index, term);
                if idle_since.elapsed() < PAUSE {
                    sleep_thread(PAUSE).await;
                }
                idle_since = Instant::now();
            } else if is_closed {
                return;
            } else {
                self.wakeup.wait(None).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_nodes::eventually;
    use netsy_localdb::{LocalDb, OpenOptions};

    #[tokio::test]
    async fn commits_do_not_wait_for_the_mark_and_the_last_one_reaches_it() {
        let directory = tempfile::tempdir().expect("a directory");
        let (mut db, _readers, identity) = LocalDb::open(directory.path(), &OpenOptions::new("c")).expect("open");
        let mark = CommitMark::recover(directory.path(), identity.incarnation, &mut db).expect("a mark");
        let marker = CommitMarker::start(mark, &Arc::new(Host::new(false))).expect("a thread");

        let frozen = marker.0.mark.lock();
        for index in 1..=3 {
            marker.set(LogIndex(index), Term(1));
        }
        drop(frozen);
        eventually("the mark", || CommitMark::read(directory.path(), identity.incarnation) == Some(LogIndex(3))).await;
    }
}
