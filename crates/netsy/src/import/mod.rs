//! Starts a member from etcd's data directory (docs/migration.md, docs/decisions/0032-etcd-data-directories.md).
//!
//! One member fills the bucket from its directory, and records that in the manifest. Every member whose directory is part
//! of that record then starts with an empty database, as after `netsy restore`. etcd's files are never changed, but
//! each member renames their directory before it serves.

mod agreement;
mod archive;
mod comparison;
mod error;
mod fence;
mod inspect;
mod lock;
mod marker;
mod restore;

pub use error::{HostError, ImportError};
pub use fence::{check as check_fence, etcd_paths, raise as raise_fence};
pub use inspect::Directories;

use agreement::{Choice, Relation, Reports};
use error::Result;
use futures::future::BoxFuture;
use inspect::{Found, Unread, inspect};
use lock::{Contender, HeldLock, Turn};
use netsy_api::ids::Nonce;
use netsy_backup::{Restored, Target};
use netsy_bucket::control::durability::StatedDurability;
use netsy_bucket::control::import::{EtcdMember, ImportRecord, ImportReport};
use netsy_bucket::control::placeholder::{ClusterObject, Contents};
use netsy_bucket::encryption::KeySettings;
use netsy_bucket::read::ReadError;
use netsy_etcd_files::EtcdDirectory;
use netsy_net::tls::PeerTls;
use netsy_node::StartError;
use netsy_objects::layout::MemberId;
use netsy_objects::{BucketConfig, Buckets, Version, layout, probe};
use netsy_runtime::progress::Progress;
use std::path::Path;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// One member's part in an import.
pub struct Import<'a> {
    /// etcd's `--name`.
    pub name: &'a str,
    pub data_dir: &'a Path,
    pub wal_dir: Option<&'a Path>,
    pub buckets: &'a Buckets,
    /// Where the buckets are.
    pub storage: &'a BucketConfig,
    /// Whether other members can reach the buckets.
    pub is_bucket_shared: bool,
    pub keys: &'a KeySettings,
    pub cluster_id: &'a str,
    pub quorum: i32,
    /// Unless it has `copies_min`, that follows from the number of etcd's members.
    pub stated: StatedDurability,
    /// That of a cluster which a restored snapshot replaces.
    pub leader_timeout: Duration,
    /// For asking whether that cluster's members still run.
    pub dialing_tls: &'a PeerTls,
    pub host: &'a dyn Host,
}

/// etcd's voting members, which found the imported cluster.
pub struct Founders {
    pub members: Vec<EtcdMember>,
    /// This member's ID in etcd.
    pub own: MemberId,
}

/// The process that is starting the member.
pub trait Host: Sync {
    /// The peer URLs that the member advertises among `founders`. Fails if it cannot start as one of them.
    fn peer_urls(&self, founders: &Founders) -> std::result::Result<Vec<String>, HostError>;

    /// Fails if another of the `founders` is running etcd.
    fn check_etcd_stopped<'a>(&'a self, founders: &'a Founders) -> BoxFuture<'a, std::result::Result<(), HostError>>;

    /// This member or another is importing.
    fn working(&self);

    /// The import cannot continue until other members start.
    fn waiting(&self, why: String);

    /// What startup is waiting for, which may also be the store.
    fn obstacle(&self) -> Option<String>;

    /// This member has filled the bucket.
    fn imported(&self, restored: &Restored);
}

/// What `cluster.json` says about the prefix.
enum Prefix {
    /// It is missing, or marks an unfinished restore.
    Unfilled { version: Option<Version> },
    /// `record` is `None` if the cluster was not imported, or its manifest is damaged.
    Cluster { version: Version, record: Option<ImportRecord>, has_run: bool },
}

/// Where the cluster is that a restored snapshot replaces.
enum Earlier {
    /// Still in the prefix. Its manifest had this version when it was found stopped.
    InPlace { version: Option<Version> },
    /// An interrupted import has moved it below this prefix.
    Moved { prefix: String },
}

