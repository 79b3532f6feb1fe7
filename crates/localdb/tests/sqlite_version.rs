//! `coalesced_writes.rs`, `read_ahead.rs` and `data_sync.rs` replace SQLite's file methods, and rely on behavior outside its API.

/// The version with which their assumptions were last checked.
const TESTED: &str = "3.55.0";

#[test]
fn sqlite_is_the_version_that_the_file_methods_were_tested_with() {
    assert_eq!(
        rusqlite::version(),
        TESTED,
        "check the assumptions of decision 0033 in this SQLite's source, update TESTED, and run \
         `scripts/test --full core power-loss crash`"
    );
}
