//! A server's identity and replication history, according to `INFO`.

/// A position in a replication stream. Offsets are comparable only within one history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Position {
    /// The replication ID, which changes with each restart or promotion of a master.
    pub(super) history: String,
    pub(super) offset: u64,
}

/// The reply to `INFO`.
#[derive(Clone)]
pub(super) struct Info(pub(super) String);

impl Info {
    pub(super) fn field(&self, name: &str) -> Option<&str> {
        self.0.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
    }

    pub(super) fn is_coracle(&self) -> bool {
        self.field("raft_role").is_some()
    }

    pub(super) fn is_redis_cluster(&self) -> bool {
        self.field("cluster_enabled") == Some("1") && !self.is_coracle()
    }

    pub(super) fn number(&self, name: &str) -> Option<u64> {
        self.field(name)?.parse().ok()
    }

    pub(super) fn is_loading(&self) -> bool {
        self.field("loading") == Some("1")
    }

    pub(super) fn is_shutting_down(&self) -> bool {
        self.field("shutdown_in_milliseconds").is_some()
    }

    /// Returns the master's address if the server is a Redis replica.
    pub(super) fn master(&self) -> Option<String> {
        let host = self.field("master_host").filter(|_| !self.is_coracle())?;
        let port = self.field("master_port")?;
        Some(if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") })
    }

    pub(super) fn position(&self) -> Option<Position> {
        Some(Position { history: self.field("master_replid")?.to_owned(), offset: self.number("master_repl_offset")? })
    }

    /// Returns whether the server's data includes all changes up to `position`.
    pub(super) fn includes(&self, Position { history, offset }: &Position) -> bool {
        let is_own = self.position().is_some_and(|own| own.history == *history && own.offset >= *offset);
        is_own || self.field("master_replid2") == Some(history) && self.number("second_repl_offset") > Some(*offset)
    }

    pub(super) fn is_same_process(&self, other: &Info) -> bool {
        self.field("run_id") == other.field("run_id")
    }

    /// Returns whether the server has every write that was acknowledged before `earlier` was read.
    pub(super) fn continues(&self, earlier: &Info) -> bool {
        if earlier.is_coracle() {
            // A node reports its cluster ID in this field, or zero until it has one.
            let was_unknown = earlier.number("master_replid") == Some(0);
            return was_unknown && self.is_same_process(earlier)
                || self.field("master_replid") == earlier.field("master_replid");
        }
        // A master also starts a new history when its first replica connects.
        let is_unchanged = self.is_same_process(earlier) && self.master().is_none() && earlier.master().is_none();
        is_unchanged || earlier.position().is_some_and(|position| self.includes(&position))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn successor_must_have_the_whole_history() {
        let info = |fields: &str| Info(fields.replace(' ', "\r\n"));
        let earlier = info("run_id:1 master_replid:a master_repl_offset:9");
        for (fields, continues) in [
            ("run_id:1 master_replid:b master_repl_offset:0", true),
            ("run_id:1 master_replid:b master_repl_offset:20 master_host:h master_port:1", false),
            ("run_id:2 master_replid:a master_repl_offset:8", false),
            ("run_id:2 master_replid:b master_repl_offset:20 master_replid2:a second_repl_offset:10", true),
            ("run_id:2 master_replid:b master_repl_offset:20 master_replid2:a second_repl_offset:9", false),
            ("run_id:2 master_replid:b master_repl_offset:20 master_replid2:0 second_repl_offset:-1", false),
        ] {
            assert_eq!(info(fields).continues(&earlier), continues, "{fields}");
        }
    }
}
