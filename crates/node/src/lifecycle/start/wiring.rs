//! Connects the components of a node, and starts their threads and tasks.

use super::database::{Database, Local};
use super::late::LateRegistration;
use super::{Opened, empty_disks, first_elections, former_vote, stopped_cluster};
use crate::apply::AppliedState;
use crate::apply::applier::Applier;
use crate::apply::load::store_config;
use crate::cluster::founding::Founders;
use crate::cluster::manifest::cache::CacheWriter;
use crate::cluster::manifest::convert::{from_stored, registered};
use crate::cluster::manifest::store::Expected;
use crate::cluster::members::list::MemberList;
use crate::cluster::peers::PeerLinks;
use crate::cluster::peers::token_keys::TokenKeys;
use crate::cluster::{Registry, encryption, founding};
use crate::compaction::automatic::AutoCompactor;
use crate::compaction::by_revision::RevisionCompactor;
use crate::compaction::deletion::RowDeleter;
use crate::compaction::free_pages;
use crate::config::NodeConfig;
use crate::driver::control::ControlCalls;
use crate::driver::lost_commits::LOST_COMMIT_REPORTS;
use crate::driver::{Context, Driver, Workers};
use crate::error::{StartError, Unavailable};
use crate::handle::{Components, Node};
use crate::host::Host;
use crate::host::clock::boot_millis;
use crate::host::random::random_128;
use crate::integrity::{DAMAGE_REPORTS, Integrity};
use crate::latency::LatencyMonitor;
use crate::lease::Leases;
use crate::lifecycle::peers::handler::{self, PeerEndpoint};
use crate::lifecycle::rehearsal;
use crate::lifecycle::settings::NodeSettings;
use crate::lifecycle::tasks::nospace;
use crate::lifecycle::tasks::{eviction, housekeeping};
use crate::log::LocalLog;
use crate::log::commit_marker::CommitMarker;
use crate::log::entries::engine_runs;
use crate::membership::discovery;
use crate::membership::durability;
use crate::membership::feature_level;
use crate::membership::undialable;
use crate::object_log::loader::Loader;
use crate::object_log::uploader::Uploader;
use crate::propose::Proposer;
use crate::read::Reader;
use crate::read::budget::{BudgetSizes, ResponseBudget};
use crate::refill::Refiller;
use crate::replication::Streams;
use crate::status::StatusCache;
use crate::status::stall;
use crate::telemetry::BucketHealth;
use crate::telemetry::conditions::Conditions;
use crate::telemetry::metrics::Metrics;
use crate::upkeep::Snapshotter;
use crate::upkeep::check::BucketChecker;
use crate::upkeep::complete_until;
use crate::write::LogThread;
use crate::write::evaluator::{Evaluator, pipeline};
use crate::write::primary::Primary;
use crate::write::worker::{DELEGATION_NOTE, LED_NOTE, LogWorker, STAMPS_NOTE};
use netsy_api::ids::{LogIndex, Revision, Session, Term};
use netsy_bucket::control::manifest::Registration;
use netsy_bucket::log::ObjectLog;
use netsy_localdb as localdb;
use netsy_peer::message_wire::{decode_record, decode_stamps};
use netsy_protocol::boot::Boot;
use netsy_protocol::config::{STEADY_AFTER, Settings, Start, Stored};
use netsy_protocol::engine::Engine;
use netsy_protocol::manifest::ProcessId;
use netsy_runtime::memory;
use netsy_runtime::simulation::limit;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

