//! Table of all commands.

use std::{collections::HashSet, sync::LazyLock};

use super::{
    Arguments, Parsed, channels, hashes, keys, lists, scan, server, sets, sorted_ranges, sorted_sets, strings,
};
use crate::{node::Node, script};

/// Command with its name in lower case.
pub(crate) struct Spec {
    pub(crate) name: &'static str,
    /// Number of words, including the name. A negative number is a minimum.
    pub(crate) arity: i8,
    pub(crate) is_write: bool,
    /// Positions of the first and the last key, and the distance between keys. All are 0 for a command without keys.
    pub(crate) keys: (i8, i8, i8),
    pub(crate) run: Run,
}

impl Spec {
    /// Returns whether a client can send the command before it has logged in.
    pub(crate) fn needs_no_login(&self) -> bool {
        use SessionCommand::{Auth, Hello, Quit, Reset};
        matches!(self.run, Run::Session(Auth | Hello | Quit | Reset))
    }
}

/// Place where a command is executed.
#[derive(Clone, Copy)]
pub(crate) enum Run {
    /// The function returns the work.
    Store(Function),
    /// The connection executes the command.
    Session(SessionCommand),
}

/// Command that depends on its connection, or changes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SessionCommand {
    Auth,
    Client,
    Discard,
    Exec,
    Flush,
    Hello,
    Multi,
    PatternSubscribe,
    PatternUnsubscribe,
    Quit,
    ReadOnly,
    ReadWrite,
    Reset,
    Subscribe,
    Unsubscribe,
    Unwatch,
    Watch,
}

impl SessionCommand {
    /// Returns whether a connection of version 2 can send the command while it has subscriptions.
    pub(crate) fn is_for_subscribers(self) -> bool {
        matches!(
            self,
            SessionCommand::Subscribe
                | SessionCommand::Unsubscribe
                | SessionCommand::PatternSubscribe
                | SessionCommand::PatternUnsubscribe
                | SessionCommand::Quit
                | SessionCommand::Reset
        )
    }

    /// Returns whether the command is executed at once after MULTI.
    pub(crate) fn is_for_transactions(self) -> bool {
        matches!(
            self,
            SessionCommand::Discard
                | SessionCommand::Exec
                | SessionCommand::Multi
                | SessionCommand::Quit
                | SessionCommand::Reset
                | SessionCommand::Watch
        )
    }
}

/// Returns the work of a command.
type Function = fn(&Node, Arguments) -> Parsed;

/// One key, in the first argument.
pub(super) const ONE: (i8, i8, i8) = (1, 1, 1);
/// Every argument is a key.
const ALL: (i8, i8, i8) = (1, -1, 1);
const TWO: (i8, i8, i8) = (1, 2, 1);
const PAIRS: (i8, i8, i8) = (1, -1, 2);
/// Every argument except the last one is a key.
const BUT_LAST: (i8, i8, i8) = (1, -2, 1);
const NONE: (i8, i8, i8) = (0, 0, 0);

const fn read(name: &'static str, arity: i8, keys: (i8, i8, i8), run: Function) -> Spec {
    Spec { name, arity, is_write: false, keys, run: Run::Store(run) }
}

const fn write(name: &'static str, arity: i8, keys: (i8, i8, i8), run: Function) -> Spec {
    Spec { name, arity, is_write: true, keys, run: Run::Store(run) }
}

const fn session(name: &'static str, arity: i8, command: SessionCommand) -> Spec {
    Spec { name, arity, is_write: false, keys: NONE, run: Run::Session(command) }
}

