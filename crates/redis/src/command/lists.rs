//! Commands on lists.

use std::{slice, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use coracle_level::{Condition, Expiry, ReadAt, Step, StepResult, Transaction, collections::ListPositions};

use super::{
    args::Arguments,
    collections::{create, is_wrong_type, read_elements},
};
use crate::{
    attempt::Attempt,
    blocking::{self, Blocking},
    command::Parsed,
    error, execute,
    layout::Kind,
    node::Node,
    number,
    resp::Reply,
    work::{Failure, Procedure, Work, Write, Written},
};

const LIST: Kind = Kind::List;

/// Maximum number of lists that a command waits for.
const WAITED_MAX: usize = 100;

/// Returns the key of a list in the store.
fn stored(key: &[u8]) -> Bytes {
    LIST.elements_prefix(key).into()
}

/// LPUSH, RPUSH, and with a final X for lists that exist.
pub(super) fn push(_: &Node, mut args: Arguments) -> Parsed {
    let (front, needs_list) = (args.command.starts_with('l'), args.command.ends_with('x'));
    let key = args.key()?;
    let list = stored(&key);
    let pushes = args.rest().into_iter().map(|value| Step::Push { list: list.clone(), value, front });
    if needs_list {
        let transaction = Transaction {
            conditions: vec![Condition::ValueIs(key.clone(), LIST.marker())],
            then: pushes.collect(),
            otherwise: vec![Step::Get(key)],
        };
        let reply = |written: Written| match written {
            written if written.held => super::strings::sum(written),
            written if written.first_value().is_some() => error::wrong_type(),
            _ => Reply::Integer(0),
        };
        return Ok(Write::transaction(transaction, reply).into());
    }
    let then = std::iter::once(create(LIST, &key)).chain(pushes).collect();
    let reply = |written: Written| match written {
        written if is_wrong_type(LIST, &written) => error::wrong_type(),
        written => super::strings::sum(written),
    };
    Ok(Write::steps(then, reply).into())
}

/// Returns a write that keeps a part of a list. `reply` receives the result, or `None` if the list is absent.
fn trim(
    key: Bytes,
    (first, last): (i64, i64),
    values: bool,
    reply: impl FnOnce(Option<StepResult>) -> Reply + Send + 'static,
) -> Write {
    let then = vec![
        Step::Get(key.clone()),
        Step::Trim { list: stored(&key), first, last, values },
        Step::DeleteEmpty { value: LIST.marker(), elements: LIST.elements(&key), key },
    ];
    Write::steps(then, move |written| {
        if is_wrong_type(LIST, &written) {
            return error::wrong_type();
        }
        // Elements of an earlier list do not count.
        let exists = written.first_value().is_some();
        reply(written.results.into_iter().nth(1).filter(|_| exists))
    })
}

/// Returns a write that removes elements from an end of a list. `reply` receives them from that end on, or `None` if
/// the list is absent.
fn take(
    key: Bytes,
    front: bool,
    count: i64,
    reply: impl FnOnce(Option<Vec<Bytes>>) -> Reply + Send + 'static,
) -> Write {
    let kept = if front { (count, -1) } else { (0, -1 - count) };
    trim(key, kept, true, move |trimmed| {
        reply(trimmed.map(|trimmed| {
            let StepResult::Elements(mut elements) = trimmed else { return Vec::new() };
            if !front {
                elements.reverse();
            }
            elements
        }))
    })
}

/// LPOP and RPOP.
pub(super) fn pop(_: &Node, mut args: Arguments) -> Parsed {
    let (key, front) = (args.key()?, args.command == "lpop");
    let Some(count) = args.next() else {
        let first = |elements: Option<Vec<Bytes>>| Reply::value(elements.and_then(|it| it.into_iter().next()));
        return Ok(take(key, front, 1, first).into());
    };
    if args.len() > 0 {
        return Err(super::wrong_number(args.command));
    }
    let count = positive(&count)?;
    Ok(take(key, front, count, |elements| elements.map_or(Reply::NullArray, Reply::values)).into())
}

/// Parses the number of elements to remove.
pub(super) fn positive(word: &[u8]) -> Result<i64, Reply> {
    let count = number::integer(word).filter(|count| *count >= 0);
    count.ok_or_else(|| Reply::error("ERR value is out of range, must be positive"))
}

pub(super) fn ltrim(_: &Node, mut args: Arguments) -> Parsed {
    let (key, first, last) = (args.key()?, args.integer()?, args.integer()?);
    Ok(trim(key, (first, last), false, |_| Reply::OK).into())
}

pub(super) fn llen(_: &Node, mut args: Arguments) -> Parsed {
    let len = |values: Vec<Option<Bytes>>| {
        let positions = values.into_iter().flatten().next();
        Reply::Integer(positions.map_or(0, |positions| ListPositions::decode(&positions).len()))
    };
    Ok(read_elements(LIST, args.key()?, &[Bytes::new()], len))
}

/// LRANGE and LINDEX.
struct Part {
    key: Bytes,
    first: i64,
    last: i64,
    /// Whether the reply is a single element.
    is_single: bool,
}

#[async_trait]
impl Procedure for Part {
    fn is_read(&self) -> bool {
        true
    }

    async fn run(&self, attempt: &mut Attempt) -> Result<Reply, Failure> {
        attempt.pin().await?;
        let part = attempt.list(&self.key).await?.slice(self.first, self.last);
        let rows = attempt.rows(&part.keys(&stored(&self.key)), false, usize::MAX).await?;
        let mut elements = rows.into_iter().map(|(_, element)| element);
        Ok(if self.is_single { Reply::value(elements.next()) } else { Reply::values(elements) })
    }
}

pub(super) fn lrange(_: &Node, mut args: Arguments) -> Parsed {
    let (key, first, last) = (args.key()?, args.integer()?, args.integer()?);
    Ok(Work::procedure(Part { key, first, last, is_single: false }))
}

pub(super) fn lindex(_: &Node, mut args: Arguments) -> Parsed {
    let (key, index) = (args.key()?, args.integer()?);
    Ok(Work::procedure(Part { key, first: index, last: index, is_single: true }))
}

/// LSET.
struct Set {
    key: Bytes,
    index: i64,
    element: Bytes,
}

#[async_trait]
impl Procedure for Set {
    async fn run(&self, attempt: &mut Attempt) -> Result<Reply, Failure> {
        attempt.pin().await?;
        let positions = attempt.list(&self.key).await?;
        if positions.is_empty() {
            return Err(Reply::error("ERR no such key").into());
        }
        let position = positions.slice(self.index, self.index).range().next();
        let position = position.ok_or_else(|| Reply::error("ERR index out of range"))?;
        attempt.put(&ListPositions::key(&stored(&self.key), position), self.element.clone(), Expiry::Never);
        Ok(Reply::OK)
    }
}

pub(super) fn lset(_: &Node, mut args: Arguments) -> Parsed {
    let (key, index, element) = (args.key()?, args.integer()?, args.word()?);
    Ok(Work::procedure(Set { key, index, element }))
}

/// LREM.
struct Remove {
    key: Bytes,
    /// Maximum number of elements to remove. A negative one counts from the end, and 0 stands for all.
    count: i64,
    element: Bytes,
}

impl Remove {
    /// Returns the indexes of the elements to remove.
    fn indexes(&self, elements: &[Bytes]) -> Vec<usize> {
        let is_equal = |index: &usize| elements[*index] == self.element;
        let mut indexes: Vec<usize> = (0..elements.len()).filter(is_equal).collect();
        let max = if self.count == 0 { usize::MAX } else { self.count.unsigned_abs() as usize };
        if self.count < 0 {
            indexes.drain(..indexes.len().saturating_sub(max));
        }
        indexes.truncate(max);
        indexes
    }
}

#[async_trait]
impl Procedure for Remove {
    async fn run(&self, attempt: &mut Attempt) -> Result<Reply, Failure> {
        attempt.pin().await?;
        let (list, positions) = (stored(&self.key), attempt.list(&self.key).await?);
        let rows = attempt.rows(&positions.keys(&list), false, usize::MAX).await?;
        let elements: Vec<Bytes> = rows.into_iter().map(|(_, element)| element).collect();
        let indexes = self.indexes(&elements);
        let (Some(first), Some(last)) = (indexes.first(), indexes.last()) else { return Ok(Reply::Integer(0)) };
        // The elements on the shorter side move, so that the positions stay consecutive.
        let moves_front = *last < elements.len() - first;
        let count = indexes.len() as i64;
        let (begin, end) = if moves_front { (count, -1) } else { (0, -1 - count) };
        attempt.trim(&list, begin, end, false).await?;
        let left = elements.iter().enumerate().filter(|(index, _)| indexes.binary_search(index).is_err());
        for (position, (_, element)) in positions.slice(begin, end).range().zip(left) {
            if elements[(position - positions.range().start) as usize] != *element {
                attempt.put(&ListPositions::key(&list, position), element.clone(), Expiry::Never);
            }
        }
        attempt.delete_empty(LIST, &self.key).await?;
        Ok(Reply::Integer(count))
    }
}

pub(super) fn lrem(_: &Node, mut args: Arguments) -> Parsed {
    let (key, count, element) = (args.key()?, args.integer()?, args.word()?);
    Ok(Work::procedure(Remove { key, count, element }))
}

/// LMOVE and RPOPLPUSH.
struct Move {
    from: Bytes,
    to: Bytes,
    /// Whether the element comes from the front of its list.
    from_front: bool,
    /// Whether the element becomes the first one of the other list.
    to_front: bool,
}

#[async_trait]
impl Procedure for Move {
    async fn run(&self, attempt: &mut Attempt) -> Result<Reply, Failure> {
        let Move { from, to, from_front, to_front } = self;
        attempt.pin().await?;
        if attempt.list(from).await?.is_empty() {
            if attempt.is_kind(LIST, from).await? {
                // FLUSHDB has removed the elements before the key.
                attempt.delete_empty(LIST, from).await?;
            }
            return Ok(Reply::Null);
        }
        attempt.is_kind(LIST, to).await?;
        let (first, last) = if *from_front { (1, -1) } else { (0, -2) };
        let StepResult::Elements(elements) = attempt.trim(&stored(from), first, last, true).await? else {
            return Ok(Reply::Null);
        };
        let Some(element) = elements.into_iter().next() else { return Ok(Reply::Null) };
        attempt.create(LIST, to).await?;
        attempt.push(&stored(to), element.clone(), *to_front).await?;
        attempt.delete_empty(LIST, from).await?;
        Ok(Reply::Bulk(element))
    }
}

/// Parses the lists and their ends: those of LMOVE, or those of RPOPLPUSH.
fn movement(args: &mut Arguments) -> Result<Move, Reply> {
    let (from, to) = (args.key()?, args.key()?);
    if args.command.ends_with("poplpush") {
        return Ok(Move { from, to, from_front: false, to_front: true });
    }
    let mut end = || match args.option().as_deref() {
        Some("LEFT") => Ok(true),
        Some("RIGHT") => Ok(false),
        _ => Err(error::syntax()),
    };
    Ok(Move { from, to, from_front: end()?, to_front: end()? })
}

pub(super) fn lmove(_: &Node, mut args: Arguments) -> Parsed {
    Ok(Work::procedure(movement(&mut args)?))
}

/// BLPOP and BRPOP.
struct BlockingPop {
    keys: Vec<Bytes>,
    front: bool,
    timeout: Option<Duration>,
}

impl BlockingPop {
    /// Returns a write that takes an element. Its reply is `Null` if there is none.
    fn write(&self, key: &Bytes) -> Write {
        let name = key.clone();
        take(key.clone(), self.front, 1, |elements| match elements.and_then(|it| it.into_iter().next()) {
            Some(element) => Reply::values([name, element]),
            None => Reply::Null,
        })
    }
}

#[async_trait]
impl Procedure for BlockingPop {
    async fn run(&self, attempt: &mut Attempt) -> Result<Reply, Failure> {
        attempt.pin().await?;
        for key in &self.keys {
            let reply = execute::perform(attempt, self.write(key).into()).await?;
            if reply != Reply::Null {
                return Ok(reply);
            }
        }
        Ok(Reply::NullArray)
    }
}

#[async_trait]
impl Blocking for BlockingPop {
    fn keys(&self) -> &[Bytes] {
        &self.keys
    }

    fn timeout(&self) -> Option<Duration> {
        self.timeout
    }

    async fn take(&self, node: &Arc<Node>, key: &Bytes) -> Option<Reply> {
        Some(blocking::write(node, self.write(key)).await).filter(|reply| *reply != Reply::Null)
    }
}

pub(super) fn blocking_pop(_: &Node, mut args: Arguments) -> Parsed {
    let front = args.command == "blpop";
    let mut words = args.rest();
    let timeout = timeout(&words.pop().unwrap_or_default())?;
    if words.len() > WAITED_MAX {
        return Err(Reply::refusal(format!("ERR too many keys for a blocking command, maximum {WAITED_MAX}")));
    }
    let keys = words.into_iter().map(waited_key).collect::<Result<_, Reply>>()?;
    Ok(Work::Blocking(Box::new(BlockingPop { keys, front, timeout })))
}

/// BLMOVE and BRPOPLPUSH.
struct BlockingMove {
    movement: Move,
    timeout: Option<Duration>,
}

#[async_trait]
impl Procedure for BlockingMove {
    async fn run(&self, attempt: &mut Attempt) -> Result<Reply, Failure> {
        self.movement.run(attempt).await
    }
}

#[async_trait]
impl Blocking for BlockingMove {
    fn keys(&self) -> &[Bytes] {
        slice::from_ref(&self.movement.from)
    }

    fn timeout(&self) -> Option<Duration> {
        self.timeout
    }

    async fn take(&self, node: &Arc<Node>, _: &Bytes) -> Option<Reply> {
        let (reply, _) = execute::run(node, ReadAt::Linearizable, &self.movement).await;
        Some(reply).filter(|reply| *reply != Reply::Null)
    }
}

pub(super) fn blocking_move(_: &Node, mut args: Arguments) -> Parsed {
    let Move { from, to, from_front, to_front } = movement(&mut args)?;
    let movement = Move { from: waited_key(from)?, to: waited_key(to)?, from_front, to_front };
    let timeout = timeout(&args.word()?)?;
    Ok(Work::Blocking(Box::new(BlockingMove { movement, timeout })))
}

/// Returns a copy of a key. A slice would keep the whole request in memory during the wait.
fn waited_key(key: Bytes) -> Result<Bytes, Reply> {
    super::checked_key(Bytes::copy_from_slice(&key))
}

/// Parses a time in seconds, where 0 stands for a wait without an end.
fn timeout(word: &[u8]) -> Result<Option<Duration>, Reply> {
    let seconds = number::float(word);
    let seconds = seconds.ok_or_else(|| Reply::error("ERR timeout is not a float or out of range"))?;
    let millis = (seconds * 1000.0).ceil();
    if millis > i64::MAX as f64 {
        return Err(Reply::error("ERR timeout is out of range"));
    }
    if millis < 0.0 {
        return Err(Reply::error("ERR timeout is negative"));
    }
    Ok((millis > 0.0).then(|| Duration::from_millis(millis as u64)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elements_are_removed_from_the_chosen_end() {
        let elements: Vec<Bytes> = "abacada".chars().map(|letter| letter.to_string().into()).collect();
        for (count, expected) in [(0, vec![0, 2, 4, 6]), (2, vec![0, 2]), (-1, vec![6]), (-9, vec![0, 2, 4, 6])] {
            let remove = Remove { key: Bytes::new(), count, element: Bytes::from("a") };
            assert_eq!(remove.indexes(&elements), expected, "{count}");
        }
    }

    #[test]
    fn timeouts_are_rounded_up_and_have_limits() {
        assert_eq!(timeout(b"0"), Ok(None));
        assert_eq!(timeout(b"0.0001"), Ok(Some(Duration::from_millis(1))));
        assert_eq!(timeout(b"1.5"), Ok(Some(Duration::from_millis(1500))));
        for word in ["x", "-1", "inf", "1e30"] {
            assert!(timeout(word.as_bytes()).is_err(), "{word}");
        }
    }
}