enum Verdict {
    Join(ImportRecord),
    Import(Prefix),
}

impl Import<'_> {
    /// Returns the cluster's founders if the member is to start with an empty database. Returns `None` if there is no
    /// etcd data, or netsy's database descends from it. `has_data` is whether netsy's database has joined a cluster.
    ///
    /// After an import, etcd cannot start on the data directory.
    pub async fn run(&self, has_data: bool) -> Result<Option<Founders>> {
        let founders = self.start_if_needed(has_data).await?;
        if founders.is_some() {
            fence::raise(self.data_dir)?;
        }
        Ok(founders)
    }

    async fn start_if_needed(&self, has_data: bool) -> Result<Option<Founders>> {
        let data_dir = self.data_dir;
        let Unread { paths, is_fenced, marked } = match inspect(data_dir, self.wal_dir, has_data)? {
            Found::Nothing => return marker::remove(data_dir).map(|()| None),
            Found::Retired => return Ok(None),
            Found::Unread(unread) => *unread,
        };

        let progress = Progress::default();
        let work = async {
            let reading = progress.clone();
            let directory = tokio::task::spawn_blocking(move || EtcdDirectory::open(&paths, &reading)).await??;
            let is_imported = is_fenced || marker::compare(marked.as_ref(), &directory.summary, data_dir)?;
            if is_imported && has_data {
                return Ok(None);
            }
            self.start_from(&directory, is_imported, has_data, &progress).await.map(Some)
        };
        tokio::select! {
            result = work => result,
            () = self.log_progress(&progress) => unreachable!("it never returns"),
        }
    }

    /// Imports etcd's data or waits for another member to import it, and then records that this member has joined.
    async fn start_from(
        &self,
        directory: &EtcdDirectory,
        is_imported: bool,
        has_data: bool,
        progress: &Progress,
    ) -> Result<Founders> {
        let summary = &directory.summary;
        let data_dir = self.data_dir;
        if summary.last_pending != 0 && directory.voters.iter().all(|voter| voter.id != summary.member_id) {
            return Err(ImportError::OwnMemberUnlisted { data_dir: data_dir.into() });
        }

        let founders = Founders { members: directory.voters.clone(), own: summary.member_id };
        let peer_urls = self.host.peer_urls(&founders).map_err(ImportError::Host)?;
        if !self.is_bucket_shared && founders.members.len() != 1 {
            return Err(ImportError::BucketNotShared { data_dir: data_dir.into(), members: founders.members.len() });
        }
        self.host.check_etcd_stopped(&founders).await.map_err(ImportError::Host)?;
        probe::probe_conditions(&*self.buckets.data).await.map_err(StartError::from)?;

        let mut reports =
            Reports::open(self.buckets.data.clone(), ImportReport::new(summary.clone(), nonce()?)).await?;
        // Restored directories are compared by their contents.
        if !summary.restored && directory.voters.len() > 1 {
            reports.compare_with(directory.hasher.clone());
        }

        // With a database of its own, a member can only confirm that etcd's directory was imported.
        let may_import = !is_imported && (summary.restored || !has_data);
        let record = self.find_or_import(directory, &founders, &peer_urls, &mut reports, may_import, progress).await?;

        // The imported directory may list other members than this one's. A member that it lacks must not join.
        let founders = Founders { members: record.members.clone(), ..founders };
        self.host.peer_urls(&founders).map_err(ImportError::Host)?;

        let report = reports.join(record.id).await?;
        // This quarantines the local database only if it does not belong to the imported cluster.
        if has_data {
            marker::retire_database(data_dir, &record)?;
        }
        marker::write(data_dir, report)?;
        Ok(founders)
    }

    /// Returns once the bucket holds a cluster that was imported from this directory, or from another member's.
    async fn find_or_import(
        &self,
        directory: &EtcdDirectory,
        founders: &Founders,
        peer_urls: &[String],
        reports: &mut Reports,
        may_import: bool,
        progress: &Progress,
    ) -> Result<ImportRecord> {
        let mut contender = Contender::new(self.buckets.data.clone(), lock::holder_id(self.name, &directory.summary));
        loop {
            if let Verdict::Join(record) = self.read_verdict(reports, may_import).await? {
                return Ok(record);
            }

            let choice = reports.choose(&directory.voters).await?;
            let wants_lock = matches!(choice, Choice::Own(_));
            // `poll` also takes the lock, if it is wanted and available. `hold` renews it during the import, and
            // releases it.
            match (contender.poll(wants_lock).await?, choice) {
                (Turn::Mine(lock), Choice::Own(sources)) => {
                    self.host.working();
                    let record = ImportRecord { id: nonce()?, sources, members: directory.voters.clone() };
                    lock.hold(self.import(directory, peer_urls, reports, record, &lock, progress)).await?;
                    continue;
                }
                (Turn::Busy, _) => {
                    self.host.working();
                    progress.begin("another member is importing");
                }
                (_, Choice::Waiting(why)) => {
                    self.host.waiting(why);
                    // A missing member may be running etcd, and have been too slow for the first check.
                    self.host.check_etcd_stopped(founders).await.map_err(ImportError::Host)?;
                }
                _ => self.host.waiting("another member has to import its data directory".to_owned()),
            }

            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn read_prefix(&self) -> Result<Prefix> {
        let bucket = &self.buckets.data;
        Ok(match ClusterObject::read(&**bucket).await {
            Ok(None) => Prefix::Unfilled { version: None },
            Ok(Some((ClusterObject::Manifest(manifest), version))) => {
                Prefix::Cluster { version, record: ImportRecord::of(&manifest), has_run: manifest.term.0 > 1 }
            }
            Ok(Some((ClusterObject::Placeholder(placeholder), version))) => match placeholder.holds {
                Contents::UnfinishedRestore => Prefix::Unfilled { version: Some(version) },
                Contents::Backup { .. } => return Err(ImportError::HoldsBackup { store: bucket.describe() }),
            },
            Err(error @ ReadError::Bad { .. }) => {
                let version = bucket.get(layout::CLUSTER).await?.ok_or(error)?.version;
                Prefix::Cluster { version, record: None, has_run: true }
            }
            Err(error) => return Err(error.into()),
        })
    }

    /// Reads the prefix. Fails unless this member may join its cluster, or there may be an import.
    async fn read_verdict(&self, reports: &Reports, may_import: bool) -> Result<Verdict> {
        let is_restored = reports.directory().restored;
        let store = self.buckets.data.describe();

        // Before the prefix is read, because a member that responds may have just replaced the cluster.
        let running_cluster_refusal = if is_restored {
            netsy_node::refusal_if_running(self.buckets, Some(self.dialing_tls)).await?
        } else {
            None
        };

        let prefix = self.read_prefix().await?;
        if let Prefix::Cluster { record: Some(record), has_run, .. } = &prefix {
            let has_run_and_stopped = *has_run && running_cluster_refusal.is_none();
            match reports.relation(record) {
                Relation::Part => return Ok(Verdict::Join(record.clone())),
                // If the cluster has run and is stopped, the next members to start show whether this is a new restore.
                Relation::SameSnapshot if !has_run_and_stopped => return Ok(Verdict::Join(record.clone())),
                Relation::SameSnapshot | Relation::Unrelated => {}
            }
        }

        // The fence keeps etcd out of a data directory that netsy already uses.
        if !may_import && fence::is_raised(self.data_dir) {
            return Err(ImportError::Replaced { data_dir: self.data_dir.into(), store });
        }
        if !may_import {
            return Err(ImportError::ImportMissing { data_dir: self.data_dir.into(), store });
        }
        if !is_restored && matches!(prefix, Prefix::Cluster { .. }) {
            return Err(ImportError::OtherCluster { data_dir: self.data_dir.into(), store });
        }
        running_cluster_refusal.map_or(Ok(Verdict::Import(prefix)), |refusal| Err(refusal.into()))
    }

    /// Runs under the lock.
    async fn import(
        &self,
        directory: &EtcdDirectory,
        peer_urls: &[String],
        reports: &Reports,
        record: ImportRecord,
        lock: &HeldLock,
        progress: &Progress,
    ) -> Result<()> {
        let bucket = &self.buckets.data;
        // The lock's previous holder may have finished since the prefix was read.
        let may_import = true;
        let Verdict::Import(prefix) = self.read_verdict(reports, may_import).await? else { return Ok(()) };
        let earlier = if directory.summary.restored {
            self.earlier_cluster(prefix, peer_urls, lock, progress).await?
        } else {
            None
        };

        // A refusal leaves the earlier cluster in its place.
        let source = self.source(directory, earlier.as_ref(), progress).await?;
        let prepared = self.prepare(&source, earlier.is_some(), record.members.len(), progress).await?;
        if let Some(Earlier::InPlace { version }) = earlier {
            archive::begin(bucket, self.cluster_id, version, lock).await?;
            archive::finish(bucket, lock, progress).await?;
        }

        let revision = prepared.plan.revision;
        let target = Target::open(self.keys.attach(bucket.clone())).await?.recording(record);
        let restored = target.restore(prepared, progress).await?;
        for member in &reports.comparison().outvoted {
            let member = comparison::name(*member, &directory.voters);
            tracing::warn!(
                event = "etcd_member_outvoted",
                "the data of etcd member {member} differs from the majority's, and was not imported"
            );
        }
        if let Some(member) = directory.corrupt_member {
            tracing::warn!(
                event = "etcd_snapshot_suspect",
                "the imported snapshot has etcd's CORRUPT alarm for member {member:x}: its data may be wrong if it is that member's"
            );
        }
        tracing::info!(
            event = "etcd_imported",
            confirmed_by = reports.comparison().confirmations,
            store = bucket.describe(),
            revision = revision.0,
            keys = restored.keys,
            leases = restored.leases,
            "imported etcd's data from {}",
            self.data_dir.join("member").display()
        );
        self.host.imported(&restored);
        Ok(())
    }

    /// The cluster that a restored snapshot replaces. Fails unless it has stopped.
    async fn earlier_cluster(
        &self,
        prefix: Prefix,
        peer_urls: &[String],
        lock: &HeldLock,
        progress: &Progress,
    ) -> Result<Option<Earlier>> {
        let bucket = &self.buckets.data;
        let version = match prefix {
            // An interrupted import left its placeholder, and may have begun to move the cluster.
            Prefix::Unfilled { version: Some(_) } => {
                archive::finish(bucket, lock, progress).await?;
                return Ok(archive::newest(&**bucket).await?.map(|prefix| Earlier::Moved { prefix }));
            }
            // A cluster may have lost its manifest.
            Prefix::Unfilled { version: None } if bucket.list(layout::NODES, None, 1).await?.is_empty() => {
                return Ok(None);
            }
            Prefix::Unfilled { version: None } => None,
            Prefix::Cluster { version, .. } => Some(version),
        };
        progress.begin("checking that the earlier cluster has stopped");
        netsy_node::check_replaceable(self.buckets, self.name, peer_urls, Some(self.dialing_tls), self.leader_timeout)
            .await?;
        Ok(Some(Earlier::InPlace { version }))
    }

    /// Never returns.
    async fn log_progress(&self, progress: &Progress) {
        loop {
            tokio::time::sleep(PROGRESS_INTERVAL).await;
            let (step, bytes) = progress.current();
            let (step, bytes) = self.host.obstacle().map_or((step.to_owned(), bytes), |why| (why, 0));
            tracing::info!(event = "etcd_import_progress", bytes, "starting from etcd's data directory: {step}");
        }
    }
}

fn nonce() -> Result<Nonce> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(StartError::from)?;
    Ok(Nonce(u128::from_le_bytes(bytes)))
}
