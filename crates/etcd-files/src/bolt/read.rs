//! Iterates over the top-level buckets of a bbolt file that may be damaged in any way.
//!
//! It holds one node per tree level in memory. The available bbolt libraries map the file and trust its offsets.

use super::node::{BRANCH_PAGE, BUCKET_ELEMENT, ELEMENT_BYTES, HEADER_BYTES, LEAF_PAGE};
use super::{MAGIC, VERSION};
use bytes::Bytes;
use netsy_api::hash::fnv1a;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

/// Magic, version, page size, flags, root, sequence, freelist, page count and transaction, before the checksum.
const META_BYTES: usize = 56;
/// bbolt uses the page size of the system that created the file.
const PAGE_SIZES: [u64; 7] = [1 << 10, 1 << 11, 1 << 12, 1 << 13, 1 << 14, 1 << 15, 1 << 16];
/// A bucket's root page and sequence. With root 0, its only leaf follows.
const BUCKET_HEADER_BYTES: usize = 16;
const DEPTH_MAX: usize = 64;

/// Where a file's bytes are.
pub(crate) trait Storage {
    fn read_at(&self, offset: u64, bytes: usize) -> io::Result<Bytes>;
}

impl Storage for File {
    fn read_at(&self, offset: u64, bytes: usize) -> io::Result<Bytes> {
        let mut buffer = vec![0; bytes];
        self.read_exact_at(&mut buffer, offset).map(|()| buffer.into())
    }
}

pub(crate) fn damaged(reason: impl std::fmt::Display) -> io::Error {
    io::Error::other(format!("it is damaged: {reason}"))
}

#[derive(Clone, Copy)]
struct Meta {
    page_bytes: u64,
    root: u64,
    pages: u64,
    transaction: u64,
}

pub(crate) struct BoltFile<S> {
    storage: S,
    meta: Meta,
}

/// Gets a leaf element's flags, key and value.
type Visitor<'a> = dyn FnMut(u32, Bytes, Bytes) -> io::Result<()> + 'a;

impl<S: Storage> BoltFile<S> {
    pub(crate) fn open(storage: S, size: u64) -> io::Result<Self> {
        let mut metas = vec![];
        for offset in [0].into_iter().chain(PAGE_SIZES) {
            let bytes = HEADER_BYTES + META_BYTES + 8;
            if offset + bytes as u64 <= size {
                let meta = parse_meta(&storage.read_at(offset, bytes)?[HEADER_BYTES..]);
                metas.extend(meta.filter(|meta| offset == 0 || offset == meta.page_bytes));
            }
        }
        let Some(meta) = metas.into_iter().max_by_key(|meta| meta.transaction) else {
            return Err(io::Error::other("it is not an etcd snapshot: take one with `etcdctl snapshot save`"));
        };
        let needed = meta.pages.saturating_mul(meta.page_bytes);
        if needed > size {
            return Err(io::Error::other(format!("it is truncated: it has {size} of at least {needed} bytes")));
        }
        Ok(Self { storage, meta })
    }

    pub(crate) fn storage(&self) -> &S {
        &self.storage
    }

    /// The header of a top-level bucket.
    pub(crate) fn bucket(&self, name: &str) -> io::Result<Option<Bytes>> {
        let mut found = None;
        let mut pages_left = self.meta.pages;
        let root = self.node(self.meta.root, &mut pages_left)?;
        self.walk(&root, 0, &mut pages_left, &mut |flags, key, value| {
            if flags & BUCKET_ELEMENT != 0 && key == name {
                found = Some(value);
            }
            Ok(())
        })?;
        Ok(found)
    }

    /// Visits a bucket's keys and values in their stored order. A missing bucket is empty.
    pub(crate) fn for_each(&self, name: &str, visit: &mut dyn FnMut(Bytes, Bytes) -> io::Result<()>) -> io::Result<()> {
        let Some(header) = self.bucket(name)? else { return Ok(()) };
        let mut pages_left = self.meta.pages;
        let root = match number::<8>(&header, 0)? {
            0 => slice(&header, BUCKET_HEADER_BYTES, header.len().saturating_sub(BUCKET_HEADER_BYTES))?,
            page => self.node(page, &mut pages_left)?,
        };
        self.walk(&root, 0, &mut pages_left, &mut |flags, key, value| match flags & BUCKET_ELEMENT {
            0 => visit(key, value),
            _ => Err(damaged(format!("bucket {name} has a nested bucket"))),
        })
    }

