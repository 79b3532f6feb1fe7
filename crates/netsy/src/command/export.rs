//! `netsy export`: writes the keys of a running etcd or netsy to a bootstrap file for a new cluster.

use super::node_client::NodeArgs;
use super::node_connection::{CallCause, CallError, Connected};
use super::output::count;
use super::range_pages::RangePages;
use super::terminal::say;
use crate::logs::on_stderr;
use anyhow::{Context, ensure};
use clap::Args;
use netsy_api::etcdserverpb::{
    AuthRoleListRequest, AuthRoleListResponse, AuthUserListRequest, AuthUserListResponse, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse, RangeRequest, RangeResponse,
};
use netsy_api::ids::{LeaseId, LogIndex, Revision, UnixMillis};
use netsy_api::log::{Entry, Mutation};
use netsy_api::mvccpb::KeyValue;
use netsy_bucket::format::BODY_BYTES_MAX;
use netsy_bucket::snapshot::bootstrap::{self, TERM};
use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// An entry of the new log ends with the key that reaches this size in bytes.
const ENTRY_BYTES: usize = 1 << 20;
/// The most keys in one entry.
const ENTRY_KEYS: usize = 1000;
/// The most attempts to read all keys. Reading restarts if the source compacts the revision that is being read.
const ATTEMPTS_MAX: usize = 5;
/// How often progress is reported.
const PROGRESS_EVERY: Duration = Duration::from_secs(2);

#[derive(Args)]
pub struct ExportArgs {
    /// Output file; must not exist.
    file: PathBuf,
    /// Export although the source has users or roles. The new cluster has none, and no authentication.
    #[arg(long)]
    without_auth: bool,
    #[command(flatten)]
    node: NodeArgs,
}

pub fn run(args: ExportArgs) -> anyhow::Result<()> {
    let named = || args.file.display().to_string();
    // Create the file before the long read, to fail early. Only its owner may read it, because it contains all values.
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&args.file);
    let mut file = file.with_context(|| format!("{}: name a new file, in an existing directory", named()))?;

    let exported = export(&args).and_then(|found| {
        file.write_all(&found.bytes).and_then(|()| file.sync_all()).with_context(named)?;
        Ok(found)
    });

    match exported {
        Ok(found) => say(&format!(
            "{}: {} keys and {} leases, as of revision {}\n\
             A new cluster begins with them, at revision {}, if its bucket holds this file as bootstrap.netsy \
             (below storage.key_prefix) when its first node starts.\n",
            args.file.display(),
            found.keys,
            found.leases,
            found.revision,
            found.initial_revision
        )),
        Err(error) => {
            // A partial file is useless. If it cannot be removed, a node rejects it as damaged.
            let _ = std::fs::remove_file(&args.file);
            Err(error)
        }
    }
}

struct Exported {
    bytes: bytes::Bytes,
    keys: usize,
    leases: usize,
    /// The source cluster's revision.
    revision: i64,
    /// The new cluster's initial revision.
    initial_revision: i64,
}

fn export(args: &ExportArgs) -> anyhow::Result<Exported> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("starting the runtime")?;
    let (kvs, leases, revision) = runtime.block_on(async {
        let node = args.node.connect().await?;
        if !args.without_auth {
            require_no_auth(&node).await?;
        }

        let range = async |request: RangeRequest| node.call::<RangeResponse>("/etcdserverpb.KV/Range", &request).await;
        let (mut kvs, revision) = all_keys(&range).await?;
        let leases = leases_of(&node, &kvs).await?;
        // Keys whose lease has ended meanwhile are gone from the source too.
        kvs.retain(|kv| kv.lease == 0 || leases.contains_key(&kv.lease));
        anyhow::Ok((kvs, leases, revision))
    })?;
    ensure!(!kvs.is_empty(), "there is no key to export");
    let keys = kvs.len();
    let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as i64);
    let entries = entries(kvs, &leases, revision, UnixMillis(now));
    let bytes = bootstrap::encode(&entries, UnixMillis(now)).context("encoding the bootstrap file")?;
    let initial_revision = entries.last().map_or(revision, |entry| entry.revision.0);
    Ok(Exported { bytes, keys, leases: leases.len(), revision, initial_revision })
}

/// The API does not return password hashes, and the oldest release, which must be able to import the file, has no users.
async fn require_no_auth(node: &Connected) -> anyhow::Result<()> {
    const REMEDY: &str = "copy the cluster with `netsy restore --from URL`, which keeps them, or pass --without-auth";

    let (users, roles) = match count_users_and_roles(node).await {
        Err(error) if CallError::is_unimplemented(&error) => return Ok(()),
        counted => {
            counted.with_context(|| format!("cannot list the users and roles, which an export drops: {REMEDY}"))?
        }
    };
    ensure!(
        users + roles == 0,
        "{} has {} and {}, which an export drops, so the new cluster would have no authentication: {REMEDY}",
        node.endpoint,
        count(users, "user"),
        count(roles, "role")
    );
    Ok(())
}

