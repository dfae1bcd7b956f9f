//! The commands that scripts run, which the store tries before it opens. A server that denies one would otherwise stop
//! the store at that command's first use, possibly in the middle of a write.

use std::sync::atomic::Ordering;

use crate::{
    reply,
    request_error::{RequestError, RequestResult, rejected_command},
    script::{self, Commands, KeyType},
    server::Server,
};

/// Each required command, with the type of its key and its arguments for a trial. Together they leave no key behind.
/// `docs/reference/storage.md` lists them for operators, whose ACLs must change if one is added.
const REQUIRED: [(&str, KeyType, &[&str]); 16] = [
    ("UNLINK", KeyType::Hash, &[]),
    ("TYPE", KeyType::Hash, &[]),
    ("EXISTS", KeyType::Hash, &[]),
    ("HSET", KeyType::Hash, &["try", "1"]),
    ("HSETNX", KeyType::Hash, &["try", "1"]),
    ("RENAME", KeyType::Hash, &[]),
    ("HGET", KeyType::Hash, &["try"]),
    ("HMGET", KeyType::Hash, &["try"]),
    ("HGETALL", KeyType::Hash, &[]),
    ("HLEN", KeyType::Hash, &[]),
    ("HDEL", KeyType::Hash, &["try"]),
    ("ZADD", KeyType::SortedSet, &["0", "try"]),
    ("ZSCORE", KeyType::SortedSet, &["try"]),
    ("ZRANGEBYLEX", KeyType::SortedSet, &["-", "+"]),
    ("ZREVRANGEBYLEX", KeyType::SortedSet, &["+", "-"]),
    ("ZREM", KeyType::SortedSet, &["try"]),
];

/// The command that counts keys. It is optional, because ACLs from before version 0.2.0 lack it.
pub(crate) const COUNT: &str = "ZLEXCOUNT";

/// Returns whether the store tries this command when it opens.
pub(crate) fn is_tried(command: &str) -> bool {
    command == COUNT || REQUIRED.iter().any(|(name, ..)| *name == command)
}

impl Server {
    /// Checks that the server runs all required commands, and records whether it can count keys.
    pub(crate) fn try_commands(&self) -> RequestResult<()> {
        let mut commands = Commands::default();
        for (name, kind, args) in REQUIRED.into_iter().chain([(COUNT, KeyType::SortedSet, &["-", "+"][..])]) {
            let key = self.key(if kind == KeyType::Hash { "try:hash" } else { "try:sorted" });
            match name {
                "RENAME" => commands.rename(&key, &key, kind),
                _ => commands.push(name, &key, kind, args.iter().map(|arg| arg.as_bytes().to_vec())),
            }
        }
        let mut connection = self.connection()?;
        let reply = reply::parse(connection.call(&commands.trial(&self.owner_key(), &self.lanes_key()))?);
        let reply = reply.map_err(|what| RequestError::Fatal(self.malformed(&what)))?;
        self.put_back(connection);
        let text = |at: usize| reply.rest.get(at).map(reply::to_text).unwrap_or_default();
        if reply.status == script::DONE {
            self.can_count.store(true, Ordering::Relaxed);
        } else if text(0) == COUNT {
            tracing::warn!(place = self.place, "the Redis server denies {COUNT}; allow it to speed up large clears");
        } else {
            return Err(rejected_command(&self.place, &text(0), &text(1)));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::script::Script;

    #[test]
    fn scripts_run_only_commands_that_are_tried() {
        let calls = Script::ALL.into_iter().flat_map(|script| script.text().split("call('").skip(1));
        let names: Vec<&str> = calls.filter_map(|call| call.split('\'').next()).collect();
        assert!(names.contains(&"HSETNX"), "{names:?}");
        for name in names {
            assert!(is_tried(name), "{name}");
        }
    }
}
