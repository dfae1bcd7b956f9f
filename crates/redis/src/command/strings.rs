//! String commands.

use super::{Arguments, Keys, Outcome, Spec};
use crate::{data::Db, resp::Reply};

pub(super) const COMMANDS: &[Spec] =
    &[Spec::read("get", 2, Keys::ONE, get), Spec::write("append", 3, Keys::ONE, append)];

fn get(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    Ok(Reply::value(db.string(args.word()?)?))
}

fn append(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let value = [&db.string(key)?.unwrap_or_default()[..], args.word()?].concat();
    let len = value.len();
    db.set_string(key, value, coracle_level::Expiry::Keep)?;
    db.notify(b'$', "append", key);
    Ok(Reply::count(len))
}
