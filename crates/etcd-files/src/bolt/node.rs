//! One node of a bbolt tree, which fills one or more consecutive pages. Numbers are little-endian.
//!
//! ```text
//! node            | 8 page id | 2 flags | 2 count | 4 further pages | elements | keys and values | padding |
//! leaf element    | 4 flags | 4 offset of the key from this element | 4 key bytes | 4 value bytes |
//! branch element  | 4 offset of the key from this element | 4 key bytes | 8 page id of the child |
//! ```

use std::io::{self, Write};

pub(super) const PAGE_BYTES: usize = 4096;
pub(super) const HEADER_BYTES: usize = 16;
pub(super) const ELEMENT_BYTES: usize = 16;
pub(super) const BRANCH_PAGE: u16 = 0x01;
pub(super) const LEAF_PAGE: u16 = 0x02;
pub(super) const BUCKET_ELEMENT: u32 = 0x01;

pub(super) fn page_header(id: u64, flags: u16, count: u16, further_pages: u32) -> Vec<u8> {
    [&id.to_le_bytes()[..], &flags.to_le_bytes(), &count.to_le_bytes(), &further_pages.to_le_bytes()].concat()
}

/// The pages of a node whose elements, keys and values take `content_bytes`.
pub(super) fn pages_for(content_bytes: usize) -> u64 {
    (HEADER_BYTES + content_bytes).div_ceil(PAGE_BYTES) as u64
}

enum Target {
    Value { flags: u32, bytes: u32 },
    Child(u64),
}

struct Element {
    /// Of the key in [`Node::data`].
    offset: usize,
    key_bytes: u32,
    target: Target,
}

/// A leaf or a branch that is being filled, in key order.
#[derive(Default)]
pub(super) struct Node {
    elements: Vec<Element>,
    data: Vec<u8>,
}

impl Node {
    pub(super) fn len(&self) -> usize {
        self.elements.len()
    }

    pub(super) fn push_value(&mut self, key: &[u8], value: &[&[u8]]) {
        let bytes = value.iter().map(|piece| piece.len() as u32).sum();
        self.push(key, value, Target::Value { flags: 0, bytes });
    }

    pub(super) fn push_bucket(&mut self, name: &[u8], root: u64) {
        let root_and_sequence = [root.to_le_bytes(), [0; 8]].concat();
        self.push(name, &[&root_and_sequence], Target::Value { flags: BUCKET_ELEMENT, bytes: 16 });
    }

    pub(super) fn push_child(&mut self, first_key: &[u8], page: u64) {
        self.push(first_key, &[], Target::Child(page));
    }

    fn push(&mut self, key: &[u8], value: &[&[u8]], target: Target) {
        self.elements.push(Element { offset: self.data.len(), key_bytes: key.len() as u32, target });
        self.data.extend_from_slice(key);
        for piece in value {
            self.data.extend_from_slice(piece);
        }
    }

    /// Writes the node as page `id` and empties it. Returns the number of pages.
    pub(super) fn write(&mut self, id: u64, out: &mut dyn Write) -> io::Result<u64> {
        let count = self.elements.len();
        let pages = pages_for(count * ELEMENT_BYTES + self.data.len());
        let is_branch = matches!(self.elements.first(), Some(Element { target: Target::Child(_), .. }));
        let mut head = page_header(id, if is_branch { BRANCH_PAGE } else { LEAF_PAGE }, count as u16, pages as u32 - 1);
        for (at, Element { offset, key_bytes, target }) in self.elements.drain(..).enumerate() {
            let offset = ((count - at) * ELEMENT_BYTES + offset) as u32;
            let words = match target {
                Target::Value { flags, bytes } => [flags, offset, key_bytes, bytes],
                Target::Child(page) => [offset, key_bytes, page as u32, (page >> 32) as u32],
            };
            head.extend(words.into_iter().flat_map(u32::to_le_bytes));
        }
        out.write_all(&head)?;
        out.write_all(&self.data)?;
        out.write_all(&[0; PAGE_BYTES][..pages as usize * PAGE_BYTES - head.len() - self.data.len()])?;
        self.data.clear();
        Ok(pages)
    }
}
