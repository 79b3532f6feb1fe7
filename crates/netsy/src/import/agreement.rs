//! How the members of a stopped etcd cluster choose the data directory to import.
//!
//! Each member writes a report of its directory to the bucket, and adds the nonces of the reports that it reads. A member
//! trusts only reports with its own nonce, so none that is left from an earlier attempt.

use super::comparison::{self, Comparison};
use super::error::{ImportError, Result};
use netsy_api::ids::Nonce;
use netsy_bucket::control::import::{DirectorySummary, EtcdMember, ImportRecord, ImportReport};
use netsy_bucket::control::manifest::JsonObject;
use netsy_etcd_files::DatabaseHasher;
use netsy_objects::layout::MemberId;
use netsy_objects::resolve::{Resolved, swap_resolved};
use netsy_objects::retry::{list_all, retried};
use netsy_objects::{Bucket, Version, layout};
use std::sync::Arc;

#[derive(Debug, PartialEq, Eq)]
pub enum Choice {
    /// This member's directory, which is listed first among those that were compared.
    Own(Vec<DirectorySummary>),
    Other,
    /// Why there is none yet.
    Waiting(String),
}

/// How a data directory relates to an import.
#[derive(Debug, PartialEq, Eq)]
pub enum Relation {
    /// It was compared for the import, or has joined it since.
    Part,
    /// It is a restore of the imported snapshot, and its member has not joined yet. It may belong to a later restore.
    SameSnapshot,
    Unrelated,
}

pub struct Reports {
    bucket: Arc<dyn Bucket>,
    own: ImportReport,
    /// This member's report as it is in the bucket.
    stored: Option<ImportReport>,
    /// The import that this member had joined before this start, and with which directory.
    joined: Option<(Nonce, DirectorySummary)>,
    version: Option<Version>,
    /// `None` if there is nothing to compare this member's database with.
    hasher: Option<DatabaseHasher>,
    comparison: Comparison,
}

impl Reports {
    pub async fn open(bucket: Arc<dyn Bucket>, own: ImportReport) -> Result<Self> {
        let key = layout::import_report(own.directory.member_id);
        let found = retried(&*bucket, || bucket.get(&key)).await?;
        let stored = found.as_ref().map(|found| ImportReport::from_json(&found.bytes)).transpose();
        let stored = stored
            .map_err(|source| ImportError::DamagedReport { name: format!("{}/{key}", bucket.describe()), source })?;
        let joined = stored.as_ref().and_then(|stored| Some((stored.joined?, stored.directory.clone())));
        let version = found.map(|found| found.version);
        Ok(Self { bucket, own, stored, joined, version, hasher: None, comparison: Comparison::default() })
    }

    /// Makes this member's database take part in the comparison.
    pub fn compare_with(&mut self, hasher: DatabaseHasher) {
        self.hasher = Some(hasher);
    }

    /// What the last choice was based on.
    pub fn comparison(&self) -> &Comparison {
        &self.comparison
    }

    pub fn directory(&self) -> &DirectorySummary {
        &self.own.directory
    }

    pub fn relation(&self, record: &ImportRecord) -> Relation {
        let own = self.directory();
        let has_contents = |other: &DirectorySummary| {
            (other.cluster_id, other.restored, &other.contents) == (own.cluster_id, own.restored, &own.contents)
        };
        // Only the time tells two restores of one snapshot apart.
        let is_own = |other: &DirectorySummary| {
            has_contents(other)
                && other.member_id == own.member_id
                && (!own.restored || other.written_at == own.written_at)
        };
        let joined = self.joined.as_ref().filter(|(import, _)| *import == record.id).map(|(_, directory)| directory);
        if record.sources.iter().chain(joined).any(is_own) {
            Relation::Part
        } else if own.restored && joined.is_none() && record.sources.first().is_some_and(has_contents) {
            Relation::SameSnapshot
        } else {
            Relation::Unrelated
        }
    }

    /// Exchanges reports once. Fails if no directory is known to have every acknowledged write, or it is unclear which
    /// of two different ones is right.
    pub async fn choose(&mut self, voters: &[EtcdMember]) -> Result<Choice> {
        let others = self.read_others().await?;
        self.own.seen = others.iter().map(|report| report.nonce).collect();
        self.hash_shared(&others).await?;
        self.publish().await?;
        // A report without this member's nonce may be left from an earlier attempt.
        let current: Vec<_> = others.into_iter().filter(|report| report.seen.contains(&self.own.nonce)).collect();
        let mut voter_reports: Vec<_> = current.iter().chain([&self.own]).collect();
        voter_reports.retain(|report| voters.iter().any(|voter| voter.id == report.directory.member_id));
        let is_voter_missing = voter_reports.len() < voters.len();
        let compared = if is_voter_missing {
            Some(Comparison::default())
        } else {
            comparison::compare(self.own.directory.member_id, &voter_reports, voters)?
        };
        let Some(compared) = compared else {
            return Ok(Choice::Waiting("waiting for the other members to hash their data".to_owned()));
        };
        self.comparison = compared;
        let others = current.into_iter().map(|report| report.directory).collect();
        choose(self.directory(), others, voters, &self.comparison.outvoted)
    }

