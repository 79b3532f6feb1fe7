//! Work beside requests: leases that run out, automatic compaction, deleting rows, database figures.

use crate::clock::boot_millis;
use crate::error::{NodeError, Unavailable};
use crate::failpoint;
use crate::load_log;
use crate::node::Inner;
use crate::primary::Primary;
use crate::shared::StateNumber;
use netsy_api::ids::{LeaseId, LogIndex, Position, Revision};
use netsy_localdb as localdb;
use netsy_mvcc::WriteRequest;
use netsy_objects::object_log::LogPoint;
use netsy_protocol::event::Event;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// How often leases are looked at.
const LEASE_TICK: Duration = Duration::from_millis(500);
/// Leases ended per tick: a mass expiry is spread, so that it does not hold up writes.
const LEASES_PER_TICK_MAX: usize = 500;
/// How often database figures are read.
const FIGURES_TICK: Duration = Duration::from_millis(500);
/// Without an entry for so long, what is shown is noted by itself.
const QUIET_TICK: Duration = Duration::from_secs(1);
/// How often it is looked whether object storage answers.
const SILENCE_TICK: Duration = Duration::from_secs(1);
/// Keys of the index looked at under one lock by a compaction.
const COMPACT_KEYS_PER_STEP: usize = 1024;
/// Rows deleted in one commit, so that writes wait little for it: how many at first, and at most.
const DELETE_ROWS: (usize, usize) = (50, 500);
/// A delete that takes longer is followed by a smaller one: each row may be a read of a slow disk, and one that took 4 s would
/// look like a disk that hangs.
const DELETE_TIME: Duration = Duration::from_millis(500);
/// Pause while a long read needs what is to be removed.
const PIN_PAUSE: Duration = Duration::from_millis(20);
/// Pause between two deletes.
const DELETE_PAUSE: Duration = Duration::from_millis(2);

/// Ends leases whose time is over and records how much is left of long ones, while this node is Primary.
pub(crate) async fn leases(node: Arc<Inner>, primary: Arc<Primary>) {
    let mut tick = tokio::time::interval(LEASE_TICK);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = node.stopping() => return,
            () = primary.ended() => return,
            _ = tick.tick() => {}
        }
        let now = boot_millis();
        let (expired, due) = {
            let mut store = node.store.write();
            (store.lease_expired(now, LEASES_PER_TICK_MAX), store.lease_due_checkpoints(now, LEASES_PER_TICK_MAX))
        };
        if !due.is_empty()
            && let Err(error) = node.submit(WriteRequest::LeaseCheckpoint { ids: due, now_ms: now }).await
            && !primary.is_retired()
        {
            tracing::warn!(
                event = "lease_checkpoint_failed",
                %error,
                "lease checkpoint failed; retrying"
            );
        }
        if let Some((lease, error, leases)) = expire_all(&node, &primary, expired, now).await {
            tracing::warn!(
                event = "lease_expiry_failed",
                leases,
                %lease,
                %error,
                "could not revoke expired leases; retrying"
            );
        }
    }
}

/// Ends leases whose time is over. Of those that could not be ended yet: the first, why, and how many they are.
async fn expire_all(
    node: &Inner,
    primary: &Primary,
    ids: Vec<LeaseId>,
    now_ms: u64,
) -> Option<(LeaseId, NodeError, usize)> {
    // At once into the writer's queue, so that they share a commit.
    let ended = futures::future::join_all(ids.into_iter().map(|id| expire(node, id, now_ms))).await;
    if primary.is_retired() {
        return None; // The next Primary does it.
    }
    let mut failed = ended.into_iter().flatten();
    let (lease, error) = failed.next()?;
    Some((lease, error, 1 + failed.count()))
}

/// Ends one, or tells why not.
async fn expire(node: &Inner, id: LeaseId, now_ms: u64) -> Option<(LeaseId, NodeError)> {
    match node.expire_lease(id, now_ms).await {
        Ok(()) => {
            failpoint::hit("lease.expired");
            None
        }
        // A hand-over: the next Primary does it.
        Err(NodeError::Unavailable(Unavailable::NotPrimary)) => None,
        Err(error) => Some((id, error)),
    }
}

