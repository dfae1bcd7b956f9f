//! Generates collections of many sizes, and the commands to run on them.

use redis::{Cmd, Pipeline};

use self::Expect::{ExceedsReadLimit, NeedsRoom, Works};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Expect {
    Works,
    /// A full store may refuse the commands, if it does so in every release.
    NeedsRoom,
    /// The entry would read more than 256 MiB, while all writes on every replica wait for it.
    ExceedsReadLimit,
}

pub(super) struct Case {
    pub(super) name: String,
    pub(super) setup: Vec<Pipeline>,
    /// One command or transaction.
    pub(super) action: Pipeline,
    /// The keys to compare afterwards.
    pub(super) keys: Vec<String>,
    pub(super) expect: Expect,
}

/// The commands that add elements.
const HASH: &str = "HSET";
const LIST: &str = "RPUSH";
const SET: &str = "SADD";
const SORTED_SET: &str = "ZADD";
const STREAM: &str = "XADD";
const STRING: &str = "SET";

/// In the commands, `@` is the key, `%` another key, `$` the second element, and `+` a new one that is a byte longer.
/// `#` is the number of elements to remove, `*` their numbers, and `~` the number to keep.
const ACTIONS: &[(&str, &str, Expect)] = &[
    (HASH, "HDEL @ 2", Works),
    (HASH, "HDEL @ *", Works),
    (HASH, "HSET @ 1 $", Works),
    (HASH, "HSET @ new +; HEXPIRE @ 9999 FIELDS 1 1; RENAME @ %", NeedsRoom),
    (SET, "SREM @ $", Works),
    (SET, "SADD @ +; SUNIONSTORE % @", NeedsRoom),
    (LIST, "LTRIM @ # -1", Works),
    (LIST, "RPOP @ #; LPUSH @ $", Works),
    (LIST, "LREM @ 1 $; RPOP @; LINDEX @ 70", Works),
    (LIST, "LINSERT @ AFTER $ +; LTRIM @ # -1; COPY @ %", NeedsRoom),
    (SORTED_SET, "ZREMRANGEBYSCORE @ 1 #", Works),
    (SORTED_SET, "ZPOPMAX @ #; ZADD @ 0 +", Works),
    (SORTED_SET, "ZREMRANGEBYRANK @ 1 #; COPY @ %", NeedsRoom),
    (STREAM, "XTRIM @ MAXLEN ~", Works),
    (STREAM, "XADD @ MAXLEN ~ 99999 f $", Works),
];
/// Number of elements that the removals keep.
const KEPT: usize = 2;

#[derive(Clone, Copy, Debug)]
struct Size {
    keys: usize,
    len: usize,
    element_bytes: usize,
}

fn element(number: usize, bytes: usize) -> String {
    format!("{number:04}{}", "x".repeat(bytes - 4))
}

/// Returns the commands that fill the first key, at most a megabyte or one element at a time, and copy it.
fn fill(add: &str, keys: &[String], Size { len, element_bytes, .. }: Size) -> Vec<Pipeline> {
    let mut commands = Vec::new();
    for numbers in Vec::from_iter(1..=len).chunks(((1 << 20) / element_bytes).clamp(1, 600)) {
        let mut part = redis::pipe();
        for number in numbers {
            if add == STREAM || *number == numbers[0] {
                part.cmd(add).arg(&keys[0]);
            }
            part.arg([HASH, SORTED_SET, STREAM].contains(&add).then_some(number));
            part.arg((add == STREAM).then_some("f")).arg(element(*number, element_bytes));
        }
        part.atomic().expire(&keys[0], 99_999);
        commands.push(part);
    }
    for copies in keys[1..].chunks(((1 << 20) / (len * element_bytes)).clamp(1, 100)) {
        let script = "for i = 2, #KEYS do redis.call('COPY', KEYS[1], KEYS[i]) end";
        commands.push(redis::pipe().cmd("EVAL").arg(script).arg(1 + copies.len()).arg(&keys[0]).arg(copies).clone());
    }
    commands
}

