//! What each request requires, on the Primary and on a replica.

use super::user::User;
use super::{ALICE_PASSWORD, ALLOWED, BAD_TOKEN, Cluster, DENIED, NO_USER, outcome};
use netsy_api::etcdserverpb::watch_request::RequestUnion;
use netsy_api::{etcdserverpb as pb, operator, v3electionpb as election, v3lockpb as lock};
use netsy_e2e::ops::{self, op};
use netsy_e2e::watch::all_short;
use prost::Message;
use std::path::Path;

/// Has the key `secret` attached.
const SECRET_LEASE: i64 = 7;
const EMPTY_LEASE: i64 = 8;

/// Every method that the client port serves, as `package.Service/Method`, in the order of the `.proto` files.
fn methods() -> Vec<String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../crates/api/proto");
    let etcd = std::fs::read_dir(root.join("etcd")).expect("protos").map(|file| file.expect("a file").path());
    let mut methods = vec![];
    for file in etcd.chain(["netsy/operator.proto", "grpc/health.proto"].map(|name| root.join(name))) {
        let text = std::fs::read_to_string(file).expect("a proto");
        let (mut package, mut service) = ("", "");
        for line in text.lines() {
            match line.trim().split([' ', ';', '(']).collect::<Vec<_>>()[..] {
                ["package", name, ..] => package = name,
                ["service", name, ..] => service = name,
                ["rpc", name, ..] => methods.push(format!("{package}.{service}/{name}")),
                _ => {}
            }
        }
    }
    methods
}

/// A valid request that touches nothing which alice may access.
fn request(method: &str) -> Vec<u8> {
    let (key, id, lease) = (|| "secret".into(), SECRET_LEASE, EMPTY_LEASE);
    let leader = Some(election::LeaderKey { name: key(), key: key(), rev: 1, lease });
    match method.rsplit('.').next().expect("a method") {
        "KV/Range" | "KV/RangeStream" => ops::get("secret").encode_to_vec(),
        "KV/Put" => ops::put("other", "v").encode_to_vec(),
        "KV/DeleteRange" => ops::delete("other").encode_to_vec(),
        "KV/Txn" => ops::txn(vec![ops::version_is("secret", 1)], vec![], vec![]).encode_to_vec(),
        "Watch/Watch" => {
            pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(ops::watch_key("secret"))) }
                .encode_to_vec()
        }
        "Lease/LeaseGrant" => pb::LeaseGrantRequest { ttl: 600, id: 0 }.encode_to_vec(),
        "Lease/LeaseRevoke" => pb::LeaseRevokeRequest { id }.encode_to_vec(),
        "Lease/LeaseKeepAlive" => pb::LeaseKeepAliveRequest { id }.encode_to_vec(),
        "Lease/LeaseTimeToLive" => pb::LeaseTimeToLiveRequest { id, keys: true }.encode_to_vec(),
        "Maintenance/Alarm" => pb::AlarmRequest { action: 2, member_id: 1, alarm: 1 }.encode_to_vec(),
        "Auth/Authenticate" => {
            pb::AuthenticateRequest { name: "alice".into(), password: ALICE_PASSWORD.into() }.encode_to_vec()
        }
        "Auth/UserAdd" => pb::AuthUserAddRequest { name: "bob".into(), ..Default::default() }.encode_to_vec(),
        "Lock/Lock" => lock::LockRequest { name: "lock".into(), lease }.encode_to_vec(),
        "Lock/Unlock" => lock::UnlockRequest { key: "other".into() }.encode_to_vec(),
        "Election/Campaign" => election::CampaignRequest { name: key(), lease, value: key() }.encode_to_vec(),
        "Election/Leader" | "Election/Observe" => election::LeaderRequest { name: key() }.encode_to_vec(),
        "Election/Proclaim" => election::ProclaimRequest { leader, value: key() }.encode_to_vec(),
        "Election/Resign" => election::ResignRequest { leader }.encode_to_vec(),
        "Operator/MovePrimary" => operator::MovePrimaryRequest { to: "n9".into() }.encode_to_vec(),
        _ => vec![],
    }
}

/// The auth error of `method`, or [`ALLOWED`] if it has another result.
async fn attempt(user: &User, method: &str) -> String {
    let response = user.raw(method, request(method)).await;
    let text = match response {
        Ok(created) if method.ends_with(".Watch/Watch") => refusal(&pb::WatchResponse::decode(created).expect("valid")),
        other => outcome(other),
    };
    if [DENIED, NO_USER, BAD_TOKEN].contains(&text.as_str()) { text } else { ALLOWED.to_owned() }
}