/// Reads sizes of the database and its disk now and then, for the quota, Status and the metrics.
pub(crate) async fn figures(node: Arc<Inner>) {
    let mut disk_unread = false;
    let mut tick = tokio::time::interval(FIGURES_TICK);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = node.stopping() => return,
            _ = tick.tick() => {}
        }
        node.read_figures().await;
        if let Err(error) = node.read_disk().await
            && !std::mem::replace(&mut disk_unread, true)
        {
            tracing::warn!(
                event = "disk_room_unreadable",
                %error,
                "could not read the free space on the local database's disk"
            );
        }
    }
}

/// Notes how far the node has come where no entry follows that this would be stored with: a replica that has taken over a
/// snapshot, or much of the log, and is killed would go back behind all of it (R8).
pub(crate) async fn quiet_progress(node: Arc<Inner>) {
    let mut held = LogIndex(0);
    loop {
        tokio::select! {
            () = node.stopping() => return,
            () = tokio::time::sleep(QUIET_TICK) => {}
        }
        let now = *node.held_locally.borrow();
        if std::mem::replace(&mut held, now) != now {
            continue;
        }
        let (point, shown) = (node.tail(), node.shown_index());
        match node.thread.with(move |db| note_progress(db, &point, shown)).await {
            Ok(Err(error)) if !error.may_pass() => {
                node.halt(format!("local database: {error}"));
                return;
            }
            // On a full disk, or where another program is in the way, it is tried again.
            Ok(_) => {}
            Err(_) => return,
        }
    }
}

/// Notes what is shown and what the object log has, if that is more than is noted: the next start goes on from there.
pub(crate) fn note_progress(db: &mut localdb::Writer, point: &LogPoint, shown: LogIndex) -> Result<(), localdb::Error> {
    let noted = db.progress();
    let news = point.seq > noted.uploaded.seq && load_log::fits(db, point);
    let shown = shown.min(db.end().index);
    if !news && shown <= noted.visible_index {
        return Ok(());
    }
    let uploaded = news.then(|| load_log::uploaded(point));
    db.commit(&localdb::Batch { uploaded, visible_index: Some(shown), ..localdb::Batch::default() })
}

/// Says in the log that object storage gives no answer.
pub(crate) async fn storage_silence(node: Arc<Inner>) {
    let mut tick = tokio::time::interval(SILENCE_TICK);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = node.wait_ended() => return,
            _ = tick.tick() => {}
        }
        node.driver.calls.log.look();
        node.driver.calls.control.look();
    }
}

impl Inner {
    /// Reads the database's sizes now.
    pub(crate) async fn read_figures(&self) {
        let measuring = self.metrics.usage.begin();
        let readers = self.readers.clone();
        let read = tokio::task::spawn_blocking(move || {
            Ok::<_, netsy_localdb::Error>((readers.size_bytes()?, readers.in_use_bytes()?))
        });
        match read.await {
            Ok(Ok((size, in_use))) => {
                self.metrics.db_bytes.store(size, Ordering::Relaxed);
                self.metrics.db_bytes_in_use.store(in_use, Ordering::Relaxed);
                self.metrics.usage.measured(measuring, in_use);
            }
            Ok(Err(error)) => tracing::warn!(
                event = "database_size_unreadable",
                %error,
                "the size of the local database could not be read"
            ),
            Err(error) => tracing::warn!(
                event = "database_size_unreadable",
                %error,
                "the size of the local database could not be read"
            ),
        }
    }
}

/// Compacts by itself every `compaction_interval`, keeping `compaction_retention` and what live watches need, while this
/// node is Primary. Revisions are noted before that, too: else nothing would ever be compacted where no Primary stays for as long
/// as the retention.
pub(crate) async fn automatic_compaction(node: Arc<Inner>) {
    let (interval, retention) = (node.config.compaction_interval, node.config.compaction_retention);
    if interval.is_zero() {
        return;
    }
    // Samples often enough that the retention is kept to within a tenth.
    let pause = (interval.min(retention.max(Duration::from_secs(1))) / 10).max(Duration::from_millis(100));
    let mut samples: VecDeque<(Instant, Revision)> = VecDeque::new();
    let (mut led, mut next) = (None, Instant::now());
    loop {
        tokio::select! {
            () = node.stopping() => return,
            () = tokio::time::sleep(pause) => {}
        }
        samples.push_back((Instant::now(), node.revision()));
        // Of those that are old enough the newest counts.
        while samples.get(1).is_some_and(|(at, _)| at.elapsed() >= retention) {
            samples.pop_front();
        }
        let leads = node.leading().map(|primary| primary.term);
        if leads != led {
            // The other nodes, whose watches count, have time to follow a new Primary.
            (led, next) = (leads, Instant::now() + interval);
        }
        if leads.is_none() || Instant::now() < next {
            continue;
        }
        next = Instant::now() + interval;
        let Some(&(_, target)) = samples.front().filter(|(at, _)| at.elapsed() >= retention) else { continue };
        if target <= node.compact_revision() || target.0 <= 1 {
            continue;
        }
        // Once no node's watches need what lies below it, the engine says so.
        node.engine(|engine, now| engine.handle(now, Event::CompactWanted(target)));
    }
}