impl Node {
    /// Starts a node, which creates or joins its cluster in the background; see [`serving`](Self::serving). Without
    /// `peers` it runs alone. Must be called in a Tokio runtime.
    pub fn start_on(opened: Opened, peers: Option<PeerEndpoint>) -> Result<Self, StartError> {
        let settings = opened.settings.clone();
        let buckets = opened.unguarded.clone();

        // These facts decide which tasks run, and `assemble` consumes their source.
        let database = &opened.local.database;
        let identity_to_register = if opened.is_registered() { None } else { Some(database.identity.clone()) };
        let has_empty_disk_in_existing_cluster = opened.current.is_some() && database.binding.is_unused;
        let is_alone = opened.registrations.iter().all(|node| node.stopped || node.node_id == settings.config.node_id);
        let must_switch_elections_to_voters = first_elections::check(&opened);

        let node = Self { components: Arc::new(assemble(opened)?) };
        if let Some(listen) = peers {
            handler::listen(&node, listen)?;
        }

        let Components { host, registry, object_log, peers, driver, .. } = &*node.components;
        tracing::info!(
            event = "node_started",
            node = %registry.me.node_id,
            database = %registry.me.incarnation,
            store = %object_log.bucket().describe(),
            "node starting"
        );
        driver.start();
        spawn_tasks(&node, &settings);

        let has_encryption_keys = !registry.store.keyring.settings().is_empty();
        if has_encryption_keys {
            host.spawn_until_stop("conversion", node.clone().convert_when_possible());
            host.spawn_until_stop("plaintext check", node.clone().check_plaintext_repeatedly());
            host.spawn_until_stop("wrapping key check", node.components.bucket_checker.clone().check_keys_repeatedly());
        }
        if settings.clears_nospace {
            host.spawn_until_stop("clearing NOSPACE", nospace::clear_repeatedly(node.clone()));
        }
        if has_empty_disk_in_existing_cluster {
            host.spawn_until_stop("resumption notice", empty_disks::announce(node.clone(), is_alone));
        }
        if must_switch_elections_to_voters {
            host.spawn_until_stop("first elections", first_elections::let_voters_elect(node.clone()));
        }

        if let Some(start) = settings.rehearsal.clone() {
            let rehearsals = rehearsal::run(node.clone(), start, buckets.clone(), settings.peers.clone());
            host.spawn_until_stop("rehearsal", rehearsals);
        }

        let stable_peer_urls = settings.stable_peer_urls();
        if !stable_peer_urls.is_empty() {
            let discovery = discovery::run(stable_peer_urls, registry.clone(), peers.clone(), driver.clone());
            host.spawn_until_stop("discovery of peers", discovery);
        }

        host.spawn_until_stop("listings while undialable", undialable::run(peers.clone(), driver.clone()));
        host.spawn_until_stop("member list", driver.clone().follow_member_list());
        host.spawn_until_stop("recording starts", node.clone().record_starts());
        host.spawn_until_stop("forgetting departed nodes", node.clone().forget_departed_nodes());
        host.spawn_until_stop("refill", Refiller::new(node.clone(), buckets.clone()).run());

        // A node that starts from its disk alone registers once it can use the bucket.
        if let Some(identity) = identity_to_register {
            host.spawn_until_stop("start from the disks", stopped_cluster::run(node.clone(), settings.clone()));
            let registration = LateRegistration { node: node.clone(), buckets, identity, settings };
            host.spawn_until_stop("registration", registration.run());
        }

        // This task holds a handle, so that the node keeps serving its peers if the caller drops its own.
        let running = node.clone();
        node.components.host.spawn("node", async move {
            let ended = running.ended().await;
            // A panic ends the host without passing through the driver, which must still fail the waiting requests.
            if running.components.host.has_panicked() {
                running.components.driver.end(Unavailable::Stopped, ended);
            }
        });
        Ok(node)
    }
}

/// A struct literal that clones the handles before the semicolon from variables of the same names.
macro_rules! wire {
    ($name:ident { $($handle:ident),*; $($field:ident: $value:expr),* }) => {
        $name { $($handle: $handle.clone(),)* $($field: $value),* }
    };
}

