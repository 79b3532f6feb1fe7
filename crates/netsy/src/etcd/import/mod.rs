//! Starts a member from etcd's data directory (docs/migration.md, docs/decisions/0032-etcd-data-directories.md).
//!
//! One member fills the bucket from its directory, and records that in the manifest. Every member whose directory is part
//! of that record then starts with an empty database, as after `netsy restore`. etcd's files are never changed.

mod agreement;
mod archive;
mod lock;
mod marker;

use super::cluster::Cluster;
use super::guards;
use super::member::Member;
use agreement::{Choice, MAY_LACK_WRITES, Relation, Reports};
use anyhow::{Context, bail, ensure};
use lock::{Contender, HeldLock, Turn};
use netsy::launch::StartStatus;
use netsy_api::ids::Nonce;
use netsy_backup::{ClusterSettings, EtcdDirectory, EtcdPaths, Point, Progress, RestoreOptions, Target};
use netsy_net::tls::{EtcdTls, PeerTls};
use netsy_node::StartError;
use netsy_objects::import::{ImportRecord, ImportReport};
use netsy_objects::placeholder::{ClusterObject, Contents};
use netsy_objects::read::ReadError;
use netsy_objects::snapshot::WriteError;
use netsy_objects::{Buckets, StoreError, Version, keys, probe};
use std::sync::Arc;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

pub struct Import<'a> {
    pub member: &'a Member,
    pub cluster: &'a Cluster,
    pub peer_tls: Option<&'a Arc<EtcdTls>>,
    pub buckets: &'a Buckets,
    pub status: &'a StartStatus,
}

/// What `cluster.json` says about the prefix.
enum Prefix {
    /// It is missing, or marks an unfinished restore.
    Unfilled { version: Option<Version> },
    /// `record` is `None` if the cluster was not imported, or its manifest is damaged.
    Cluster { version: Version, record: Option<ImportRecord>, has_run: bool },
}

enum Verdict {
    Join(ImportRecord),
    Import(Prefix),
}

