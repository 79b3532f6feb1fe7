//! Returns the memory of the cached values that nobody uses, in short steps.
//!
//! Evicting them is not enough. The index's leaves were allocated between the values, so each would keep one of the
//! allocator's pages resident. Allocating the leaves again packs them into few pages.

use crate::key_index::Version;
use crate::store::Store;

/// Where a sweep continues. The default is its start.
#[derive(Clone, Copy, Debug)]
pub struct CacheSweep(Stage);

#[derive(Clone, Copy, Debug)]
enum Stage {
    Evicting { next_slot: usize, freed_bytes: usize },
    Repacking { next_branch: usize },
}

impl Default for CacheSweep {
    fn default() -> Self {
        Self(Stage::Evicting { next_slot: 0, freed_bytes: 0 })
    }
}

impl Store {
    /// Takes one step of a sweep that evicts the cached values that nobody has used since the previous sweep. Returns
    /// `None` when the sweep is complete.
    pub fn evict_unused_values(&mut self, CacheSweep(stage): CacheSweep) -> Option<CacheSweep> {
        let next = match stage {
            Stage::Evicting { next_slot, freed_bytes } => self.evict_from(next_slot, freed_bytes),
            Stage::Repacking { next_branch } => {
                self.index.repack_branch(next_branch).then_some(Stage::Repacking { next_branch: next_branch + 1 })
            }
        };
        next.map(CacheSweep)
    }

    fn evict_from(&mut self, first_slot: usize, freed_earlier: usize) -> Option<Stage> {
        let bytes_before = self.cache.bytes();
        let next_slot = self.cache.evict_unused(first_slot);
        let freed_bytes = freed_earlier + bytes_before - self.cache.bytes();
        if let Some(next_slot) = next_slot {
            return Some(Stage::Evicting { next_slot, freed_bytes });
        }

        // So the copying never exceeds what the sweep has freed.
        let is_worth_repacking = freed_bytes > self.index.len() * size_of::<Version>();
        is_worth_repacking.then_some(Stage::Repacking { next_branch: 0 })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::NoValues;
    use crate::{StoreConfig, ValueRef, WriteRequest};
    use netsy_api::etcdserverpb::PutRequest;
    use netsy_api::ids::{Position, Revision, Term, UnixMillis};

    #[test]
    fn a_sweep_that_frees_the_values_repacks_the_index_and_keeps_every_key() {
        const KEYS: u64 = 300;
        let mut store = Store::new(StoreConfig::default());
        for n in 0..KEYS {
            let put = PutRequest { key: n.to_string().into(), value: vec![0; 32 << 10].into(), ..Default::default() };
            store.evaluate(Term(1), UnixMillis(1), &WriteRequest::Put(put), &NoValues).expect("a put");
        }
        store.set_visible(store.last_index());
        store.written_through(Position(KEYS));

        let mut sweep_repacks = || {
            let steps = std::iter::successors(Some(CacheSweep::default()), |&sweep| store.evict_unused_values(sweep));
            steps.filter(|step| matches!(step.0, Stage::Repacking { .. })).count() > 0
        };
        assert_eq!([sweep_repacks(), sweep_repacks(), sweep_repacks()], [false, true, false]);

        for n in 0..KEYS {
            let kv = store.get(n.to_string().as_bytes(), store.visible_revision()).expect("readable").expect("a key");
            assert_eq!(kv.mod_revision, Revision(n as i64 + 2));
            assert!(!matches!(kv.value, ValueRef::Here(_)), "the value of key {n} is cached");
        }
    }
}