async fn count_users_and_roles(node: &Connected) -> anyhow::Result<(usize, usize)> {
    let users: AuthUserListResponse = node.call("/etcdserverpb.Auth/UserList", &AuthUserListRequest {}).await?;
    let roles: AuthRoleListResponse = node.call("/etcdserverpb.Auth/RoleList", &AuthRoleListRequest {}).await?;
    Ok((users.users.len(), roles.roles.len()))
}

/// Reads all keys at one revision, and returns them with that revision.
async fn all_keys(
    range: &impl AsyncFn(RangeRequest) -> anyhow::Result<RangeResponse>,
) -> anyhow::Result<(Vec<KeyValue>, i64)> {
    for attempt in 1..ATTEMPTS_MAX {
        match read_keys(range).await {
            Err(error) if CallCause::of(&error) == CallCause::Compacted => on_stderr(&format!(
                "the old cluster compacted what was being read: restarting, retry {attempt} of {}",
                ATTEMPTS_MAX - 1
            )),
            done => return done,
        }
    }
    read_keys(range).await.map_err(|error| match CallCause::of(&error) {
        CallCause::Compacted => error.context(format!(
            "the old cluster compacted what was being read, {ATTEMPTS_MAX} times: pause whatever compacts it, such as \
             Kubernetes' API servers or etcd's --auto-compaction-retention, and export again"
        )),
        _ => error,
    })
}

async fn read_keys(
    range: &impl AsyncFn(RangeRequest) -> anyhow::Result<RangeResponse>,
) -> anyhow::Result<(Vec<KeyValue>, i64)> {
    let mut kvs = Vec::new();
    let mut bytes = 0;
    let mut revision = 0;
    let mut pages = RangePages::new(vec![0], vec![0]);
    let mut reported_at = Instant::now();

    while let Some(response) = pages.next(range).await? {
        if revision == 0 {
            revision = response.header.as_ref().context("the response has no revision")?.revision;
            pages.pin(revision);
        }

        bytes += response.kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum::<usize>();
        // Check while reading, because checking at the end could take several times the memory.
        ensure!(
            bytes <= BODY_BYTES_MAX,
            "there are more than {} GiB of keys and values, too much for a bootstrap file: copy them with \
             `netsy restore --from URL`",
            BODY_BYTES_MAX >> 30
        );
        kvs.extend(response.kvs);

        if response.more && reported_at.elapsed() >= PROGRESS_EVERY {
            reported_at = Instant::now();
            on_stderr(&format!("{} keys so far", kvs.len()));
        }
    }

    Ok((kvs, revision))
}

/// The granted TTL in seconds of each lease that keys are attached to, omitting leases that have ended.
async fn leases_of(node: &Connected, kvs: &[KeyValue]) -> anyhow::Result<BTreeMap<i64, i64>> {
    let mut leases = BTreeMap::new();
    for id in kvs.iter().map(|kv| kv.lease).filter(|id| *id != 0) {
        if leases.contains_key(&id) {
            continue;
        }
        let request = LeaseTimeToLiveRequest { id, keys: false };
        let response: LeaseTimeToLiveResponse = node.call("/etcdserverpb.Lease/LeaseTimeToLive", &request).await?;
        leases.insert(id, if response.ttl < 0 { 0 } else { response.granted_ttl });
    }
    leases.retain(|_, ttl| *ttl > 0);
    Ok(leases)
}

