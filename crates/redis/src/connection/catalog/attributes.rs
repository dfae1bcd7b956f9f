//! Command flags, key flags, ACL categories and tips that do not follow from a [`Spec`](crate::command::Spec).

use std::{collections::HashMap, sync::LazyLock};

/// Space-separated attributes, and the commands that have them. `client|*` stands for all subcommands except `HELP`.
type Table = [(&'static str, &'static str)];

pub(super) static FLAGS: LazyLock<Index> = LazyLock::new(|| Index::new(FLAG_TABLE));
pub(super) static KEY_FLAGS: LazyLock<Index> = LazyLock::new(|| Index::new(KEY_TABLE));
pub(super) static LATER_KEY_FLAGS: LazyLock<Index> = LazyLock::new(|| Index::new(LATER_KEY_TABLE));
pub(super) static CATEGORIES: LazyLock<Index> = LazyLock::new(|| Index::new(CATEGORY_TABLE));
pub(super) static TIPS: LazyLock<Index> = LazyLock::new(|| Index::new(TIP_TABLE));

const FLAG_TABLE: &Table = &[
    ("write", "function|delete function|flush function|load function|restore"),
    (
        "admin",
        "client|kill client|list client|no-evict client|unblock cluster|replicas cluster|slaves config|* latency|* \
         module|* monitor sentinel sentinel|* slowlog|*",
    ),
    (
        "loading stale",
        "acl|* auth client|* cluster|shards cluster|slots command command|* config|* discard echo exec hello info \
         lastsave latency|* monitor multi psubscribe publish pubsub|* punsubscribe quit readonly readwrite reset role \
         select slowlog|* spublish ssubscribe subscribe sunsubscribe time unsubscribe unwatch watch",
    ),
    ("stale", "cluster|* script|load"),
    ("stale skip_monitor no_mandatory_keys", "eval eval_ro evalsha evalsha_ro fcall fcall_ro"),
    ("skip_slowlog", "exec"),
    (
        "fast",
        "append asking auth bitfield_ro bzpopmax bzpopmin dbsize decr decrby delex delifeq discard echo exists expire \
         expireat expiretime get getbit getdel getex getset hdel hello hexists hexpire hexpireat hexpiretime hget \
         hgetdel hgetex hincrby hincrbyfloat hlen hmget hmset hpersist hpexpire hpexpireat hpexpiretime hpttl hset \
         hsetex hsetnx hstrlen httl incr incrby incrbyfloat lastsave llen lolwut lpop lpush lpushx mget move multi \
         persist pexpire pexpireat pexpiretime pfadd ping pttl publish quit readonly readwrite renamenx reset role \
         rpop rpush rpushx sadd scard select setnx sismember smismember smove spop spublish srem strlen swapdb time \
         touch ttl type unlink unwatch watch xack xackdel xadd xautoclaim xclaim xdel xdelex xlen xnack xsetid \
         zadd zcard zcount zincrby zlexcount zmscore zpopmax zpopmin zrank zrem zrevrank zscore",
    ),
    ("no_auth", "auth hello quit reset"),
    ("allow_busy", "auth discard function|kill function|stats hello multi quit reset script|kill unwatch watch"),
];

/// Other commands have `RW access update` if they may write, and `RO access` otherwise.
const KEY_TABLE: &Table = &[
    ("RO", "exists hexists hlen hstrlen llen memory|usage object|* scard sismember strlen touch type watch xlen zcard"),
    ("RW access", "pfcount"),
    ("RW access insert", "pfmerge"),
    (
        "RW access delete",
        "blmove blmpop blpop brpop brpoplpush bzmpop bzpopmax bzpopmin getdel lmove lmovem lmpop lpop rename renamenx \
         rpop rpoplpush smove spop zmpop zpopmax zpopmin",
    ),
    (
        "RW update",
        "expire expireat geoadd hmset hset lset persist pexpire pexpireat setrange sinterstore xack xadd xclaim \
         xgroup|setid xsetid zadd",
    ),
    ("RW insert", "append hsetnx linsert lpush lpushx pfadd rpush rpushx sadd xgroup|create xgroup|createconsumer"),
    (
        "RW delete",
        "hdel lrem ltrim srem xautoclaim xdel xgroup|delconsumer xgroup|destroy xtrim zrem zremrangebylex \
         zremrangebyrank zremrangebyscore",
    ),
    (
        "OW update",
        "bitop geosearchstore mset psetex restore sdiffstore setex sunionstore zdiffstore zinterstore zrangestore \
         zunionstore",
    ),
    ("OW insert", "msetnx setnx"),
    ("RM delete", "del unlink"),
    ("RO access", "copy georadius georadiusbymember sort xreadgroup"),
    ("not_key", "spublish ssubscribe sunsubscribe"),
];

