//! `coracle backup --salvage`: saves what is intact in damaged data directories, and lists what is lost.

use std::{
    fs::File,
    io,
    ops::Bound,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use coracle::{
    RecoveryError, StorageUrl,
    core::Index,
    internal::{Destination, Salvage},
    level::{KeyRange, machine::internal::Losses, procedure::split_element},
    storage::StorageError,
};
use serde_json::{Map, Value as Json, json};

use super::{
    LossArgs, Summary,
    backup::{check, check_replaceable},
};
use crate::{
    commands::output::{Output, part_of},
    common::{
        connect::ClusterArgs,
        exit::{Code, Failure, Outcome},
        out, program,
        quote::quote,
        text,
    },
};

const DELETED_KEYS: &str = "the list of unfinished range deletes is lost, so recently cleared keys may reappear";

/// Returns the command that salvages a directory. An application has none.
pub(crate) fn command(directory: &Path) -> Option<String> {
    let directory = quote(&directory.display().to_string());
    program::machine().is_none().then(|| format!("coracle backup salvaged.backup --salvage --from {directory}"))
}

/// Adds the salvage as the last resort, if a failure is caused by damage in `directory`.
pub(crate) fn suggest(failure: Failure, directory: Option<&Path>) -> Failure {
    match directory
        .filter(|directory| failure.code == Code::Damaged && directory.join("log").is_dir())
        .and_then(command)
    {
        Some(command) => failure.note(&format!(
            "If no intact copy or recent backup exists, `{command}` saves the intact keys and lists the lost ones."
        )),
        None => failure,
    }
}

/// Writes the backup to `file`, and prints the result.
pub(super) fn salvage(cluster: &ClusterArgs, file: &Path, places: &[String], loss: LossArgs) -> Outcome {
    let directories = places.iter().map(|place| directory(place)).collect::<Outcome<Vec<_>>>()?;
    let salvage = Salvage::open(&directories).map_err(failure)?;
    let mut doubts = salvage.doubts.clone();
    if directories.iter().all(|directory| directory.join(coracle::internal::lost_writes::FILE).exists()) {
        doubts.push("the node has recorded that it lost acknowledged writes".to_owned());
    }
    if salvage.has_other_groups {
        out::message("warning: the data holds several groups, and only group 1 is salvaged");
    }
    check_accepted(&doubts, loss)?;
    let mut output = Output::open(Some(file), 0, super::backup::MODE)?;
    let written = write(&salvage, &mut output, file).and_then(|(summary, index, losses)| {
        doubts.extend(losses.may_have_deleted_keys.then(|| DELETED_KEYS.to_owned()));
        check_accepted(&doubts, loss)?;
        let is_complete = losses.keys.is_empty() && losses.tables.is_empty() && doubts.is_empty();
        if is_complete { check_replaceable(file, index) } else { check_vacant(file) }?;
        Ok((summary, losses, is_complete))
    });
    let ((mut json, saved), losses, is_complete) = match written {
        Ok(written) => output.publish().map(|()| written)?,
        Err(failure) => {
            output.discard();
            return Err(failure);
        }
    };
    json["complete"] = is_complete.into();
    json["lost"] = json!({ "keys": Vec::from_iter(losses.keys.iter().map(keys_json)), "tables": losses.tables });
    json["placeholder_admin"] = losses.has_placeholder_admin.then_some(Losses::PLACEHOLDER_ADMIN).into();
    json["outdated"] = json!(doubts);
    json["skipped"] = json!(salvage.skipped);
    let mut lines = vec![format!("wrote {}: {saved}", file.display())];
    lines.extend(salvage.skipped.iter().map(|reason| format!("skipped: {reason}")));
    lines.extend(doubts.iter().map(|reason| format!("possibly outdated: {reason}")));
    lines.extend(describe(&losses));
    let scope = if salvage.has_other_groups { " in group 1" } else { "" };
    lines.extend(is_complete.then(|| format!("nothing was lost{scope}")));
    out::result(cluster, json, lines.join("\n"))?;
    if is_complete { Ok(()) } else { Err(Failure::silent(Code::Damaged)) }
}

fn directory(place: &str) -> Outcome<PathBuf> {
    match place.parse() {
        _ if Path::new(place).is_dir() => Ok(place.into()),
        Ok(StorageUrl::File { path, .. }) if path.is_dir() => Ok(path),
        _ => Err(Failure::new(Code::Configuration, format!("{place} is not a data directory with `file:` storage"))),
    }
}

/// Exit code 65 promises a backup, so no failure uses it.
fn failure(error: RecoveryError) -> Failure {
    let mut failure = Failure::from(error);
    if failure.code == Code::Damaged {
        failure.code = Code::Io;
    }
    failure
}

fn check_accepted(doubts: &[String], loss: LossArgs) -> Outcome {
    if doubts.is_empty() || loss.accept_data_loss {
        return Ok(());
    }
    Err(Failure::new(Code::Refused, format!("the intact values may be outdated: {}", doubts.join("; ")))
        .hint("Add other nodes' directories with --donor. To save the values as they are, add --accept-data-loss."))
}

/// Keeps an incomplete salvage from replacing a backup, which may be the only copy of the lost keys.
fn check_vacant(file: &Path) -> Outcome {
    if matches!(Destination::of(file), Ok(Destination::Vacant)) {
        return Ok(());
    }
    let text = format!("refusing to replace {} with an incomplete salvage; choose another path", file.display());
    Err(Failure::new(Code::Usage, text))
}

/// Writes the backup, and reads it back to verify it.
fn write(salvage: &Salvage, output: &mut Output, file: &Path) -> Outcome<(Summary, Index, Losses)> {
    let mut unwritten = None;
    let written = salvage.write(&mut |bytes| {
        unwritten = output.write(bytes).err();
        unwritten.as_ref().map_or(Ok(()), |_| Err(StorageError::io("write the backup", io::ErrorKind::Other.into())))
    });
    let losses = unwritten.map_or(written.map_err(failure), Err)?;
    let part = part_of(file);
    let name = file.display().to_string();
    let written =
        File::open(&part).map_err(|error| Failure::io(format_args!("could not read {}", part.display()), &error))?;
    let (summary, index) = check(&name, written, None).map_err(|failure| Failure::new(Code::Io, failure.message))?;
    Ok((summary, index, losses))
}

/// Returns a range's bounds, each with the word that describes it.
fn bounds(range: &KeyRange) -> impl Iterator<Item = (&'static str, &Bytes)> {
    let words = [(&range.from, "from", "after"), (&range.to, "through", "before")];
    words.into_iter().filter_map(|(bound, included, excluded)| match bound {
        Bound::Included(key) => Some((included, key)),
        Bound::Excluded(key) => Some((excluded, key)),
        Bound::Unbounded => None,
    })
}

/// Returns the Redis collection whose elements are the only keys in a range.
fn collection(range: &KeyRange) -> Option<&[u8]> {
    let owners = Vec::from_iter(bounds(range).map(|(_, key)| split_element(key)));
    if let [Some(first), Some(last)] = owners[..] { (first == last).then_some(first.1) } else { None }
}

fn keys_json(range: &KeyRange) -> Json {
    let fields = match range.single_key() {
        Some(key) => vec![("key", key)],
        None => bounds(range).collect(),
    };
    let fields =
        fields.into_iter().map(|(name, key)| (name, &key[..])).chain(collection(range).map(|it| ("collection", it)));
    fields.map(|(name, key)| (name.to_owned(), text::json(key).into())).collect::<Map<_, _>>().into()
}

fn describe(losses: &Losses) -> Vec<String> {
    let keys = |range: &KeyRange| match (collection(range), range.single_key()) {
        (Some(key), _) => format!("lost: elements of the Redis collection \"{}\"", text::line(key)),
        (_, Some(key)) => format!("lost: key \"{}\"", text::line(key)),
        _ => bounds(range)
            .fold("lost: all keys".to_owned(), |line, (word, key)| format!("{line} {word} \"{}\"", text::line(key))),
    };
    let mut lines = Vec::from_iter(losses.keys.iter().map(keys));
    lines.dedup();
    lines.extend(losses.tables.iter().map(|table| match *table {
        "quota" | "history" => format!("lost: the {table} setting, if there was one"),
        table => format!("lost: some or all {table}, if there were any"),
    }));
    if losses.has_placeholder_admin {
        lines.push(format!(
            "No admin is left, so the backup has the admin \"{}\", which has no credentials and keeps authentication enabled. After the restore, run `coracle user recover`.",
            Losses::PLACEHOLDER_ADMIN
        ));
    }
    if !losses.keys.is_empty() {
        lines.push("If you use Redis collections, run `coracle verify --repair` after the restore.".to_owned());
    }
    lines
}
