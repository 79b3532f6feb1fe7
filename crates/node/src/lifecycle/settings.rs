//! Everything that a node starts with.

use crate::config::NodeConfig;
use crate::lifecycle::rehearsal::StartSettings;
use crate::membership::MemberFlags;
use netsy_api::ids::ClusterIdentity;
use netsy_bucket::control::durability::StatedDurability;
use netsy_bucket::control::feature_level::FeatureLevel;
use netsy_bucket::encryption::KeySettings;
use netsy_mvcc::PrefixQuota;
use netsy_net::Url;
use netsy_net::tls::PeerTls;
use netsy_protocol::delegation::Elections;
use std::time::Duration;

/// Longer than the longest pause between a peer's attempts to connect.
const CLAIM_WAIT: Duration = Duration::from_millis(1_200);

/// The default of [`NodeSettings::bucket_wait`].
const BUCKET_WAIT: Duration = Duration::from_secs(5);

/// A node's settings. New ones go here, because a field in [`NodeConfig`] would break the programs that build it.
#[derive(Clone)]
pub struct NodeSettings {
    pub config: NodeConfig,
    /// The node keeps its cluster from rising above this level.
    pub feature_level_max: FeatureLevel,
    /// How the node will connect to peers: with this TLS, or with none. `None` if that is not known yet.
    pub peer_tls: Option<Option<PeerTls>>,
    /// Fingerprints of the CAs that the node trusts.
    pub trusted_cas: Vec<String>,
    /// The cluster that may be resumed with empty disks although it trusted other CAs.
    pub resume_cluster: Option<ClusterIdentity>,
    /// How long a node waits before it creates a cluster alone, so that a cluster that expects it can claim it. By default
    /// it waits only if other machines can reach it.
    pub claim_wait: Option<Duration>,
    /// Where the voters elect, how long a member waits for the bucket in total before it starts from its disk.
    pub bucket_wait: Duration,
    /// `replication.elections`, if a user chose it. A cluster that differs then deserves a warning.
    pub elections: Option<Elections>,
    /// The elections of a new cluster whose user has not chosen.
    pub default_elections: Elections,
    /// The cluster is never less durable than this.
    pub stated_durability: StatedDurability,
    /// `replication.keep_vote_on_stop`, if a user chose it.
    pub keep_vote_on_stop: Option<bool>,
    /// `storage.encryption_keys` and `storage.encryption_required`.
    pub keys: KeySettings,
    /// `limits.history_bytes_max`.
    pub history_bytes_max: Option<u64>,
    /// `limits.prefix_bytes_max`.
    pub prefix_quotas: Vec<PrefixQuota>,
    /// `limits.clear_nospace`.
    pub clears_nospace: bool,
    /// A panic in the node's threads and tasks ends the node, instead of aborting the process.
    pub contains_panics: bool,
    /// The caller has run [`ask_members`](crate::ask_members), before it began to listen for peers.
    pub has_asked_members: bool,
    /// In etcd mode, the start derives the node's ID, its peer URLs and the cluster's name from these.
    pub member: Option<MemberFlags>,
    /// `NETSY_PEERS`: a URL for each node, this one included, that stays valid when the node moves.
    pub peers: Vec<String>,
    /// etcd's `--max-learners`.
    pub learners_max: Option<usize>,
    /// How many revisions etcd's `--auto-compaction-mode=revision` keeps.
    pub revisions_kept: Option<i64>,
    /// `slow_request_threshold`; with zero, no request is logged.
    pub slow_request_threshold: Duration,
    /// With these, the node rehearses its restart.
    pub rehearsal: Option<StartSettings>,
}

impl NodeSettings {
    /// The default, which is etcd's.
    pub const SLOW_REQUEST_THRESHOLD: Duration = Duration::from_millis(300);

    /// `config`, and the default of every other setting.
    pub fn new(config: NodeConfig) -> Self {
        Self {
            config,
            feature_level_max: FeatureLevel::MAX,
            peer_tls: None,
            trusted_cas: vec![],
            resume_cluster: None,
            claim_wait: None,
            bucket_wait: BUCKET_WAIT,
            elections: None,
            default_elections: Elections::Voters,
            stated_durability: StatedDurability::default(),
            keep_vote_on_stop: None,
            keys: KeySettings::default(),
            history_bytes_max: None,
            prefix_quotas: vec![],
            clears_nospace: false,
            contains_panics: false,
            has_asked_members: false,
            member: None,
            peers: vec![],
            learners_max: None,
            revisions_kept: None,
            slow_request_threshold: Self::SLOW_REQUEST_THRESHOLD,
            rehearsal: None,
        }
    }

    /// The elections of a cluster that this node creates.
    pub fn initial_elections(&self) -> Elections {
        self.elections.unwrap_or(self.default_elections)
    }

    /// Whether this node stays a voter when it stops. By default, a member in etcd mode does, as in etcd.
    pub(super) fn keeps_vote(&self) -> bool {
        self.keep_vote_on_stop.unwrap_or(self.member.is_some())
    }

    /// The URLs at which the settings expect other nodes.
    pub(super) fn stable_peer_urls(&self) -> Vec<String> {
        let mut urls = self.peers.clone();
        if let Some(MemberFlags { join, .. }) = &self.member {
            let others = join.initial_cluster.iter().filter(|(name, _)| *name != join.name);
            urls.extend(others.flat_map(|(_, urls)| urls).cloned());
        }
        urls
    }

    pub(super) fn tls(&self) -> Option<&PeerTls> {
        self.peer_tls.as_ref()?.as_ref()
    }

    /// How long this node waits before it creates a cluster alone, so that an existing cluster can claim it as a
    /// member. By default, a node that no other machine can reach does not wait.
    pub(super) fn claim_wait(&self) -> Duration {
        let is_local = |url: &String| url.parse().is_ok_and(|url: Url| url.is_local());
        let is_local_only = self.config.advertise_peer.iter().all(is_local);
        let default = if is_local_only { Duration::ZERO } else { CLAIM_WAIT };
        self.claim_wait.unwrap_or(default)
    }
}
