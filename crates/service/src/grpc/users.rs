//! gRPC service for users. Its clients are admins, which the gate has checked.

use bytes::Bytes;
use coracle::{
    client::{
        Refusal, RefusalKind,
        pb::{self, Right, users_server::Users},
        status,
    },
    level::{
        Error,
        auth::{UserChange, UserCommand, UserRole},
    },
};
use tonic::{Request, Response, Status};

use super::kv::{RpcResult, to_status};
use crate::auth::{
    AccessControl,
    secret::{self, TOKEN_LEN_MIN},
};

/// Maximum size of a request: 100 roles, each with a prefix of the maximum length of a key.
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
        let pb::SetUserRequest { name, roles, password, token, has_certificate } = request.into_inner();
        let roles =
            roles.map(|roles| roles.roles.into_iter().map(role_from_wire).collect::<Result<_, _>>()).transpose()?;
        if token.as_ref().is_some_and(|token| token.len() < TOKEN_LEN_MIN) {
            return Err(refused(format!("token too short: use at least {TOKEN_LEN_MIN} random characters")));
        }
        let password = match password {
            Some(password) if password.chars().count() < PASSWORD_LEN_MIN => {
                return Err(refused(format!("password too short: use at least {PASSWORD_LEN_MIN} characters")));
            }
            Some(password) => Some(hash(password).await?),
            None => None,
        };
        let change = UserChange { roles, password, token: token.as_deref().map(secret::hash_token), has_certificate };
        self.administer(UserCommand::Set { name, change }).await?;
        Ok(Response::new(pb::SetUserResponse {}))
    }

    async fn remove(&self, request: Request<pb::RemoveUserRequest>) -> RpcResult<pb::RemoveUserResponse> {
        self.administer(UserCommand::Remove { name: request.into_inner().name }).await?;
        Ok(Response::new(pb::RemoveUserResponse {}))
    }
}

impl UsersService {
    async fn administer(&self, command: UserCommand) -> Result<(), Status> {
        let users = self.0.users().map_err(to_status)?;
        users.administer(command).await.map_err(|error| match error {
            Error::Rejected(reason) => refused(reason),
            other => status::from_error(&other),
        })
    }
}

fn refused(reason: String) -> Status {
    Refusal::new(RefusalKind::Refused, reason).to_status()
}

/// Hashes a password without blocking other requests.
async fn hash(password: String) -> Result<String, Status> {
    let hashed = tokio::task::spawn_blocking(move || secret::hash_password(&password)).await;
    let failed = |reason: String| status::from_error(&Error::Unavailable(reason));
    hashed.map_err(|error| failed(error.to_string()))?.map_err(|failure| failed(failure.to_string()))
}

fn role_to_wire(role: &UserRole) -> pb::UserRole {
    let (right, prefix) = match role {
        UserRole::Read(prefix) => (Right::Read.as_str(), prefix.clone()),
        UserRole::Write(prefix) => (Right::Write.as_str(), prefix.clone()),
        UserRole::Admin => (Right::Admin.as_str(), Bytes::new()),
        _ => ("unknown", Bytes::new()),
    };
    pb::UserRole { right: right.to_owned(), prefix }
}

fn role_from_wire(role: pb::UserRole) -> Result<UserRole, Status> {
    match role.right() {
        Some(Right::Read) => Ok(UserRole::Read(role.prefix)),
        Some(Right::Write) => Ok(UserRole::Write(role.prefix)),
        Some(Right::Admin) if role.prefix.is_empty() => Ok(UserRole::Admin),
        Some(Right::Admin) => Err(refused("the `admin` role does not take a key prefix".to_owned())),
        _ => Err(refused(format!("unknown role {:?}: expected `read`, `write` or `admin`", role.right))),
    }
}
