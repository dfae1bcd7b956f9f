//! User administration on the embedded node.

use std::sync::Arc;

use async_trait::async_trait;
use coracle_level::{
    Error, Result,
    auth::{UserCommand, UserId, UserTable, Users},
    machine::{
        UserFeed,
        wire::{decode_administered, encode_user_command},
    },
    store::Kv,
};

use crate::LocalKv;

#[async_trait]
impl Users for LocalKv {
    fn table(&self) -> Arc<UserTable> {
        self.users.as_ref().map(UserFeed::table).unwrap_or_default()
    }

    fn version(&self) -> u64 {
        self.users.as_ref().map_or(0, UserFeed::version)
    }

    async fn changed(&self, version: u64) {
        if let Some(users) = &self.users {
            users.changed(version).await;
        }
    }

    async fn administer(&self, command: UserCommand) -> Result<()> {
        if self.users.is_none() {
            return Err(Error::Unsupported("users are disabled; enable them with LocalKv::with_users".to_owned()));
        }
        decode_administered(&self.written(self.node.propose(encode_user_command(&command)).await)?)
    }

    fn store_of(&self, user: UserId) -> Arc<dyn Kv> {
        let mut kv = self.clone();
        kv.user = user;
        Arc::new(kv)
    }
}
