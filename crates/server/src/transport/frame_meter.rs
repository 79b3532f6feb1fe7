//! Follows the HTTP/2 frames in a byte stream without buffering them. `h2` acknowledges pings and resets malformed
//! streams without telling its caller, so the bytes on the wire are the only place to see either.

/// Length of the client connection preface.
pub(super) const PREFACE_BYTES: usize = 24;
/// Length of a frame header.
pub(super) const HEADER_BYTES: usize = 9;
const TYPE_DATA: u8 = 0;
const TYPE_HEADERS: u8 = 1;
pub(super) const TYPE_RST_STREAM: u8 = 3;
pub(super) const TYPE_GOAWAY: u8 = 7;
const TYPE_PING: u8 = 6;
const FLAG_ACK: u8 = 1;
/// Enough for a GOAWAY's error code and the debug data that `h2` sends.
const CAPTURED_BYTES_MAX: usize = 48;

/// A frame header (RFC 9113, section 4.1) without the stream identifier.
#[derive(Clone, Copy)]
pub(super) struct FrameHeader {
    pub(super) payload_bytes: usize,
    pub(super) kind: u8,
    pub(super) flags: u8,
}

impl FrameHeader {
    /// Parses the start of `bytes`. Returns None if the header is incomplete.
    pub(super) fn parse(bytes: &[u8]) -> Option<Self> {
        let &[a, b, c, kind, flags, ..] = bytes.first_chunk::<HEADER_BYTES>()?;
        Some(Self { payload_bytes: u32::from_be_bytes([0, a, b, c]) as usize, kind, flags })
    }

    fn captured_bytes(self) -> usize {
        if matches!(self.kind, TYPE_RST_STREAM | TYPE_GOAWAY) { self.payload_bytes.min(CAPTURED_BYTES_MAX) } else { 0 }
    }
}

/// Finds the frames in a byte stream that may be split anywhere.
pub(super) struct FrameScanner {
    /// Bytes left of the preface or of a payload.
    skip: usize,
    /// The start of the current frame.
    frame: [u8; HEADER_BYTES + CAPTURED_BYTES_MAX],
    filled: usize,
}

impl FrameScanner {
    /// The first frame follows `preface_bytes` other bytes.
    pub(super) fn new(preface_bytes: usize) -> Self {
        Self { skip: preface_bytes, frame: [0; HEADER_BYTES + CAPTURED_BYTES_MAX], filled: 0 }
    }

    /// Calls `on_frame` with each frame's header and, for RST_STREAM and GOAWAY only, the start of its payload.
    pub(super) fn scan(&mut self, mut bytes: &[u8], mut on_frame: impl FnMut(FrameHeader, &[u8])) {
        loop {
            let header = FrameHeader::parse(&self.frame[..self.filled]);
            let wanted = HEADER_BYTES + header.map_or(0, FrameHeader::captured_bytes);
            if let Some(header) = header
                && self.filled == wanted
            {
                on_frame(header, &self.frame[HEADER_BYTES..wanted]);
                self.skip = HEADER_BYTES + header.payload_bytes - wanted;
                self.filled = 0;
                continue;
            }
            let skipped = self.skip.min(bytes.len());
            self.skip -= skipped;
            bytes = &bytes[skipped..];
            if bytes.is_empty() {
                return;
            }
            let count = (wanted - self.filled).min(bytes.len());
            self.frame[self.filled..self.filled + count].copy_from_slice(&bytes[..count]);
            self.filled += count;
            bytes = &bytes[count..];
        }
    }
}

/// Pings from a client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Pings {
    pub(crate) count: u32,
    /// Whether a DATA or HEADERS frame was written between one of them and the ping before it.
    pub(crate) follow_data: bool,
}

/// Counts the pings that a client sends, and notes whether they follow data.
///
/// grpc-go clients ping once per round trip while data arrives. `h2` can queue data for many round trips, so a frame
/// counts when it is written, not when it is queued.
pub(crate) struct FrameMeter {
    received: FrameScanner,
    sent: FrameScanner,
    /// Whether a DATA or HEADERS frame was written since the last ping.
    has_sent: bool,
    pings: Pings,
}

impl FrameMeter {
    pub(crate) fn new() -> Self {
        Self {
            received: FrameScanner::new(PREFACE_BYTES),
            sent: FrameScanner::new(0),
            has_sent: false,
            pings: Pings::default(),
        }
    }

    /// Scans the next bytes from the client.
    pub(crate) fn observe(&mut self, bytes: &[u8]) {
        self.received.scan(bytes, |header, _| {
            if header.kind == TYPE_PING && header.flags & FLAG_ACK == 0 {
                self.pings.count = self.pings.count.saturating_add(1);
                self.pings.follow_data |= std::mem::take(&mut self.has_sent);
            }
        });
    }

    /// Scans the next bytes to the client.
    pub(crate) fn observe_sent(&mut self, bytes: &[u8]) {
        self.sent.scan(bytes, |header, _| self.has_sent |= matches!(header.kind, TYPE_DATA | TYPE_HEADERS));
    }

    /// The pings since the last call.
    pub(crate) fn take_pings(&mut self) -> Pings {
        std::mem::take(&mut self.pings)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, flags: u8, payload: usize) -> Vec<u8> {
        let mut bytes = vec![0, (payload >> 8) as u8, payload as u8, kind, flags, 0, 0, 0, 0];
        bytes.extend(std::iter::repeat_n(6u8, payload));
        bytes
    }

    #[test]
    fn counts_pings_wherever_the_stream_is_cut() {
        let mut stream = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        stream.extend(frame(4, 0, 12));
        stream.extend(frame(6, 0, 8));
        stream.extend(frame(0, 1, 1000));
        stream.extend(frame(6, 1, 8));
        stream.extend(frame(6, 0, 8));
        for cut in [1, 2, 3, 7, 9, 10, 64, stream.len()] {
            let mut meter = FrameMeter::new();
            for part in stream.chunks(cut) {
                meter.observe(part);
            }
            assert_eq!(meter.take_pings().count, 2, "cut into {cut}");
            assert_eq!(meter.take_pings().count, 0);
        }
    }

    #[test]
    fn only_data_and_headers_excuse_the_next_ping() {
        let mut meter = FrameMeter::new();
        meter.observe(&[0; PREFACE_BYTES]);
        for (sent, follow_data) in [(TYPE_DATA, true), (TYPE_PING, false), (TYPE_HEADERS, true), (TYPE_GOAWAY, false)] {
            meter.observe_sent(&frame(sent, 0, 8));
            meter.observe(&frame(TYPE_PING, 0, 8));
            assert_eq!(meter.take_pings(), Pings { count: 1, follow_data }, "after a frame of type {sent}");
        }
    }
}
