//! The commands that each kind of port refuses, as the same kind of Redis server does.

use bytes::Bytes;
use crc::{CRC_16_XMODEM, Crc};

use crate::{
    command::{self, Keys, Spec},
    error, number,
    options::PortKind,
    resp::Reply,
};

pub(super) const SLOTS: u16 = 16_384;

const SENTINEL_COMMANDS: &[&str] = &[
    "acl",
    "auth",
    "client",
    "command",
    "hello",
    "info",
    "ping",
    "psubscribe",
    "publish",
    "punsubscribe",
    "role",
    "sentinel",
    "shutdown",
    "subscribe",
    "unsubscribe",
];

impl PortKind {
    /// Returns whether this kind of Redis server can have a command.
    pub(super) fn offers(self, name: &[u8]) -> bool {
        match self {
            PortKind::Combined => true,
            PortKind::Standalone | PortKind::Cluster => !name.eq_ignore_ascii_case(b"sentinel"),
            PortKind::Sentinel => SENTINEL_COMMANDS.iter().any(|it| name.eq_ignore_ascii_case(it.as_bytes())),
        }
    }

    /// Like [`command::find`], and also checks that this kind of server accepts the request.
    pub(super) fn find(self, request: &[Bytes]) -> Result<&'static Spec, Reply> {
        if let Some((name, words)) = request.split_first().filter(|(name, _)| !self.offers(name)) {
            return Err(command::no_such_command(name, words));
        }
        let spec = command::find(request)?;
        match self {
            PortKind::Cluster => check_cluster(spec, request)?,
            PortKind::Sentinel if spec.name == "publish" => {
                return Err(Reply::error("ERR Only HELLO messages are accepted by Sentinel instances."));
            }
            _ => {}
        }
        Ok(spec)
    }

    /// Checks that the port accepts a command that only a cluster has.
    pub(super) fn check_has_cluster(self) -> Result<(), Reply> {
        if self.has_cluster() { Ok(()) } else { Err(Reply::error("ERR This instance has cluster support disabled")) }
    }
}

/// Rejects requests that involve several slots or another database.
fn check_cluster(spec: &Spec, request: &[Bytes]) -> Result<(), Reply> {
    if !matches!(spec.keys, Keys::None | Keys::Range(1, 1, _)) {
        check_slots([(spec, request)])?;
    }
    let is_other_database = |word: &Bytes| number::integer(word).is_some_and(|database| database != 0);
    let is_target = |pair: &[Bytes]| pair[0].eq_ignore_ascii_case(b"db") && is_other_database(&pair[1]);
    Err(Reply::error(match spec.name {
        "select" if is_other_database(&request[1]) => "ERR SELECT is not allowed in cluster mode",
        "move" => "ERR MOVE is not allowed in cluster mode",
        "swapdb" => "ERR SWAPDB is not allowed in cluster mode",
        "copy" if request[3..].windows(2).any(is_target) => error::INVALID_DATABASE,
        "sort" | "sort_ro" => return check_sort(&request[2..]),
        _ => return Ok(()),
    }))
}

/// Rejects the options of `SORT` that read other keys.
fn check_sort(mut options: &[Bytes]) -> Result<(), Reply> {
    while let [option, value, rest @ ..] = options {
        let is = |name: &str| option.eq_ignore_ascii_case(name.as_bytes());
        if is("get") {
            return Err(Reply::error("ERR GET option of SORT denied in Cluster mode."));
        }
        if is("by") && value.contains(&b'*') {
            return Err(Reply::error("ERR BY option of SORT denied in Cluster mode."));
        }
        options = if is("by") || is("store") { rest } else { &options[1..] };
    }
    Ok(())
}

/// Checks that all keys in some requests hash to the same slot.
pub(super) fn check_slots<'a>(requests: impl IntoIterator<Item = (&'a Spec, &'a [Bytes])>) -> Result<(), Reply> {
    let mut slots = requests.into_iter().flat_map(|(spec, request)| {
        let positions = spec.keys.positions(request).unwrap_or_default();
        positions.into_iter().filter_map(|at| request.get(at)).map(|key| slot(key))
    });
    let first = slots.next();
    if slots.all(|slot| Some(slot) == first) {
        return Ok(());
    }
    Err(Reply::error("CROSSSLOT Keys in request don't hash to the same slot"))
}

/// Returns a key's hash slot. If the key contains a non-empty `{...}` hash tag, only the tag is hashed.
pub(super) fn slot(key: &[u8]) -> u16 {
    const CRC: Crc<u16> = Crc::<u16>::new(&CRC_16_XMODEM);
    let after = key.iter().position(|byte| *byte == b'{').map(|open| &key[open + 1..]);
    let tag = after.and_then(|after| Some(&after[..after.iter().position(|byte| *byte == b'}')?]));
    CRC.checksum(tag.filter(|tag| !tag.is_empty()).unwrap_or(key)) % SLOTS
}
