//! Hashes of etcd's database that are equal on all healthy members, however far each has applied and compacted.

use super::request::Auth;
use crate::bolt::{BoltFile, Storage, damaged};
use crate::schema::{StoredLease, parse_revision_key};
use netsy_api::mvccpb::KeyValue;
use netsy_bucket::control::import::{Digests, Span};
use netsy_runtime::progress::Progress;
use prost::Message;
use std::collections::BTreeMap;
use std::io;
use xxhash_rust::xxh3::{Xxh3, xxh3_128};

/// Has no hashes of keys yet, because their spans depend on the other members.
pub(super) fn outline<S: Storage>(bolt: &BoltFile<S>, progress: &Progress) -> io::Result<Digests> {
    progress.begin("reading etcd's database");
    let mut compacted = 0;
    let mut revision = 1;
    bolt.for_each("meta", &mut |key, value| {
        if matches!(&key[..], b"scheduledCompactRev" | b"finishedCompactRev") {
            compacted = revision_of(&value)?.0.max(compacted);
        }
        Ok(())
    })?;
    bolt.for_each("key", &mut |key, value| {
        progress.add(value.len());
        revision = revision_of(&key)?.0;
        Ok(())
    })?;
    let span = Span { compacted, revision: revision.max(compacted) };
    Ok(Digests { span, leases_and_auth: leases_and_auth(bolt)?, keys: vec![] })
}

/// Leaves out what healthy members store differently: TTLs, password hashes and the auth revision.
fn leases_and_auth<S: Storage>(bolt: &BoltFile<S>) -> io::Result<String> {
    let auth = Auth::read(bolt)?;
    let mut hash = Xxh3::new();
    bolt.for_each("lease", &mut |_, value| {
        hash.update(&StoredLease::decode(value).map_err(damaged)?.id.to_le_bytes());
        Ok(())
    })?;
    hash.update(&[u8::from(auth.is_enabled)]);
    for mut user in auth.users.into_values() {
        user.password_hash = String::new();
        user.options = None;
        user.roles.sort();
        hash.update(&user.encode_length_delimited_to_vec());
    }
    for mut role in auth.roles.into_values() {
        role.permissions.sort_by_key(|permission| permission.encode_to_vec());
        hash.update(&role.encode_length_delimited_to_vec());
    }
    Ok(format!("{:032x}", hash.digest128()))
}

/// Hashes the keys as of `span.compacted`, and every change from there to `span.revision`.
pub(super) fn keys<S: Storage>(bolt: &BoltFile<S>, span: Span, progress: &Progress) -> io::Result<String> {
    progress.begin("comparing etcd's database with the other members'");
    let mut hash = KeysHash::default();
    bolt.for_each("key", &mut |key, value| {
        progress.add(value.len());
        hash.add(span, &key, &value)
    })?;
    Ok(hash.finish())
}

#[derive(Default)]
struct KeysHash {
    /// The hash of the last row that a compaction keeps, by the hash of its key.
    kept: BTreeMap<u128, u128>,
    /// The sum of the later rows' hashes.
    later: u128,
}

impl KeysHash {
    fn add(&mut self, span: Span, row_key: &[u8], row: &[u8]) -> io::Result<()> {
        let (revision, is_tombstone) = revision_of(row_key)?;
        let hash = xxh3_128(&[row_key, &xxh3_128(row).to_le_bytes()[..]].concat());
        if revision <= span.compacted {
            // A row that cannot be decoded makes the hash differ, so that the other members outvote this one.
            let key = KeyValue::decode(row).map_or(hash, |kv| xxh3_128(&kv.key));
            // The row of `etcdutl snapshot restore --bump-revision` has no key.
            if is_tombstone || key == xxh3_128(b"") {
                self.kept.remove(&key);
            } else {
                self.kept.insert(key, hash);
            }
        } else if revision <= span.revision {
            self.later = self.later.wrapping_add(hash);
        }
        Ok(())
    }

    fn finish(self) -> String {
        format!("{:032x}", self.kept.into_values().fold(self.later, u128::wrapping_add))
    }
}

/// Also returns whether it marks a tombstone.
fn revision_of(key: &[u8]) -> io::Result<(i64, bool)> {
    let (revision, _, is_tombstone) = parse_revision_key(key).ok_or_else(|| damaged("a revision is malformed"))?;
    Ok((revision.0, is_tombstone))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::revision_key;
    use netsy_api::ids::Revision;

    /// A revision, a key and a value. An empty value is a tombstone.
    type Row = (i64, &'static str, &'static str);

    fn hash(rows: &[Row]) -> String {
        let mut hash = KeysHash::default();
        for &(revision, key, value) in rows {
            let mut row_key = revision_key(Revision(revision), 0).to_vec();
            if value.is_empty() {
                row_key.push(b't');
            }
            let row = KeyValue { key: key.into(), value: value.into(), ..Default::default() }.encode_to_vec();
            hash.add(Span { compacted: 5, revision: 7 }, &row_key, &row).unwrap();
        }
        hash.finish()
    }

    #[test]
    fn the_hash_depends_on_exactly_the_rows_that_members_have_in_common() {
        let rows =
            [(2, "a", "1"), (3, "b", "1"), (4, "a", "2"), (5, "b", ""), (6, "a", "3"), (7, "a", ""), (8, "c", "1")];
        // A compaction deletes rows in order, and may have been interrupted.
        assert_eq!(hash(&rows[1..]), hash(&rows));
        assert_eq!(hash(&rows[2..6]), hash(&rows));
        assert_eq!(hash(&[rows[2], rows[4], rows[5]]), hash(&rows));
        for at in 2..6 {
            let mut changed = rows;
            let mut lacking = rows.to_vec();
            changed[at].2 = "wrong";
            lacking.remove(at);
            assert_ne!(hash(&changed), hash(&rows));
            assert_ne!(hash(&lacking), hash(&rows));
        }
    }
}
