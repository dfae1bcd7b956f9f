//! Lua scripts that the server runs atomically, and builders for calling them.
//!
//! The holder's scripts first check the fence, and change nothing if another store has incremented the epoch. A write
//! runs all its checks before its first change, so any status except `done` means that nothing changed. A write's
//! number in its lane shows whether a retried write was already applied.

use redis::Cmd;

use crate::permissions;

/// Status in a script reply's first element.
pub(crate) const DONE: &str = "done";
pub(crate) const FENCED: &str = "fenced";
pub(crate) const SEQUENCE: &str = "sequence";

/// Maximum number of arguments of one command in a script. Lua's stack holds about 8,000.
pub(crate) const ARGS_MAX: usize = 4_000;

/// Takes the fence, unless its holder has changed since the caller read it. Returns the epoch and each lane's last
/// write number.
///
/// KEYS: owner, lanes, two keys for trial writes. ARGV: token, format, first renewal; then epoch, loss and renewal as
/// the caller read them.
const CLAIM: &str = r"
local owner = redis.call('HMGET', KEYS[1], 'epoch', 'token', 'lost', 'renewal')
local epoch = owner[1] or '0'
if owner[2] ~= ARGV[1] then
  if epoch ~= ARGV[4] or (owner[3] or '') ~= ARGV[5] or (owner[4] or '') ~= ARGV[6] then return {'fenced', epoch} end
  redis.call('HSET', KEYS[3], 'try', '1')
  redis.call('HDEL', KEYS[3], 'try')
  redis.call('ZADD', KEYS[4], 0, 'try')
  redis.call('ZREM', KEYS[4], 'try')
  redis.call('UNLINK', KEYS[3], KEYS[4])
  epoch = string.format('%.0f', tonumber(epoch) + 1)
  redis.call('HSET', KEYS[1], 'epoch', epoch, 'token', ARGV[1], 'format', ARGV[2], 'renewal', ARGV[3])
  redis.call('HDEL', KEYS[1], 'watched')
end
local answer = redis.call('HGETALL', KEYS[2])
table.insert(answer, 1, epoch)
table.insert(answer, 1, 'done')
return answer
";

/// Runs commands on keys that nothing else uses, and returns the first one that fails along with its error. The server
/// does not write them to its append-only file.
///
/// KEYS: owner, lanes, trial keys. ARGV: for each command: name, number of its key, number of arguments, arguments.
const TRIAL: &str = r"
if redis.replicate_commands then redis.replicate_commands() end
redis.set_repl(redis.REPL_NONE)
local at = 1
while at <= #ARGV do
  local count = tonumber(ARGV[at + 2])
  local reply = redis.pcall(ARGV[at], KEYS[tonumber(ARGV[at + 1])], unpack(ARGV, at + 3, at + 2 + count))
  if type(reply) == 'table' and reply.err then
    redis.pcall('UNLINK', unpack(KEYS, 3))
    return {'rejected', ARGV[at], reply.err}
  end
  at = at + 3 + count
end
return {'done'}
";

/// Renews the hold on the fence. The server does not write renewals to its append-only file, and so does not sync for
/// them. They have no meaning after a restart. A server that is out of memory accepts `HSET` only after another change.
///
/// A server that currently refuses writes (`MISCONF`, `NOREPLICAS`) still shows that the epoch matches. That is enough
/// while no other store watches the holder. A watching store could not see such a renewal, and would take the fence too
/// early.
///
/// KEYS: owner. ARGV: epoch, renewal.
const RENEW: &str = r"
local owner = redis.call('HMGET', KEYS[1], 'epoch', 'watched')
if owner[1] ~= ARGV[1] then return {'fenced', owner[1] or ''} end
if redis.replicate_commands then redis.replicate_commands() end
redis.set_repl(redis.REPL_NONE)
local deleted = redis.pcall('HDEL', KEYS[1], 'renewal', 'watched')
if type(deleted) == 'table' then
  local refusal = deleted.err or ''
  local is_temporary = string.find(refusal, 'MISCONF', 1, true) or string.find(refusal, 'NOREPLICAS', 1, true)
  if is_temporary and not owner[2] then return {'done'} end
  redis.call('HDEL', KEYS[1], 'renewal', 'watched')
end
redis.call('HSET', KEYS[1], 'renewal', ARGV[2])
return {'done'}
";

/// Marks the holder as watched by a store that wants the fence. The next renewal removes the mark.
///
/// KEYS: owner.
const WATCH: &str = r"
if redis.replicate_commands then redis.replicate_commands() end
redis.set_repl(redis.REPL_NONE)
redis.call('HDEL', KEYS[1], 'watched')
redis.call('HSET', KEYS[1], 'watched', '1')
return {'done'}
";

