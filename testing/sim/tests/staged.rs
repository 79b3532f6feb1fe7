//! The checks catch what no scenario reaches.

use netsy_api::ids::Revision;
use netsy_mutants::Mutant;
use netsy_sim::staged::{accepts_watch_floor, merge_across_a_stale_seal};

#[test]
fn a_watch_floor_without_a_compaction_is_a_violation() {
    assert!(accepts_watch_floor(Revision(30), Revision(30)));
    assert!(!accepts_watch_floor(Revision(30), Revision(31)));
}

#[test]
fn a_seal_in_a_gap_is_not_merged_into_a_segment() {
    assert_eq!(merge_across_a_stale_seal(None).violations, [""; 0]);
    let violations = merge_across_a_stale_seal(Some(Mutant::MergeUnchecked)).violations;
    assert!(violations.iter().any(|violation| violation.contains("is not the object log's")), "{violations:?}");
}