impl Import<'_> {
    /// Returns the member with etcd's member list in place of its `--initial-*` flags, if it is to start with an empty
    /// database. Returns `None` if there is no etcd data, or netsy's database descends from it. `has_data` is whether
    /// netsy's database has joined a cluster.
    pub async fn run(&self, has_data: bool) -> anyhow::Result<Option<Member>> {
        let (data_dir, progress) = (&self.member.data_dir, Progress::default());
        let paths = EtcdPaths::new(data_dir, self.member.wal_dir.as_deref());
        let unreadable = || format!("cannot check {} for etcd's data: make it readable", paths.member.display());
        if !paths.has_data().with_context(unreadable)? {
            return marker::remove(data_dir).map(|()| None);
        }
        let marked = marker::read(data_dir)?.map(|report| report.directory);
        let written_at = paths.written_at().with_context(unreadable)?;
        if has_data && marked.as_ref().is_some_and(|marked| marked.written_at == written_at) {
            return Ok(None);
        }
        let work = async {
            let (paths, reading) = (paths.clone(), progress.clone());
            let directory = tokio::task::spawn_blocking(move || EtcdDirectory::open(&paths, &reading)).await??;
            let is_imported = marker::compare(marked.as_ref(), &directory.summary, data_dir)?;
            if is_imported && has_data {
                return Ok(None);
            }
            self.start_from(&directory, is_imported, has_data, &progress).await.map(Some)
        };
        tokio::select! {
            result = work => result.map_err(as_start_error),
            () = self.log_progress(&progress) => unreachable!("it never returns"),
        }
    }

    async fn start_from(
        &self,
        directory: &EtcdDirectory,
        is_imported: bool,
        has_data: bool,
        progress: &Progress,
    ) -> anyhow::Result<Member> {
        let (own, data_dir) = (&directory.summary, &self.member.data_dir);
        ensure!(
            own.last_pending == 0 || directory.voters.iter().any(|voter| voter.id == own.member_id),
            "etcd's database in {} is behind its WAL and does not list its own member, {MAY_LACK_WRITES}",
            data_dir.display()
        );
        let member = self.member.with_members(&directory.voters, own.member_id)?;
        ensure!(
            !self.cluster.uses_local_store || member.is_alone(),
            "etcd's cluster in {} has {} members and NETSY_STORAGE_URL is not set: set it to the same bucket on every \
             member, like s3://BUCKET/PREFIX",
            data_dir.display(),
            directory.voters.len()
        );
        guards::check_peers(&member, self.peer_tls).await?;
        probe::probe_conditions(&*self.buckets.data).await.map_err(StartError::from)?;
        let mut reports = Reports::open(self.buckets.data.clone(), ImportReport::new(own.clone(), nonce()?)).await?;
        // With a database of its own, a member can only confirm that etcd's directory was imported.
        let may_import = !is_imported && (own.restored || !has_data);
        let record = self.find_or_import(directory, &member, &mut reports, may_import, progress).await?;
        let member = self.member.with_members(&record.members, own.member_id)?;
        let report = reports.join(record.id).await?;
        if has_data {
            marker::retire_database(data_dir, &record)?;
        }
        marker::write(data_dir, report)?;
        Ok(member)
    }

    /// Returns once the bucket holds a cluster that was imported from this directory, or from another member's.
    async fn find_or_import(
        &self,
        directory: &EtcdDirectory,
        member: &Member,
        reports: &mut Reports,
        may_import: bool,
        progress: &Progress,
    ) -> anyhow::Result<ImportRecord> {
        let own = &directory.summary;
        let mut contender = Contender::new(self.buckets.data.clone(), lock::holder_id(&member.name, own));
        loop {
            if let Verdict::Join(record) = self.judge(reports, may_import).await? {
                return Ok(record);
            }
            let choice = reports.choose(&directory.voters).await?;
            match (contender.poll(matches!(choice, Choice::Own(_))).await?, choice) {
                (Turn::Mine(lock), Choice::Own(sources)) => {
                    self.status.working();
                    let record = ImportRecord { id: nonce()?, sources, members: directory.voters.clone() };
                    lock.hold(self.import(directory, member, reports, record, &lock, progress)).await?;
                    continue;
                }
                (Turn::Busy, _) => {
                    self.status.working();
                    progress.begin("another member is importing");
                }
                (_, Choice::Waiting(why)) => {
                    self.status.waiting(why);
                    // A missing member may be running etcd, and have been too slow for the first check.
                    guards::check_peers(member, self.peer_tls).await?;
                }
                _ => self.status.waiting("another member has to import its data directory".to_owned()),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn read_prefix(&self) -> anyhow::Result<Prefix> {
        let bucket = &self.buckets.data;
        Ok(match ClusterObject::read(&**bucket).await {
            Ok(None) => Prefix::Unfilled { version: None },
            Ok(Some((ClusterObject::Manifest(manifest), version))) => {
                Prefix::Cluster { version, record: ImportRecord::of(&manifest), has_run: manifest.term.0 > 1 }
            }
            Ok(Some((ClusterObject::Placeholder(placeholder), version))) => match placeholder.holds {
                Contents::UnfinishedRestore => Prefix::Unfilled { version: Some(version) },
                Contents::Backup { .. } => {
                    bail!("{} holds a backup: set NETSY_STORAGE_URL to an empty prefix", bucket.describe())
                }
            },
            Err(error @ ReadError::Bad { .. }) => {
                let version = bucket.get(keys::CLUSTER).await?.ok_or(error)?.version;
                Prefix::Cluster { version, record: None, has_run: true }
            }
            Err(error) => return Err(error.into()),
        })
    }

    /// Reads the prefix. Fails unless this member may join its cluster, or there may be an import.
    async fn judge(&self, reports: &Reports, may_import: bool) -> anyhow::Result<Verdict> {
        let (own, store) = (reports.directory(), self.buckets.data.describe());
        let data_dir = self.member.data_dir.display();
        // Before the prefix is read, because a member that responds may have just replaced the cluster.
        let running = match own.restored {
            true => netsy_node::refusal_if_running(self.buckets, Some(&self.dialing_tls()?)).await?,
            false => None,
        };
        let prefix = self.read_prefix().await?;
        if let Prefix::Cluster { record: Some(record), has_run, .. } = &prefix {
            match reports.relation(record) {
                Relation::Part => return Ok(Verdict::Join(record.clone())),
                // If the cluster has run and is stopped, the next members to start show whether this is a new restore.
                Relation::SameSnapshot if !has_run || running.is_some() => return Ok(Verdict::Join(record.clone())),
                Relation::SameSnapshot | Relation::Unrelated => {}
            }
        }
        ensure!(
            may_import,
            "{data_dir} has both etcd's data and netsy's, and {store} does not hold an import of that etcd data. If \
             NETSY_STORAGE_URL is wrong, correct it; {}",
            marker::CHOOSE
        );
        ensure!(
            own.restored || matches!(prefix, Prefix::Unfilled { .. }),
            "{data_dir} holds etcd's data, and {store} holds a cluster that was not imported from it. To import etcd's \
             data, set NETSY_STORAGE_URL to an empty prefix on every member; to join the cluster in the bucket, move \
             {data_dir}/member away"
        );
        running.map_or(Ok(Verdict::Import(prefix)), |refusal| Err(refusal.into()))
    }

    fn dialing_tls(&self) -> std::io::Result<PeerTls> {
        PeerTls::by_url(vec![], self.peer_tls.cloned()).map(|(_, tls)| tls)
    }

    /// Runs under the lock.
    async fn import(
        &self,
        directory: &EtcdDirectory,
        member: &Member,
        reports: &Reports,
        record: ImportRecord,
        lock: &HeldLock,
        progress: &Progress,
    ) -> anyhow::Result<()> {
        let (bucket, config) = (&self.buckets.data, &self.cluster.config);
        // The lock's previous holder may have finished since the prefix was read.
        let Verdict::Import(prefix) = self.judge(reports, true).await? else { return Ok(()) };
        if directory.summary.restored {
            self.move_earlier_cluster(prefix, member, lock, progress).await?;
        }
        let copies_min = match self.cluster.has_explicit_replication {
            true => config.copies_min,
            false => record.members.len().min(2),
        };
        let settings = ClusterSettings {
            cluster_id: config.cluster_id.clone(),
            quorum: config.quorum,
            copies_min: copies_min as u32,
        };
        let target =
            Target::open(self.cluster.config.encryption.attach(bucket.clone()), settings).await?.recording(record);
        let options = RestoreOptions { point: Point::Latest, bump_revision: None };
        let restored = target.restore(&directory.source, options, progress).await?;
        tracing::info!(
            event = "etcd_imported",
            store = bucket.describe(),
            revision = restored.revision.0,
            keys = restored.keys,
            leases = restored.leases,
            "imported etcd's data from {}, which is unchanged",
            self.member.data_dir.join("member").display()
        );
        crate::logs::config_warnings(&crate::command::backup::restore::warnings(&restored, config.db_bytes_max));
        Ok(())
    }

    async fn move_earlier_cluster(
        &self,
        prefix: Prefix,
        member: &Member,
        lock: &HeldLock,
        progress: &Progress,
    ) -> anyhow::Result<()> {
        let (bucket, config) = (&self.buckets.data, &self.cluster.config);
        let version = match prefix {
            Prefix::Unfilled { version: Some(_) } => return archive::finish(bucket, lock, progress).await,
            // A cluster may have lost its manifest.
            Prefix::Unfilled { version: None } if bucket.list(keys::NODES, None, 1).await?.is_empty() => return Ok(()),
            Prefix::Unfilled { version: None } => None,
            Prefix::Cluster { version, .. } => Some(version),
        };
        progress.begin("checking that the earlier cluster has stopped");
        let tls = self.dialing_tls()?;
        let peer_urls: Vec<_> = member.advertise_peer.iter().map(ToString::to_string).collect();
        let leader_timeout = config.keys.leader_timeout;
        netsy_node::check_replaceable(self.buckets, &member.name, &peer_urls, Some(&tls), leader_timeout).await?;
        archive::begin(bucket, config, version, lock).await?;
        archive::finish(bucket, lock, progress).await
    }

    /// Never returns.
    async fn log_progress(&self, progress: &Progress) {
        loop {
            tokio::time::sleep(PROGRESS_INTERVAL).await;
            let (step, bytes) = progress.current();
            let (step, bytes) = self.status.obstacle().map_or((step.to_owned(), bytes), |why| (why, 0));
            tracing::info!(event = "etcd_import_progress", bytes, "starting from etcd's data directory: {step}");
        }
    }
}

fn nonce() -> anyhow::Result<Nonce> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(StartError::from)?;
    Ok(Nonce(u128::from_le_bytes(bytes)))
}

/// Startup retries after a [`StartError`] that says that the store is unreachable.
fn as_start_error(error: anyhow::Error) -> anyhow::Error {
    let read = match error.downcast_ref() {
        Some(netsy_backup::Error::Read(read) | netsy_backup::Error::Write(WriteError::Read(read))) => Some(read),
        _ => error.downcast_ref::<ReadError>(),
    };
    match (read, error.downcast_ref::<StoreError>()) {
        (Some(ReadError::Store(store)), _) | (_, Some(store)) => StartError::Store(store.clone()).into(),
        _ => error,
    }
}