/// Releases the fence, so that the next store need not wait.
///
/// KEYS: owner. ARGV: epoch, token.
const RELEASE: &str = r"
local owner = redis.call('HMGET', KEYS[1], 'epoch', 'token')
if owner[1] ~= ARGV[1] or owner[2] ~= ARGV[2] then return {'fenced', owner[1] or ''} end
redis.call('HDEL', KEYS[1], 'token')
return {'done'}
";

/// Records that the server lost acknowledged writes, which the next process could not otherwise know. It would
/// take an emptied namespace for a new one, and might start a new cluster there.
///
/// KEYS: owner. ARGV: epoch, description of the lost writes.
const RECORD_LOSS: &str = r"
local epoch = redis.call('HGET', KEYS[1], 'epoch')
if epoch and tonumber(epoch) > tonumber(ARGV[1]) then return {'fenced', epoch} end
redis.call('HSETNX', KEYS[1], 'lost', ARGV[2])
return {'done'}
";

/// Runs read-only commands.
///
/// KEYS: owner, lanes, data. ARGV: epoch; then for each command: name, number of its key, number of arguments,
/// arguments.
const READ: &str = r"
local epoch = redis.call('HGET', KEYS[1], 'epoch')
if epoch ~= ARGV[1] then return {'fenced', epoch or ''} end
local answer, at = {'done'}, 2
while at <= #ARGV do
  local count = tonumber(ARGV[at + 2])
  answer[#answer + 1] = redis.call(ARGV[at], KEYS[tonumber(ARGV[at + 1])], unpack(ARGV, at + 3, at + 2 + count))
  at = at + 3 + count
end
return answer
";

/// Runs checks, then commands that write. A write that was already applied returns `done` without any change.
///
/// KEYS: owner, lanes, data. ARGV: epoch, lane, previous write number, this write number, type of each data key, number
/// of checks; for each check: key, field, value; for each command: name, number of its key, number of arguments,
/// arguments.
const WRITE: &str = r"
local epoch = redis.call('HGET', KEYS[1], 'epoch')
if epoch ~= ARGV[1] then return {'fenced', epoch or ''} end
local sequence = redis.call('HGET', KEYS[2], ARGV[2]) or '0'
if sequence == ARGV[4] then return {'done'} end
if sequence ~= ARGV[3] then return {'sequence', sequence} end
local at = 5
for key = 3, #KEYS do
  local found = redis.call('TYPE', KEYS[key]).ok
  if found ~= 'none' and found ~= ARGV[at] then return {'type', KEYS[key], found, ARGV[at]} end
  at = at + 1
end
local checks = tonumber(ARGV[at])
at = at + 1
for _ = 1, checks do
  local key = KEYS[tonumber(ARGV[at])]
  local found = redis.call('HGET', key, ARGV[at + 1]) or ''
  if found ~= ARGV[at + 2] then return {'state', key, ARGV[at + 1], found, ARGV[at + 2]} end
  at = at + 3
end
redis.call('HSET', KEYS[2], ARGV[2], ARGV[4])
while at <= #ARGV do
  local count = tonumber(ARGV[at + 2])
  redis.call(ARGV[at], KEYS[tonumber(ARGV[at + 1])], unpack(ARGV, at + 3, at + 2 + count))
  at = at + 3 + count
end
return {'done'}
";

/// Reads as many log rows as fit the limits, but at least one. A missing row is returned as empty.
///
/// KEYS: owner, state, rows. ARGV: epoch, first index, last index, maximum bytes, maximum rows, number of bytes in each
/// row that do not count. Returns the last compacted index, the last index, and the rows.
const ROWS: &str = r"
local epoch = redis.call('HGET', KEYS[1], 'epoch')
if epoch ~= ARGV[1] then return {'fenced', epoch or ''} end
local base = redis.call('HGET', KEYS[2], 'base') or '0'
local last = redis.call('HGET', KEYS[2], 'last') or '0'
local answer = {'done', base, last}
local at, to = tonumber(ARGV[2]), math.min(tonumber(ARGV[3]), tonumber(last))
if at <= tonumber(base) then return answer end
local bytes, rows = tonumber(ARGV[4]), tonumber(ARGV[5])
while at <= to and rows > 0 and bytes >= 0 do
  local row = redis.call('HGET', KEYS[3], string.format('%.0f', at)) or ''
  answer[#answer + 1] = row
  bytes = bytes - (#row - tonumber(ARGV[6]))
  rows = rows - 1
  at = at + 1
end
return answer
";

/// Reads keys in order with their values, up to a row limit and a byte limit, but at least one. Values are read one by
/// one, because a whole page of values may far exceed the byte limit.
///
/// KEYS: owner, keys, and values unless only keys are wanted. ARGV: epoch, command, its two bounds, maximum rows,
/// maximum bytes.
const SCAN: &str = r"
local epoch = redis.call('HGET', KEYS[1], 'epoch')
if epoch ~= ARGV[1] then return {'fenced', epoch or ''} end
local answer, start = {'done'}, ARGV[3]
local rows, bytes = tonumber(ARGV[5]), tonumber(ARGV[6])
while true do
  local keys = redis.call(ARGV[2], KEYS[2], start, ARGV[4], 'LIMIT', 0, math.min(rows, 128))
  if #keys == 0 then return answer end
  for _, key in ipairs(keys) do
    answer[#answer + 1] = key
    rows = rows - 1
    bytes = bytes - #key
    if KEYS[3] then
      local value = redis.call('HGET', KEYS[3], key)
      answer[#answer + 1] = value
      bytes = bytes - #(value or '')
    end
    if rows <= 0 or bytes <= 0 then return answer end
  end
  start = '(' .. keys[#keys]
end
";

/// Reads the values of the first keys, up to a byte limit, but at least one. A key that has no value is returned as
/// false. If a key is in only one of the two structures, the result leaves it out, so that a plain read reports it.
/// Absent keys are checked with one command, because a call from Lua costs more than a lookup.
///
/// KEYS: owner, keys, values. ARGV: epoch, maximum bytes, keys.
const VALUES: &str = r"
local epoch = redis.call('HGET', KEYS[1], 'epoch')
if epoch ~= ARGV[1] then return {'fenced', epoch or ''} end
local answer, absent, bytes = {'done'}, {}, tonumber(ARGV[2])
for at = 3, #ARGV do
  local value = false
  if redis.call('ZSCORE', KEYS[2], ARGV[at]) then
    value = redis.call('HGET', KEYS[3], ARGV[at])
    if not value then break end
    bytes = bytes - #value
  else
    absent[#absent + 1] = ARGV[at]
  end
  answer[#answer + 1] = value
  if bytes <= 0 then break end
end
if #absent > 0 then
  for _, value in ipairs(redis.call('HMGET', KEYS[3], unpack(absent))) do
    if value then return {'done'} end
  end
end
return answer
";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Script {
    Claim,
    Trial,
    Renew,
    Watch,
    Release,
    RecordLoss,
    Read,
    Write,
    Rows,
    Scan,
    Values,
}

impl Script {
    /// All scripts in the order of their declaration.
    pub(crate) const ALL: [Script; 11] = [
        Script::Claim,
        Script::Trial,
        Script::Renew,
        Script::Watch,
        Script::Release,
        Script::RecordLoss,
        Script::Read,
        Script::Write,
        Script::Rows,
        Script::Scan,
        Script::Values,
    ];

    pub(crate) fn text(self) -> &'static str {
        match self {
            Script::Claim => CLAIM,
            Script::Trial => TRIAL,
            Script::Renew => RENEW,
            Script::Watch => WATCH,
            Script::Release => RELEASE,
            Script::RecordLoss => RECORD_LOSS,
            Script::Read => READ,
            Script::Write => WRITE,
            Script::Rows => ROWS,
            Script::Scan => SCAN,
            Script::Values => VALUES,
        }
    }
}

pub(crate) struct Call {
    pub(crate) script: Script,
    pub(crate) keys: Vec<String>,
    pub(crate) args: Vec<Vec<u8>>,
}

impl Call {
    /// Returns the command for a server that has loaded the script under this hash.
    pub(crate) fn command(&self, hash: &str) -> Cmd {
        let mut command = redis::cmd("EVALSHA");
        command.arg(hash).arg(self.keys.len()).arg(&self.keys);
        for arg in &self.args {
            command.arg(arg.as_slice());
        }
        command
    }
}

/// A data key's Redis type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyType {
    Hash,
    SortedSet,
}

impl KeyType {
    fn name(self) -> &'static str {
        match self {
            KeyType::Hash => "hash",
            KeyType::SortedSet => "zset",
        }
    }
}

/// Commands for one script call, and the conditions under which a write runs them.
#[derive(Debug, Default)]
pub(crate) struct Commands {
    keys: Vec<(String, KeyType)>,
    checks: Vec<Vec<u8>>,
    commands: Vec<Vec<u8>>,
}

/// The first data key's position in KEYS: it follows owner and lanes, and Lua counts from 1.
const FIRST_DATA_KEY: usize = 3;

impl Commands {
    /// Returns a data key's position in KEYS as an argument, and adds the key if it is new.
    fn key(&mut self, key: &str, kind: KeyType) -> Vec<u8> {
        let at = self.keys.iter().rposition(|(other, _)| other == key).unwrap_or_else(|| {
            self.keys.push((key.to_owned(), kind));
            self.keys.len() - 1
        });
        (at + FIRST_DATA_KEY).to_string().into_bytes()
    }

    /// Requires a hash field to have this value. An empty value means that the field must be absent.
    pub(crate) fn check(&mut self, key: &str, field: &str, value: &str) {
        let key = self.key(key, KeyType::Hash);
        self.checks.extend([key, field.into(), value.into()]);
    }

    /// Adds a command with at most [`ARGS_MAX`] arguments.
    pub(crate) fn push(&mut self, name: &str, key: &str, kind: KeyType, args: impl IntoIterator<Item = Vec<u8>>) {
        debug_assert!(permissions::is_tried(name), "{name} is not tried when the store opens");
        let key = self.key(key, kind);
        self.commands.extend([name.into(), key]);
        let count_at = self.commands.len();
        self.commands.push(Vec::new());
        self.commands.extend(args);
        let count = self.commands.len() - count_at - 1;
        debug_assert!(count <= ARGS_MAX, "{count} arguments do not fit on Lua's stack");
        self.commands[count_at] = count.to_string().into_bytes();
    }

    /// Adds a command, split into several if it has too many arguments for one.
    pub(crate) fn push_all(&mut self, name: &str, key: &str, kind: KeyType, args: Vec<Vec<u8>>) {
        let mut args = args.into_iter().peekable();
        while args.peek().is_some() {
            let portion: Vec<Vec<u8>> = args.by_ref().take(ARGS_MAX).collect();
            self.push(name, key, kind, portion);
        }
    }

    /// Sets a hash field.
    pub(crate) fn set(&mut self, key: &str, field: &str, value: impl Into<Vec<u8>>) {
        self.push("HSET", key, KeyType::Hash, [field.into(), value.into()]);
    }

    /// Renames a key, which must exist.
    pub(crate) fn rename(&mut self, from: &str, to: &str, kind: KeyType) {
        self.key(to, kind);
        self.push("RENAME", from, kind, [to.into()]);
    }

    /// Deletes a key. The server frees the memory in the background.
    pub(crate) fn unlink(&mut self, key: &str, kind: KeyType) {
        self.push("UNLINK", key, kind, []);
    }

    fn keys(&self, owner: &str, lanes: &str) -> Vec<String> {
        let before = [owner, lanes].into_iter().map(str::to_owned);
        before.chain(self.keys.iter().map(|(key, _)| key.clone())).collect()
    }

    /// Builds the call for read-only commands.
    pub(crate) fn read(self, owner: &str, lanes: &str, epoch: &str) -> Call {
        let keys = self.keys(owner, lanes);
        let args = [epoch.into()].into_iter().chain(self.commands).collect();
        Call { script: Script::Read, keys, args }
    }

    /// Builds the call that tries the commands.
    pub(crate) fn trial(self, owner: &str, lanes: &str) -> Call {
        Call { script: Script::Trial, keys: self.keys(owner, lanes), args: self.commands }
    }

    /// Creates the call for a write. `sequence` is its number in its lane.
    pub(crate) fn write(self, owner: &str, lanes: &str, epoch: &str, lane: &str, sequence: u64) -> Call {
        let keys = self.keys(owner, lanes);
        let number = |number: u64| number.to_string().into_bytes();
        let mut args: Vec<Vec<u8>> = vec![epoch.into(), lane.into(), number(sequence - 1), number(sequence)];
        args.extend(self.keys.iter().map(|(_, kind)| kind.name().into()));
        args.push(number(self.checks.len() as u64 / 3));
        args.extend(self.checks.into_iter().chain(self.commands));
        Call { script: Script::Write, keys, args }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(args: &[Vec<u8>]) -> Vec<&str> {
        args.iter().map(|arg| std::str::from_utf8(arg).unwrap()).collect()
    }

    #[test]
    fn write_call_has_checks_and_commands() {
        let mut commands = Commands::default();
        commands.check("h", "last", "7");
        commands.set("h", "last", "8");
        commands.push("ZADD", "z", KeyType::SortedSet, ["0".into(), "k".into()]);
        let call = commands.write("o", "l", "3", "log", 5);
        assert_eq!(call.keys, ["o", "l", "h", "z"]);
        let expected = [
            "3", "log", "4", "5", "hash", "zset", "1", "3", "last", "7", "HSET", "3", "2", "last", "8", "ZADD", "4",
            "2", "0", "k",
        ];
        assert_eq!(texts(&call.args), expected);
    }

    #[test]
    fn long_argument_lists_are_split() {
        let mut commands = Commands::default();
        commands.push_all("HDEL", "h", KeyType::Hash, vec![b"x".to_vec(); ARGS_MAX + 1]);
        let call = commands.read("o", "l", "1");
        assert_eq!(call.args.len(), 1 + 3 + ARGS_MAX + 3 + 1);
        assert_eq!(texts(&call.args[1..4]), ["HDEL", "3", "4000"]);
    }
}
