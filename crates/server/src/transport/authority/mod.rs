//! Removes an invalid `:authority` from a request before `h2` sees it.
//!
//! etcd ignores `:authority`, and its clients depend on that. They send whole URLs, `#initially=[http://…]`, address
//! lists, socket paths or an empty value. `h2` resets such a stream and has no option to accept it. After this filter
//! the request arrives without an authority, which HTTP/2 allows. A valid authority is left as it is.
//!
//! This module finds the header blocks in the byte stream; [`hpack`] edits them. A block only ever shrinks, so it is
//! rewritten in place and keeps its frames, padding and priority.

mod hpack;
#[cfg(test)]
mod tests;

use super::frame_meter::{FrameHeader, HEADER_BYTES, PREFACE_BYTES};
use bytes::{Buf, BytesMut};
use hpack::BlockEditor;
use std::ops::Range;

const TYPE_HEADERS: u8 = 1;
const TYPE_CONTINUATION: u8 = 9;
const FLAG_END_HEADERS: u8 = 0x04;
const FLAG_PADDED: u8 = 0x08;
const FLAG_PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;

/// The default SETTINGS_MAX_FRAME_SIZE, which the server does not raise.
const PAYLOAD_BYTES_MAX: usize = 16 << 10;
/// Frames in one header block. It must not be below `h2`'s own limit, which is 7 for a `header_bytes_max` of 64 KiB.
const BLOCK_FRAMES_MAX: usize = 8;

/// Filters the bytes that a client sends, starting with the connection preface.
///
/// Buffers at most one incomplete header block (about 128 KiB) and one read.
pub(super) struct AuthorityFilter {
    frames: FrameFilter,
    /// Filtered bytes, followed by an incomplete frame header or header block. Usually empty.
    buffer: BytesMut,
    /// How many bytes at the start of `buffer` are filtered.
    ready: usize,
}

impl AuthorityFilter {
    pub(super) fn new() -> Self {
        let frames = FrameFilter { skip: PREFACE_BYTES, editor: Some(BlockEditor::default()) };
        Self { frames, buffer: BytesMut::new(), ready: 0 }
    }

    /// Filters one read in place and returns how many bytes at its start to pass on. Any other output comes from
    /// [`Self::pop`], which the caller drains before the next read.
    pub(super) fn push(&mut self, bytes: &mut [u8]) -> usize {
        if self.buffer.is_empty() {
            let Progress { consumed, produced } = self.frames.filter(bytes);
            self.buffer.extend_from_slice(&bytes[consumed..]);
            return produced;
        }
        self.buffer.extend_from_slice(bytes);
        let unfiltered = &mut self.buffer[self.ready..];
        let Progress { consumed, produced } = self.frames.filter(unfiltered);
        if produced < consumed {
            unfiltered.copy_within(consumed.., produced);
            self.buffer.truncate(self.buffer.len() - (consumed - produced));
        }
        self.ready += produced;
        0
    }

    /// Passes up to `bytes_max` buffered output bytes to `sink`. Returns false if there is no such output.
    pub(super) fn pop(&mut self, bytes_max: usize, sink: impl FnOnce(&[u8])) -> bool {
        if self.ready == 0 {
            return false;
        }
        let count = self.ready.min(bytes_max);
        sink(&self.buffer[..count]);
        self.buffer.advance(count);
        self.ready -= count;
        if self.buffer.is_empty() {
            // An idle connection should not keep the allocation.
            self.buffer = BytesMut::new();
        }
        true
    }
}

/// The first `consumed` input bytes were replaced by the first `produced` bytes of the same slice.
#[derive(Default)]
struct Progress {
    consumed: usize,
    produced: usize,
}

impl Progress {
    /// Moves the next `count` input bytes to the output.
    fn keep(&mut self, bytes: &mut [u8], count: usize) {
        if self.produced < self.consumed {
            bytes.copy_within(self.consumed..self.consumed + count, self.produced);
        }
        self.consumed += count;
        self.produced += count;
    }
}

struct FrameFilter {
    /// Bytes left of the preface, or of a frame that carries no headers.
    skip: usize,
    /// None after a connection error: all input then passes, so that `h2` finds the error and sends the GOAWAY.
    editor: Option<BlockEditor>,
}