/// The cancel reason of a watch in the form of [`outcome`].
fn refusal(response: &pb::WatchResponse) -> String {
    assert!(response.created && response.canceled == (response.watch_id == -1), "{response:?}");
    let reason = response.cancel_reason.strip_prefix("rpc error: code = ");
    reason.map_or(ALLOWED.to_owned(), |reason| reason.replace(" desc = ", ": "))
}

async fn grant_leases(root: &User) {
    for id in [SECRET_LEASE, EMPTY_LEASE] {
        root.send("Lease/LeaseGrant", pb::LeaseGrantRequest { ttl: 600, id }).await.expect("grant");
    }
    root.send("KV/Put", pb::PutRequest { lease: SECRET_LEASE, ..ops::put("secret", "v") }).await.expect("put");
}

#[tokio::test]
async fn every_method_is_denied_unless_it_is_listed() {
    const PUBLIC: [&str; 5] =
        ["Auth/Authenticate", "Auth/AuthStatus", "Health/Check", "Health/Watch", "Operator/Migration"];
    const ANY_USER: [&str; 6] = [
        "Lease/LeaseGrant",
        "Maintenance/Status",
        "Cluster/MemberList",
        "Operator/Cluster",
        "Operator/Elections",
        "Operator/MigrationBarrier",
    ];
    let Some(cluster) = Cluster::start("", &[]).await else { return };
    let (root, alice) = cluster.enable().await;
    grant_leases(&root[0]).await;
    let methods = methods();
    assert!(methods.len() >= 56, "{methods:?}");
    for (node, alice) in alice.iter().enumerate().take(2) {
        let invalid = alice.with_token("not.a.token");
        for method in &methods {
            let is = |list: &[&str]| list.iter().any(|listed| method.ends_with(listed));
            let expected = match (is(&PUBLIC), is(&ANY_USER)) {
                (true, _) => [ALLOWED; 3],
                (_, true) => [NO_USER, BAD_TOKEN, ALLOWED],
                _ => [NO_USER, BAD_TOKEN, DENIED],
            };
            for (user, expected) in [&cluster.anonymous[node], &invalid, alice].into_iter().zip(expected) {
                assert_eq!(attempt(user, method).await, expected, "{method} on node {node}");
            }
        }
    }
    for method in methods.iter().filter(|method| !method.ends_with("AuthDisable")) {
        let outcomes = tokio::join!(attempt(&root[0], method), attempt(&root[1], method));
        assert_eq!(outcomes, (ALLOWED.into(), ALLOWED.into()), "{method}");
    }
    root[1].change("AuthDisable", ()).await;
    for user in cluster.anonymous.iter().chain(&alice) {
        assert_eq!([user.put("secret").await, user.get("secret", true).await], [ALLOWED; 2]);
    }
}

#[tokio::test]
async fn prefixes_need_permission_to_read_every_key() {
    let Some(cluster) = Cluster::start("", &[]).await else { return };
    let (root, _) = cluster.enable().await;
    for (start, expected) in [("\x01", DENIED), ("\0", ALLOWED)] {
        root[0].grant(netsy_api::authpb::permission::Type::Read, start, "\0").await;
        for alice in cluster.login("alice", ALICE_PASSWORD).await {
            for method in ["Usage", "Top"].map(|name| format!("netsy.operator.Operator/{name}")) {
                assert_eq!(attempt(&alice, &method).await, expected, "{method}, reading from {start:?}");
            }
        }
    }
}

