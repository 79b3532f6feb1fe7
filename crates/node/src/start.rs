//! From a data folder and a bucket to a node that runs (R11).

use crate::archive::lost_commits;
use crate::clock::boot_millis;
use crate::config::NodeConfig;
use crate::driver;
use crate::error::{NodeError, Unavailable};
use crate::failpoint;
use crate::feature_level;
use crate::former_vote;
use crate::integrity::{self, rebuild};
use crate::load;
use crate::load_log;
use crate::log_thread::{Gone, LED_NOTE};
use crate::manifest_store::{ManifestStore, ManifestStoreError, random_128};
use crate::metrics::{SET_ASIDE, StoreMetrics};
use crate::net::{self, PeerListen};
use crate::node::{Inner, Node, Parts};
use crate::register;
use crate::store_calls;
use crate::window::WINDOW_BYTES_MAX;
use netsy_api::ids::{Incarnation, LogIndex, Session, Term};
use netsy_localdb as localdb;
use netsy_mvcc::Store;
use netsy_objects::Buckets;
use netsy_objects::bucket::Bucket;
use netsy_objects::feature_level::FeatureLevel;
use netsy_objects::manifest::{ClusterManifest, Registration};
use netsy_objects::object_log::{LogPoint, ObjectLog};
use netsy_objects::read::ReadError;
use netsy_objects::restore::RestoreError;
use netsy_objects::{StoreError, probe};
use netsy_protocol::config::{Settings, Start, Stored};
use netsy_protocol::engine::Engine;
use netsy_protocol::manifest::ProcessId;
use netsy_protocol::reconcile::{Run, Runs};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use thiserror::Error;

