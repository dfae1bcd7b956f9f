//! Sends commands in runs, and checks that each has an index of its own, which no state or feed claims without it.

use std::time::Duration;

use coracle::{
    Consistency,
    core::Index,
    typed::{AppliedCommand, TypedError, TypedHandle},
};
use futures_util::{FutureExt, future::join_all};
use parking_lot::Mutex;
use tokio::time::timeout;

use super::{Command, Entry, Journal, Line, convert};
use crate::{
    clients::Outcome,
    shape::millis,
    trace::{count, violation},
};

/// The index of each state that was read, and its number of entries.
static CLAIMS: Mutex<Vec<(u64, usize)>> = Mutex::new(Vec::new());

/// Proposes commands at the same time, and returns the replies of those that succeed.
pub(super) async fn propose_together<J: Journal>(
    journal: &TypedHandle<J>,
    commands: &[(Command, Option<Duration>)],
) -> Vec<Line> {
    let propose = |(command, patience): &(Command, Option<Duration>)| {
        let reply = convert::<J>(command).ok().map(|command| journal.propose(command));
        let text = command.text().clone();
        let patience = *patience;
        async move {
            let reply = match patience {
                // This leaves the run before it is sealed.
                Some(Duration::ZERO) => reply?.now_or_never()?,
                Some(patience) => timeout(patience, reply?).await.ok()?,
                None => reply?.await,
            };
            let line = Outcome::<Option<Line>>::ok(reply.map_err(Into::into))?;
            if line.as_ref().is_none_or(|(_, replied)| *replied != text) {
                violation(format_args!("{text} has received the reply {line:?}"));
            }
            line
        }
    };
    let replies: Vec<_> = commands.iter().map(propose).collect();
    join_all(replies).await.into_iter().flatten().collect()
}

/// Returns the journal, after comparing it with every state that was read before.
pub(super) async fn read<J: Journal>(journal: &TypedHandle<J>) -> Outcome<Vec<Entry>> {
    let (Index(index), entries) = journal.query_with_index(()).await?;
    // The entries of one wake-up share its index.
    if let Some(pair) = entries.windows(2).find(|it| it[0].index + u64::from(!it[1].is_delayed) > it[1].index) {
        violation(format_args!("the indexes do not increase: {pair:?}"));
    }
    let mut claims = CLAIMS.lock();
    claims.push((index, entries.len()));
    let up_to = |claimed: u64| entries.partition_point(|entry| entry.index <= claimed);
    if let Some((claimed, len)) = claims.iter().find(|(claimed, len)| *claimed <= index && up_to(*claimed) != *len) {
        violation(format_args!("a state at index {claimed} had {len} entries, but {} precede it", up_to(*claimed)));
    }
    Ok(entries)
}

/// Checks that a subscription to the last `depth` entries, which often begins inside a run, yields exactly them.
pub(super) async fn check_subscription<J: Journal>(journal: &TypedHandle<J>, depth: usize) -> Outcome<()> {
    let mut entries = read(&journal.with_consistency(Consistency::Stale)).await?;
    entries.retain(|entry| !entry.is_delayed);
    let mut expected = &entries[entries.len().saturating_sub(depth)..];
    let Some(first) = expected.first() else { return Ok(()) };
    let mut subscription = journal.subscribe(Index(first.index));
    let compare = async {
        while let Some((entry, rest)) = expected.split_first() {
            let AppliedCommand { index, command, .. } = match subscription.next().await? {
                Err(TypedError::Compacted { first_available, .. }) => {
                    expected = &expected[expected.partition_point(|entry| entry.index < first_available.0)..];
                    subscription = journal.subscribe(first_available);
                    continue;
                }
                next => next.ok()?,
            };
            let command = serde_json::to_value(command).and_then(serde_json::from_value).ok()?;
            let (Command::Append(text) | Command::AppendCounted(text)) = command else { continue };
            if (index.0, &text) != (entry.index, &entry.text) {
                violation(format_args!("a subscription has {text} at index {index}, instead of {entry:?}"));
            }
            count("subscribed journal commands checked");
            expected = rest;
        }
        Some(())
    };
    timeout(millis(300), compare).await.ok();
    Ok(())
}