/// Flags for the keys after the first, where they differ.
const LATER_KEY_TABLE: &Table = &[
    (
        "RO access",
        "bitop geosearchstore pfmerge sdiffstore sinterstore sunionstore zdiffstore zinterstore zrangestore \
         zunionstore",
    ),
    ("RW insert", "blmove brpoplpush lmove lmovem rpoplpush smove"),
    ("OW insert", "renamenx"),
    ("OW update", "copy georadius georadiusbymember rename sort"),
];

const CATEGORY_TABLE: &Table = &[
    ("set", "sort sort_ro sscan"),
    ("sortedset", "sort sort_ro zscan"),
    ("list", "sort sort_ro"),
    ("hash", "hscan"),
    ("admin", "lastsave role"),
    ("dangerous", "flushall flushdb info keys lastsave restore role sort sort_ro swapdb"),
    ("connection", "command command|* command|help wait waitaof"),
];

const TIP_TABLE: &Table = &[
    (
        "nondeterministic_output",
        "client|info client|list cluster|info cluster|links cluster|myshardid cluster|nodes cluster|replicas \
         cluster|shards cluster|slaves cluster|slots dump function|stats hrandfield hscan info lastsave \
         latency|doctor latency|graph latency|histogram latency|history latency|latest memory|doctor memory|malloc-stats memory|stats \
         object|* pttl randomkey scan slowlog|get slowlog|len spop srandmember sscan time ttl xadd xautoclaim xclaim \
         xinfo|consumers xpending xtrim zrandmember zscan",
    ),
    (
        "nondeterministic_output_order",
        "command command|docs command|info command|list function|list hgetall hkeys hvals keys module|list sdiff \
         sinter smembers sunion",
    ),
    (
        "request_policy:all_nodes",
        "client|setinfo client|setname config|resetstat config|set latency|* script|flush script|load slowlog|*",
    ),
    (
        "request_policy:all_shards",
        "dbsize flushall flushdb function|delete function|flush function|kill function|load function|restore \
         function|stats info keys memory|doctor memory|malloc-stats memory|purge memory|stats ping randomkey script|exists script|kill \
         wait waitaof",
    ),
    ("request_policy:multi_shard", "del exists mget mset touch unlink"),
    ("request_policy:special", "scan"),
    ("response_policy:agg_logical_and", "script|exists"),
    ("response_policy:agg_min", "wait waitaof"),
    ("response_policy:agg_sum", "dbsize del exists latency|reset slowlog|len touch unlink"),
    (
        "response_policy:all_succeeded",
        "client|setinfo client|setname config|resetstat config|set flushall flushdb function|delete function|flush \
         function|load function|restore memory|purge mset ping script|flush script|load slowlog|reset",
    ),
    ("response_policy:one_succeeded", "function|kill script|kill"),
    (
        "response_policy:special",
        "function|stats info latency|doctor latency|graph latency|histogram latency|history latency|latest \
         memory|doctor memory|malloc-stats memory|stats randomkey scan",
    ),
];

/// Attributes by command.
pub(super) struct Index(HashMap<&'static str, Vec<&'static str>>);

impl Index {
    fn new(table: &Table) -> Index {
        let mut index: HashMap<_, Vec<_>> = HashMap::new();
        for (attributes, names) in table {
            names.split(' ').for_each(|name| index.entry(name).or_default().extend(attributes.split(' ')));
        }
        Index(index)
    }

    /// Returns the attributes of a command, or of a subcommand such as `client|list`.
    pub(super) fn of(&self, name: &str) -> Vec<&'static str> {
        let all = name.split_once('|').filter(|(_, name)| *name != "help").map(|(command, _)| format!("{command}|*"));
        let mut attributes = self.0.get(name).cloned().unwrap_or_default();
        let shared = all.and_then(|all| self.0.get(&*all)).into_iter().flatten();
        attributes.extend(shared.filter(|it| !attributes.contains(it)).copied().collect::<Vec<_>>());
        attributes
    }
}
