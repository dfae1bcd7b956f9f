//! The commands that still work at the quota and the disk reserve: those that Redis allows above `maxmemory`.

use bytes::Bytes;
use coracle_level::procedure::Margin;

use super::{Flags, Spec};

impl Spec {
    /// Returns the margin above the quota that the command's own writes may fill. `request` may be empty.
    pub(crate) fn margin(&self, request: &[Bytes]) -> Margin {
        let is = |name: &str| request.get(1).is_some_and(|word| word.eq_ignore_ascii_case(name.as_bytes()));
        match self.name {
            "function" if is("load") || is("restore") => Margin::None,
            "xgroup" if is("create") || is("createconsumer") => Margin::None,
            "script" if is("load") => Margin::Half,
            "publish" | "spublish" => Margin::Half,
            "blmpop" | "blpop" | "brpop" | "bzmpop" | "bzpopmax" | "bzpopmin" | "del" | "delex" | "delifeq"
            | "expire" | "expireat" | "flushall" | "flushdb" | "getdel" | "getex" | "hdel" | "hexpire"
            | "hexpireat" | "hgetdel" | "hgetex" | "hpersist" | "hpexpire" | "hpexpireat" | "lmpop" | "lpop"
            | "lrem" | "ltrim" | "move" | "persist" | "pexpire" | "pexpireat" | "rename" | "renamenx" | "rpop"
            | "smove" | "spop" | "srem" | "swapdb" | "unlink" | "xack" | "xackdel" | "xautoclaim" | "xclaim"
            | "xdel" | "xdelex" | "xnack" | "xgroup" | "xreadgroup" | "xtrim" | "zmpop" | "zpopmax" | "zpopmin"
            | "zrem" | "zremrangebylex" | "zremrangebyrank" | "zremrangebyscore" => Margin::Full,
            _ if self.has(Flags::WRITE) && !self.has(Flags::INTERNAL) => Margin::None,
            _ => Margin::Full,
        }
    }
}