/// Builds the components in the order of their dependencies, and starts the log and apply threads.
fn assemble(opened: Opened) -> Result<Components, StartError> {
    let me = ProcessId {
        node_id: opened.settings.config.node_id.clone(),
        incarnation: opened.local.database.identity.incarnation,
        session: opened.manifest.session,
    };
    let founders = founders(&opened);
    let engine = boot_engine(&opened, &me)?;

    let Opened { settings, bucket, unguarded, mut manifest, current, registrations, local, .. } = opened;
    let Local { database: Database { db, readers, identity, commit_mark, term_starts, .. }, point, store } = local;
    manifest.expected = Expected::Newest;
    let started_blank = store.visible_index() == LogIndex(0);

    let config = Arc::new(settings.config.clone());
    let host = Arc::new(Host::new(settings.contains_panics));
    let health = Arc::new(BucketHealth::new(manifest.guard.clone(), unguarded.metrics.clone()));
    let metrics = Arc::new(Metrics::with(unguarded.metrics));
    let peers = Arc::new(PeerLinks::default());
    let object_log = ObjectLog::new(bucket, &config.cluster_id);
    let registry = Arc::new(Registry::new(&config, settings.stated_durability, me, identity.boot_counter, manifest));
    let state = Arc::new(AppliedState::new(store, readers.clone(), &config, host.clone())?);
    let local = Arc::new(LocalLog::new(&db, readers, point, term_starts, host.clone(), metrics.clone()));
    let applier = Arc::new(Applier::new(state.clone(), local.clone(), store_config(&config)));
    let (log_thread, commands, proposals) = LogThread::new(host.clone());
    let log_thread = Arc::new(log_thread);

    // `wire!` is a struct literal that clones the fields before the semicolon from variables of the same names.
    let streams = Arc::new(wire!(Streams { host, state, local, log_thread, peers, metrics;
        heartbeat_interval: config.heartbeat_interval, open: Default::default() }));
    let uploader = wire!(Uploader { object_log, local, log_thread, registry, peers, health, metrics;
        age_max: config.chunk_age, uploading: Default::default() });
    let loader = Arc::new(wire!(Loader { host, object_log, state, local, log_thread, registry, peers, health, metrics;
        data_dir: config.data_dir.clone(), progress: Default::default(), transfers: Default::default() }));
    let control = wire!(ControlCalls { registry, object_log, peers, health, local;
        founders: founders, keeps_vote: settings.keeps_vote(),
        manifests: Default::default(), locks: Default::default() });
    let workers = wire!(Workers { applier, log_thread, streams, loader, peers; uploader: uploader, control: control });
    let context = wire!(Context { config, host, state, local, registry, health, metrics; });
    let commit_mark = CommitMarker::start(commit_mark, &host)?;
    let driver = Driver::new(engine, db.end().term, commit_mark, workers, context);

    let budget = Arc::new(ResponseBudget::new(BudgetSizes::beside_cache(config.value_cache_bytes_max)));
    let reader = Arc::new(wire!(Reader { state, local, budget; }));
    let proposer = Arc::new(Proposer::new(
        driver.clone(),
        registry.clone(),
        log_thread.clone(),
        reader.clone(),
        metrics.clone(),
        config.txn_ops_max,
    ));
    let leases = Arc::new(wire!(Leases { state, driver, proposer, metrics; }));
    let latency =
        Arc::new(wire!(LatencyMonitor { state, log_thread, registry, peers, driver; comparison: Default::default() }));
    let row_deleter = Arc::new(wire!(RowDeleter { host, state, local, log_thread, driver, metrics;
        compacted: watch::Sender::new(Revision(-1)), error: Default::default() }));
    let integrity = Arc::new(wire!(Integrity { host, state, local, log_thread, object_log, peers, driver;
        node_id: config.node_id.clone(), results: Default::default(),
        damage_reports: DAMAGE_REPORTS.watch(&host, config.data_dir.clone()) }));
    let snapshotter = Arc::new(
        wire!(Snapshotter { config, state, local, log_thread, object_log, registry, driver, integrity, metrics;
            history_bytes_max: settings.history_bytes_max, errors: Default::default() }),
    );
    let bucket_checker = Arc::new(wire!(BucketChecker {
        config, state, local, object_log, driver, proposer, snapshotter, metrics;
        checks: Default::default(), lost_commit_reports: LOST_COMMIT_REPORTS.watch(&host, config.data_dir.clone()) }));

    let evaluator = Arc::new(tokio::sync::Mutex::new(wire!(Evaluator { state, applier, local, registry, metrics;
        handle: log_thread.clone(), driver: driver.clone(), db_bytes_max: config.db_bytes_max, proposals: proposals,
        taken: Default::default(), leading: None, retired_term: Default::default(), revision_bump: None })));
    let pipelined = pipeline(Arc::downgrade(&evaluator), log_thread.clone());
    let worker = wire!(LogWorker { state, applier, local, registry, metrics;
        db: db, handle: log_thread.clone(), driver: driver.clone(), evaluator: evaluator, progress: Default::default() });
    host.spawn_thread("netsy-log", "log", worker.run(commands))?;
    host.spawn_thread("netsy-evaluate", "evaluation", pipelined)?;
    let events = driver.clone();
    host.spawn_thread("netsy-show", "showing", async move { applier.run(&*events).await })?;

    // The node begins with what the start has read. A cluster that is yet to be created has no manifest.
    if let Some(current) = &current {
        registry.observe_manifest(&from_stored(current));
    }
    driver.adopt_member_list();
    driver.observe_registrations(Instant::now(), registrations);

    Ok(wire!(Components {
        config, host, metrics, health, local, object_log, registry, peers, state, log_thread, streams, driver,
        reader, proposer, leases, latency, row_deleter, integrity, bucket_checker;
        token_keys: TokenKeys::new(peers.clone()), status_cache: StatusCache::new(),
        conditions: Conditions::new(config.node_id.clone()), probes: Default::default(), index_cache_error: Default::default(),
        refill_error: Default::default(), started_blank: started_blank,
        cache: CacheWriter::new(registry.clone(), config.data_dir.clone()), keeps_vote: settings.keeps_vote(),
        forwarded: Default::default(), membership_change: Default::default(), learners_max: settings.learners_max,
        slow_request_threshold: settings.slow_request_threshold, has_prefix_quotas: !settings.prefix_quotas.is_empty()
    }))
}

