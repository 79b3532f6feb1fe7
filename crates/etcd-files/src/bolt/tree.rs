//! Plans and writes the B+ tree of one bucket from items in key order.

use super::node::{ELEMENT_BYTES, HEADER_BYTES, Node, pages_for};
use std::io::{self, Write};

/// Leaves span several pages, so that values of about a page do not leave half of the file empty. bbolt splits a leaf when
/// it first changes it.
const LEAF_BYTES: usize = (32 << 10) - HEADER_BYTES;
/// The children of a branch; with revisions as keys it fits into one page.
const FAN_OUT: usize = 100;
/// bbolt's limit.
const KEY_BYTES_MAX: usize = 32 << 10;

#[derive(Default)]
struct Planned {
    first_key: Box<[u8]>,
    elements: usize,
    content_bytes: usize,
}

/// The nodes of a tree. It takes about 60 bytes per leaf.
pub(crate) struct TreePlan {
    /// The leaves first, the root last.
    levels: Vec<Vec<Planned>>,
}

impl TreePlan {
    /// `items` reports the key and the value's size of each item, in key order.
    pub(crate) fn new(
        items: impl FnOnce(&mut dyn FnMut(&[u8], usize) -> io::Result<()>) -> io::Result<()>,
    ) -> io::Result<Self> {
        let mut leaves: Vec<Planned> = vec![];
        items(&mut |key, value_bytes| {
            if key.len() > KEY_BYTES_MAX {
                return Err(io::Error::other(format!(
                    "a name has {} bytes, and etcd stores at most {KEY_BYTES_MAX}",
                    key.len()
                )));
            }

            let bytes = ELEMENT_BYTES + key.len() + value_bytes;
            match leaves.last_mut().filter(|leaf| leaf.content_bytes + bytes <= LEAF_BYTES) {
                Some(leaf) => {
                    leaf.elements += 1;
                    leaf.content_bytes += bytes;
                }
                None => leaves.push(Planned { first_key: key.into(), elements: 1, content_bytes: bytes }),
            }
            Ok(())
        })?;

        // An empty tree has one empty leaf.
        leaves.resize_with(leaves.len().max(1), Planned::default);
        let mut levels = vec![leaves];
        while let Some(children) = levels.last().filter(|level| level.len() > 1) {
            levels.push(parents_of(children));
        }
        Ok(Self { levels })
    }

    pub(super) fn pages(&self) -> u64 {
        self.levels.iter().flatten().map(|node| pages_for(node.content_bytes)).sum()
    }

    /// The root's page, if the tree starts at page `first`.
    pub(super) fn root(&self, first: u64) -> u64 {
        let root = self.levels.iter().flatten().next_back();
        first + self.pages() - root.map_or(0, |root| pages_for(root.content_bytes))
    }
}

/// Spreads the children evenly, because bbolt panics when it rebalances under a branch with only one.
fn parents_of(children: &[Planned]) -> Vec<Planned> {
    let count = children.len().div_ceil(FAN_OUT);
    let parent = |number: usize| {
        let own = &children[number * children.len() / count..(number + 1) * children.len() / count];
        let content_bytes = own.iter().map(|child| ELEMENT_BYTES + child.first_key.len()).sum();
        Planned { first_key: own[0].first_key.clone(), elements: own.len(), content_bytes }
    };
    (0..count).map(parent).collect()
}

/// Writes a planned tree.
pub(crate) struct TreeWriter<'a> {
    plan: &'a TreePlan,
    out: &'a mut dyn Write,
    first: u64,
    next_page: u64,
    leaves_written: usize,
    node: Node,
}

impl<'a> TreeWriter<'a> {
    pub(super) fn new(plan: &'a TreePlan, first: u64, out: &'a mut dyn Write) -> Self {
        Self { plan, out, first, next_page: first, leaves_written: 0, node: Node::default() }
    }

    /// Adds the next item, whose value is in pieces. Fails if it differs from the plan.
    pub(crate) fn push(&mut self, key: &[u8], value: &[&[u8]]) -> io::Result<()> {
        let leaf = self.plan.levels[0].get(self.leaves_written);
        let leaf = leaf.filter(|leaf| self.node.len() > 0 || *leaf.first_key == *key).ok_or_else(changed)?;
        self.node.push_value(key, value);
        if self.node.len() == leaf.elements {
            self.leaves_written += 1;
            self.write_node(leaf)?;
        }
        Ok(())
    }

    /// Writes the branches.
    pub(super) fn finish(mut self) -> io::Result<()> {
        let levels = &self.plan.levels;
        match &levels[0][self.leaves_written..] {
            [] => {}
            [empty] if empty.elements == 0 => self.write_node(empty)?,
            _ => return Err(changed()),
        }
        // Nodes are written in the order in which their parents name them.
        let mut children = levels.iter().flatten();
        let mut child_page = self.first;
        for branch in levels[1..].iter().flatten() {
            for child in children.by_ref().take(branch.elements) {
                self.node.push_child(&child.first_key, child_page);
                child_page += pages_for(child.content_bytes);
            }
            self.write_node(branch)?;
        }
        Ok(())
    }

    fn write_node(&mut self, planned: &Planned) -> io::Result<()> {
        let pages = self.node.write(self.next_page, self.out)?;
        self.next_page += pages;
        if pages == pages_for(planned.content_bytes) { Ok(()) } else { Err(changed()) }
    }
}

fn changed() -> io::Error {
    io::Error::other("the data changed while it was copied: try again")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(items: u32, value_bytes: usize) -> TreePlan {
        TreePlan::new(|add| (0..items).try_for_each(|key| add(&key.to_be_bytes(), value_bytes))).expect("a plan")
    }

    #[test]
    fn every_branch_has_at_least_two_children() {
        for leaves in [2, 100, 101, 201, 10_001] {
            let plan = plan(leaves, LEAF_BYTES);
            assert!(
                plan.levels[1..].iter().flatten().all(|branch| (2..=FAN_OUT).contains(&branch.elements)),
                "{leaves}"
            );
            assert_eq!(plan.levels.last().map(Vec::len), Some(1));
        }
    }

    #[test]
    fn items_that_differ_from_the_plan_are_an_error() {
        let plan = plan(3, 20_000);
        let write = |keys: &[u32], value_bytes| {
            let mut out = vec![];
            let mut writer = TreeWriter::new(&plan, 4, &mut out);
            keys.iter().try_for_each(|key| writer.push(&key.to_be_bytes(), &[&vec![0; value_bytes]]))?;
            writer.finish().map(|()| out.len() as u64)
        };
        assert_eq!(write(&[0, 1, 2], 20_000).expect("as planned"), plan.pages() * 4096);
        for (keys, value_bytes) in
            [(&[0, 1][..], 20_000), (&[0, 1, 2, 3], 20_000), (&[0, 2, 3], 20_000), (&[0, 1, 2], 100)]
        {
            assert!(write(keys, value_bytes).is_err(), "{keys:?}");
        }
    }
}