    /// Adds to this member's report a hash of what it has in common with each of the `others`.
    async fn hash_shared(&mut self, others: &[ImportReport]) -> Result<()> {
        let Some(hasher) = self.hasher.clone() else { return Ok(()) };
        let mut digests = match self.own.digests.clone() {
            Some(digests) => digests,
            None => {
                let hasher = hasher.clone();
                tokio::task::spawn_blocking(move || hasher.outline()).await??
            }
        };
        for other in others.iter().filter_map(|other| other.digests.as_ref()) {
            let missing = digests.span.shared_with(other.span).filter(|span| digests.of_keys(*span).is_none());
            if let Some(span) = missing {
                let hasher = hasher.clone();
                digests.keys.push(tokio::task::spawn_blocking(move || hasher.keys(span)).await??);
            }
        }
        self.own.digests = Some(digests);
        Ok(())
    }

    /// Records that this directory has joined the import.
    pub async fn join(&mut self, import: Nonce) -> Result<&ImportReport> {
        self.own.joined = Some(import);
        self.publish().await?;
        Ok(&self.own)
    }

    /// Leaves out damaged reports, whose members then count as missing.
    async fn read_others(&self) -> Result<Vec<ImportReport>> {
        let bucket = &*self.bucket;
        let own = self.directory();
        let mut reports = vec![];
        for object in
            list_all(bucket, layout::IMPORT, None).await?.iter().filter(|object| object.key != layout::IMPORT_LOCK)
        {
            let found = retried(bucket, || bucket.get(&object.key)).await?;
            reports.extend(found.and_then(|found| ImportReport::from_json(&found.bytes).ok()));
        }
        reports
            .retain(|other| other.directory.cluster_id == own.cluster_id && other.directory.member_id != own.member_id);
        Ok(reports)
    }

    async fn publish(&mut self) -> Result<()> {
        let key = layout::import_report(self.directory().member_id);
        let json = self.own.to_json()?;
        while self.stored.as_ref() != Some(&self.own) {
            let is_mine = |found: &[u8]| found == json;
            match swap_resolved(&*self.bucket, &key, self.version.as_ref(), json.clone().into(), &is_mine).await? {
                Resolved::Mine(version) => {
                    self.stored = Some(self.own.clone());
                    self.version = Some(version);
                }
                Resolved::Theirs(theirs) => self.version = Some(theirs.object.version),
                Resolved::Missing => self.version = None,
            }
        }
        Ok(())
    }
}

