//! A test's handle on a watch stream.

use netsy_api::etcdserverpb as pb;
use netsy_api::etcdserverpb::watch_request::RequestUnion;
use netsy_api::mvccpb::Event;
use netsy_clients::watch_client::WatchClient;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;

/// Far longer than a response takes, even on a busy machine.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// The most requests queued for sending.
const REQUESTS_MAX: usize = 64;

/// One watch stream. Dropping it closes the stream.
pub struct WatchStream {
    requests: mpsc::Sender<pb::WatchRequest>,
    responses: Responses,
}

/// The response side. A server may send nothing before the first request, not even headers, so the call stays pending
/// until then.
enum Responses {
    Opening(JoinHandle<Result<tonic::Response<tonic::Streaming<pb::WatchResponse>>, Status>>),
    Open(Box<tonic::Streaming<pb::WatchResponse>>),
    Failed,
}

impl WatchStream {
    pub(crate) fn open(mut service: WatchClient<Channel>, metadata: MetadataMap) -> Self {
        let (requests, receiver) = mpsc::channel(REQUESTS_MAX);
        let mut request = tonic::Request::new(ReceiverStream::new(receiver));
        *request.metadata_mut() = metadata;
        let responses = Responses::Opening(tokio::spawn(async move { service.watch(request).await }));
        Self { requests, responses }
    }

    /// Sends a request.
    pub async fn send(&self, request: RequestUnion) {
        self.try_send(request).await.expect("the watch stream takes requests");
    }

    /// Sends a request. Returns `None` if the stream has ended.
    pub async fn try_send(&self, request: RequestUnion) -> Option<()> {
        self.requests.send(pb::WatchRequest { request_union: Some(request) }).await.ok()
    }

    /// Waits without a timeout for the server to end the stream, and returns the status. Panics if a response comes
    /// first.
    pub async fn end(&mut self) -> Status {
        match self.try_next().await {
            Err(status) => status,
            Ok(response) => panic!("expected the stream to end with an error, got {response:?}"),
        }
    }

    /// Creates a watch and returns the `created` response.
    pub async fn create(&mut self, request: pb::WatchCreateRequest) -> pb::WatchResponse {
        self.send(RequestUnion::CreateRequest(request)).await;
        let response = self.next().await;
        assert!(response.created, "expected a `created` response, got {response:?}");
        response
    }

    /// Creates a watch that must be accepted, and returns its id.
    pub async fn add(&mut self, request: pb::WatchCreateRequest) -> i64 {
        let response = self.create(request).await;
        assert!(!response.canceled, "the watch was refused: {response:?}");
        response.watch_id
    }

    /// Sends a cancel request.
    pub async fn cancel(&self, watch_id: i64) {
        self.send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id })).await;
    }

    /// Sends a progress request.
    pub async fn request_progress(&self) {
        self.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})).await;
    }

    /// The next response. Panics if the stream ends or times out.
    pub async fn next(&mut self) -> pb::WatchResponse {
        match tokio::time::timeout(RESPONSE_TIMEOUT, self.try_next()).await {
            Ok(Ok(Some(response))) => response,
            Ok(other) => panic!("the watch stream ended: {other:?}"),
            Err(_) => panic!("the watch stream was silent for {RESPONSE_TIMEOUT:?}"),
        }
    }

    /// The next response, the end of the stream, or its error.
    pub async fn try_next(&mut self) -> Result<Option<pb::WatchResponse>, Status> {
        // Cancel-safe: the state changes only after the call has completed.
        if let Responses::Opening(call) = &mut self.responses {
            let response = call.await.map_err(|error| Status::internal(error.to_string()))?;
            self.responses = Responses::Failed;
            self.responses = Responses::Open(Box::new(response?.into_inner()));
        }
        match &mut self.responses {
            Responses::Open(responses) => responses.message().await,
            Responses::Opening(_) | Responses::Failed => Ok(None),
        }
    }

    /// The next response, if one arrives within `limit`.
    pub async fn next_within(&mut self, limit: Duration) -> Option<pb::WatchResponse> {
        match tokio::time::timeout(limit, self.try_next()).await {
            Ok(Ok(Some(response))) => Some(response),
            Ok(other) => panic!("the watch stream ended: {other:?}"),
            Err(_) => None,
        }
    }

    /// The next `count` events, from as many responses as needed.
    pub async fn events(&mut self, count: usize) -> Vec<Event> {
        let mut events = Vec::new();
        while events.len() < count {
            let response = self.next().await;
            assert!(!response.created && !response.canceled, "expected events, got {response:?}");
            events.extend(response.events);
        }
        assert_eq!(events.len(), count, "more events came than were due");
        events
    }

    /// Repeats a progress request until it gets a response. Returns its revision and the events that arrived meanwhile.
    pub async fn progress(&mut self) -> (i64, Vec<Event>) {
        let mut events = Vec::new();
        let mut asked = 0;
        loop {
            self.request_progress().await;
            asked += 1;
            assert!(asked < 200, "no response to {asked} progress requests");
            while let Some(response) = self.next_within(Duration::from_millis(100)).await {
                if response.watch_id == -1 && response.events.is_empty() {
                    return (response.header.expect("a progress response has a header").revision, events);
                }
                events.extend(response.events);
            }
        }
    }
}

/// Formats an event as `P key=value @revision` or `D key @revision`.
pub fn short(event: &Event) -> String {
    let Some(kv) = &event.kv else { return "no kv".to_owned() };
    let key = String::from_utf8_lossy(&kv.key);
    if event.r#type == 0 {
        format!("P {key}={} @{}", String::from_utf8_lossy(&kv.value), kv.mod_revision)
    } else {
        format!("D {key} @{}", kv.mod_revision)
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        if let Responses::Opening(call) = &self.responses {
            call.abort();
        }
    }
}

/// Formats each event with [`short`].
pub fn all_short(events: &[Event]) -> Vec<String> {
    events.iter().map(short).collect()
}