#[tokio::test]
async fn every_part_of_a_request_is_checked() {
    let Some(cluster) = Cluster::start("", &[]).await else { return };
    let (root, alice) = cluster.enable().await;
    grant_leases(&root[0]).await;
    let put = |key: &str| ops::put(key, "v");
    let operations = [
        (op(ops::prefix("r/")), ALLOWED),
        (op(ops::range("z", "\0")), ALLOWED),
        (op(ops::get("w/k")), DENIED),
        (op(ops::range("r/", "r1")), DENIED),
        (op(ops::range("rw/", "\0")), DENIED),
        (op(put("w/k")), ALLOWED),
        (op(put("r/k")), DENIED),
        (op(pb::PutRequest { prev_kv: true, ..put("rw/k") }), ALLOWED),
        (op(pb::PutRequest { prev_kv: true, ..put("w/k") }), DENIED),
        (op(pb::PutRequest { lease: EMPTY_LEASE, ..put("rw/leased") }), ALLOWED),
        (op(pb::PutRequest { lease: SECRET_LEASE, ..put("rw/k") }), DENIED),
        (op(ops::delete_range("w/", "w0")), ALLOWED),
        (op(ops::delete_range("w/", "\0")), DENIED),
        (op(pb::DeleteRangeRequest { prev_kv: true, ..ops::delete("w/k") }), DENIED),
        (op(ops::txn(vec![ops::version_is("r/k", 1)], vec![], vec![])), ALLOWED),
        (op(ops::txn(vec![ops::version_is("w/k", 1)], vec![], vec![])), DENIED),
        (
            op(ops::txn(vec![pb::Compare { range_end: "s".into(), ..ops::version_is("r/k", 1) }], vec![], vec![])),
            DENIED,
        ),
    ];
    let lease = |id, keys| pb::LeaseTimeToLiveRequest { id, keys }.encode_to_vec();
    let own_lock = |name: &'static str| lock::LockRequest { name: name.into(), lease: EMPTY_LEASE }.encode_to_vec();
    let mut cases = vec![
        ("Lease/LeaseTimeToLive", lease(SECRET_LEASE, false), ALLOWED),
        ("Lease/LeaseTimeToLive", lease(EMPTY_LEASE, true), ALLOWED),
        ("Lease/LeaseKeepAlive", pb::LeaseKeepAliveRequest { id: EMPTY_LEASE }.encode_to_vec(), ALLOWED),
        ("Maintenance/Alarm", vec![], ALLOWED),
        ("Auth/UserGet", pb::AuthUserGetRequest { name: "alice".into() }.encode_to_vec(), ALLOWED),
        ("Auth/UserGet", pb::AuthUserGetRequest { name: "root".into() }.encode_to_vec(), DENIED),
        ("Auth/RoleGet", pb::AuthRoleGetRequest { role: "app".into() }.encode_to_vec(), ALLOWED),
        ("Auth/RoleGet", pb::AuthRoleGetRequest { role: "root".into() }.encode_to_vec(), DENIED),
        ("v3lockpb.Lock/Lock", own_lock("rw/lock"), ALLOWED),
        ("v3lockpb.Lock/Lock", own_lock("r/lock"), DENIED),
    ];
    for (operation, expected) in operations {
        use pb::request_op::Request;
        let (methods, alone): (&[&str], _) = match operation.request.as_ref().expect("a request") {
            Request::RequestRange(range) => (&["KV/Range", "KV/RangeStream"], range.encode_to_vec()),
            Request::RequestPut(put) => (&["KV/Put"], put.encode_to_vec()),
            Request::RequestDeleteRange(delete) => (&["KV/DeleteRange"], delete.encode_to_vec()),
            Request::RequestTxn(txn) => (&["KV/Txn"], txn.encode_to_vec()),
        };
        cases.extend(methods.iter().map(|method| (*method, alone.clone(), expected)));
        // In the branch that runs, in the one that does not, and nested in both.
        let (taken, skipped) = (|op| ops::txn(vec![], vec![op], vec![]), |op| ops::txn(vec![], vec![], vec![op]));
        let nested = taken(op(skipped(op(taken(operation.clone())))));
        cases.extend(
            [taken(operation.clone()), skipped(operation), nested].map(|txn| ("KV/Txn", txn.encode_to_vec(), expected)),
        );
    }
    for (node, alice) in alice.iter().enumerate().take(2) {
        for (method, request, expected) in &cases {
            let result = outcome(alice.raw(method, request.clone()).await);
            assert_eq!(result, *expected, "{method} {} on node {node}", request.escape_ascii());
        }
        created_responses_keep_their_order(alice, &root[0]).await;
    }
}

async fn created_responses_keep_their_order(alice: &User, root: &User) {
    let from = |key: &str| pb::WatchCreateRequest { range_end: "\0".into(), ..ops::watch_key(key) };
    let creates = [
        (ops::watch_prefix("r/"), ALLOWED),
        (ops::watch_key("w/k"), DENIED),
        (from("z"), ALLOWED),
        (from("r/"), DENIED),
        (ops::watch_key(""), DENIED),
        (ops::watch_key("rw/k"), ALLOWED),
    ];
    let mut stream = alice.watch();
    for (create, _) in &creates {
        stream.send(RequestUnion::CreateRequest(create.clone())).await;
    }
    for (create, expected) in creates {
        assert_eq!(refusal(&stream.next().await), expected, "{create:?}");
    }
    for key in ["w/k", "s", "zz"] {
        assert_eq!(root.put(key).await, ALLOWED);
    }
    assert!(all_short(&stream.events(1).await)[0].starts_with("P zz="));
}
