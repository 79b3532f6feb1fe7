//! Reads the messages of one stream from its HTTP/2 DATA frames.

use crate::error::Lost;
use bytes::Bytes;
use futures::future::poll_fn;
use h2::RecvStream;
use netsy_net::framing::{BadPrefix, Framing};
use prost::Message;
use std::task::{Context, Poll, ready};

/// The receiving half of a stream. The flow-control window opens only as messages are read, so a slow reader applies
/// backpressure.
pub(crate) struct Inbox {
    body: RecvStream,
    framing: Framing,
}

impl Inbox {
    pub(crate) fn new(body: RecvStream, message_bytes_max: usize) -> Self {
        Self { body, framing: Framing::new(message_bytes_max) }
    }

    /// Decodes the next message, or returns `None` at the end of the stream. Cancel-safe.
    pub(crate) async fn next<M: Message + Default>(&mut self) -> Result<Option<M>, Lost> {
        let Some(bytes) = poll_fn(|cx| self.poll_next(cx)).await? else { return Ok(None) };
        M::decode(bytes).map(Some).map_err(|e| Lost::Malformed(e.to_string()))
    }

    /// The number of buffered bytes of a partial message.
    pub(crate) fn partial_bytes(&self) -> usize {
        self.framing.partial_bytes()
    }

    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Lost>> {
        loop {
            if let Some(message) = self.framing.take::<Lost>(|_| Ok(()))? {
                return Poll::Ready(Ok(Some(message.bytes)));
            }
            match ready!(self.body.poll_data(cx)) {
                Some(Ok(data)) => {
                    if let Err(error) = self.body.flow_control().release_capacity(data.len()) {
                        return Poll::Ready(Err(Lost::Broken(error.to_string())));
                    }
                    self.framing.put(data);
                }
                // An HTTP/2 server resets with NO_ERROR when it finishes before the client.
                Some(Err(error))
                    if error.reason() == Some(h2::Reason::NO_ERROR) && self.framing.is_between_messages() =>
                {
                    return Poll::Ready(Ok(None));
                }
                Some(Err(error)) => return Poll::Ready(Err(Lost::Broken(error.to_string()))),
                None if self.framing.is_between_messages() => return Poll::Ready(Ok(None)),
                None => return Poll::Ready(Err(Lost::Malformed("a stream ended inside a message".to_owned()))),
            }
        }
    }
}

impl From<BadPrefix> for Lost {
    fn from(bad: BadPrefix) -> Self {
        Self::Malformed(match bad {
            BadPrefix::Flag(flag) => format!("a message with flag {flag}: compression is not supported"),
            BadPrefix::TooLong { length, max } => {
                format!("a message of {length} bytes exceeds the limit of {max}")
            }
        })
    }
}
