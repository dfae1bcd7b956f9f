//! Redis commands. Each is a synchronous function on a [`Db`], registered next to its code.

mod args;
mod bitmaps;
mod channels;
mod connection;
pub(crate) mod direct;
mod geo;
mod hashes;
mod hyperloglog;
mod keys;
mod lists;
mod maintenance;
mod oom;
mod scan;
mod scripts;
mod sets;
mod sort;
mod sorted_sets;
mod spec;
mod streams;
mod strings;
pub(crate) mod subcommand;
mod table;

use std::sync::Arc;

use bytes::Bytes;
use coracle_level::procedure::Margin;
use futures_util::future::BoxFuture;

pub(crate) use self::{
    args::{Arguments, Unit},
    keys::flushed_databases,
    spec::{Flags, Group, Keys, Run, Spec},
    streams::consumer_group,
    table::all,
};
use crate::{
    cpu,
    cursors::Cursors,
    data::{Clock, Db, Failure},
    error::{self, SHOWN_BYTES},
    pubsub::Hub,
    resp::Reply,
    script::Scripts,
};

/// A command's reply, or the reason why it has none.
pub(crate) type Outcome = Result<Reply, Failure>;

/// Maximum request [`size`]. The store's own limits are much lower.
const SIZE_MAX: usize = 32 << 20;

/// Node-wide state for commands.
pub(crate) struct Services {
    pub(crate) clock: Clock,
    pub(crate) cursors: Cursors,
    pub(crate) hub: Arc<Hub>,
    pub(crate) scripts: Scripts,
    pub(crate) show_script_call: ShowCall,
    pub(crate) survey_etcd: SurveyEtcd,
}

/// Shows a request in a database to the node's monitors.
type ShowCall = Box<dyn Fn(u32, &[Bytes]) + Send + Sync>;

/// Asks each member whether it serves etcd clients. `None` stands for an unknown answer.
type SurveyEtcd = Box<dyn Fn() -> BoxFuture<'static, Vec<Option<bool>>> + Send + Sync>;

/// Returns the approximate memory that a request needs.
pub(crate) fn size(request: &[Bytes]) -> usize {
    request.iter().map(|word| size_of::<Bytes>() + word.len()).sum()
}

/// Returns the [cost](cpu) of parsing a request.
pub(crate) fn cost(request: &[Bytes]) -> usize {
    size(request).saturating_add(cpu::ITEM * request.len())
}

/// Looks up a request's command.
///
/// # Errors
/// The reply for an unknown command, a wrong number of arguments, or a request that is too large.
pub(crate) fn find(request: &[Bytes]) -> Result<&'static Spec, Reply> {
    error::check_size("request", size(request), SIZE_MAX)?;
    let (name, words) = request.split_first().map_or((&[][..], request), |(name, words)| (name, words));
    let spec = Spec::named(name).ok_or_else(|| unknown(name, words))?;
    let arity = usize::from(spec.arity.unsigned_abs());
    if request.len() < arity || spec.arity > 0 && request.len() > arity {
        return Err(error::wrong_number(spec.name));
    }
    if !spec.subcommands.is_empty() {
        subcommand::find(spec.name, words, spec.subcommands)?;
    }
    Ok(spec)
}

/// Like [`find`], for a request that the node has already accepted or generated itself.
pub(crate) fn find_accepted(request: &[Bytes]) -> Result<&'static Spec, Reply> {
    request.first().and_then(|name| table::find(name)).map_or_else(|| find(request), Ok)
}

/// Executes a command. If it fails, its writes are undone and the error is its reply, so the result is never
/// [`Failure::Command`]. Within a transaction or script, it does not block either.
pub(crate) fn call(db: &mut Db<'_>, services: &Services, spec: &'static Spec, request: &[Bytes]) -> Outcome {
    db.spend(cost(request))?;
    let savepoint = db.begin_command();
    let args = Arguments::of(spec, request);
    let outcome = match spec.run {
        Run::Constant(run) => run(args).map_err(Failure::Command),
        Run::Data(run) => run(db, args),
        Run::Serviced(run) => run(db, services, args),
        Run::Connection(_) => Err(not_in_script().into()),
    };
    let outcome = match outcome {
        Err(Failure::Command(reply)) => {
            db.roll_back(savepoint);
            Ok(reply)
        }
        Err(Failure::Blocked(_, reply)) if db.is_nested => Ok(reply),
        outcome => outcome,
    };
    if db.has_written_since(savepoint) {
        db.limit_margin(spec.margin(request).max(if db.allows_oom { Margin::Half } else { Margin::None }));
    }
    db.end_command(savepoint);
    outcome
}

/// Returns whether a request looks like an HTTP request line or header, using the same check as Redis.
///
/// A web page can send arbitrary text to a localhost port in an HTTP request body. The `Host` header precedes the body.
pub(crate) fn is_http(request: &[Bytes]) -> bool {
    request.first().is_some_and(|name| name.eq_ignore_ascii_case(b"post") || name.eq_ignore_ascii_case(b"host:"))
}

/// Returns the reply for a command that Redis forbids in scripts.
pub(crate) fn not_in_script() -> Reply {
    Reply::error("ERR This Redis command is not allowed from script")
}

fn unknown(name: &[u8], words: &[Bytes]) -> Reply {
    if table::is_unsupported(name) {
        return Reply::refusal(format!("ERR the command '{}' is not supported by Coracle", name.escape_ascii()));
    }
    no_such_command(name, words)
}

/// Returns Redis's reply for a command that it does not know.
pub(crate) fn no_such_command(name: &[u8], words: &[Bytes]) -> Reply {
    let shown = |bytes: &[u8], max: usize| String::from_utf8_lossy(&bytes[..bytes.len().min(max)]).into_owned();
    let mut arguments = String::new();
    for word in words {
        if arguments.len() >= SHOWN_BYTES {
            break;
        }
        arguments.push_str(&format!("'{}' ", shown(word, SHOWN_BYTES - arguments.len())));
    }
    let name = shown(name, SHOWN_BYTES);
    Reply::error(format!("ERR unknown command '{name}', with args beginning with: {arguments}"))
}
