//! Authentication and authorization on real nodes.

mod commands;
mod copies;
mod permissions;
mod replication;
mod secrets;
mod tokens;
pub mod user;
mod writers;

use netsy_api::authpb::Permission;
use netsy_api::authpb::permission::Type;
use netsy_api::etcdserverpb as pb;
use netsy_e2e::nodes::Nodes;
use netsy_e2e::{Kind, ops};
use user::User;

const ROOT_PASSWORD: &str = "password-of-root";
const ALICE_PASSWORD: &str = "password-of-alice";

const ALLOWED: &str = "allowed";
const DENIED: &str = "PermissionDenied: etcdserver: permission denied";
const NO_USER: &str = "InvalidArgument: etcdserver: user name is empty";
const BAD_TOKEN: &str = "Unauthenticated: etcdserver: invalid auth token";

/// A response as one of the constants above, or as another error in the same form.
fn outcome<T>(result: Result<T, tonic::Status>) -> String {
    result.map_or_else(|status| format!("{:?}: {}", status.code(), status.message()), |_| ALLOWED.to_owned())
}

/// Three voters, and a connection without a token to each.
struct Cluster {
    nodes: Nodes,
    /// Node numbers, the Primary first.
    numbers: [usize; 3],
    /// In the order of `numbers`.
    anonymous: Vec<User>,
}

impl Cluster {
    /// `None` if the server under test is not netsy.
    async fn start(settings: &str, arguments: &[&str]) -> Option<Self> {
        Self::start_after(settings, arguments, |_| ()).await
    }

    /// Calls `prepare` before the nodes start.
    async fn start_after(settings: &str, arguments: &[&str], prepare: impl FnOnce(&mut Nodes)) -> Option<Self> {
        (Kind::under_test() == Kind::Netsy).then_some(())?;
        let arguments = [&["--insecure-loopback-only", "--bcrypt-cost=4"], arguments].concat();
        let mut nodes = Nodes::with(3, settings, |_| arguments.iter().map(ToString::to_string).collect());
        prepare(&mut nodes);
        nodes.start().await;
        nodes.await_voters(3).await;
        let primary = nodes.primary().await;
        let numbers = [primary, primary % 3 + 1, (primary + 1) % 3 + 1];
        let mut anonymous = vec![];
        for number in numbers {
            anonymous.push(User::anonymous(nodes.node(number).client().await));
        }
        Some(Self { nodes, numbers, anonymous })
    }

    /// Enables authentication through a replica. Returns root and alice, each connected to every node.
    ///
    /// Alice's role `app` may read and write `rw/`, read `r/` and all keys from `z`, and write `w/`.
    async fn enable(&self) -> (Vec<User>, Vec<User>) {
        let admin = &self.anonymous[1];
        let role = pb::AuthRoleAddRequest { name: "app".into() };
        tokio::join!(
            admin.add_user("root", ROOT_PASSWORD),
            admin.add_user("alice", ALICE_PASSWORD),
            admin.change("RoleAdd", role)
        );
        tokio::join!(
            admin.grant_role("root", "root"),
            admin.grant_role("alice", "app"),
            admin.grant(Type::Readwrite, "rw/", "rw0"),
            admin.grant(Type::Read, "r/", "r0"),
            admin.grant(Type::Write, "w/", "w0"),
            admin.grant(Type::Read, "z", "\0"),
        );
        admin.change("AuthEnable", ()).await;
        (self.login("root", ROOT_PASSWORD).await, self.login("alice", ALICE_PASSWORD).await)
    }

    /// Logs in on the Primary, and uses that token on every node.
    async fn login(&self, name: &str, password: &str) -> Vec<User> {
        let token = self.anonymous[0].login(name, password).await.expect("login");
        self.anonymous.iter().map(|user| user.with_token(&token)).collect()
    }
}

impl User {
    pub async fn change(&self, method: &str, request: impl prost::Message + 'static) {
        self.send(&format!("Auth/{method}"), request).await.unwrap_or_else(|status| panic!("{method}: {status}"));
    }

    pub async fn add_user(&self, name: &str, password: &str) {
        let request = pb::AuthUserAddRequest { name: name.into(), password: password.into(), ..Default::default() };
        self.change("UserAdd", request).await;
    }

    pub async fn grant_role(&self, user: &str, role: &str) {
        self.change("UserGrantRole", pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() }).await;
    }

    pub async fn grant(&self, kind: Type, key: &'static str, end: &'static str) {
        let perm = Some(Permission { perm_type: kind as i32, key: key.into(), range_end: end.into() });
        self.change("RoleGrantPermission", pb::AuthRoleGrantPermissionRequest { name: "app".into(), perm }).await;
    }

    pub async fn revoke(&self, key: &'static str, end: &'static str) {
        let request =
            pb::AuthRoleRevokePermissionRequest { role: "app".into(), key: key.into(), range_end: end.into() };
        self.change("RoleRevokePermission", request).await;
    }

    pub async fn login(&self, name: &str, password: &str) -> Result<String, tonic::Status> {
        let request = pb::AuthenticateRequest { name: name.into(), password: password.into() };
        self.call("Auth/Authenticate", request).await.map(|response: pb::AuthenticateResponse| response.token)
    }

    async fn put(&self, key: &str) -> String {
        outcome(self.send("KV/Put", ops::put(key, "v")).await)
    }

    async fn get(&self, key: &str, serializable: bool) -> String {
        outcome(self.send("KV/Range", pb::RangeRequest { serializable, ..ops::get(key) }).await)
    }
}
