//! What a move to another bucket stores (R31): the claim on the new bucket, and a field in each bucket's manifest.

use crate::control::extras;
use crate::control::feature_level::FeatureLevel;
use crate::control::manifest::{ClusterManifest, JsonObject, ManifestError, SCHEMA_VERSION};
use netsy_api::destination::Destination;
use netsy_api::ids::{ClusterIdentity, Nonce, Term};
use netsy_objects::bucket::{Bucket, BucketError, Version};
use netsy_objects::layout;
use netsy_objects::layout::PROBE_PREFIX;
use netsy_objects::resolve::{Resolved, swap_resolved};
use netsy_objects::retry::retried;
use serde::{Deserialize, Serialize};

/// More than the objects that interrupted probes leave behind.
const LISTED_MAX: usize = 1_000;

/// What `cluster.json` holds until a Primary fills the bucket. No release founds a cluster or restores one over it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    schema_version: u32,
    /// The name of the cluster that is to move here.
    pub cluster_id: String,
    /// That cluster's identity.
    pub cluster_uid: ClusterIdentity,
    /// Random.
    pub claim: Nonce,
    /// The number of the move that it is for. 0 from release 0.5.0, whose command made the move itself.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub number: u64,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl JsonObject for Claim {
    const WHAT: &'static str = "the claim cluster.json";

    fn schema_version(&self) -> u32 {
        self.schema_version
    }

    fn check(&self) -> Result<(), ManifestError> {
        Ok(())
    }
}

/// Why a bucket cannot be claimed.
#[derive(Debug, thiserror::Error)]
pub enum ClaimError {
    #[error("{bucket} is not empty (it holds {key}): choose an unused prefix or directory")]
    NotEmpty { bucket: String, key: String },
    #[error("{bucket} is claimed by another cluster, {name}: choose an unused prefix or directory")]
    Taken { bucket: String, name: String },
    #[error("{bucket} has changed during this command: run it again")]
    Changed { bucket: String },
    #[error(transparent)]
    Store(#[from] BucketError),
    #[error(transparent)]
    Encoding(#[from] ManifestError),
}

impl Claim {
    /// `claim` must be random.
    pub fn new(cluster_id: &str, cluster_uid: ClusterIdentity, claim: Nonce, number: u64) -> Self {
        Self { schema_version: SCHEMA_VERSION, cluster_id: cluster_id.to_owned(), cluster_uid, claim, number }
    }

    /// The claim in `bucket`, if its `cluster.json` is one.
    pub async fn read(bucket: &dyn Bucket) -> Result<Option<(Self, Version)>, BucketError> {
        let Some(object) = retried(bucket, || bucket.get(layout::CLUSTER)).await? else { return Ok(None) };
        Ok(Self::from_json(&object.bytes).ok().map(|claim| (claim, object.version)))
    }

    /// Fails unless `bucket` is empty or has an earlier claim of this cluster, which is returned. Writes nothing.
    pub async fn check_target(&self, bucket: &dyn Bucket) -> Result<Option<(Self, Version)>, ClaimError> {
        if let Some((earlier, version)) = Self::read(bucket).await? {
            if earlier.cluster_uid != self.cluster_uid {
                return Err(ClaimError::Taken { bucket: bucket.describe(), name: earlier.cluster_id });
            }
            return Ok(Some((earlier, version)));
        }

        let listed = retried(bucket, || bucket.list("", None, LISTED_MAX)).await?;
        match listed.into_iter().find(|object| !object.key.starts_with(PROBE_PREFIX)) {
            Some(object) => Err(ClaimError::NotEmpty { bucket: bucket.describe(), key: object.key }),
            None => Ok(None),
        }
    }

    /// Claims `bucket`, and returns the claim that it then holds. An earlier claim stays if it is for the same move, which a
    /// member may just be making, or is the cluster's `current` one. A deposed Primary could fill the bucket under any other.
    pub async fn write(&self, bucket: &dyn Bucket, current: Option<Nonce>) -> Result<Self, ClaimError> {
        let (earlier, version) = self.check_target(bucket).await?.unzip();
        let stays = |earlier: &Self| earlier.number == self.number || Some(earlier.claim) == current;
        if let Some(earlier) = earlier.filter(stays) {
            return Ok(earlier);
        }

        let json = self.to_json()?;
        let is_mine = |found: &[u8]| found == json;
        match swap_resolved(bucket, layout::CLUSTER, version.as_ref(), json.clone().into(), &is_mine).await? {
            Resolved::Mine(_) => Ok(self.clone()),
            Resolved::Theirs(_) | Resolved::Missing => Err(ClaimError::Changed { bucket: bucket.describe() }),
        }
    }

    /// The move to this claim, whose bucket is at `url`.
    pub fn destination(&self, url: String) -> Destination {
        Destination { number: self.number, claim: self.claim, url }
    }

    /// Why the bucket has no manifest.
    pub fn refusal(&self) -> String {
        format!("cluster {} is moving here, and has not filled this bucket yet: see `netsy status`", self.cluster_id)
    }
}

/// The last Primary has stopped in `term`, while a move was pending.
#[derive(Serialize, Deserialize)]
pub(crate) struct StopToMove {
    term: Term,
    #[serde(flatten)]
    destination: Destination,
}

impl ClusterManifest {
    /// The move that brought the cluster to this bucket.
    pub fn moved_here(&self) -> Option<Destination> {
        extras::MOVED_HERE.get(&self.extra)
    }

    /// Where the cluster went from this bucket, which it will never use again.
    pub fn moved_to(&self) -> Option<Destination> {
        extras::MOVED_TO.get(&self.extra)
    }

    /// Where the cluster went or, if its last Primary stopped in order to move, was about to go. Another term here shows that it
    /// has stayed.
    pub fn left_for(&self) -> Option<Destination> {
        let stop = extras::STOPPED_TO_MOVE.get(&self.extra).filter(|stop| stop.term == self.term);
        self.moved_to().or(stop.map(|stop| stop.destination))
    }

    pub fn set_stopped_to_move(&mut self, destination: &Destination) {
        let stop = StopToMove { term: self.term, destination: destination.clone() };
        extras::STOPPED_TO_MOVE.set(&mut self.extra, &stop);
    }

    /// How often the cluster had moved when it began to use this bucket.
    pub fn moves(&self) -> u64 {
        Destination::moves(self.moved_here().as_ref())
    }

    pub fn set_moved_here(&mut self, destination: &Destination) {
        extras::MOVED_HERE.set(&mut self.extra, destination);
        self.raise_feature_level(FeatureLevel::MIN);
    }

    /// Whether a move has written this manifest, and no Primary has seen the bucket's first snapshot since.
    pub fn awaits_snapshot(&self) -> bool {
        extras::AWAITS_SNAPSHOT.get(&self.extra) == Some(true)
    }

    /// The field is left out unless it is true.
    pub fn set_awaits_snapshot(&mut self, awaits: bool) {
        if awaits {
            extras::AWAITS_SNAPSHOT.set(&mut self.extra, &true);
        } else {
            self.extra.shift_remove(extras::AWAITS_SNAPSHOT.name);
        }
    }

    pub fn set_moved_to(&mut self, destination: &Destination) {
        extras::MOVED_TO.set(&mut self.extra, destination);
        self.raise_feature_level(FeatureLevel::MIN);
    }
}