    /// `pages_left` stops a walk through pages that refer to each other.
    fn node(&self, page: u64, pages_left: &mut u64) -> io::Result<Bytes> {
        let Meta { page_bytes, pages, .. } = self.meta;
        if !(2..pages).contains(&page) {
            return Err(damaged(format!("it refers to page {page} of {pages}")));
        }
        let first = self.storage.read_at(page * page_bytes, page_bytes as usize)?;
        let length = number::<4>(&first, 12)? + 1;
        if number::<8>(&first, 0)? != page || length > pages - page {
            return Err(damaged(format!("page {page} has an invalid header")));
        }
        *pages_left = pages_left.checked_sub(length).ok_or_else(|| damaged(format!("page {page} is used twice")))?;
        // The header's page count and the elements' lengths must agree before either decides what is allocated.
        let read = |bytes: u64| match bytes {
            _ if bytes > length * page_bytes => Err(outside()),
            _ if bytes <= page_bytes => Ok(first.clone()),
            _ => self.storage.read_at(page * page_bytes, usize::try_from(bytes).map_err(damaged)?),
        };
        let elements = read(HEADER_BYTES as u64 + number::<2>(&first, 10)? * ELEMENT_BYTES as u64)?;
        if number::<2>(&first, 8)? as u16 == LEAF_PAGE { read(leaf_bytes(&elements)?) } else { Ok(elements) }
    }

    fn walk(&self, node: &Bytes, depth: usize, pages_left: &mut u64, visit: &mut Visitor<'_>) -> io::Result<()> {
        let kind = number::<2>(node, 8)? as u16;
        let count = number::<2>(node, 10)? as usize;
        if !matches!(kind, LEAF_PAGE | BRANCH_PAGE) || depth > DEPTH_MAX {
            return Err(damaged(format!("page {} is no node of a tree", number::<8>(node, 0)?)));
        }
        for element in (0..count).map(|at| HEADER_BYTES + at * ELEMENT_BYTES) {
            if kind == BRANCH_PAGE {
                let child = self.node(number::<8>(node, element + 8)?, pages_left)?;
                self.walk(&child, depth + 1, pages_left, visit)?;
                continue;
            }
            let word = |at: usize| number::<4>(node, element + 4 * at).map(|word| word as usize);
            let start = element.saturating_add(word(1)?);
            let key_bytes = word(2)?;
            let key = slice(node, start, key_bytes)?;
            let value = slice(node, start.saturating_add(key_bytes), word(3)?)?;
            visit(word(0)? as u32, key, value)?;
        }
        Ok(())
    }
}

/// Where a leaf's last value ends. bbolt stores keys and values in the order of their elements, without overlap.
fn leaf_bytes(leaf: &[u8]) -> io::Result<u64> {
    let count = number::<2>(leaf, 10)? as usize;
    let mut end = (HEADER_BYTES + count * ELEMENT_BYTES) as u64;
    for element in (0..count).map(|at| HEADER_BYTES + at * ELEMENT_BYTES) {
        let word = |at: usize| number::<4>(leaf, element + 4 * at);
        let start = element as u64 + word(1)?;
        if start < end {
            return Err(damaged("two elements of a page overlap"));
        }
        end = start + word(2)? + word(3)?;
    }
    Ok(end)
}

fn parse_meta(bytes: &[u8]) -> Option<Meta> {
    let word = |at| number::<4>(bytes, at).ok();
    let long = |at| number::<8>(bytes, at).ok();
    let meta = Meta { page_bytes: word(8)?, root: long(16)?, pages: long(40)?, transaction: long(48)? };
    let is_valid = (word(0)?, word(4)?) == (MAGIC.into(), VERSION.into())
        && long(META_BYTES)? == fnv1a(&bytes[..META_BYTES])
        && PAGE_SIZES.contains(&meta.page_bytes);
    is_valid.then_some(meta)
}

fn outside() -> io::Error {
    damaged("an element lies outside its page")
}

/// A little-endian number of `N` bytes.
fn number<const N: usize>(bytes: &[u8], at: usize) -> io::Result<u64> {
    let mut number = [0; 8];
    number[..N].copy_from_slice(bytes.get(at..at + N).ok_or_else(outside)?);
    Ok(u64::from_le_bytes(number))
}

fn slice(bytes: &Bytes, start: usize, length: usize) -> io::Result<Bytes> {
    let end = start.checked_add(length).filter(|end| *end <= bytes.len()).ok_or_else(outside)?;
    Ok(bytes.slice(start..end))
}
