//! Lists and sorted sets against simple models, one command at a time and in transactions.

use std::collections::VecDeque;

use coracle_test_scope::quick_or_full;
use proptest::prelude::*;
use tokio::runtime::Builder;

use crate::common::{Client, new_client};

/// Sends a request, and compares its reply and then the whole collection. In a transaction, the request sees changes
/// that are not committed.
async fn check(client: &mut Client, is_in_transaction: bool, request: &str, expected: &str, read: (&str, String)) {
    let (read, content) = read;
    if !is_in_transaction {
        assert_eq!(client.ask(request).await, expected, "{request}");
        assert_eq!(client.ask(read).await, content, "after {request}");
        return;
    }
    for request in ["MULTI", request, read] {
        client.ask(request).await;
    }
    assert_eq!(client.ask("EXEC").await, format!("[{expected}, {content}]"), "{request} in a transaction");
}

/// Returns an array as the client shows it.
fn array(items: impl IntoIterator<Item = impl std::fmt::Display>) -> String {
    let items: Vec<String> = items.into_iter().map(|item| format!("\"{item}\"")).collect();
    format!("[{}]", items.join(", "))
}

fn run(test: impl Future<Output = ()>) {
    Builder::new_current_thread().enable_all().build().unwrap().block_on(test);
}

/// Command on a list.
#[derive(Clone, Debug)]
enum ListCommand {
    Push(bool, char),
    Pop(bool, usize),
    Remove(i64, char),
    Trim(usize, usize),
    Set(usize, char),
    Rotate(bool),
}

fn list_command() -> impl Strategy<Value = ListCommand> {
    let letter = || prop::sample::select(vec!['a', 'b', 'c']);
    prop_oneof![
        6 => (any::<bool>(), letter()).prop_map(|(front, letter)| ListCommand::Push(front, letter)),
        1 => (any::<bool>(), 0..3usize).prop_map(|(front, count)| ListCommand::Pop(front, count)),
        2 => (-2..3i64, letter()).prop_map(|(count, letter)| ListCommand::Remove(count, letter)),
        1 => (0..3usize, 2..9usize).prop_map(|(first, last)| ListCommand::Trim(first, last)),
        1 => (0..5usize, letter()).prop_map(|(index, letter)| ListCommand::Set(index, letter)),
        1 => any::<bool>().prop_map(ListCommand::Rotate),
    ]
}

impl ListCommand {
    /// Executes the command on a model. Returns the request and its reply.
    fn apply(&self, list: &mut VecDeque<char>) -> (String, String) {
        match *self {
            ListCommand::Push(front, letter) => {
                if front {
                    list.push_front(letter)
                } else {
                    list.push_back(letter)
                }
                (format!("{}PUSH list {letter}", if front { 'L' } else { 'R' }), format!(":{}", list.len()))
            }
            ListCommand::Pop(front, count) => {
                let request = format!("{}POP list {count}", if front { 'L' } else { 'R' });
                if list.is_empty() {
                    return (request, "nil array".to_owned());
                }
                let pop = |_| if front { list.pop_front() } else { list.pop_back() };
                (request, array((0..count).map_while(pop)))
            }
            ListCommand::Remove(count, letter) => {
                let equal = (0..list.len()).filter(|index| list[*index] == letter);
                let max = if count == 0 { usize::MAX } else { count.unsigned_abs() as usize };
                let removed: Vec<usize> =
                    if count < 0 { equal.rev().take(max).collect() } else { equal.take(max).collect() };
                let mut index = 0;
                list.retain(|_| {
                    index += 1;
                    !removed.contains(&(index - 1))
                });
                (format!("LREM list {count} {letter}"), format!(":{}", removed.len()))
            }
            ListCommand::Trim(first, last) => {
                list.truncate(last + 1);
                list.drain(..first.min(list.len()));
                (format!("LTRIM list {first} {last}"), "+OK".to_owned())
            }
            ListCommand::Set(index, letter) => {
                let mut reply = if list.is_empty() { "-ERR no such key" } else { "-ERR index out of range" };
                if let Some(element) = list.get_mut(index) {
                    *element = letter;
                    reply = "+OK";
                }
                (format!("LSET list {index} {letter}"), reply.to_owned())
            }
            ListCommand::Rotate(left) => {
                let (from, to) = if left { ("LEFT", "RIGHT") } else { ("RIGHT", "LEFT") };
                let request = format!("LMOVE list list {from} {to}");
                let end = if left { list.front() } else { list.back() };
                let Some(moved) = end.copied() else { return (request, "nil".to_owned()) };
                if left {
                    list.rotate_left(1)
                } else {
                    list.rotate_right(1)
                }
                (request, format!("\"{moved}\""))
            }
        }
    }
}

/// Command on a sorted set.
#[derive(Clone, Debug)]
enum SetCommand {
    Add(i32, char),
    AddGreater(i32, char),
    Increment(i32, char),
    Remove(char),
    Pop(bool, usize),
    RemoveScores(i32, i32),
    RemoveRanks(i64, i64),
}