/// What this node waits for before it founds a cluster.
fn founders(opened: &Opened) -> Founders {
    // The wait lets an existing cluster claim this node. A node that starts unregistered, from its disk, has a cluster
    // already.
    let claim_wait = if opened.is_registered() { opened.settings.claim_wait() } else { Duration::ZERO };
    Founders {
        named: opened.settings.peers.len(),
        alone_after: Instant::now() + claim_wait,
        has_reported_wait: Default::default(),
    }
}

/// Starts the protocol engine of the process `me` from the database and the registrations.
fn boot_engine(opened: &Opened, me: &ProcessId) -> Result<Engine, StartError> {
    let Opened { settings, registrations, local: Local { database, store, .. }, .. } = opened;

    // The engine also dials the members whose registrations the bucket has lost. The driver reports a list that is invalid.
    let mut nodes = registrations.clone();
    let member_list = MemberList::decode(store.records().members.clone()).unwrap_or_default();
    member_list.correct(&mut nodes);

    let is_etcd_member = registrations.iter().any(|node| node.node_id == me.node_id && node.membership().is_some());
    let boot = Boot {
        initial_elections: settings.initial_elections(),
        steady_after: limit(STEADY_AFTER, 1_500),
        keeps_vote: settings.keeps_vote(),
        // In etcd mode, a member that stops keeps its vote while the other voters form a quorum.
        may_rest: is_etcd_member,
        log_end: opened.log_end,
        unregistered: if opened.is_registered() { None } else { Some(database.identity.boot_counter) },
        ..stored_boot(&settings.config, me.clone(), &database.db, store.visible_index(), &nodes)?
    };
    Ok(Engine::boot(boot_millis(), boot))
}

/// Starts the background tasks that every node runs.
fn spawn_tasks(handle: &Node, settings: &NodeSettings) {
    let node = &*handle.components;
    let Components { config, host, metrics, local, registry, peers, state, log_thread, driver, proposer, .. } = node;
    let integrity = node.integrity.clone();
    let checker = node.bucket_checker.clone();

    let compactor = wire!(AutoCompactor { state, driver, proposer;
        interval: config.compaction_interval, retention: config.compaction_retention });
    host.spawn_until_stop("automatic compaction", compactor.run());
    if let Some(kept) = settings.revisions_kept {
        let compactor =
            wire!(RevisionCompactor { state, driver, proposer; node_id: config.node_id.clone(), revisions_kept: kept });
        host.spawn_until_stop("compaction by revision", compactor.run());
    }
    host.spawn_until_stop("free pages", free_pages::run(local.clone(), log_thread.clone(), config.db_bytes_max));

    let stalls = stall::run(state.clone(), log_thread.clone(), driver.clone(), registry.clone(), metrics.clone());
    host.spawn_until_stop("stalls", stalls);

    host.spawn("physical compaction", node.row_deleter.clone().run());
    host.spawn("snapshots", checker.snapshotter.clone().run(host.clone()));
    host.spawn_until_stop("terms", run_terms(handle.clone()));
    host.spawn_until_stop("scrub", integrity.clone().scrub());
    host.spawn_until_stop("digest comparison", async move { integrity.compare(|| checker.repair_or_log()).await });

    host.spawn_until_stop("feature level", feature_level::run(registry.clone(), driver.clone()));
    let removal = former_vote::remove_stopped_voters(registry.clone(), peers.clone(), driver.clone());
    host.spawn_until_stop("removal of stopped voters", removal);

    host.spawn_until_stop("sizes", housekeeping::measure_sizes(handle.clone()));
    let progress = housekeeping::save_idle_progress(state.clone(), local.clone(), log_thread.clone(), driver.clone());
    host.spawn_until_stop("saving progress", progress);
    host.spawn_until_stop("index cache", housekeeping::update_index_cache(handle.clone()));
    host.spawn_until_stop("recent entries", eviction::release_recent(handle.clone()));
    host.spawn_until_stop("unused values", eviction::evict_unused_values(state.store.clone()));

    let complete_until = complete_until::run(registry.clone(), state.clone(), local.clone(), driver.clone());
    host.spawn_until_stop("completeness of the bucket", complete_until);
    host.spawn_until_stop("cluster cache", node.cache.clone().save_changes());

    let missing = housekeeping::ask_missing_voters(registry.clone(), peers.clone(), driver.clone());
    host.spawn_until_stop("missing voters", missing);

    let founding = founding::watch(registry.clone(), peers.clone(), settings.peers.clone());
    let halted = driver.clone();
    host.spawn_until_stop("founding", async move { founding.await.unwrap_or_else(|why| halted.halt(why.to_string())) });

    host.spawn_until_stop("data keys", encryption::load_current_keys(registry.store.keyring.clone()));
    host.spawn_until_stop("latencies", node.latency.clone().run());
    host.spawn_until_stop("clock skew", housekeeping::compare_clocks(handle.clone()));
    host.spawn_until_stop("health", housekeeping::log_health(handle.clone()));
    host.spawn_until_stop("waiting for a leader", housekeeping::end_leaderless_watches(state.clone(), driver.clone()));
}

