//! User administration on the embedded node.

use std::sync::Arc;

use async_trait::async_trait;
use coracle_core::ClusterFormat;
use coracle_level::{
    Error, ReadAt, Result,
    auth::{UserCommand, UserId, UserTable, Users},
    machine::UserFeed,
    store::{Kv, KvExt},
    wire::{decode_administered, encode_user_command},
};

use crate::LocalKv;

/// First cluster format with users.
const FORMAT: u32 = ClusterFormat::V0_1_1.number();

impl LocalKv {
    /// Returns the user to record as a command's author. Commands have no author until this node has applied the switch
    /// to a format with users. Replicas reject such a command if users exist by then.
    pub(crate) fn author(&self) -> Option<UserId> {
        let is_supported = match &self.users {
            Some(users) => users.is_supported(),
            None => self.node.format() >= FORMAT,
        };
        is_supported.then_some(self.user)
    }
}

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
        // A linearizable read waits until this node has applied a format switch that is already committed.
        self.get_many(ReadAt::Linearizable, Vec::new()).await?;
        while !self.users.as_ref().is_some_and(UserFeed::is_supported) {
            let why = format!("users require cluster format {FORMAT}; upgrade all members");
            let error = Error::Unsupported(why);
            if self.users.is_none() {
                return Err(error);
            }
            self.wait_for_switch(error).await?;
        }
        decode_administered(&self.written(self.node.propose(encode_user_command(&command)).await)?)
    }

    fn store_of(&self, user: UserId) -> Arc<dyn Kv> {
        let mut kv = self.clone();
        kv.user = user;
        Arc::new(kv)
    }
}