fn set_command() -> impl Strategy<Value = SetCommand> {
    let name = || prop::sample::select(vec!['a', 'b', 'c', 'd', 'e']);
    let score = || -3..4i32;
    prop_oneof![
        4 => (score(), name()).prop_map(|(score, name)| SetCommand::Add(score, name)),
        2 => (score(), name()).prop_map(|(score, name)| SetCommand::AddGreater(score, name)),
        2 => (score(), name()).prop_map(|(by, name)| SetCommand::Increment(by, name)),
        1 => name().prop_map(SetCommand::Remove),
        1 => (any::<bool>(), 0..3usize).prop_map(|(is_max, count)| SetCommand::Pop(is_max, count)),
        1 => (score(), score()).prop_map(|(min, max)| SetCommand::RemoveScores(min, max)),
        1 => (-3..3i64, -3..3i64).prop_map(|(first, last)| SetCommand::RemoveRanks(first, last)),
    ]
}

/// Members with their scores, in the order of the scores and then of the names.
type Members = Vec<(i32, char)>;

/// Sets the score of a member. Returns whether the member is new.
fn set(members: &mut Members, name: char, score: i32) -> bool {
    let before = members.len();
    members.retain(|(_, other)| *other != name);
    let is_new = members.len() == before;
    members.push((score, name));
    members.sort_unstable();
    is_new
}

fn score_of(members: &[(i32, char)], name: char) -> Option<i32> {
    members.iter().find(|(_, other)| *other == name).map(|(score, _)| *score)
}

fn with_scores(members: &[(i32, char)]) -> String {
    array(members.iter().flat_map(|(score, name)| [name.to_string(), score.to_string()]))
}

impl SetCommand {
    /// Executes the command on a model. Returns the request and its reply.
    fn apply(&self, members: &mut Members) -> (String, String) {
        match *self {
            SetCommand::Add(score, name) => {
                let added = i32::from(set(members, name, score));
                (format!("ZADD set {score} {name}"), format!(":{added}"))
            }
            SetCommand::AddGreater(score, name) => {
                let is_greater = score_of(members, name).is_none_or(|old| score > old);
                let added = i32::from(is_greater && set(members, name, score));
                (format!("ZADD set GT {score} {name}"), format!(":{added}"))
            }
            SetCommand::Increment(by, name) => {
                let sum = score_of(members, name).unwrap_or(0) + by;
                set(members, name, sum);
                (format!("ZINCRBY set {by} {name}"), format!("\"{sum}\""))
            }
            SetCommand::Remove(name) => {
                let before = members.len();
                members.retain(|(_, other)| *other != name);
                (format!("ZREM set {name}"), format!(":{}", before - members.len()))
            }
            SetCommand::Pop(is_max, count) => {
                let count = count.min(members.len());
                let popped = if is_max {
                    members.split_off(members.len() - count).into_iter().rev().collect()
                } else {
                    members.drain(..count).collect::<Members>()
                };
                (format!("ZPOP{} set {count}", if is_max { "MAX" } else { "MIN" }), with_scores(&popped))
            }
            SetCommand::RemoveScores(min, max) => {
                let before = members.len();
                members.retain(|(score, _)| *score < min || *score >= max);
                (format!("ZREMRANGEBYSCORE set {min} ({max}"), format!(":{}", before - members.len()))
            }
            SetCommand::RemoveRanks(first, last) => {
                let len = members.len() as i64;
                let absolute = |rank: i64| if rank < 0 { rank + len } else { rank };
                let ranks = absolute(first)..=absolute(last);
                let mut rank = -1;
                members.retain(|_| {
                    rank += 1;
                    !ranks.contains(&rank)
                });
                (format!("ZREMRANGEBYRANK set {first} {last}"), format!(":{}", len - members.len() as i64))
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: quick_or_full(16, 64), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn lists_have_the_elements_of_a_deque(commands in prop::collection::vec((list_command(), any::<bool>()), 1..30)) {
        run(async {
            let (mut client, mut list) = (new_client().await, VecDeque::new());
            for (command, is_in_transaction) in commands {
                let (request, reply) = command.apply(&mut list);
                check(&mut client, is_in_transaction, &request, &reply, ("LRANGE list 0 -1", array(&list))).await;
            }
        });
    }

    #[test]
    fn sorted_sets_have_the_order_of_their_scores(commands in prop::collection::vec((set_command(), any::<bool>()), 1..30)) {
        run(async {
            let (mut client, mut members) = (new_client().await, Members::new());
            for (command, is_in_transaction) in commands {
                let (request, reply) = command.apply(&mut members);
                let read = ("ZRANGE set 0 -1 WITHSCORES", with_scores(&members));
                check(&mut client, is_in_transaction, &request, &reply, read).await;
            }
            assert_eq!(client.ask("ZCARD set").await, format!(":{}", members.len()));
        });
    }
}

#[tokio::test]
async fn scores_are_numbers_in_version_3() {
    let mut client = new_client().await;
    client.ask("HELLO 3").await;
    client.ask("ZADD set 1.5 a 2 b").await;
    assert_eq!(client.ask("ZSCORE set a").await, ",1.5");
    assert_eq!(client.ask("ZRANGE set 0 -1 WITHSCORES").await, "[[\"a\", ,1.5], [\"b\", ,2]]");
    assert_eq!(client.ask("ZPOPMIN set").await, "[\"a\", ,1.5]");
    assert_eq!(client.ask("ZPOPMIN set 1").await, "[[\"b\", ,2]]");
}