/// Removes what compactions let go, first from the index, then from the database.
pub(crate) async fn physical_compaction(node: Arc<Inner>) {
    let mut shown = node.compaction_shown.subscribe();
    loop {
        let (wanted, visible) = {
            let store = node.store.read();
            (store.compact_revision(), store.visible_index())
        };
        if wanted > *node.compacted.borrow() {
            let began = Instant::now();
            let removed = remove_through(&node, wanted, visible).await;
            if removed.is_ok() || !node.is_stopping() {
                node.metrics.compactions.ended(began, &removed);
            }
            match removed {
                Ok(()) => {
                    // Whoever waits for the space may want to use it.
                    node.read_figures().await;
                    node.compacted.send_replace(wanted);
                }
                Err(reason) => {
                    if node.is_stopping() {
                        return;
                    }
                    tracing::error!(
                        event = "compaction_failed",
                        %reason,
                        "compaction: could not delete rows; retrying"
                    );
                    node.metrics.background_failures.fetch_add(1, Ordering::Relaxed);
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
            }
            continue;
        }
        tokio::select! {
            () = node.stopping() => return,
            changed = shown.changed() => if changed.is_err() { return },
        }
    }
}

/// Removes what the compaction at `revision` let go, which is visible at the entry `logged`.
async fn remove_through(node: &Arc<Inner>, revision: Revision, logged: LogIndex) -> Result<(), String> {
    let (started, mut rows, mut at_once) = (Instant::now(), 0, DELETE_ROWS.0);
    // Rows go only once the object log has them: a restore then needs none of them from here.
    logged_through(node, logged).await?;
    failpoint::hit("compaction.logged");
    loop {
        // The state is that of the local database, whose place a snapshot may have taken.
        node.wait_shown(node.follower.snapshot()).await.map_err(|e| e.to_string())?;
        // Not beyond: what a later compaction lets go, or a later entry, may not be in the object log yet.
        let (step, state) = {
            let mut store = node.store.write();
            (store.compact_index(COMPACT_KEYS_PER_STEP, revision, logged), store.number())
        };
        failpoint::hit("compaction.index-step");
        if !step.removed.is_empty() {
            let removed = step.removed.len();
            node.store.readers_passed().await;
            if !delete_rows(node, state, step.removed, &mut at_once, logged).await? {
                continue; // With the new state.
            }
            rows += removed;
        }
        if step.done {
            let seconds = started.elapsed().as_secs_f64();
            tracing::info!(event = "compaction_done", revision = revision.0, rows, seconds, "compaction: rows deleted");
            return Ok(());
        }
        if step.waiting {
            // A long read still needs them.
            tokio::time::sleep(PIN_PAUSE).await;
        }
        tokio::task::yield_now().await;
    }
}

/// Waits until the object log is known to cover `index`.
pub(crate) async fn logged_through(node: &Arc<Inner>, index: LogIndex) -> Result<(), String> {
    let mut logged = node.logged.subscribe();
    let mut leader = node.leader.subscribe();
    loop {
        if logged.borrow_and_update().last_index >= index {
            return Ok(());
        }
        leader.borrow_and_update();
        if let Some(primary) = node.leading() {
            // Without waiting for size or age.
            primary.uploads.wish();
        }
        tokio::select! {
            () = node.stopping() => return Err("the node is stopping".to_string()),
            changed = logged.changed() => if changed.is_err() { return Err("the node has stopped".to_string()) },
            changed = leader.changed() => if changed.is_err() { return Err("the node has stopped".to_string()) },
        }
    }
}

/// Deletes rows that are out of the index of `state`. False: a snapshot has taken the local database's place, and its own
/// state's compaction does it.
async fn delete_rows(
    node: &Arc<Inner>,
    state: StateNumber,
    rows: Vec<Position>,
    at_once: &mut usize,
    visible: LogIndex,
) -> Result<bool, String> {
    // Not while a snapshot, a hash or a new state reads them.
    let _snapshot_rows_stay = node.snapshot_rows_stay.lock().await;
    let _rows_stay = node.rows_stay.lock().await;
    let mut rest = &rows[..];
    while !rest.is_empty() {
        let (rows, later) = rest.split_at(rest.len().min(*at_once));
        rest = later;
        failpoint::hit("compaction.before-delete");
        loop {
            let (delete, inner) = (rows.to_vec(), node.clone());
            let deleted = node.thread.with(move |db| {
                // Asked on the thread that installs snapshots. One may still have older rows of the same keys, which are
                // gone here: without these, they would count again.
                if inner.is_lost(state) {
                    return Ok(None);
                }
                let started = Instant::now();
                // What it lets go is visible: a restart must not go back behind it (R8).
                let batch =
                    localdb::Batch { delete: &delete, visible_index: Some(visible), ..localdb::Batch::default() };
                db.commit(&batch).map(|()| Some(started.elapsed()))
            });
            match deleted.await {
                Ok(Ok(Some(took))) => {
                    *at_once = next_delete(*at_once, took);
                    break;
                }
                Ok(Ok(None)) => return Ok(false),
                Ok(Err(error)) if error.may_pass() => {
                    // They are out of the index already, so they must go: nothing else would take them away.
                    tracing::warn!(
                        event = "compaction_waits",
                        %error,
                        "compaction: could not delete rows; retrying"
                    );
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
                Ok(Err(error)) => {
                    node.halt(format!("local database: {error}"));
                    return Err(error.to_string());
                }
                Err(gone) => return Err(gone.to_string()),
            }
        }
        failpoint::hit("compaction.after-delete");
        node.metrics.rows_compacted.fetch_add(rows.len() as u64, Ordering::Relaxed);
        tokio::time::sleep(DELETE_PAUSE).await;
    }
    Ok(true)
}

/// How many rows the next delete may have, after one of up to `rows` that took so long.
fn next_delete(rows: usize, took: Duration) -> usize {
    if took > DELETE_TIME { (rows / 2).max(1) } else { (rows * 2).min(DELETE_ROWS.1) }
}

/// Ends the watch streams that want a leader where there is none for too long; clients go to another node.
pub(crate) async fn leaderless(node: Arc<Inner>) {
    let mut leader = node.leader.subscribe();
    loop {
        tokio::select! {
            () = node.wait_ended() => return,
            () = node.leader_lost() => node.hub().leader_lost(),
        }
        tokio::select! {
            () = node.wait_ended() => return,
            found = leader.wait_for(|leader| leader.primary.is_some()) => if found.is_err() { return },
        }
        node.hub().leader_found();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_nodes::alone;
    use netsy_api::etcdserverpb::PutRequest;

    #[test]
    fn deletes_stay_far_below_what_a_hanging_disk_takes() {
        // Of a disk that reads a hundred pages a second, and of one that does so at once.
        for (per_row, most) in [(10, 100), (0, 500)] {
            let (mut rows, mut largest) = (DELETE_ROWS.0, 0);
            for _ in 0..20 {
                let took = Duration::from_millis(per_row * rows as u64);
                assert!(took <= Duration::from_secs(1), "{rows} rows took {took:?}");
                largest = largest.max(rows);
                rows = next_delete(rows, took);
            }
            assert_eq!(largest, most);
        }
        assert_eq!((0..20).fold(500, |rows, _| next_delete(rows, Duration::from_secs(2))), 1, "never none");
    }

    #[tokio::test]
    async fn what_is_shown_is_noted_though_no_entry_follows() {
        let folder = tempfile::tempdir().expect("folder");
        let node = alone(folder.path(), |config| config.copies_min = 1).await;
        let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
        node.write(WriteRequest::Put(put)).await.expect("a write");
        let (shown, began) = (node.0.shown_index(), Instant::now());
        while node.0.thread.with(|db| db.progress().visible_index).await.expect("the log thread") < shown {
            assert!(began.elapsed() < Duration::from_secs(30), "killed now, the node would go back");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        node.finish().await;
    }

    #[tokio::test]
    async fn what_is_younger_than_the_retention_is_not_compacted() {
        let folder = tempfile::tempdir().expect("folder");
        let retention = Duration::from_secs(1);
        let often = |config: &mut crate::NodeConfig| {
            (config.copies_min, config.compaction_retention) = (1, retention);
            config.compaction_interval = Duration::from_millis(100);
        };
        let node = alone(folder.path(), often).await;
        let (mut begun, started) = (Vec::new(), Instant::now());
        let mut compactions = std::collections::BTreeSet::new();
        while compactions.len() < 3 {
            assert!(started.elapsed() < Duration::from_secs(60), "compacted to {compactions:?}");
            let at = Instant::now();
            let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
            begun.push((node.write(WriteRequest::Put(put)).await.expect("a write").revision, at));
            let compacted = node.0.compact_revision();
            if let Some((_, at)) = begun.iter().find(|(revision, _)| *revision == compacted) {
                assert!(at.elapsed() >= retention, "{compacted} is gone after {:?}", at.elapsed());
                compactions.insert(compacted);
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        node.finish().await;
    }

    #[tokio::test]
    async fn what_is_old_is_compacted_though_no_primary_stays_for_long() {
        let folder = tempfile::tempdir().expect("folder");
        let often = |config: &mut crate::NodeConfig| {
            (config.copies_min, config.compaction_retention) = (1, Duration::from_secs(3));
            config.compaction_interval = Duration::from_millis(100);
        };
        let node = alone(folder.path(), often).await;
        let began = Instant::now();
        while node.0.compact_revision() < Revision(2) {
            assert!(began.elapsed() < Duration::from_secs(60), "nothing is compacted");
            let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
            node.write(WriteRequest::Put(put)).await.expect("a write");
            tokio::time::sleep(Duration::from_secs(1)).await;
            let term = node.term();
            node.0.engine(|engine, now| engine.chunk_taken(now, term, Some(term.next())));
            node.serving().await.expect("serves again");
        }
        node.finish().await;
    }

    #[tokio::test]
    async fn a_hash_does_not_wait_for_a_snapshot() {
        let folder = tempfile::tempdir().expect("folder");
        let node = alone(folder.path(), |_| ()).await;
        let hash = node.hash().await.expect("a hash");
        // As while the bucket takes nothing; and a compaction waits for it.
        let snapshot = node.0.snapshot_rows_stay.lock().await;
        let state = node.0.store.read().number();
        let mut at_once = DELETE_ROWS.0;
        let mut compaction = Box::pin(delete_rows(&node.0, state, vec![], &mut at_once, LogIndex(0)));
        assert!(futures::poll!(&mut compaction).is_pending());
        let again = tokio::time::timeout(Duration::from_secs(30), node.hash()).await;
        assert_eq!(again.expect("it waits for the snapshot"), Ok(hash));
        drop(snapshot);
        compaction.await.expect("there is nothing to delete");
        node.finish().await;
    }

    #[tokio::test]
    async fn only_leases_that_ran_out_count_as_such() {
        let folder = tempfile::tempdir().expect("folder");
        let node = alone(folder.path(), |config| config.copies_min = 1).await;
        let expired = || node.0.metrics.leases_expired.load(Ordering::Relaxed);
        // Its client has ended it meanwhile.
        let expire = |now_ms| node.0.submit(WriteRequest::LeaseExpire { id: LeaseId(7), now_ms });
        expire(u64::MAX).await.expect("nothing to do");
        assert_eq!(expired(), 0);
        // A late renewal ends it so, and nobody else does after that.
        node.lease_grant(LeaseId(7), 60).await.expect("granted");
        expire(u64::MAX).await.expect("ended");
        assert_eq!(expired(), 1);
        node.finish().await;
    }

    #[tokio::test]
    async fn leases_that_a_term_leaves_to_the_next_are_no_failures() {
        let folder = tempfile::tempdir().expect("folder");
        let node = alone(folder.path(), |config| config.copies_min = 1).await;
        let primary = node.0.leading().expect("it leads");
        let held = node.0.hold_commands().await;
        // What comes after a write that is not committed waits for it.
        let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
        let mut written = Box::pin(node.write(WriteRequest::Put(put)));
        assert!(futures::poll!(&mut written).is_pending());
        let ids = vec![LeaseId(1), LeaseId(2)];
        let mut ended = Box::pin(expire_all(&node.0, &primary, ids, boot_millis()));
        assert!(futures::poll!(&mut ended).is_pending());
        while primary.publisher.waiting() < 3 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        primary.end(Unavailable::LeaderChanged);
        assert_eq!(ended.await, None);
        assert_eq!(written.await, Err(Unavailable::LeaderChanged.into()), "it was begun: nobody knows");
        drop(held);
        node.finish().await;
    }
}
