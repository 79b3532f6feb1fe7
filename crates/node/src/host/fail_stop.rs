//! A panic in code that keeps a node's state ends the node, and by default its process.
//!
//! The panic may have left the engine, the state machine or the local log between two states. A node without its log thread
//! would also look alive to its peers while it serves nothing. Once it has ended, another node takes over, and what it promised
//! is on its disk. A panic in a request handler fails only that request.

use super::Host;
use crate::error::Ended;
use futures::FutureExt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Held while the named part changes its state. Fails the node if a panic drops it.
pub(crate) struct FailStop<'a>(pub(crate) &'a Host, pub(crate) &'static str);

impl Drop for FailStop<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            fail(self.0, self.1);
        }
    }
}

/// Runs `work`, and fails the node if it panics.
pub(super) async fn guarded(host: Arc<Host>, part: &'static str, work: impl Future<Output = ()>) {
    // A `FailStop` would also fire when an unrelated panic drops the runtime.
    if AssertUnwindSafe(work).catch_unwind().await.is_err() {
        fail(&host, part);
    }
}

fn fail(host: &Host, part: &'static str) {
    tracing::error!(event = "fail_stop", part, "internal error: exiting so that another node can take over");
    if !host.contains_panics {
        netsy_runtime::log_output::flush();
        std::process::abort();
    }

    host.panicked.store(true, Ordering::Release);
    host.begin_stop();
    host.set_ended(Ended::Failed(format!("internal error: a panic in the node's {part}")));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_nodes::buckets;
    use crate::{Node, Opened};
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;

    /// Runs itself in a child process, to see how that exits.
    #[tokio::test]
    async fn a_panic_ends_the_process() {
        const WHICH: &str = "NETSY_TEST_FAIL_STOP";
        let host = Host::new(false);
        match std::env::var(WHICH).as_deref() {
            Ok("held") => {
                let _fail_stop = FailStop(&host, "test");
                panic!("on purpose");
            }
            Ok(_) => drop(FailStop(&host, "test")),
            Err(_) => {
                let run = |which| {
                    let mut again = Command::new(std::env::current_exe().expect("this program"));
                    again.args(["--exact", "host::fail_stop::tests::a_panic_ends_the_process"]).env(WHICH, which);
                    again.output().expect("runs").status
                };
                assert_eq!(run("held").signal(), Some(6), "SIGABRT");
                assert!(run("released").success());
            }
        }
    }

    #[tokio::test]
    async fn a_contained_panic_ends_only_the_node() {
        let directory = tempfile::tempdir().expect("a directory");
        let config = crate::config::tests::config(&directory.path().join("node"));
        let mut settings = crate::NodeSettings::new(config);
        settings.contains_panics = true;
        let opened = Opened::with_settings(&settings, buckets(directory.path()).await).await.expect("opens");
        let node = Node::start_on(opened, None).expect("starts");
        node.serving().await.expect("serves");
        node.components.log_thread.with::<()>(|_| panic!("on purpose")).await.expect_err("the thread is gone");
        assert!(matches!(node.ended().await, Ended::Failed(why) if why.ends_with("the node's log")));
        node.read_index().await.expect_err("a failed node confirms no read");
        node.finish().await;
    }
}
