//! User management.

use super::ClusterError;
use crate::{
    Client,
    connection::failure::{RequestKind, read_error},
    pb,
    routing::Target,
};

impl Client {
    /// Lists the users, sorted by name.
    ///
    /// # Errors
    /// [`ClusterError::Call`], as for a read. Managing other users requires the admin role.
    pub async fn users(&self) -> Result<Vec<pb::User>, ClusterError> {
        self.users_at(Target::Leader).await
    }

    /// Like [`Client::users`], but through the node at `endpoint`, so it works with credentials that only that node
    /// accepts.
    ///
    /// # Errors
    /// As for [`Client::users`].
    pub async fn users_through(&self, endpoint: &str) -> Result<Vec<pb::User>, ClusterError> {
        self.users_at(Target::Node(self.endpoint(endpoint).map_err(read_error)?)).await
    }

    async fn users_at(&self, target: Target) -> Result<Vec<pb::User>, ClusterError> {
        let listed = self
            .operate(RequestKind::Read, target, |node| async move { node.users().list(pb::ListUsersRequest {}).await });
        Ok(listed.await?.users)
    }

    /// Creates or updates a user. Fields that the request leaves unset keep their values.
    /// The first user must be an admin. From then on, every client must authenticate.
    ///
    /// # Errors
    /// [`ClusterError::Refused`] if the change is invalid. Otherwise as for a write.
    pub async fn set_user(&self, request: pb::SetUserRequest) -> Result<(), ClusterError> {
        self.set_user_at(Target::Leader, request).await
    }

    /// Like [`Client::set_user`], but through the node at `endpoint`, so it works with credentials that only that node
    /// accepts.
    ///
    /// # Errors
    /// As for [`Client::set_user`].
    pub async fn set_user_through(&self, endpoint: &str, request: pb::SetUserRequest) -> Result<(), ClusterError> {
        let node = self.endpoint(endpoint).map_err(read_error)?;
        self.set_user_at(Target::Node(node), request).await
    }

    async fn set_user_at(&self, target: Target, request: pb::SetUserRequest) -> Result<(), ClusterError> {
        // The node hashes the password for each attempt, which takes seconds on a busy machine.
        let kind = if request.password.is_some() { RequestKind::SlowIdempotent } else { RequestKind::Idempotent };
        let changed = self.operate(kind, target, |node| {
            let request = request.clone();
            async move { node.users().set(request).await }
        });
        changed.await.map(drop)
    }

    /// Removes a user, and immediately revokes access for its connections. Removing an unknown user is not an error.
    ///
    /// # Errors
    /// [`ClusterError::Refused`] for the last admin. Otherwise as for a write.
    pub async fn remove_user(&self, name: &str) -> Result<(), ClusterError> {
        let removed = self.operate(RequestKind::Idempotent, Target::Leader, |node| {
            let request = pb::RemoveUserRequest { name: name.to_owned() };
            async move { node.users().remove(request).await }
        });
        removed.await.map(drop)
    }

    /// Changes the password that this client authenticates with. Further requests need a client with the new password.
    ///
    /// # Errors
    /// [`ClusterError::Refused`] if the password is too short. Otherwise as for a write.
    pub async fn change_password(&self, password: &str) -> Result<(), ClusterError> {
        let changed = self.operate(RequestKind::NonIdempotent, Target::Leader, |node| {
            let request = pb::ChangePasswordRequest { password: password.to_owned() };
            async move { node.authentication().change_password(request).await }
        });
        changed.await.map(drop)
    }

    /// Removes all users, which disables authentication until the next user is added.
    ///
    /// # Errors
    /// As for a write.
    pub async fn disable_authentication(&self) -> Result<(), ClusterError> {
        // A retry could remove users that were added after the first attempt.
        let disabled = self.operate(RequestKind::NonIdempotent, Target::Leader, |node| async move {
            node.authentication().disable(pb::DisableAuthenticationRequest {}).await
        });
        disabled.await.map(drop)
    }
}