/// Runs the Primary's background work during each of this node's terms.
async fn run_terms(Node { components: node }: Node) {
    let Components { registry, driver, proposer, leases, bucket_checker, .. } = &*node;
    loop {
        let primary = driver.role().wait_primary().await;
        tokio::join!(
            write_no_ops(&primary, driver, proposer),
            leases.run(&primary),
            bucket_checker.run(&primary),
            durability::run(&primary, registry, driver)
        );
    }
}

/// Before a Primary delegates elections to the voters, its log must end in an entry of its own term (R15). Writes a
/// no-op for that purpose on request, until the term ends.
async fn write_no_ops(primary: &Primary, driver: &Driver, proposer: &Proposer) {
    loop {
        tokio::select! {
            biased;
            () = primary.ended() => return,
            () = primary.needs_entry.notified() => {}
        }

        // A client's write may have supplied the entry meanwhile.
        if driver.needs_entry()
            && let Err(error) = proposer.no_op().await
        {
            tracing::debug!(%error, "the no-op was not written; retrying");
        }
    }
}

/// The part of the engine's initial state that comes from the configuration and the database.
fn stored_boot(
    config: &NodeConfig,
    me: ProcessId,
    db: &localdb::Writer,
    applied: LogIndex,
    registrations: &[Registration],
) -> Result<Boot, StartError> {
    let runs = engine_runs(db.term_runs(), db.end().index)?;
    let start = Start {
        cluster_id: config.cluster_id.clone(),
        me,
        address: config.advertise_peer.first().cloned().unwrap_or_default(),
        settings: settings(config),
        stored: Stored { promised: db.promised_term(), runs, visible: applied, led: last_led_term(db)? },
        seed: random_128()?,
        nodes: registrations.iter().map(registered).collect(),
    };

    let invalid = |note, error| StartError::Local(format!("the note {note} in the local database: {error}"));
    let stamps_note = db.note(STAMPS_NOTE)?.unwrap_or_default();
    let stamps = decode_stamps(&stamps_note).map_err(|error| invalid(STAMPS_NOTE, error))?;
    let delegation_note = db.note(DELEGATION_NOTE)?.unwrap_or_default();
    let delegation = decode_record(&delegation_note).map_err(|error| invalid(DELEGATION_NOTE, error))?;

    Ok(Boot { stamps, delegation, ..start.into() })
}

fn settings(config: &NodeConfig) -> Settings {
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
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
        stream_bytes_max: limit(memory::LOG_TAIL.bytes(), 16 << 10) as u64,
    }
}

/// The last process that served as Primary on this database, and its term. A direct successor on the same database need
/// not wait for that Primary's read lease to expire (R9).
fn last_led_term(db: &localdb::Writer) -> Result<Option<(Session, Term)>, StartError> {
    let invalid = |error: &dyn std::fmt::Display| {
        StartError::Local(format!("the note {LED_NOTE} in the local database: {error}"))
    };
    let Some(note) = db.note(LED_NOTE)? else { return Ok(None) };
    let text = std::str::from_utf8(&note).map_err(|error| invalid(&error))?;

    // The older format has no term and proves nothing, so this node then waits for the read lease to expire.
    let Some((session, term)) = text.split_once(' ') else { return Ok(None) };
    let session = session.parse::<Session>().map_err(|error| invalid(&error))?;
    let term = term.parse::<u64>().map_err(|error| invalid(&error))?;
    Ok(Some((session, Term(term))))
}
