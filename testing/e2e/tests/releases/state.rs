//! Everything that a client can read from a cluster.

use crate::cluster::auth::user::User;
use netsy_api::etcdserverpb as pb;
use netsy_e2e::{Client, Server, ops, retry};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tonic::{Code, Status};

pub const ROOT_PASSWORD: &str = "password-of-root";
/// The recorded history is compacted at this revision.
pub const COMPACTED: i64 = 5;

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    pub revision: i64,
    /// Each key's value, revisions, version and lease.
    pub keys: BTreeMap<String, String>,
    /// The keys at [`COMPACTED`] and at the revision before it, or the errors of those reads.
    history: Vec<Result<BTreeMap<String, String>, String>>,
    /// Each lease's granted TTL and keys.
    leases: BTreeMap<i64, String>,
    is_auth_enabled: bool,
    users: BTreeMap<String, Vec<String>>,
    roles: BTreeMap<String, Vec<String>>,
}

impl State {
    /// Waits until `server` responds, and reads its state.
    pub async fn read(server: &Server) -> Self {
        let attempt = async || Self::read_as(&root(server).await).await.map_err(|status| status.to_string());
        retry(60, attempt).await
    }

    async fn read_as(root: &User) -> Result<Self, Status> {
        let mut state = Self { is_auth_enabled: root.token.is_some(), ..Self::default() };
        (state.revision, state.keys) = keys_at(root, 0).await?;

        for revision in [COMPACTED, COMPACTED - 1] {
            state.history.push(match keys_at(root, revision).await {
                Err(status) if status.code() == Code::OutOfRange => Err(status.message().to_owned()),
                other => Ok(other?.1),
            });
        }

        let listed: pb::LeaseLeasesResponse = root.call("Lease/LeaseLeases", ()).await?;
        for lease in listed.leases {
            let request = pb::LeaseTimeToLiveRequest { id: lease.id, keys: true };
            let found: pb::LeaseTimeToLiveResponse = root.call("Lease/LeaseTimeToLive", request).await?;
            state.leases.insert(lease.id, format!("{} s, {:?}", found.granted_ttl, found.keys));
        }

        match state.read_users(root).await {
            // The first release has no users.
            Err(status) if status.code() == Code::Unimplemented => Ok(state),
            other => other.map(|()| state),
        }
    }

    async fn read_users(&mut self, root: &User) -> Result<(), Status> {
        let listed: pb::AuthUserListResponse = root.call("Auth/UserList", ()).await?;
        for name in listed.users {
            let request = pb::AuthUserGetRequest { name: name.clone() };
            let user: pb::AuthUserGetResponse = root.call("Auth/UserGet", request).await?;
            self.users.insert(name, user.roles);
        }

        let listed: pb::AuthRoleListResponse = root.call("Auth/RoleList", ()).await?;
        for name in listed.roles {
            let request = pb::AuthRoleGetRequest { role: name.clone() };
            let role: pb::AuthRoleGetResponse = root.call("Auth/RoleGet", request).await?;
            let grants =
                role.perm.iter().map(|grant| format!("{} {:?} {:?}", grant.perm_type, grant.key, grant.range_end));
            self.roles.insert(name, grants.collect());
        }
        Ok(())
    }

    /// Asserts that this is `earlier`, after a restore or a recovery that may have bumped the revision and compacted.
    pub fn assert_succeeds(self, earlier: &Self) {
        assert!(self.revision >= earlier.revision, "{} is below {}", self.revision, earlier.revision);
        assert_eq!(Self { revision: earlier.revision, history: earlier.history.clone(), ..self }, *earlier);
    }
}

/// The current revision, and the keys at `revision`.
async fn keys_at(root: &User, revision: i64) -> Result<(i64, BTreeMap<String, String>), Status> {
    let request = pb::RangeRequest { revision, ..ops::range("\0", "\0") };
    let response: pb::RangeResponse = root.call("KV/Range", request).await?;

    let mut keys = BTreeMap::new();
    for kv in response.kvs {
        let numbers = [kv.create_revision, kv.mod_revision, kv.version, kv.lease];
        keys.insert(kv.key.escape_ascii().to_string(), format!("{} {numbers:?}", kv.value.escape_ascii()));
    }
    Ok((response.header.expect("a header").revision, keys))
}

/// Waits until `server` responds, and logs in as root if the cluster requires it.
pub async fn root(server: &Server) -> User {
    retry(60, async || {
        let anonymous = User::anonymous(Client::try_connect(&server.url()).await?);
        let user = match anonymous.send("KV/Range", ops::get("ready?")).await {
            Ok(_) => Ok(anonymous),
            Err(_) => anonymous.login("root", ROOT_PASSWORD).await.map(|token| anonymous.with_token(&token)),
        };
        user.map_err(|status| status.to_string())
    })
    .await
}

/// Waits until `server` lists three members. Returns their names and IDs, after the cluster's ID.
pub async fn members(server: &Server) -> Vec<String> {
    let root = root(server).await;
    retry(60, async || {
        let list: pb::MemberListResponse =
            root.call("Cluster/MemberList", ()).await.map_err(|status| status.to_string())?;
        let mut members: Vec<_> =
            list.members.iter().map(|member| format!("{} {:x}", member.name, member.id)).collect();
        if members.len() != 3 {
            return Err(format!("the members are {members:?}"));
        }

        members.sort();
        members.insert(0, format!("{:x}", list.header.expect("a header").cluster_id));
        Ok(members)
    })
    .await
}
