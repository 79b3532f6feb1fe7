//! Listings in key order, also from stores that return keys in no order.

use std::collections::BinaryHeap;

use futures::StreamExt;
use netsy_api::ids::UnixMillis;
use object_store::Error;
use object_store::path::Path;

use super::errors::classify;
use super::{CloudBucket, Dialect};
use crate::bucket::{BucketError, ErrorKind, Listed, Result, Tagged, check_prefix, key_error, untagged};
use crate::layout;

impl CloudBucket {
    pub(super) async fn list_once(&self, prefix: &str, after: Option<&str>, limit: usize) -> Result<Vec<Tagged>> {
        check_prefix("list", prefix)?;
        let fail = |e: &Error| classify("list", prefix, e, ErrorKind::Unavailable);
        let from =
            Path::parse(format!("{}{prefix}", self.prefix).trim_end_matches('/')).map_err(|e| fail(&e.into()))?;
        let from = (!from.as_ref().is_empty()).then_some(&from);
        // An offset before the prefix excludes nothing, and makes older SeaweedFS versions return an empty listing.
        let mut objects = match after.filter(|after| *after >= prefix) {
            None => self.retrying.list(from),
            // Not validated as a key: `after` may be any string.
            Some(after) => self.retrying.list_with_offset(from, &Path::from(format!("{}{after}", self.prefix))),
        };

        let mut listed: Vec<Tagged> = Vec::new();
        // Without order, the smallest `limit` of all that come.
        let mut smallest: BinaryHeap<Tagged> = BinaryHeap::new();
        while listed.len() < limit {
            let Some(meta) = objects.next().await else { break };
            let meta = meta.map_err(|e| fail(&e))?;
            let Some(key) = meta.location.as_ref().strip_prefix(&self.prefix) else { continue };
            // Skip foreign objects, and keys that are not after the offset.
            if key_error(key).is_some() || after.is_some_and(|a| key <= a) {
                continue;
            }

            let tag = meta.e_tag.clone().filter(|tag| !tag.is_empty());
            let stored_at = Some(UnixMillis(meta.last_modified.timestamp_millis())).filter(|time| time.0 > 0);
            let object = Listed { key: key.to_string(), size: meta.size, stored_at };
            if matches!(self.dialect, Dialect::S3Express) {
                smallest.push((object, tag));
                if smallest.len() > limit {
                    smallest.pop();
                }
                continue;
            }

            if listed.last().is_some_and(|(last, _)| last.key.as_str() >= key) {
                return Err(BucketError::refused("list", prefix, "the store does not list keys in order"));
            }
            listed.push((object, tag));
        }

        if matches!(self.dialect, Dialect::S3Express) {
            listed = smallest.into_sorted_vec();
        }
        Ok(listed)
    }

    /// An unordered scan of a growing log can miss a new chunk and still return its successor. Every chunk below the
    /// greatest one returned was created before that scan ended (R3), so a second scan finds all that still exist.
    pub(super) async fn fill_false_gaps(
        &self,
        mut listed: Vec<Listed>,
        after: Option<&str>,
        limit: usize,
    ) -> Result<Vec<Listed>> {
        let start = after.and_then(layout::parse_chunk).map_or(0, |seq| seq.0);
        let chunks: Vec<_> = listed.iter().filter_map(|object| layout::parse_chunk(&object.key)).collect();
        let Some(&end) = chunks.last().filter(|end| end.0.saturating_sub(start) != chunks.len() as u64) else {
            return Ok(listed);
        };
        let end = layout::chunk(end);
        let second = untagged(self.list_once(layout::LOG, after, limit).await?);
        listed.extend(second.into_iter().filter(|object| object.key < end));
        listed.sort_by(|a, b| a.key.cmp(&b.key));
        listed.dedup_by(|a, b| a.key == b.key);
        listed.truncate(limit);
        Ok(listed)
    }
}