/// Chooses the most advanced directory that is not `outvoted`, once every voter has reported. Restored directories are all
/// alike, so a majority of them is enough: etcd cannot have served without one of those.
fn choose(
    own: &DirectorySummary,
    others: Vec<DirectorySummary>,
    voters: &[EtcdMember],
    outvoted: &[MemberId],
) -> Result<Choice> {
    let mut all: Vec<_> = others.into_iter().chain([own.clone()]).collect();
    all.retain(|directory| voters.iter().any(|voter| voter.id == directory.member_id));
    let missing = voters.iter().filter(|voter| all.iter().all(|directory| directory.member_id != voter.id));
    let missing: Vec<_> = missing.map(|voter| format!("{:?} ({})", voter.name, voter.peer_urls.join(","))).collect();

    if all.iter().all(|directory| directory.restored) {
        if all.iter().any(|directory| directory.contents != own.contents) {
            return Err(ImportError::SnapshotsDiffer);
        }
        if all.len() > missing.len() {
            all.sort_by_key(|directory| directory.member_id != own.member_id);
            return Ok(Choice::Own(all));
        }
        let missing = missing.join(" or ");
        return Ok(Choice::Waiting(format!("waiting for a majority to start from the restored snapshot: {missing}")));
    }

    if !missing.is_empty() {
        return Ok(Choice::Waiting(format!(
            "waiting for {} to start on etcd's data directory, with the same NETSY_STORAGE_URL. If a member is gone, \
             remove it from etcd first, or restore a snapshot with etcdutl",
            missing.join(" and ")
        )));
    }

    all.sort_by_key(|directory| {
        (outvoted.contains(&directory.member_id), std::cmp::Reverse(directory.applied), directory.member_id)
    });

    // etcd acknowledges an entry only once it is in the WALs of a majority.
    let ends = all.iter().map(|directory| directory.last_pending.max(directory.applied));
    let ahead = ends.filter(|end| *end > all[0].applied);
    if ahead.clone().count() * 2 > all.len() {
        let pending = ahead.max().unwrap_or_default();
        return Err(ImportError::BehindWal { pending, applied: all[0].applied });
    }

    Ok(if all[0].member_id == own.member_id { Choice::Own(all) } else { Choice::Other })
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_api::ids::UnixMillis;

    fn directory(id: u64, applied: u64, last_pending: u64) -> DirectorySummary {
        let cluster_id = MemberId(9);
        let member_id = MemberId(id);
        let contents = format!("entry {applied}");
        DirectorySummary {
            cluster_id,
            member_id,
            restored: false,
            contents,
            written_at: UnixMillis(1),
            applied,
            last_pending,
        }
    }

    fn voters(count: u64) -> Vec<EtcdMember> {
        (1..=count).map(|id| EtcdMember { id: MemberId(id), name: format!("m{id}"), peer_urls: vec![] }).collect()
    }

    /// The choice of member 1, given each member's applied index and last pending write.
    fn choice(members: &[(u64, u64)]) -> Result<Choice> {
        let mut all: Vec<_> =
            (1..).zip(members).map(|(id, &(applied, pending))| directory(id, applied, pending)).collect();
        choose(&all.remove(0), all, &voters(members.len() as u64), &[])
    }

    #[test]
    fn the_most_advanced_directory_is_chosen() {
        assert!(matches!(choice(&[(9, 0), (9, 0), (5, 0)]), Ok(Choice::Own(all)) if all.len() == 3));
        assert_eq!(choice(&[(8, 9), (9, 0), (5, 9)]).unwrap(), Choice::Other);
    }

    #[test]
    fn an_outvoted_directory_is_not_chosen_but_its_wal_counts() {
        let with = |third| choose(&directory(2, 9, 0), vec![directory(1, 12, 0), third], &voters(3), &[MemberId(1)]);
        assert!(matches!(with(directory(3, 9, 0)), Ok(Choice::Own(all)) if all.len() == 3));
        assert!(matches!(with(directory(3, 9, 12)), Err(ImportError::BehindWal { pending: 12, applied: 9 })));
    }

    #[test]
    fn only_a_write_in_a_majority_of_wals_may_have_been_acknowledged() {
        assert!(matches!(choice(&[(9, 10), (9, 0), (5, 0)]), Ok(Choice::Own(_))));
        for members in [&[(9, 10), (9, 0), (5, 10)][..], &[(9, 10)]] {
            assert!(choice(members).unwrap_err().to_string().contains("may lack acknowledged writes"));
        }
    }

    #[test]
    fn a_restored_directory_needs_a_majority_of_its_kind() {
        let restored = |id| DirectorySummary { restored: true, ..directory(id, 3, 0) };
        let with = |others: &[DirectorySummary]| choose(&restored(2), others.to_vec(), &voters(3), &[]);
        assert!(matches!(with(&[]), Ok(Choice::Waiting(_))));
        assert_eq!(with(&[restored(1)]).unwrap(), Choice::Own(vec![restored(2), restored(1)]));
        assert!(with(&[DirectorySummary { contents: "other".into(), ..restored(1) }]).is_err());
        // etcd has served from the others since the restore.
        assert!(matches!(with(&[directory(1, 9, 0)]), Ok(Choice::Waiting(_))));
        assert_eq!(with(&[directory(1, 9, 0), directory(3, 9, 0)]).unwrap(), Choice::Other);
    }

    #[tokio::test]
    async fn a_report_from_an_earlier_attempt_does_not_count() {
        let folder = tempfile::tempdir().unwrap();
        let bucket = netsy_objects::open(&netsy_objects::BucketConfig::file(folder.path())).await.unwrap().data;
        let start = async |id, applied, nonce| {
            Reports::open(bucket.clone(), ImportReport::new(directory(id, applied, 0), Nonce(nonce))).await.unwrap()
        };
        let mut first = start(1, 5, 1).await;
        let mut second = start(2, 5, 2).await;
        let voters = voters(2);
        for _ in 0..2 {
            first.choose(&voters).await.unwrap();
            second.choose(&voters).await.unwrap();
        }
        // etcd has run again since, and the second member is ahead now.
        let mut first = start(1, 6, 3).await;
        assert!(matches!(first.choose(&voters).await, Ok(Choice::Waiting(why)) if why.contains("\"m2\"")));
        start(2, 7, 4).await.choose(&voters).await.unwrap();
        assert_eq!(first.choose(&voters).await.unwrap(), Choice::Other);
    }
}