fn case(number: usize, size: Size, (add, commands, expect): (&str, &str, Expect)) -> Case {
    let keys = Vec::from_iter((0..size.keys).map(|key| format!("{number}:{key}")));
    let mut action = redis::pipe();
    // An atomic pipeline would hide the error from `EXEC`.
    let is_transaction = keys.len() > 1 || commands.contains(';');
    if is_transaction {
        action.cmd("MULTI");
    }
    for key in &keys {
        for command in commands.split("; ") {
            action.add_command(Cmd::new());
            for word in command.split(' ') {
                match word {
                    "@" => action.arg(key),
                    "%" => action.arg(format!("{key}'")),
                    "$" => action.arg(element(2, size.element_bytes)),
                    "+" => action.arg(element(0, size.element_bytes + 1)),
                    "#" => action.arg(size.len - KEPT),
                    "*" => action.arg(Vec::from_iter(1..=size.len - KEPT)),
                    "~" => action.arg(KEPT),
                    word => action.arg(word),
                };
            }
        }
    }
    if is_transaction {
        action.cmd("EXEC");
    }
    let compared = keys.iter().step_by(97).flat_map(|key| [key.clone(), format!("{key}'")]).collect();
    Case { name: format!("{commands} with {size:?}"), setup: fill(add, &keys, size), action, keys: compared, expect }
}

/// Returns each action for single collections around the limits for packing, range removals, indexes and names.
pub(super) fn light(is_long: bool) -> Vec<Case> {
    let mut shapes = vec![(6, 8), (KEPT + 257, 8), (6, 48 << 10), (6, (48 << 10) + 1)];
    if is_long {
        // Packed elements and rank buckets, range removals, packed fields, sweeper steps, and a second index level.
        for len in [128, KEPT + 256, 512, KEPT + 1000, 2048] {
            shapes.extend([(len, 8), (len + 1, 8)]);
        }
        // Packed lists, long and short packed elements, packed hashes, removed names, long names, and staged rows.
        for (len, bytes) in
            [(8, 116), (8, 507), (128, 64), (238, 63), (KEPT + 8, 16 << 10), (31, 32 << 10), (32, 32 << 10)]
        {
            shapes.extend([(len, bytes), (len, bytes + 1)]);
        }
    }
    let sizes = shapes.into_iter().map(|(len, element_bytes)| Size { keys: 1, len, element_bytes });
    let all = sizes.flat_map(|size| ACTIONS.iter().map(move |action| (size, *action)));
    // The thresholds for large elements concern names, most of all those of sorted sets.
    let all = all.filter(|(size, (add, ..))| size.element_bytes < 4096 || *add == SORTED_SET);
    all.enumerate().map(|(number, (size, action))| case(number, size, action)).collect()
}

/// Returns small changes to packed collections whose heads together are below and above the size of an entry.
pub(super) fn around_the_entry_size(is_long: bool) -> Vec<Case> {
    let actions = [
        (HASH, "HDEL @ 2 7; EXPIRE @ 88888", Works),
        (HASH, "HSET @ 1 +; HINCRBY @ n 1", NeedsRoom),
        (HASH, "HEXPIRE @ 9999 FIELDS 1 1", NeedsRoom),
        (SET, "SREM @ $", Works),
        (SORTED_SET, "ZPOPMIN @", Works),
    ];
    let all = [16, 17]
        .into_iter()
        .chain(is_long.then_some(1700))
        .flat_map(|keys| actions.map(|it| (Size { keys, len: 8, element_bytes: 490 }, it)));
    all.enumerate().map(|(number, (size, action))| case(number, size, action)).collect()
}

/// Returns removals of a few large elements: around the size for trimming by range, and above the read limit.
pub(super) fn around_the_read_limit(has_history: bool) -> impl Iterator<Item = Case> {
    let element_bytes = 1_400_000;
    let count = (256 << 20) / element_bytes / if has_history { 2 } else { 1 } + 1;
    let removing = |count| Size { keys: 1, len: KEPT + count, element_bytes };
    let cases = [
        (removing(11), (LIST, "LPOP @ #", Works)),
        (removing(12), (LIST, "LPOP @ #", Works)),
        (removing(count), (LIST, "LTRIM @ # -1", Works)),
        (removing(count), (STREAM, "XTRIM @ MAXLEN ~", Works)),
        (removing(count - 1), (HASH, "HDEL @ *", Works)),
        (removing(count), (HASH, "HDEL @ *", NeedsRoom)),
        (Size { keys: count, len: 1, element_bytes }, (STRING, "DEL @", ExceedsReadLimit)),
    ];
    cases.into_iter().map(|(size, action)| case(0, size, action))
}
