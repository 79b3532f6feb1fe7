//! etcdserverpb.Auth.

use super::access::Access;
use crate::Service;
use crate::body::Body;
use crate::context::RequestContext;
use crate::deadline::until;
use crate::errors::{refused, status, timed_out};
use crate::request::Request;
use crate::status::Status;
use bytes::Bytes;
use netsy_api::authpb::{Permission, permission};
use netsy_api::etcdserverpb::{
    AuthEnableResponse, AuthRoleGetResponse, AuthRoleListResponse, AuthStatusResponse, AuthUserGetResponse,
    AuthUserListResponse, AuthenticateRequest, AuthenticateResponse,
};
use netsy_mvcc::auth::{AuthChange, AuthError, ROOT};

const LOGGED_NAME_CHARS_MAX: usize = 256;

/// Authenticate. It needs no Primary, so that an operator can log in to recover a cluster. A node with a stale state may
/// accept an old password, but that token is invalid wherever the change is known.
pub(crate) async fn authenticate(
    service: &Service,
    cx: &RequestContext,
    request: AuthenticateRequest,
) -> Result<Body, Status> {
    let auth = service.login_auth(cx).await?;
    if !auth.is_enabled() {
        return Err(refused(AuthError::NotEnabled));
    }

    let Ok(user) = auth.user(&request.name) else {
        // Unlike a wrong password, this costs the client no time.
        if let Some(not_logged) = service.authenticator.unknown_users.allow() {
            let user = logged_name(&request.name);
            tracing::warn!(event = "login_unknown_user", user, not_logged, "a login named an unknown user");
        }
        return Err(refused(AuthError::AuthFailed));
    };
    if user.no_password {
        return Err(refused(AuthError::NoPasswordUser));
    }

    let matches = service.authenticator.passwords.matches(request.password.into_bytes(), user.password_hash.clone());
    // A burst of logins is served in turn, which may take longer than the server's own deadline.
    let matches = match cx.client_deadline {
        Some(deadline) => until(deadline, timed_out, matches).await?,
        None => matches.await,
    };
    if !matches? {
        tracing::warn!(event = "login_failed", user = logged_name(&request.name), "a login had the wrong password");
        return Err(refused(AuthError::AuthFailed));
    }

    let token = service.authenticator.tokens.issue(request.name, &auth, &service.node).await?;
    Ok(Body::of(&AuthenticateResponse { header: Some(service.header()), token }))
}

/// The calls that read the auth state.
pub(crate) async fn query(service: &Service, cx: &RequestContext, request: Request) -> Result<Body, Status> {
    let auth = if matches!(request, Request::AuthStatus(_)) {
        service.best_known_auth().await
    } else {
        service.current_auth(cx).await?
    };
    // A lagging node may have learned only now that authentication is enabled.
    Access::of(&request).check(&service.node, &auth, &cx.caller)?;

    let header = Some(service.header());
    Ok(match request {
        Request::AuthStatus(_) => {
            Body::of(&AuthStatusResponse { header, enabled: auth.is_enabled(), auth_revision: auth.revision() })
        }
        Request::UserGet(get) => {
            Body::of(&AuthUserGetResponse { header, roles: auth.user(&get.name).map_err(refused)?.roles.clone() })
        }
        Request::UserList(_) => {
            Body::of(&AuthUserListResponse { header, users: auth.user_names().map(Into::into).collect() })
        }
        Request::RoleList(_) => {
            Body::of(&AuthRoleListResponse { header, roles: auth.role_names().map(Into::into).collect() })
        }
        Request::RoleGet(get) => {
            let granted = auth.role(&get.role).map_err(refused)?.permissions();
            let perm_type = permission::Type::Readwrite as i32;
            let everything = Permission { perm_type, key: Bytes::new(), range_end: Bytes::from_static(&[0]) };
            Body::of(&AuthRoleGetResponse {
                header,
                perm: if get.role == ROOT { vec![everything] } else { granted.cloned().collect() },
            })
        }
        other => return Err(not_served(&other)),
    })
}