impl FrameFilter {
    /// Consumes all of `bytes` except a trailing incomplete frame header or header block.
    /// Removes invalid `:authority` fields in place, and moves the output to the start of `bytes`. After a malformed
    /// block, the rest of the connection passes unchanged.
    fn filter(&mut self, bytes: &mut [u8]) -> Progress {
        let mut progress = Progress::default();
        while let Some(editor) = &mut self.editor {
            let skipped = self.skip.min(bytes.len() - progress.consumed);
            progress.keep(bytes, skipped);
            self.skip -= skipped;

            let rest = &mut bytes[progress.consumed..];
            let Some(header) = FrameHeader::parse(rest) else { return progress };
            if header.kind != TYPE_HEADERS {
                self.skip = HEADER_BYTES + header.payload_bytes;
                continue;
            }

            match filter_block(editor, rest) {
                Ok(Progress { consumed, produced }) => {
                    progress.keep(bytes, produced);
                    progress.consumed += consumed - produced;
                }
                Err(BlockError::Incomplete) => return progress,
                Err(BlockError::Malformed) => self.editor = None,
            }
        }

        let rest = bytes.len() - progress.consumed;
        progress.keep(bytes, rest);
        progress
    }
}

enum BlockError {
    Incomplete,
    /// A connection error in terms of RFC 9113.
    Malformed,
}

/// Where a HEADERS or CONTINUATION frame lies in the input.
#[derive(Default)]
struct BlockFrame {
    start: usize,
    /// The frame's part of the header block, without padding and priority.
    fragment: Range<usize>,
    end: usize,
}

/// Filters the header block whose HEADERS frame starts `bytes`. On error, `bytes` is unchanged.
fn filter_block(editor: &mut BlockEditor, bytes: &mut [u8]) -> Result<Progress, BlockError> {
    let mut frames: [BlockFrame; BLOCK_FRAMES_MAX] = Default::default();
    let frames = locate_frames(bytes, &mut frames)?;
    let consumed = frames.last().map_or(0, |frame| frame.end);
    let edited = match frames {
        [frame] => editor.edit(&bytes[frame.fragment.clone()]),
        _ => editor.edit(&frames.iter().map(|frame| &bytes[frame.fragment.clone()]).collect::<Vec<_>>().concat()),
    };
    let produced = match edited.map_err(|hpack::Malformed| BlockError::Malformed)? {
        Some(block) => replace_block(bytes, frames, &block),
        None => consumed,
    };
    Ok(Progress { consumed, produced })
}

/// Finds the frames of the header block at the start of `bytes`. A block with more frames than `frames` holds is
/// malformed.
fn locate_frames<'a>(bytes: &[u8], frames: &'a mut [BlockFrame]) -> Result<&'a [BlockFrame], BlockError> {
    let mut start = 0;
    for index in 0..frames.len() {
        let header = FrameHeader::parse(&bytes[start..]).ok_or(BlockError::Incomplete)?;
        if header.payload_bytes > PAYLOAD_BYTES_MAX || (index > 0 && header.kind != TYPE_CONTINUATION) {
            return Err(BlockError::Malformed);
        }

        let payload_start = start + HEADER_BYTES;
        let end = payload_start + header.payload_bytes;
        let payload = bytes.get(payload_start..end).ok_or(BlockError::Incomplete)?;

        let mut prefix = 0;
        let mut padding = 0;
        if index == 0 && header.flags & FLAG_PADDED != 0 {
            prefix += 1;
            padding = usize::from(*payload.first().ok_or(BlockError::Malformed)?);
        }
        if index == 0 && header.flags & FLAG_PRIORITY != 0 {
            prefix += PRIORITY_BYTES;
        }
        if prefix + padding > payload.len() {
            return Err(BlockError::Malformed);
        }

        frames[index] = BlockFrame { start, fragment: payload_start + prefix..end - padding, end };
        if header.flags & FLAG_END_HEADERS != 0 {
            return Ok(&frames[..=index]);
        }
        start = end;
    }
    Err(BlockError::Malformed)
}

/// Spreads `block` over `frames`, none of which grows, and returns their new total length.
fn replace_block(bytes: &mut [u8], frames: &[BlockFrame], mut block: &[u8]) -> usize {
    let mut end = 0;
    for frame in frames {
        let fragment;
        (fragment, block) = block.split_at(block.len().min(frame.fragment.len()));
        let start = end;
        bytes.copy_within(frame.start..frame.fragment.start, start);
        end += frame.fragment.start - frame.start;
        bytes[end..end + fragment.len()].copy_from_slice(fragment);
        end += fragment.len();
        bytes.copy_within(frame.fragment.end..frame.end, end);
        end += frame.end - frame.fragment.end;
        let payload_bytes = (end - start - HEADER_BYTES) as u32;
        bytes[start..start + 3].copy_from_slice(&payload_bytes.to_be_bytes()[1..]);
    }
    assert!(block.is_empty(), "an edited header block grew");
    end
}
