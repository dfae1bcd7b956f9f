//! Creates the history's commands at random.

use fastrand::Rng;

use super::model::Command;
use crate::shape::pick;

/// In these commands, `@` stands for the family, `$` for a new value, and `#` for a digit from 0 to 2.
pub(super) const STRINGS: [&str; 6] = ["GET @a", "GET @b", "GET @n", "SET @a $", "SET @b $", "INCR @n"];
/// In each family, the clients prefer one of these groups, so that they meet at its keys.
const COLLECTIONS: [&[&str]; 6] = [
    &["GETSET @a $", "DEL @b", "EXISTS @b", "KEYS @*", "KEYS @*", "DEL @t", "SADD @t m#"],
    &["HINCRBY @h n# 1", "HINCRBY @h n# 1", "HSET @h f# $", "HDEL @h f#", "HGET @h f#", "HLEN @h", "HKEYS @h"],
    &["RPUSH @l $", "LPUSH @l $", "LPOP @l", "RPOP @m", "LMOVE @l @m LEFT RIGHT", "LRANGE @l 0 -1", "LLEN @m"],
    &["SADD @t m#", "SREM @t m#", "SMEMBERS @t"],
    &["ZADD @z # m#", "ZINCRBY @z 1 m#", "ZPOPMIN @z", "ZREM @z m#", "ZRANGE @z 0 -1 WITHSCORES"],
    &["XADD @x 0-* v $", "XLEN @x", "XRANGE @x - +"],
];
/// The group that each family prefers.
const FAVORITES: [usize; 8] = [0, 1, 4, 1, 0, 5, 2, 3];
/// These may fail, which would end a script.
const GROUPS: [&str; 2] = ["XGROUP CREATE @x g 0 MKSTREAM", "XREADGROUP GROUP g c COUNT 1 STREAMS @x >"];
pub(super) const EVERYTHING: &str = "GET @a, GET @b, GET @n, HKEYS @h, HGET @h n0, HGET @h n1, HGET @h n2, HGET @h f0, \
    LRANGE @l 0 -1, LRANGE @m 0 -1, SMEMBERS @t, ZRANGE @z 0 -1 WITHSCORES, XRANGE @x - +";

/// Creates commands for one family.
pub(super) struct Generator {
    pub(super) family: usize,
    pub(super) rng: Rng,
}

pub(super) fn prefix(family: usize) -> String {
    format!("family{family}/")
}

impl Generator {
    pub(super) fn command(&mut self, pattern: &str) -> Command {
        let word = |word: &str| match word {
            "$" => format!("v{}{}", self.rng.u32(..), pick(&mut self.rng, &["", "", "", "+1200"])),
            _ => word.replace('@', &prefix(self.family)).replace('#', &self.rng.u8(..3).to_string()),
        };
        pattern.split_whitespace().map(word).collect()
    }

    pub(super) fn commands(&mut self, len: usize, patterns: impl Fn(&mut Rng) -> &'static str) -> Vec<Command> {
        let patterns: Vec<_> = (0..len).map(|_| patterns(&mut self.rng)).collect();
        patterns.into_iter().map(|pattern| self.command(pattern)).collect()
    }

    /// Returns the transactions of a pipeline. It may start with a large write, which the next one reads.
    pub(super) fn pipeline(&mut self, len: usize) -> Vec<Vec<Command>> {
        let mut transactions = Vec::new();
        if self.rng.u8(..15) == 0 {
            // With small limits, the rows of this new hash are sent ahead of its entry.
            let fields: String = (0..12).map(|field| format!(" f{field} v{}+900", self.rng.u32(..))).collect();
            transactions.push(vec![self.command("DEL @h"), self.command(&format!("HSET @h {fields}"))]);
            transactions.push(vec![self.command("HKEYS @h"), self.command("INCR @n")]);
        }
        transactions.extend((0..len).map(|_| self.redis()));
        transactions
    }

    pub(super) fn redis(&mut self) -> Vec<Command> {
        let (favorite, len) =
            (COLLECTIONS[FAVORITES[self.family % FAVORITES.len()]], pick(&mut self.rng, &[1, 1, 1, 2, 4]));
        match self.rng.u8(..40) {
            0..=2 => self.commands(1, |rng| GROUPS[usize::from(rng.u8(..4) > 0)]),
            // A scan depends on keys that it has not found.
            3..=6 => ["KEYS @*", "INCR @n"].map(|pattern| self.command(pattern)).into(),
            7..=9 => vec![self.command("DEL @b")],
            _ => self.commands(len, |rng| match rng.u8(..6) {
                0 => pick(rng, &STRINGS),
                1 | 2 => {
                    let group = pick(rng, &COLLECTIONS);
                    pick(rng, group)
                }
                _ => pick(rng, favorite),
            }),
        }
    }
}
