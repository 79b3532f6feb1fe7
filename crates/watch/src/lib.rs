//! The watch hub: routes committed events to watchers, and replays history to those that are behind.
//!
//! The node's publisher calls [`WatchHub::publish`] with every committed revision, in order. The server opens one
//! [`WatchStream`] per client stream, creates watchers on it, and polls it for [`WatchItem`]s. A watcher that needs
//! older events, or whose stream's queue is full, is *unsynced*: the replay thread serves it from [`History`] (the
//! local database) in bounded batches.
//!
//! # Invariants
//!
//! `published` is the greatest revision passed to `publish`. `first` is the lowest revision that a watcher wants, and
//! `next` is the revision at which an unsynced watcher resumes. All this state changes only under the hub's lock, which
//! also covers appends to stream queues, so appends are ordered like state changes.
//!
//! - **W1** For a *synced* watcher, every matching event with `first <= revision <= published` has been appended to its
//!   stream's queue: once, in order, and in whole revisions.
//! - **W2** For an *unsynced* watcher, the same holds for `first <= revision < next`, and nothing with
//!   `revision >= next` has been appended.
//! - **W3** A watcher becomes unsynced while revision `r` is being published, before any event of `r` is appended for
//!   it, with `next = r`. It also becomes unsynced when revisions are skipped because a snapshot was loaded.
//! - **W4** A watcher becomes synced only when `next == published + 1`.
//! - **W5** Stream queues are FIFO. `created` is appended before the watcher can match anything. A progress
//!   notification is appended with `published` as its revision, so it never overtakes an event.
//! - **W6** A watcher with `next` below the compact revision is canceled, never served. The compact revision is read
//!   *after* the rows, so a batch that a compaction may have thinned is discarded. So is a batch read while a snapshot
//!   has replaced the database but is not applied yet, because its compact revision is still unknown. Watchers wait
//!   meanwhile.
//! - **W7** The revision of an item is a point after which its watcher can resume: every matching event from `first`
//!   through that revision precedes the item in the queue, or is part of it. So it may be below the store's revision.
//!
//! A stream's queue holds at most `watch_backlog_bytes_max` plus one revision or one replayed batch. Events that do not fit are
//! replayed from the database (W3) once the queue has drained to half.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod events;
mod history;
mod hub;
mod item;
mod large;
mod options;
mod progress;
mod publish;
mod range;
mod recent;
mod replay;
mod resolve;
mod state;
mod stream;
mod ticks;

pub use events::{CommittedEvents, Encoded, RevisionEvents, Selection, event_bytes};
pub use history::{History, HistoryBatch, HistoryError};
pub use hub::{HubThread, WatchHub, WatchStats};
pub use item::{ALL_WATCHES, CreateError, Deliveries, Delivery, Replayed, StreamEnd, WatchItem};
pub use options::WatchOptions;
pub use stream::{NewWatch, WatchStream};
pub use stream::{OnReplayEnd, ReplayEnd};