/// Builds a log that produces the source's state at `revision`, and ends with a compaction.
fn entries(kvs: Vec<KeyValue>, leases: &BTreeMap<i64, i64>, revision: i64, time: UnixMillis) -> Vec<Arc<Entry>> {
    let mut parts: Vec<Vec<KeyValue>> = vec![vec![]];
    let mut bytes = 0;
    for kv in kvs {
        let full = bytes >= ENTRY_BYTES || parts.last().is_some_and(|part| part.len() >= ENTRY_KEYS);
        if full {
            parts.push(vec![]);
            bytes = 0;
        }
        bytes += kv.key.len() + kv.value.len();
        if let Some(part) = parts.last_mut() {
            part.push(kv);
        }
    }

    // Never reuse a revision of the source, or a compare against it could succeed although the key has changed. Also
    // skip one revision, so that a watch that resumes right after the source's last revision is below the compaction.
    // Keys have new revisions, so the watcher must relist.
    let first = revision + 2;

    let mut granted = leases.iter().map(|(id, ttl)| Mutation::LeaseGrant { id: LeaseId(*id), ttl_seconds: *ttl });
    let mut made: Vec<Arc<Entry>> = Vec::with_capacity(parts.len() + 1);
    let mut add = |revision: i64, mutations: Vec<Mutation>| {
        let index = LogIndex(made.len() as u64 + 1);
        made.push(Arc::new(Entry { index, term: TERM, time, revision: Revision(revision), mutations }));
    };

    let mut last = first;
    for (revision, part) in (first..).zip(parts) {
        let puts = part.into_iter().map(|kv| Mutation::Put {
            key: kv.key,
            value: kv.value,
            create_revision: Revision(revision),
            version: 1,
            lease: LeaseId(kv.lease),
        });
        // The first entry grants all leases.
        add(revision, granted.by_ref().chain(puts).collect());
        last = revision;
    }

    add(last, vec![Mutation::Compact { revision: Revision(last) }]);
    made
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::node_connection::CallError;
    use netsy_api::etcdserverpb::ResponseHeader;
    use netsy_mvcc::{Store, StoreConfig};
    use std::cell::Cell;

    const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";

    fn kv(key: usize, bytes: usize, lease: i64) -> KeyValue {
        KeyValue { key: format!("{key:06}").into(), value: vec![b'v'; bytes].into(), lease, ..KeyValue::default() }
    }

    /// Reads two keys, one per request, from a mock source whose revision rises with each request. The request for the
    /// second key fails as compacted `times` times. Also returns the number of requests.
    async fn read_while_it_compacts(times: usize) -> (anyhow::Result<(Vec<KeyValue>, i64)>, i64) {
        let requests = Cell::new(0);
        let compactions = Cell::new(0);
        let range = async |request: RangeRequest| {
            requests.set(requests.get() + 1);
            let first = request.revision == 0;
            if !first && compactions.get() < times {
                compactions.set(compactions.get() + 1);
                anyhow::bail!(CallError::new(tonic::Status::out_of_range(COMPACTED)));
            }
            let header = Some(ResponseHeader { revision: 100 + requests.get(), ..ResponseHeader::default() });
            let kvs = vec![kv(if first { 1 } else { 2 }, 10, 0)];
            Ok(RangeResponse { header, kvs, more: first, ..RangeResponse::default() })
        };
        let read = all_keys(&range).await;
        (read, requests.get())
    }

    #[tokio::test]
    async fn a_compaction_during_the_export_restarts_the_read() {
        let (read, requests) = read_while_it_compacts(ATTEMPTS_MAX - 1).await;
        let (kvs, revision) = read.expect("read at last");
        assert_eq!(kvs, [kv(1, 10, 0), kv(2, 10, 0)], "none of the times before");
        assert_eq!(revision, 100 + requests - 1, "that of the last beginning");
        let (read, requests) = read_while_it_compacts(usize::MAX).await;
        let error = format!("{:#}", read.expect_err("it never ends"));
        assert!(error.contains("pause whatever compacts it") && error.ends_with(COMPACTED), "{error}");
        assert_eq!(requests, 2 * ATTEMPTS_MAX as i64);
    }

    #[test]
    fn exported_entries_apply_and_continue_above_the_source_revision() {
        let kvs: Vec<KeyValue> = (0..2500).map(|key| kv(key, 10, (key == 7) as i64 * 5)).collect();
        for (revision, end) in [(90_000, 90_004), (2, 6)] {
            let entries = entries(kvs.clone(), &BTreeMap::from([(5, 60)]), revision, UnixMillis(1));
            assert_eq!(entries.len(), 4, "three of keys, and a compaction");
            let mut store = Store::new(StoreConfig::default());
            for entry in &entries {
                store.apply(entry.clone()).expect("it follows");
            }
            assert_eq!(entries[3].revision, Revision(end));
            assert_eq!(store.key_count(), 2500);
            assert!(bootstrap::encode(&entries, UnixMillis(1)).is_ok());
        }
    }

    #[test]
    fn source_revisions_are_compacted_and_never_reused() {
        for keys in [1, 2500] {
            let kvs = (0..keys).map(|key| kv(key, 10, 0)).collect();
            let entries = entries(kvs, &BTreeMap::new(), 100, UnixMillis(1));
            assert!(entries.iter().all(|entry| entry.revision > Revision(100)));
            let Some([Mutation::Compact { revision }]) = entries.last().map(|entry| &entry.mutations[..]) else {
                panic!("a compaction is the last")
            };
            assert!(*revision > Revision(101), "a watch that had seen revision 100 goes on from 101");
        }
    }

    #[test]
    fn large_values_are_spread_over_entries() {
        let kvs = (0..10).map(|key| kv(key, ENTRY_BYTES / 2, 0)).collect();
        assert_eq!(entries(kvs, &BTreeMap::new(), 100, UnixMillis(1)).len(), 6);
    }
}