/// Why a node did not start. Each says what to do.
#[derive(Debug, Error)]
pub enum StartError {
    /// The local database cannot be used.
    #[error(transparent)]
    Database(#[from] localdb::Error),
    /// Something about local state that is no database error.
    #[error("{0}")]
    Local(String),
    /// Work that gives way was given up, to be done at the usual priority.
    #[error("starved of CPU time at low priority")]
    LeftOut,
    /// The system has no more threads.
    #[error("cannot start a restore thread: {0}")]
    Thread(std::io::Error),
    /// Object storage did not answer or refused.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// An object is wrong or missing.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// Nothing in the bucket gives the whole state.
    #[error(transparent)]
    Restore(#[from] RestoreError),
    /// The manifest or a registration is wrong.
    #[error(transparent)]
    Manifest(#[from] ManifestStoreError),
    /// The bucket does not do what netsy needs.
    #[error(transparent)]
    Probe(#[from] probe::ProbeFailed),
    /// The configuration does not fit what is there.
    #[error("{0}")]
    Config(String),
    /// Other nodes cannot be listened for.
    #[error("{0}")]
    Peers(String),
    /// R7: a committed entry would have to be deleted.
    #[error("halted: this node's log and the object log disagree on a committed entry: {0}")]
    Diverged(String),
    /// R11: the database is a restored backup.
    #[error("the local database is older than this node's registration")]
    Behind,
    /// The system has no randomness to give.
    #[error("cannot generate random bytes: {0}")]
    Random(String),
    /// A thread or task could not be started.
    #[error("cannot start: {0}")]
    System(#[from] std::io::Error),
}

impl StartError {
    /// Object storage could not be asked: later it may be well again. Nothing else is wrong as far as is known.
    pub fn storage_is_out(&self) -> bool {
        match self {
            Self::Probe(failed) => failed.unavailable,
            Self::Store(error) | Self::Manifest(ManifestStoreError::Store(error)) => error.is_retryable(),
            Self::Read(ReadError::Store(error)) | Self::Restore(RestoreError::Read(ReadError::Store(error))) => {
                error.is_retryable()
            }
            _ => false,
        }
    }
}

impl From<getrandom::Error> for StartError {
    fn from(error: getrandom::Error) -> Self {
        StartError::Random(error.to_string())
    }
}

impl From<Gone> for StartError {
    fn from(gone: Gone) -> Self {
        StartError::Local(gone.to_string())
    }
}

/// What a node begins with: a bucket that is fit, and a local database that is registered in it.
pub struct Opened {
    config: NodeConfig,
    bucket: Arc<dyn Bucket>,
    store_metrics: Arc<StoreMetrics>,
    manifest: Arc<ManifestStore>,
    current: Option<ClusterManifest>,
    registrations: Vec<Registration>,
    local: Local,
}

/// The local database and the state that was loaded from it.
struct Local {
    db: localdb::Writer,
    readers: localdb::Readers,
    identity: localdb::Identity,
    commit_mark: localdb::CommitMark,
    point: LogPoint,
    store: Store,
}

impl Opened {
    /// One try. Where [`StartError::storage_is_out`], another one later does no harm.
    pub async fn open(config: NodeConfig, buckets: Buckets) -> Result<Self, StartError> {
        Self::open_with_feature_level_max(config, buckets, FeatureLevel::MAX).await
    }

    /// Like [`open`](Self::open), for a node that keeps its cluster from rising above `level`.
    pub async fn open_with_feature_level_max(
        config: NodeConfig,
        buckets: Buckets,
        level: FeatureLevel,
    ) -> Result<Self, StartError> {
        failpoint::arm_from_environment().map_err(StartError::Config)?;
        let (bucket, store_metrics) = (buckets.data, buckets.metrics);
        let mut manifest = ManifestStore::new(buckets.control);
        manifest.session = Session(random_128()?);
        manifest.feature_level_max = level.clamp(FeatureLevel::MIN, FeatureLevel::MAX);
        // First, since it is told soonest if nobody answers.
        let current = manifest.read().await?;
        probe::probe(&*bucket).await?;
        if let Some(current) = &current {
            check(&config, current)?;
        }
        feature_level::admit(&mut manifest, &config, current.as_ref()).await?;
        let manifest = Arc::new(manifest);
        let (local, registrations) = match open_local(&config, &manifest).await {
            Err(StartError::Database(localdb::Error::Damaged { detail, .. })) => {
                let log = ObjectLog::new(bucket.clone(), &config.cluster_id);
                rebuild::quarantine(&config, &manifest, &log, &detail).await?;
                open_local(&config, &manifest).await?
            }
            opened => opened?,
        };
        Ok(Self { config, bucket, store_metrics, manifest, current, registrations, local })
    }
}

/// Opens and registers the database, then loads it. Also returns all registrations, which are read before the slow part.
async fn open_local(config: &NodeConfig, manifest: &ManifestStore) -> Result<(Local, Vec<Registration>), StartError> {
    let (mut db, readers, identity) = open_current(config, manifest).await?;
    let registrations = manifest.registrations().await?;
    let point = load_log::known_point(&db, &readers)?.unwrap_or(LogPoint::START);
    let commit_mark = localdb::CommitMark::recover(&config.data_dir, identity.incarnation, &mut db)?;
    let migrated = db.is_migration_unconfirmed();
    let (db, store) = load::load(db, readers.clone(), config).await.map_err(|error| match error {
        // A migration gives valid checksums to rows that were already damaged.
        StartError::Local(detail) if migrated => {
            localdb::Error::Damaged { path: config.data_dir.clone(), detail }.into()
        }
        other => other,
    })?;
    Ok((Local { db, readers, identity, commit_mark, point, store }, registrations))
}

impl Node {
    /// Opens everything and starts a node ([`start_opened`](Self::start_opened)).
    pub async fn start(config: NodeConfig, buckets: Buckets, peers: Option<PeerListen>) -> Result<Self, StartError> {
        Self::start_opened(Opened::open(config, buckets).await?, peers).await
    }

    /// Starts a node: it joins its cluster, makes it, or leads it, by itself from here on; see
    /// [`serving`](Self::serving). Without `peers` the node is alone.
    pub async fn start_opened(opened: Opened, peers: Option<PeerListen>) -> Result<Self, StartError> {
        let Opened { config, bucket, store_metrics, manifest, current, registrations, local } = opened;
        let Local { db, readers, identity, commit_mark, point, store } = local;
        let session = manifest.session;
        let incarnation = identity.incarnation;
        let me = ProcessId { node_id: config.node_id.clone(), incarnation, session };
        let engine = Engine::new(
            boot_millis(),
            Start {
                cluster_id: config.cluster_id.clone(),
                me,
                address: config.advertise_peer.first().cloned().unwrap_or_default(),
                settings: settings(&config),
                stored: Stored {
                    promised: db.promised_term(),
                    runs: engine_runs(db.term_runs(), db.end().index)?,
                    visible: store.visible_index(),
                    led: led(&db)?,
                },
                seed: random_128()?,
                nodes: registrations.iter().map(store_calls::registered).collect(),
            },
        );
        let node = Node::assemble(Parts {
            config,
            session,
            incarnation,
            boot: identity.boot_counter,
            bucket,
            store_metrics,
            manifest,
            db,
            readers,
            store,
            point,
            engine,
        })?;
        let inner = &node.0;
        lost_commits::start(inner, commit_mark);
        if let Some(current) = &current {
            inner.saw_manifest(&store_calls::from_stored(current));
        }
        inner.saw_registrations(registrations);
        if let Some(listen) = peers {
            begin_peers(inner, listen)?;
        }
        tracing::info!(
            event = "node_started",
            node = %inner.config.node_id,
            database = %inner.incarnation,
            store = %inner.bucket.describe(),
            "node starting"
        );
        // What the engine wants at once.
        inner.engine(|_, _| ());
        inner.spawn("ticks", driver::ticks(inner.clone()));
        inner.spawn_until_stop("feature level", feature_level::run(inner.clone()));
        inner.spawn_until_stop("removal of stopped voters", former_vote::remove_stopped_voters(inner.clone()));
        integrity::start(inner);
        Ok(node)
    }

    /// Waits until this node answers linearizable reads: it leads, or follows a Primary and is up to date.
    pub async fn serving(&self) -> Result<(), NodeError> {
        self.read_index().await?;
        // Answers name the term and the leader, which this node takes over from the engine a moment later.
        let mut leader = self.0.leader.subscribe();
        tokio::select! {
            known = leader.wait_for(|leader| leader.primary.is_some()) => {
                known.map(|_| ()).map_err(|_| Unavailable::Stopped.into())
            }
            () = self.0.wait_ended() => Err(Unavailable::Stopped.into()),
        }
    }
}

/// Listens for other nodes, and calls them.
fn begin_peers(node: &Arc<Inner>, listen: PeerListen) -> Result<(), StartError> {
    let peers = net::start(node, listen).map_err(|e| StartError::Peers(e.to_string()))?;
    if node.peers.set(peers).is_err() {
        return Err(StartError::Local("peers were started twice".to_string()));
    }
    // The engine runs already: whom it told of before there were peers was not called, and it tells of changes only.
    node.engine(|engine, _| engine.tell_nodes());
    Ok(())
}

fn settings(config: &NodeConfig) -> Settings {
    let millis = |d: Duration| u64::try_from(d.as_millis()).unwrap_or(u64::MAX);
    Settings {
        quorum: config.quorum,
        copies_min: config.copies_min,
        voters_max: config.voters_max,
        quorum_timeout: millis(config.quorum_timeout),
        read_lease: millis(config.read_lease),
        heartbeat_interval: millis(config.heartbeat_interval),
        degradation_count: config.degradation_count,
        deregistration_timeout: millis(config.deregistration_timeout),
        leader_timeout: millis(config.leader_timeout),
        drain_timeout: millis(config.drain_timeout),
        stream_bytes_max: WINDOW_BYTES_MAX as u64,
    }
}

fn led(db: &localdb::Writer) -> Result<Option<(Session, Term)>, StartError> {
    let bad = |e: &dyn std::fmt::Display| StartError::Local(format!("the note {LED_NOTE} in the local database: {e}"));
    let Some(note) = db.note(LED_NOTE)? else { return Ok(None) };
    let text = std::str::from_utf8(&note).map_err(|e| bad(&e))?;
    // Without its term, as it was written once, it says nothing: this node then waits for leases.
    let Some((session, term)) = text.split_once(' ') else { return Ok(None) };
    let session = session.parse::<Session>().map_err(|e| bad(&e))?;
    let term = term.parse::<u64>().map_err(|e| bad(&e))?;
    Ok(Some((session, Term(term))))
}

/// The runs of terms of a log that ends at `end`, as the engine takes them.
pub(crate) fn engine_runs(runs: &[localdb::TermRun], end: LogIndex) -> Result<Runs, StartError> {
    let ends = runs.iter().skip(1).map(|run| LogIndex(run.first_index.0 - 1)).chain(std::iter::once(end));
    let runs = runs.iter().zip(ends).map(|(run, last_index)| Run { term: run.term, last_index });
    Runs::new(runs).map_err(|e| StartError::Local(format!("local database: {e}")))
}

fn check(config: &NodeConfig, found: &ClusterManifest) -> Result<(), StartError> {
    if found.cluster_id != config.cluster_id {
        return Err(StartError::Config(format!(
            "the bucket holds cluster {:?}, but the config has {:?}: use another bucket or storage.key_prefix, or \
             correct cluster_id",
            found.cluster_id, config.cluster_id
        )));
    }
    Ok(())
}

/// Opens the database and registers the node; a restored backup is set aside, since it forgot what it promised:
/// the node then starts from the bucket as a new incarnation (R11).
async fn open_current(
    config: &NodeConfig,
    manifest: &ManifestStore,
) -> Result<(localdb::Writer, localdb::Readers, localdb::Identity), StartError> {
    let mut again = false;
    loop {
        let (mut db, readers, mut identity) = open(config).await?;
        match register::register(manifest, config, &identity, &mut db).await {
            Ok(boot) => {
                identity.boot_counter = boot;
                return Ok((db, readers, identity));
            }
            Err(StartError::Behind) if !again => {
                again = true;
                let empty = db.end() == localdb::LogEnd::EMPTY;
                drop(db);
                if empty {
                    // That of a start that ended before it registered, which may happen again and again. Nobody misses it.
                    tracing::debug!("recreating an empty local database");
                    let folder = config.data_dir.clone();
                    let remove = move || {
                        readers.close();
                        localdb::LocalDb::remove(&folder)
                    };
                    blocking(remove).await??;
                    continue;
                }
                tracing::warn!(event = "database_is_backup", "the local database is a restored backup");
                blocking(move || readers.close()).await?;
                set_aside(config, identity.incarnation).await?;
                SET_ASIDE.backups.fetch_add(1, Ordering::Relaxed);
            }
            Err(e) => return Err(e),
        }
    }
}

/// Moves a database that may not be used any more, and that nobody reads or writes, out of the way: the next start makes a
/// new one, as another incarnation (R11).
pub(crate) async fn set_aside(config: &NodeConfig, incarnation: Incarnation) -> Result<(), StartError> {
    let folder = config.data_dir.clone();
    let mut aside = folder.join(format!("set-aside-{incarnation}"));
    // A backup has the incarnation of what it was made of: that may have been set aside before, and is not to be lost.
    let mut number = 1;
    while localdb::LocalDb::is_in(&aside) {
        number += 1;
        aside = folder.join(format!("set-aside-{incarnation}-{number}"));
    }
    tracing::warn!(
        event = "database_set_aside",
        folder = %aside.display(),
        "quarantined the local database; restoring from the bucket"
    );
    blocking(move || localdb::LocalDb::set_aside(&folder, &aside)).await?.map_err(Into::into)
}

async fn open(config: &NodeConfig) -> Result<(localdb::Writer, localdb::Readers, localdb::Identity), StartError> {
    let (folder, cluster_id, vfs): (PathBuf, _, _) =
        (config.data_dir.clone(), config.cluster_id.clone(), config.sqlite_vfs.clone());
    blocking(move || {
        let mut options = localdb::OpenOptions::new(cluster_id);
        options.vfs = vfs;
        localdb::LocalDb::open(&folder, &options)
    })
    .await?
    .map_err(Into::into)
}

/// Runs something that blocks where it holds up nothing else.
pub(crate) async fn blocking<T: Send + 'static>(f: impl FnOnce() -> T + Send + 'static) -> Result<T, StartError> {
    tokio::task::spawn_blocking(f).await.map_err(|e| StartError::Local(format!("a task was aborted: {e}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_nodes::{alone, buckets};
    use netsy_api::ids::NodeId;
    use netsy_protocol::event::Event;
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn a_start_that_ended_before_it_registered_leaves_nothing() {
        let folder = tempfile::tempdir().expect("folder");
        let manifest = ManifestStore::new(buckets(folder.path()).await.control);
        let mut config = crate::config::tests::config(&folder.path().join("node"));
        drop(open_current(&config, &manifest).await.expect("the first start"));
        // Its disk is lost, and the next process is killed as soon as it has made a database.
        config.data_dir = folder.path().join("new");
        let (db, readers, killed) = open(&config).await.expect("a database");
        drop((db, readers));
        let (db, _readers, identity) = open_current(&config, &manifest).await.expect("it registers");
        assert_ne!(identity.incarnation, killed.incarnation, "that one may be a copy of one that was started");
        drop(db);
        let files = std::fs::read_dir(&config.data_dir).expect("the data folder");
        let names: Vec<_> = files.map(|file| file.expect("a file").file_name()).collect();
        assert!(names.iter().all(|name| !name.to_string_lossy().starts_with("set-aside")), "{names:?}");
    }

    #[tokio::test]
    async fn nodes_that_came_before_there_were_peers_are_called() {
        let folder = tempfile::tempdir().expect("folder");
        let node = alone(folder.path(), |_| ()).await;
        let mut config = crate::config::tests::config(&folder.path().join("other"));
        config.node_id = NodeId::new("other").expect("a name");
        config.advertise_peer = vec!["http://127.0.0.1:1".to_string()];
        drop(open_current(&config, &node.0.manifest).await.expect("it registers"));
        let other = &config.node_id;
        // Has the engine read the registrations.
        node.0.engine(|engine, now| engine.handle(now, Event::PeerUp(other.clone())));
        while !node.0.registrations_known().iter().any(|known| known.node_id == *other) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        begin_peers(&node.0, PeerListen { listener, tls: None }).expect("listens");
        assert!(node.0.peers().is_some_and(|peers| peers.peer(other).is_some()));
        node.finish().await;
    }
}
