//! etcd's gateway paths.

use bytes::Bytes;
use http::{Response, StatusCode, Uri, header};
use netsy_service::rpc::Rpc;
use percent_encoding::percent_decode_str;

/// Go's router redirects a path with empty or dot segments, which a base URL with a trailing slash produces.
pub(crate) fn redirect(uri: &Uri) -> Option<Response<Bytes>> {
    let path = uri.path();
    if !path.contains("//") && !path.contains("/.") {
        return None;
    }
    let mut segments = vec![];
    for segment in path.split('/').filter(|segment| !matches!(*segment, "" | ".")) {
        if segment == ".." {
            segments.pop();
        } else {
            segments.push(segment);
        }
    }
    segments.extend(path.ends_with('/').then_some(""));
    let clean = format!("/{}", segments.join("/"));
    // Browsers read a backslash as a slash, so the location could name another host.
    (clean != path && !clean.contains('\\')).then_some(())?;
    let location = uri.query().map_or(clean.clone(), |query| format!("{clean}?{query}"));
    Response::builder()
        .status(StatusCode::TEMPORARY_REDIRECT)
        .header(header::LOCATION, location)
        .body(Bytes::new())
        .ok()
}

/// The part of `path` after the API version, if it is a gateway path.
pub(super) fn strip_version(path: &str) -> Option<&str> {
    path.strip_prefix("/v3/").or_else(|| path.strip_prefix("/v3beta/"))
}

pub(super) fn rpc_of(path: &str) -> Option<Rpc> {
    Some(match &*percent_decode_str(strip_version(path)?).decode_utf8().ok()? {
        "kv/range" => Rpc::Range,
        "kv/put" => Rpc::Put,
        "kv/deleterange" => Rpc::DeleteRange,
        "kv/txn" => Rpc::Txn,
        "kv/compaction" => Rpc::Compact,
        "watch" => Rpc::Watch,
        "lease/grant" => Rpc::LeaseGrant,
        "lease/revoke" | "kv/lease/revoke" => Rpc::LeaseRevoke,
        "lease/keepalive" => Rpc::LeaseKeepAlive,
        "lease/timetolive" | "kv/lease/timetolive" => Rpc::LeaseTimeToLive,
        "lease/leases" | "kv/lease/leases" => Rpc::LeaseLeases,
        "cluster/member/add" => Rpc::MemberAdd,
        "cluster/member/remove" => Rpc::MemberRemove,
        "cluster/member/update" => Rpc::MemberUpdate,
        "cluster/member/list" => Rpc::MemberList,
        "cluster/member/promote" => Rpc::MemberPromote,
        "maintenance/alarm" => Rpc::Alarm,
        "maintenance/status" => Rpc::Status,
        "maintenance/defragment" => Rpc::Defragment,
        "maintenance/hash" => Rpc::Hash,
        "maintenance/hashkv" => Rpc::HashKv,
        "maintenance/snapshot" => Rpc::Snapshot,
        "maintenance/transfer-leadership" => Rpc::MoveLeader,
        "maintenance/downgrade" => Rpc::Downgrade,
        "auth/enable" => Rpc::AuthEnable,
        "auth/disable" => Rpc::AuthDisable,
        "auth/status" => Rpc::AuthStatus,
        "auth/authenticate" => Rpc::Authenticate,
        "auth/user/add" => Rpc::UserAdd,
        "auth/user/get" => Rpc::UserGet,
        "auth/user/list" => Rpc::UserList,
        "auth/user/delete" => Rpc::UserDelete,
        "auth/user/changepw" => Rpc::UserChangePassword,
        "auth/user/grant" => Rpc::UserGrantRole,
        "auth/user/revoke" => Rpc::UserRevokeRole,
        "auth/role/add" => Rpc::RoleAdd,
        "auth/role/get" => Rpc::RoleGet,
        "auth/role/list" => Rpc::RoleList,
        "auth/role/delete" => Rpc::RoleDelete,
        "auth/role/grant" => Rpc::RoleGrantPermission,
        "auth/role/revoke" => Rpc::RoleRevokePermission,
        "lock/lock" => Rpc::Lock,
        "lock/unlock" => Rpc::Unlock,
        "election/campaign" => Rpc::Campaign,
        "election/proclaim" => Rpc::Proclaim,
        "election/leader" => Rpc::Leader,
        "election/observe" => Rpc::Observe,
        "election/resign" => Rpc::Resign,
        _ => return None,
    })
}
