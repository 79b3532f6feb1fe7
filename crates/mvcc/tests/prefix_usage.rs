//! The largest prefixes and the count of existing keys.

use crate::common;

use common::*;
use netsy_mvcc::PrefixScan;

fn largest(h: &Harness, keys_budget: usize) -> Vec<String> {
    let mut scan = PrefixScan::default();
    while !scan.step(&h.store, keys_budget) {}
    let usages = scan.finish().into_iter();
    usages.map(|usage| format!("{} {} {}", usage.prefix.escape_ascii(), usage.keys, usage.versions)).collect()
}

#[test]
fn prefixes_are_counted_at_two_levels_whatever_the_step() {
    let mut h = Harness::default();
    assert!(largest(&h, 1).is_empty());
    let long = format!("{}/k", "x".repeat(300));
    for key in ["/r/pods/a/1", "/r/pods/a/2", "/r/pods/b", "/r/pods0", "/r/nodes/1", "only/child/1", "flat", &long] {
        h.put(key, "v");
    }
    h.put("/r/nodes/1", "again");
    h.put("gone/1", "v");
    h.delete("gone/1", "");
    for keys_budget in [1, 2, 3, 1000] {
        let expected = ["/r/ 5 6", "/r/pods/ 3 3", "/r/nodes/ 1 2", "only/child/ 1 1", "gone/ 0 2"];
        assert_eq!(largest(&h, keys_budget), expected, "{keys_budget}");
    }
    assert_eq!((h.store.live_key_count(), h.store.key_count()), (8, 9));
    assert_eq!(h.reload(true).live_key_count(), 8);
}

#[test]
fn only_the_ten_largest_are_kept() {
    let mut h = Harness::default();
    for size in 1..=15 {
        for key in 0..size {
            h.put(&format!("p{size}/{key}"), "v");
        }
    }
    let expected: Vec<_> = (6..=15).rev().map(|size| format!("p{size}/ {size} {size}")).collect();
    assert_eq!(largest(&h, 7), expected);
}
