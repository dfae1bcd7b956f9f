//! Deletions that consider the consumer groups: `XDELEX`, `XACKDEL`, and trims with `DELREF` or `ACKED`.

use super::{counted_ids, fail};
use crate::{
    command::{Arguments, Outcome},
    data::{
        Db, Result,
        stream::{Group, Id, Retention, Stream},
    },
    error,
    resp::Reply,
};

/// The replies for one ID.
const ABSENT: Reply = Reply::Integer(-1);
const DELETED: Reply = Reply::Integer(1);
const REFERENCED: Reply = Reply::Integer(2);

/// The treatment of an entry that a group has yet to read or acknowledge.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Policy {
    /// Deletes the entry, which stays pending.
    #[default]
    KeepReferences,
    /// Deletes the entry, and acknowledges it in all groups.
    DeleteReferences,
    /// Keeps the entry.
    OnlyAcknowledged,
}

impl Policy {
    /// Consumes the next word if it names a policy.
    pub(super) fn accept(args: &mut Arguments<'_>) -> Option<Policy> {
        let policies = [
            ("KEEPREF", Policy::KeepReferences),
            ("DELREF", Policy::DeleteReferences),
            ("ACKED", Policy::OnlyAcknowledged),
        ];
        policies.into_iter().find(|(name, _)| args.accept(name)).map(|(_, policy)| policy)
    }

    /// Prepares the groups for an entry's deletion. Returns whether it may be deleted.
    fn release(self, db: &mut Db<'_>, groups: &mut [Group], id: Id) -> Result<bool> {
        if self == Policy::KeepReferences {
            return Ok(true);
        }
        for group in groups {
            let pending = group.pending(db, id)?;
            if self == Policy::OnlyAcknowledged && (pending.is_some() || id > group.state.last_id) {
                return Ok(false);
            }
            pending.map_or(Ok(()), |pending| group.acknowledge(db, &pending))?;
        }
        Ok(true)
    }

    /// Removes up to `limit` of the oldest entries one by one, and returns their number.
    pub(super) fn trim(self, db: &mut Db<'_>, stream: &mut Stream, retention: Retention, limit: u64) -> Result<u64> {
        let mut groups = stream.groups(db)?;
        let read_by_all = groups.iter().map(|group| group.state.last_id).min();
        let end = read_by_all.filter(|_| self == Policy::OnlyAcknowledged).unwrap_or(Id::MAX);
        let mut start = Some(Id::MIN);
        let mut removed = 0;
        while removed < limit
            && let Some(next) = start.filter(|start| *start <= end)
            && let Some(id) = stream.first_id(db, next..=end)?
            && match retention {
                Retention::MaxLen(max_len) => stream.len() > max_len,
                Retention::MinId(min_id) => id < min_id,
            }
        {
            if self.release(db, &mut groups, id)? {
                stream.remove(db, id)?;
                removed += 1;
            }
            start = id.next();
        }
        write(db, groups).map(|_| removed)
    }
}

/// Returns whether any group has changed.
fn write(db: &mut Db<'_>, groups: Vec<Group>) -> Result<bool> {
    groups.into_iter().try_fold(false, |has_changed, group| Ok(group.write(db)? || has_changed))
}

fn parse(mut args: Arguments<'_>) -> Result<(Policy, Vec<Id>)> {
    let mut policy = None;
    let mut ids = None;
    while !args.is_empty() {
        if args.accept("IDS") {
            ids = Some(counted_ids(&mut args)?);
        } else if policy.is_none() {
            policy = Some(Policy::accept(&mut args).ok_or_else(error::syntax)?);
        } else {
            return Err(error::syntax().into());
        }
    }
    ids.map_or_else(|| fail("ERR IDS option is required"), |ids| Ok((policy.unwrap_or_default(), ids)))
}

/// Executes `XDELEX`, and `XACKDEL`, which deletes only the entries that it acknowledges.
pub(super) fn delete(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let stream = Stream::open(db, args.word()?)?;
    let name = if args.command == "xackdel" { Some(args.word()?) } else { None };
    let (policy, ids) = parse(args)?;
    let Some(mut stream) = stream else { return Ok(Reply::Array(vec![ABSENT; ids.len()])) };
    let mut groups = match (policy, name) {
        (Policy::KeepReferences, None) => Vec::new(),
        (Policy::KeepReferences, Some(name)) => Vec::from_iter(stream.group(db, name)?),
        _ => stream.groups(db)?,
    };
    let len = stream.len();
    let mut replies = Vec::with_capacity(ids.len());
    for id in ids {
        if let Some(name) = name {
            let group = groups.iter_mut().find(|group| group.name == name);
            let pending = group.as_ref().map_or(Ok(None), |group| group.pending(db, id))?;
            let Some((group, pending)) = group.zip(pending) else {
                replies.push(ABSENT);
                continue;
            };
            group.acknowledge(db, &pending)?;
        }
        replies.push(match policy.release(db, &mut groups, id)? {
            false => REFERENCED,
            true if stream.delete(db, id)? || name.is_some() => DELETED,
            true => ABSENT,
        });
    }
    let has_deleted = stream.len() < len;
    if has_deleted {
        db.notify(b't', "xdel", stream.key());
    }
    if write(db, groups)? || has_deleted {
        stream.save(db)?;
    }
    Ok(Reply::Array(replies))
}