/// All commands, in the order of their names.
pub(crate) static COMMANDS: &[Spec] = &[
    write("append", 3, ONE, strings::append),
    session("auth", -2, SessionCommand::Auth),
    write("blmove", 6, TWO, lists::blocking_move),
    write("blpop", -3, BUT_LAST, lists::blocking_pop),
    write("brpop", -3, BUT_LAST, lists::blocking_pop),
    write("brpoplpush", 4, TWO, lists::blocking_move),
    session("client", -2, SessionCommand::Client),
    read("command", -1, NONE, server::command),
    read("config", -2, NONE, server::config),
    write("copy", -3, TWO, keys::copy),
    read("dbsize", 1, NONE, scan::dbsize),
    write("decr", 2, ONE, strings::incr),
    write("decrby", 3, ONE, strings::incr),
    write("del", -2, ALL, keys::del),
    write("delex", -2, ONE, strings::delex),
    write("delifeq", 3, ONE, strings::delifeq),
    session("discard", 1, SessionCommand::Discard),
    read("echo", 2, NONE, server::echo),
    write("eval", -3, NONE, script::eval),
    write("evalsha", -3, NONE, script::evalsha),
    session("exec", 1, SessionCommand::Exec),
    read("exists", -2, ALL, keys::exists),
    write("expire", -3, ONE, keys::expire),
    write("expireat", -3, ONE, keys::expire),
    read("expiretime", 2, ONE, keys::ttl),
    session("flushall", -1, SessionCommand::Flush),
    session("flushdb", -1, SessionCommand::Flush),
    read("get", 2, ONE, strings::get),
    write("getdel", 2, ONE, strings::getdel),
    write("getex", -2, ONE, strings::getex),
    read("getrange", 4, ONE, strings::getrange),
    write("getset", 3, ONE, strings::getset),
    write("hdel", -3, ONE, hashes::hdel),
    session("hello", -1, SessionCommand::Hello),
    read("hexists", 3, ONE, hashes::hexists),
    read("hget", 3, ONE, hashes::hget),
    read("hgetall", 2, ONE, hashes::hgetall),
    write("hincrby", 4, ONE, hashes::hincrby),
    write("hincrbyfloat", 4, ONE, hashes::hincrbyfloat),
    read("hkeys", 2, ONE, hashes::hgetall),
    read("hlen", 2, ONE, sets::len),
    read("hmget", -3, ONE, hashes::hmget),
    write("hmset", -4, ONE, hashes::hset),
    read("hscan", -3, ONE, scan::hscan),
    write("hset", -4, ONE, hashes::hset),
    write("hsetnx", 4, ONE, hashes::hsetnx),
    read("hstrlen", 3, ONE, hashes::hstrlen),
    read("hvals", 2, ONE, hashes::hgetall),
    write("incr", 2, ONE, strings::incr),
    write("incrby", 3, ONE, strings::incr),
    write("incrbyfloat", 3, ONE, strings::incrbyfloat),
    read("info", -1, NONE, server::info),
    read("keys", 2, NONE, scan::keys),
    read("lindex", 3, ONE, lists::lindex),
    read("llen", 2, ONE, lists::llen),
    write("lmove", 5, TWO, lists::lmove),
    write("lpop", -2, ONE, lists::pop),
    write("lpush", -3, ONE, lists::push),
    write("lpushx", -3, ONE, lists::push),
    read("lrange", 4, ONE, lists::lrange),
    write("lrem", 4, ONE, lists::lrem),
    write("lset", 4, ONE, lists::lset),
    write("ltrim", 4, ONE, lists::ltrim),
    read("mget", -2, ALL, strings::mget),
    write("mset", -3, PAIRS, strings::mset),
    write("msetnx", -3, PAIRS, strings::msetnx),
    session("multi", 1, SessionCommand::Multi),
    write("persist", 2, ONE, keys::persist),
    write("pexpire", -3, ONE, keys::expire),
    write("pexpireat", -3, ONE, keys::expire),
    read("pexpiretime", 2, ONE, keys::ttl),
    read("ping", -1, NONE, server::ping),
    write("psetex", 4, ONE, strings::setex),
    session("psubscribe", -2, SessionCommand::PatternSubscribe),
    read("pttl", 2, ONE, keys::ttl),
    write("publish", 3, NONE, channels::publish),
    read("pubsub", -2, NONE, channels::pubsub),
    session("punsubscribe", -1, SessionCommand::PatternUnsubscribe),
    session("quit", -1, SessionCommand::Quit),
    read("randomkey", 1, NONE, scan::randomkey),
    session("readonly", 1, SessionCommand::ReadOnly),
    session("readwrite", 1, SessionCommand::ReadWrite),
    write("rename", 3, TWO, keys::rename),
    write("renamenx", 3, TWO, keys::rename),
    session("reset", 1, SessionCommand::Reset),
    write("rpop", -2, ONE, lists::pop),
    write("rpoplpush", 3, TWO, lists::lmove),
    write("rpush", -3, ONE, lists::push),
    write("rpushx", -3, ONE, lists::push),
    write("sadd", -3, ONE, sets::sadd),
    read("scan", -2, NONE, scan::scan),
    read("scard", 2, ONE, sets::len),
    read("script", -2, NONE, script::manage),
    read("sdiff", -2, ALL, sets::combine),
    write("sdiffstore", -3, ALL, sets::combine),
    read("select", 2, NONE, server::select),
    write("set", -3, ONE, strings::set),
    write("setex", 4, ONE, strings::setex),
    write("setnx", 3, ONE, strings::setnx),
    write("setrange", 4, ONE, strings::setrange),
    read("sinter", -2, ALL, sets::combine),
    read("sintercard", -3, NONE, sets::sintercard),
    write("sinterstore", -3, ALL, sets::combine),
    read("sismember", 3, ONE, sets::sismember),
    read("smembers", 2, ONE, sets::combine),
    read("smismember", -3, ONE, sets::smismember),
    write("smove", 4, TWO, sets::smove),
    write("spop", -2, ONE, sets::spop),
    read("srandmember", -2, ONE, sets::srandmember),
    write("srem", -3, ONE, sets::srem),
    read("sscan", -3, ONE, scan::sscan),
    read("strlen", 2, ONE, strings::strlen),
    session("subscribe", -2, SessionCommand::Subscribe),
    read("substr", 4, ONE, strings::getrange),
    read("sunion", -2, ALL, sets::combine),
    write("sunionstore", -3, ALL, sets::combine),
    read("time", 1, NONE, server::time),
    read("touch", -2, ALL, keys::exists),
    read("ttl", 2, ONE, keys::ttl),
    read("type", 2, ONE, keys::type_of),
    write("unlink", -2, ALL, keys::del),
    session("unsubscribe", -1, SessionCommand::Unsubscribe),
    session("unwatch", 1, SessionCommand::Unwatch),
    session("watch", -2, SessionCommand::Watch),
    write("zadd", -4, ONE, sorted_sets::zadd),
    read("zcard", 2, ONE, sorted_sets::zcard),
    read("zcount", 4, ONE, sorted_sets::zcount),
    write("zincrby", 4, ONE, sorted_sets::zincrby),
    read("zmscore", -3, ONE, sorted_sets::zmscore),
    write("zpopmax", -2, ONE, sorted_sets::zpop),
    write("zpopmin", -2, ONE, sorted_sets::zpop),
    read("zrange", -4, ONE, sorted_ranges::zrange),
    read("zrangebylex", -4, ONE, sorted_ranges::zrange),
    read("zrangebyscore", -4, ONE, sorted_ranges::zrange),
    read("zrank", 3, ONE, sorted_sets::zrank),
    write("zrem", -3, ONE, sorted_sets::zrem),
    write("zremrangebyrank", 4, ONE, sorted_sets::zremrange),
    write("zremrangebyscore", 4, ONE, sorted_sets::zremrange),
    read("zrevrange", -4, ONE, sorted_ranges::zrange),
    read("zrevrangebylex", -4, ONE, sorted_ranges::zrange),
    read("zrevrangebyscore", -4, ONE, sorted_ranges::zrange),
    read("zrevrank", 3, ONE, sorted_sets::zrank),
    read("zscan", -3, ONE, scan::zscan),
    read("zscore", 3, ONE, sorted_sets::zscore),
];

