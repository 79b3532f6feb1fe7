//! Records of the responses that watches received.

use netsy_api::etcdserverpb::{WatchCreateRequest, WatchResponse};
use netsy_api::mvccpb::Event;

/// One watcher over all its streams. When a stream breaks, it resumes on another after the last revision received.
#[derive(Clone, Debug, PartialEq)]
pub struct WatchRecord {
    /// A label for reports.
    pub name: String,
    /// Its streams, in order.
    pub sessions: Vec<WatchSession>,
    /// The watcher waited for this revision, so every event up to it must have arrived.
    pub complete_through: Option<i64>,
}

/// One watch on one stream.
#[derive(Clone, Debug, PartialEq)]
pub struct WatchSession {
    /// The node that served the watch.
    pub node: u32,
    /// The create request. When resuming, `start_revision` follows the last event or progress notification received.
    pub request: WatchCreateRequest,
    /// The responses, in order.
    pub messages: Vec<WatchMessage>,
}

/// One response for this watch, or a progress notification for the whole stream (watch ID -1).
#[derive(Clone, Debug, PartialEq)]
pub struct WatchMessage {
    /// When it arrived.
    pub at: u64,
    /// The revision in the header.
    pub revision: i64,
    /// The rest of the response.
    pub told: WatchContent,
}

impl WatchMessage {
    /// The message for a response that arrived at the time `at`.
    pub fn of(response: WatchResponse, at: u64) -> Self {
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        let told = if response.canceled {
            WatchContent::Cancelled { compact_revision: response.compact_revision, reason: response.cancel_reason }
        } else if response.created {
            WatchContent::Created
        } else if response.events.is_empty() {
            WatchContent::Progress
        } else {
            WatchContent::Events { events: response.events, fragment: response.fragment }
        };
        Self { at, revision, told }
    }
}

/// The content of a watch response.
#[derive(Clone, Debug, PartialEq)]
pub enum WatchContent {
    /// The watch was created.
    Created,
    /// Key changes.
    Events {
        /// At least one event.
        events: Vec<Event>,
        /// More fragments of the same response follow.
        fragment: bool,
    },
    /// A progress notification: every event up to the header's revision has been delivered.
    Progress,
    /// The server cancelled the watch. Cancellations that the client requested are not recorded.
    Cancelled {
        /// If not 0, the compaction revision that overtook the watch.
        compact_revision: i64,
        /// The reason for any other cancellation.
        reason: String,
    },
}
