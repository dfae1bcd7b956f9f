//! Executes the commands that a script calls.

use std::mem;

use bytes::Bytes;
use coracle_level::procedure::Margin;

use crate::{
    command::{self, Flags, Outcome, Services, Spec},
    data::{Db, Result, keys},
    error,
    resp::Reply,
    script::{Host, ScriptFlags},
};

struct Commands<'a, 'db> {
    db: &'a mut Db<'db>,
    services: &'a Services,
    is_read_only: bool,
    has_flags: bool,
}

/// Returns whether a command is a variant such as `EVAL_RO`.
pub(super) fn is_read_only(command: &str) -> bool {
    command.ends_with("_ro")
}

/// Runs a script on behalf of a command. `flags` is `None` for a script that declares none.
pub(super) fn run(
    db: &mut Db<'_>,
    services: &Services,
    command: &str,
    flags: Option<ScriptFlags>,
    script: impl FnOnce(&mut dyn Host) -> Outcome,
) -> Outcome {
    if is_read_only(command) && flags.is_some_and(|flags| !flags.is_read_only()) {
        return Err(Reply::error("ERR Can not execute a script with write flag using *_ro command.").into());
    }
    let is_read_only = is_read_only(command) || flags.is_some_and(ScriptFlags::is_read_only);
    let database = db.database();
    let was_nested = mem::replace(&mut db.is_nested, true);
    db.allows_oom = flags.is_some_and(ScriptFlags::allows_oom);
    let outcome = script(&mut Commands { db, services, is_read_only, has_flags: flags.is_some() });
    db.select(database);
    (db.is_nested, db.allows_oom) = (was_nested, false);
    outcome
}

impl Host for Commands<'_, '_> {
    fn call(&mut self, request: &[Bytes]) -> Result<Reply> {
        let reply = match command::find(request) {
            Ok(spec) if spec.has(Flags::NO_SCRIPT) => command::not_in_script(),
            Ok(spec) if self.is_read_only && spec.may_write() => {
                Reply::error("ERR Write commands are not allowed from read-only scripts.")
            }
            Ok(spec) if has_block_option(spec, request) => {
                let name = request[0].escape_ascii();
                Reply::error(format!("ERR {name} command is not allowed with BLOCK option from scripts"))
            }
            Ok(spec) => {
                // Redis cannot undo a script, so it refuses nothing after the first write of one without flags.
                self.db.allows_oom |= !self.has_flags && spec.has(Flags::WRITE) && spec.margin(request) != Margin::None;
                (self.services.show_script_call)(self.db.database(), request);
                command::call(self.db, self.services, spec, request)?
            }
            Err(refusal @ Reply::Refusal(_)) => refusal,
            Err(_) if is_known(request) => Reply::error("ERR Wrong number of args calling Redis command from script"),
            Err(_) => Reply::error("ERR Unknown Redis command called from script"),
        };
        // Scripts do not expect a refusal, so one aborts the script.
        if matches!(reply, Reply::Refusal(_)) { Err(reply.into()) } else { Ok(reply) }
    }

    fn permits(&self, request: &[Bytes]) -> std::result::Result<bool, Reply> {
        let spec = command::find(request).map_err(|_| match is_known(request) {
            true => error::wrong_number(&request[0].to_ascii_lowercase().escape_ascii().to_string()),
            false => Reply::error("ERR Invalid command passed to redis.acl_check_cmd()"),
        })?;
        let is_write = spec.has(Flags::WRITE);
        let may_access =
            |at: &usize| self.db.check_access(&keys::stored(self.db.database(), &request[*at]), is_write).is_ok();
        let positions = spec.keys.positions(request).unwrap_or_default();
        // A keyless write, such as `FLUSHDB`, affects all keys.
        let is_global = is_write && positions.is_empty();
        Ok(if is_global { self.db.check_access(b"", true).is_ok() } else { positions.iter().all(may_access) })
    }
}

fn is_known(request: &[Bytes]) -> bool {
    request.first().and_then(|name| Spec::named(name)).is_some()
}

/// Returns whether a request is `XREAD` or `XREADGROUP` with the option `BLOCK`.
fn has_block_option(spec: &Spec, request: &[Bytes]) -> bool {
    let mut words = request.iter().skip(1);
    while spec.name.starts_with("xread")
        && let Some(word) = words.next()
    {
        match &word.to_ascii_lowercase()[..] {
            b"block" => return true,
            b"streams" => break,
            b"group" => drop(words.nth(1)),
            _ => {}
        }
    }
    false
}
