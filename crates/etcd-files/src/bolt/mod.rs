//! bbolt files (format version 2): [`BoltFile`] reads one, and [`FilePlan`] writes one front to back, without seeking.
//!
//! ```text
//! | meta | meta | empty freelist | root bucket | bucket 1: leaves, then branches level by level | bucket 2 … |
//! ```
//!
//! The first pages name the last ones, so each bucket is first planned from the sizes of its items. The available bbolt
//! libraries insert into a mapped file, which would need a second copy of the data on disk.

mod node;
mod read;
mod tree;

pub(crate) use read::{BoltFile, Storage, damaged};
pub(crate) use tree::{TreePlan, TreeWriter};

use netsy_api::hash::fnv1a;
use node::{Node, PAGE_BYTES, page_header};
use std::io::{self, Write};

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;
const META_PAGE: u16 = 0x04;
const FREELIST_PAGE: u16 = 0x10;
const FREELIST_ID: u64 = 2;
const ROOT_ID: u64 = 3;

/// The layout of a file.
pub(crate) struct FilePlan {
    /// Sorted by name, each with its first page.
    buckets: Vec<(&'static str, u64, TreePlan)>,
    pages: u64,
}

impl FilePlan {
    /// `buckets` must be sorted by name, and few enough for one page.
    pub(crate) fn new(buckets: impl IntoIterator<Item = (&'static str, TreePlan)>) -> Self {
        let mut pages = ROOT_ID + 1;
        let place = |(name, plan): (_, TreePlan)| {
            let first = pages;
            pages += plan.pages();
            (name, first, plan)
        };
        Self { buckets: buckets.into_iter().map(place).collect(), pages }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }

    /// Writes the file. `fill` must add the items that the named bucket was planned with.
    pub(crate) fn write(
        &self,
        out: &mut dyn Write,
        mut fill: impl FnMut(&str, &mut TreeWriter<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        for mut page in [self.meta(0), self.meta(1), page_header(FREELIST_ID, FREELIST_PAGE, 0, 0)] {
            page.resize(PAGE_BYTES, 0);
            out.write_all(&page)?;
        }
        let mut root = Node::default();
        for (name, first, plan) in &self.buckets {
            root.push_bucket(name.as_bytes(), plan.root(*first));
        }
        if root.write(ROOT_ID, out)? != 1 {
            return Err(io::Error::other("the names of the buckets do not fit into one page"));
        }
        for (name, first, plan) in &self.buckets {
            let mut writer = TreeWriter::new(plan, *first, out);
            fill(name, &mut writer)?;
            writer.finish()?;
        }
        Ok(())
    }

    /// bbolt keeps the meta page of transaction `id` in page `id % 2`.
    fn meta(&self, id: u64) -> Vec<u8> {
        let mut meta: Vec<u8> = [MAGIC, VERSION, PAGE_BYTES as u32, 0].into_iter().flat_map(u32::to_le_bytes).collect();
        meta.extend([ROOT_ID, 0, FREELIST_ID, self.pages, id].into_iter().flat_map(u64::to_le_bytes));
        [&page_header(id, META_PAGE, 0, 0)[..], &meta, &fnv1a(&meta).to_le_bytes()].concat()
    }
}