/// The calls that change the auth state, on the Primary.
pub(crate) async fn change(service: &Service, cx: &RequestContext, request: Request) -> Result<Body, Status> {
    service.check_writable()?;
    let method = request.rpc().method();
    let change = until(cx.deadline, timed_out, change_of(service, request)).await??;
    let (user, role) = subjects(&change);
    let changed = until(cx.deadline, timed_out, service.node.change_auth(cx.caller.clone(), change)).await?;
    let written = changed.map_err(status)?.map_err(refused)?;
    tracing::info!(
        event = "auth_changed",
        method,
        by = cx.caller.name(),
        user,
        role,
        "users, roles or authentication changed"
    );
    // The responses of all these calls hold only a header.
    Ok(Body::of(&AuthEnableResponse { header: Some(service.header_at(written.revision, written.term)) }))
}

/// The user and the role that a change concerns.
fn subjects(change: &AuthChange) -> (Option<String>, Option<String>) {
    use AuthChange::*;
    let (user, role) = match change {
        AddUser { name, .. } | DeleteUser { name } | SetPassword { name, .. } => (Some(name), None),
        GrantRole { user, role } | RevokeRole { user, role } => (Some(user), Some(role)),
        AddRole { name: role }
        | DeleteRole { name: role }
        | GrantPermission { role, .. }
        | RevokePermission { role, .. } => (None, Some(role)),
        _ => (None, None),
    };
    (user.map(|name| logged_name(name)), role.map(|name| logged_name(name)))
}

fn logged_name(name: &str) -> String {
    name.chars().take(LOGGED_NAME_CHARS_MAX).collect()
}

/// Converts a request to the change to propose. A plaintext password is hashed here.
async fn change_of(service: &Service, request: Request) -> Result<AuthChange, Status> {
    let passwords = &service.authenticator.passwords;
    Ok(match request {
        Request::AuthEnable(_) => AuthChange::Enable,
        Request::AuthDisable(_) => AuthChange::Disable,

        Request::UserAdd(add) => {
            let has_no_password = add.options.is_some_and(|options| options.no_password);
            let gives_only_hash = add.password.is_empty() && !add.hashed_password.is_empty();
            let password_hash = if has_no_password {
                None
            } else if gives_only_hash {
                Some(passwords.import(&add.hashed_password)?)
            } else {
                Some(passwords.hash(add.password).await?)
            };
            AuthChange::AddUser { name: add.name, password_hash }
        }
        Request::UserChangePassword(change) => {
            let password_hash = if !change.password.is_empty() {
                passwords.hash(change.password).await?
            } else if !change.hashed_password.is_empty() {
                passwords.import(&change.hashed_password)?
            } else {
                // As in etcd, no password matches from now on.
                String::new()
            };
            AuthChange::SetPassword { name: change.name, password_hash }
        }
        Request::UserDelete(delete) => AuthChange::DeleteUser { name: delete.name },
        Request::UserGrantRole(grant) => AuthChange::GrantRole { user: grant.user, role: grant.role },
        Request::UserRevokeRole(revoke) => AuthChange::RevokeRole { user: revoke.name, role: revoke.role },

        Request::RoleAdd(add) => AuthChange::AddRole { name: add.name },
        Request::RoleDelete(delete) => AuthChange::DeleteRole { name: delete.role },
        Request::RoleGrantPermission(grant) => {
            let permission = grant.perm.ok_or_else(|| refused(AuthError::PermissionNotGiven))?;
            AuthChange::GrantPermission { role: grant.name, permission }
        }
        Request::RoleRevokePermission(revoke) => {
            AuthChange::RevokePermission { role: revoke.role, key: revoke.key, range_end: revoke.range_end }
        }
        other => return Err(not_served(&other)),
    })
}

fn not_served(request: &Request) -> Status {
    Status::unimplemented(format!("netsy: {} is not served", request.rpc().method()))
}
