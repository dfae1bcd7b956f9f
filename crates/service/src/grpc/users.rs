//! gRPC services for users and authentication. The gate has authorized their clients.

use bytes::Bytes;
use coracle::{
    client::{
        Refusal, RefusalKind,
        pb::{self, Right, authentication_server::Authentication, users_server::Users},
        status,
    },
    level::{
        Error,
        auth::{PasswordChange, UserChange, UserCommand, UserRole},
    },
};
use tonic::{Request, Response, Status};

use super::{
    gate::caller,
    kv::{RpcResult, to_status},
};
use crate::auth::{
    AccessControl, Action,
    secret::{self, TOKEN_LEN_MIN},
};

/// Maximum request size: 100 roles, each with a prefix as long as the longest key.
pub(super) const REQUEST_BYTES_MAX: usize = 1 << 20;
const PASSWORD_LEN_MIN: usize = 8;

pub(super) struct UsersService(pub(super) AccessControl);

#[tonic::async_trait]
impl Users for UsersService {
    async fn list(&self, _: Request<pb::ListUsersRequest>) -> RpcResult<pb::ListUsersResponse> {
        let table = self.0.users().map_err(to_status)?.table();
        let users = table.iter().map(|(name, user)| pb::User {
            name: name.clone(),
            roles: user.roles.iter().map(role_to_wire).collect(),
            has_password: user.password.is_some(),
            has_token: user.token.is_some(),
            has_certificate: user.has_certificate,
        });
        Ok(Response::new(pb::ListUsersResponse { users: users.collect() }))
    }

    async fn set(&self, request: Request<pb::SetUserRequest>) -> RpcResult<pb::SetUserResponse> {
        let caller = caller(&request)?;
        let pb::SetUserRequest { name, roles, password, token, has_certificate } = request.into_inner();
        let roles =
            roles.map(|roles| roles.roles.into_iter().map(role_from_wire).collect::<Result<_, _>>()).transpose()?;
        if token.as_ref().is_some_and(|token| token.len() < TOKEN_LEN_MIN) {
            return Err(refused(format!("token too short: use at least {TOKEN_LEN_MIN} random characters")));
        }
        let password = match password {
            Some(password) => Some(self.hash(password).await?),
            None => None,
        };
        let change = UserChange { roles, password, token: token.as_deref().map(secret::hash_token), has_certificate };
        let action = caller.audit().admin_action("set user", &describe(&name, &change));
        self.administer(action, UserCommand::Set { name, change }).await?;
        Ok(Response::new(pb::SetUserResponse {}))
    }

    async fn remove(&self, request: Request<pb::RemoveUserRequest>) -> RpcResult<pb::RemoveUserResponse> {
        let caller = caller(&request)?;
        let name = request.into_inner().name;
        self.administer(caller.audit().admin_action("remove user", &name), UserCommand::Remove { name }).await?;
        Ok(Response::new(pb::RemoveUserResponse {}))
    }
}

#[tonic::async_trait]
impl Authentication for UsersService {
    async fn change_password(
        &self,
        request: Request<pb::ChangePasswordRequest>,
    ) -> RpcResult<pb::ChangePasswordResponse> {
        let caller = caller(&request)?;
        let (name, old) = caller.password().map_err(to_status)?;
        let new = self.hash(request.into_inner().password).await?;
        let change = PasswordChange { name: name.to_owned(), old: old.to_owned(), new };
        self.administer(caller.audit().user_action("change own password"), UserCommand::ReplacePassword(change))
            .await?;
        Ok(Response::new(pb::ChangePasswordResponse {}))
    }

    async fn disable(
        &self,
        request: Request<pb::DisableAuthenticationRequest>,
    ) -> RpcResult<pb::DisableAuthenticationResponse> {
        let caller = caller(&request)?;
        self.administer(caller.audit().admin_action("disable authentication", ""), UserCommand::RemoveAll).await?;
        Ok(Response::new(pb::DisableAuthenticationResponse {}))
    }
}

impl UsersService {
    async fn administer(&self, action: Action<'_>, command: UserCommand) -> Result<(), Status> {
        let administered = action.run(async { self.0.users()?.administer(command).await });
        administered.await.map_err(|error| match error {
            Error::Rejected(reason) => refused(reason),
            other => status::from_error(&other),
        })
    }

    async fn hash(&self, password: String) -> Result<String, Status> {
        if password.chars().count() < PASSWORD_LEN_MIN {
            return Err(refused(format!("password too short: use at least {PASSWORD_LEN_MIN} characters")));
        }
        self.0.hash_password(password).await.map_err(to_status)
    }
}

fn refused(reason: String) -> Status {
    Refusal::new(RefusalKind::Refused, reason).to_status()
}

/// Describes a change for the audit log.
fn describe(name: &str, change: &UserChange) -> String {
    let roles = change.roles.as_ref().map(|roles| {
        let text = |role: pb::UserRole| {
            if role.prefix.is_empty() { role.right } else { format!("{}:{}", role.right, role.prefix.escape_ascii()) }
        };
        let mut roles: Vec<String> = roles.iter().map(role_to_wire).map(text).collect();
        // The log truncates long lists, so the broadest roles come first.
        roles.sort_by_key(String::len);
        format!("roles [{}]", roles.join(" "))
    });
    let parts = [
        change.password.as_ref().map(|_| "new password".to_owned()),
        change.token.as_ref().map(|_| "new token".to_owned()),
        change.has_certificate.map(|is_allowed| format!("certificate {is_allowed}")),
        roles,
    ];
    format!("{name}: {}", parts.into_iter().flatten().collect::<Vec<_>>().join(", "))
}

fn role_to_wire(role: &UserRole) -> pb::UserRole {
    let (right, prefix) = match role {
        UserRole::Read(prefix) => (Right::Read.as_str(), prefix.clone()),
        UserRole::Write(prefix) => (Right::Write.as_str(), prefix.clone()),
        UserRole::Admin => (Right::Admin.as_str(), Bytes::new()),
        UserRole::Backup => (Right::Backup.as_str(), Bytes::new()),
        _ => ("unknown", Bytes::new()),
    };
    pb::UserRole { right: right.to_owned(), prefix }
}

fn role_from_wire(role: pb::UserRole) -> Result<UserRole, Status> {
    match role.right() {
        Some(Right::Read) => Ok(UserRole::Read(role.prefix)),
        Some(Right::Write) => Ok(UserRole::Write(role.prefix)),
        Some(Right::Admin) if role.prefix.is_empty() => Ok(UserRole::Admin),
        Some(Right::Backup) if role.prefix.is_empty() => Ok(UserRole::Backup),
        Some(right) => Err(refused(format!("the `{right}` role does not take a key prefix"))),
        None => Err(refused(format!("unknown role {:?}: expected `read`, `write`, `backup` or `admin`", role.right))),
    }
}
