//! The identity of the node that owns the store.

use std::sync::Arc;

use coracle_core::{ClusterId, GroupId};
use coracle_storage::{Identity, Result, StorageError};
use parking_lot::Mutex;
use redis::Value;

use crate::{
    ENGINE, codec, reply,
    script::{Commands, KeyType},
    server::{Lane, Server},
};

const FIELD: &str = "identity";
/// With at least this many groups, new cluster IDs are stored separately. Older versions read only the identity itself.
const SEPARATE_GROUPS_MIN: usize = 64;

/// Identity, stored in a hash of its own.
pub(crate) struct RedisIdentity {
    server: Arc<Server>,
    key: String,
    /// Hash with the cluster IDs that were set since the identity was written, by group.
    clusters_key: String,
    lane: Lane,
    /// Whether the stored identity is known to have many groups. Held during each change.
    has_many_groups: Mutex<bool>,
}

impl RedisIdentity {
    pub(crate) fn new(server: Arc<Server>) -> RedisIdentity {
        let key = server.key("identity");
        let clusters_key = server.key("clusters");
        RedisIdentity { server, key, clusters_key, lane: Lane::new("identity"), has_many_groups: Mutex::new(false) }
    }

    pub(crate) fn read(&self) -> Result<Option<Identity>> {
        let mut commands = Commands::default();
        commands.push("HGET", &self.key, KeyType::Hash, [FIELD.into()]);
        commands.push("HGETALL", &self.clusters_key, KeyType::Hash, []);
        let mut replies = self.server.read(commands)?.into_iter();
        let record = reply::bytes(replies.next().unwrap_or_default());
        let Some(record) = record.map_err(|what| self.server.malformed(&what))? else {
            return Ok(None);
        };
        let mut identity: Identity = codec::open(FIELD, &record)
            .map_err(|what| StorageError::damaged(&self.server.place, format!("the identity is damaged: {what}")))?;
        self.check_engine(&identity)?;
        let Some(Value::Array(fields)) = replies.next() else {
            return Err(self.server.malformed("the cluster IDs are not a list"));
        };
        for [field, record] in fields.as_chunks().0 {
            let (group, cluster) = parse_cluster(field, record).map_err(|what| {
                let field = reply::to_text(field);
                StorageError::damaged(&self.server.place, format!("the cluster ID of group {field} is damaged: {what}"))
            })?;
            identity.clusters.insert(group, cluster);
        }
        Ok(Some(identity))
    }

    /// Stores one group's cluster ID.
    pub(crate) fn set_cluster(&self, group: GroupId, cluster: ClusterId) -> Result<()> {
        let mut has_many_groups = self.has_many_groups.lock();
        if !*has_many_groups {
            let mut identity = self.read()?.ok_or_else(StorageError::no_identity)?;
            identity.clusters.insert(group, cluster);
            return self.replace(&identity, &mut has_many_groups);
        }
        let field = group.to_string();
        let mut commands = Commands::default();
        commands.set(&self.clusters_key, &field, codec::seal(&field, &cluster)?);
        self.server.write(&self.lane, commands)
    }

    /// Stores an identity. It must belong to the same node as the existing identity, if any (C1).
    pub(crate) fn write(&self, identity: &Identity) -> Result<()> {
        self.check_engine(identity)?;
        let mut has_many_groups = self.has_many_groups.lock();
        if let Some(found) = self.read()?
            && (found.node, found.incarnation) != (identity.node, identity.incarnation)
        {
            return Err(StorageError::Invalid(format!(
                "{} belongs to node {} and cannot be used by node {}",
                self.server.place, found.node, identity.node
            )));
        }
        self.replace(identity, &mut has_many_groups)
    }

    fn replace(&self, identity: &Identity, has_many_groups: &mut bool) -> Result<()> {
        let mut commands = Commands::default();
        commands.set(&self.key, FIELD, codec::seal(FIELD, identity)?);
        commands.unlink(&self.clusters_key, KeyType::Hash);
        self.server.write(&self.lane, commands)?;
        *has_many_groups = identity.clusters.len() >= SEPARATE_GROUPS_MIN;
        Ok(())
    }

    fn check_engine(&self, identity: &Identity) -> Result<()> {
        if identity.engine == ENGINE {
            return Ok(());
        }
        Err(StorageError::Engine {
            place: self.server.place.clone(),
            found: identity.engine.clone(),
            expected: ENGINE.into(),
        })
    }
}

fn parse_cluster(field: &Value, record: &Value) -> std::result::Result<(GroupId, ClusterId), String> {
    let group = GroupId(reply::number(field)?);
    Ok((group, codec::open(&group.to_string(), &reply::bytes(record.clone())?.unwrap_or_default())?))
}