/// Maximum length of a command's name. Longer names are not copied for a search.
const NAME_BYTES_MAX: usize = 32;

/// Commands of Redis that Coracle does not have.
const UNSUPPORTED: &str = "acl asking bgrewriteaof bgsave bitcount bitfield bitfield_ro bitop bitpos blmpop bzmpop \
    bzpopmax bzpopmin cluster debug digest dump eval_ro evalsha_ro failover fcall fcall_ro function geoadd geodist \
    geohash geopos georadius georadius_ro georadiusbymember georadiusbymember_ro geosearch geosearchstore getbit \
    hexpire hexpireat hexpiretime hgetdel hgetex hpersist hpexpire hpexpireat hpexpiretime hpttl hrandfield hsetex \
    httl lastsave latency lcs linsert lmpop lolwut lpos memory migrate module monitor move msetex object pfadd \
    pfcount pfdebug pfmerge pfselftest psync replconf replicaof restore restore-asking role save setbit shutdown \
    slaveof slowlog sort sort_ro spublish ssubscribe sunsubscribe swapdb sync wait waitaof xack xackdel xadd \
    xautoclaim xclaim xdel xdelex xgroup xinfo xlen xpending xrange xread xreadgroup xrevrange xsetid xtrim zdiff \
    zdiffstore zinter zintercard zinterstore zlexcount zmpop zrandmember zrangestore zremrangebylex zunion \
    zunionstore";

/// Positions of the first command from each letter on, so that a search compares few names.
static LETTERS: [u8; 27] = letters(COMMANDS);

const fn letters(commands: &[Spec]) -> [u8; 27] {
    let (mut first, mut letter, mut at) = ([0; 27], 0, 0);
    while letter < first.len() {
        while at < commands.len() && commands[at].name.as_bytes()[0] < b'a' + letter as u8 {
            at += 1;
        }
        first[letter] = at as u8;
        letter += 1;
    }
    first
}

/// Returns the command with a name in upper or lower case.
pub(crate) fn find(name: &[u8]) -> Option<&'static Spec> {
    let letter = usize::from(name.first()?.to_ascii_lowercase().checked_sub(b'a')?);
    let (first, end) = (*LETTERS.get(letter)?, *LETTERS.get(letter + 1)?);
    COMMANDS[usize::from(first)..usize::from(end)].iter().find(|spec| spec.name.as_bytes().eq_ignore_ascii_case(name))
}

/// Returns whether Redis has a command that Coracle does not have.
pub(super) fn is_unsupported(name: &[u8]) -> bool {
    // A client can send thousands of unknown commands at once, and a search in the text takes microseconds.
    static NAMES: LazyLock<HashSet<&[u8]>> =
        LazyLock::new(|| UNSUPPORTED.split_whitespace().map(str::as_bytes).collect());
    name.len() <= NAME_BYTES_MAX && NAMES.contains(&*name.to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_is_found_by_its_name() {
        assert!(COMMANDS.is_sorted_by(|one, other| one.name < other.name));
        for spec in COMMANDS {
            let found = find(spec.name.to_uppercase().as_bytes()).map(|found| found.name);
            assert_eq!(found, Some(spec.name));
            assert!(!is_unsupported(spec.name.as_bytes()), "{}", spec.name);
        }
        for other in ["", "ge", "gett", "1"] {
            assert!(find(other.as_bytes()).is_none());
        }
    }
}
