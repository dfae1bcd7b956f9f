//! Tests of users whose ACL allows only some commands.

use std::ops::Bound;

use bytes::Bytes;
use coracle_core::{GroupId, Index};
use coracle_storage::{Detail, KvOp, ScanRange, StorageError, Store};
use coracle_storage_redis::RedisStore;
use coracle_test_scope::{has_redis, require};

use crate::common::{Server, options, writer::write};

/// The commands that version 0.1.3 used.
const COMMANDS_0_1_3: &str = "+auth +client +config +evalsha +exists +hdel +hget +hgetall +hlen +hmget +hset +hsetnx \
    +info +rename +script +select +type +unlink +zadd +zrangebylex +zrem +zrevrangebylex +zscore";

/// Returns the manual's command rules, such as `+hget`.
pub(crate) fn documented() -> Vec<String> {
    let manual = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/storage.md"));
    let manual = manual.unwrap();
    let line = manual.lines().find(|line| line.starts_with("user coracle on ")).unwrap();
    line.split(' ').filter(|word| word.starts_with('+')).map(str::to_owned).collect()
}

/// Opens a store as a user who may run only these commands.
fn open<'a>(server: &Server, rules: impl Iterator<Item = &'a str>) -> Result<RedisStore, StorageError> {
    let user = ["ACL", "SETUSER", "coracle", "reset", "on", ">secret", "~coracle:{n1}:*"];
    assert_eq!(server.ask(&user.into_iter().chain(rules).collect::<Vec<_>>()), "+OK\r\n");
    RedisStore::open(&format!("{}&user=coracle&password=secret", server.url("n1")).parse().unwrap(), options())
}

#[test]
fn each_denied_command_is_named_before_anything_changes() {
    require!(has_redis());
    let server = Server::start();
    let rules = documented();
    let optional = ["+select", "+client|list", "+zlexcount"];
    for denied in rules.iter().filter(|rule| !optional.contains(&rule.as_str())) {
        let opened = open(&server, rules.iter().filter(|rule| *rule != denied).map(String::as_str));
        let Err(StorageError::Invalid(why)) = opened else { panic!("{denied}: {opened:?}") };
        let command = denied[1..].split('|').next().unwrap();
        let why = why.to_lowercase();
        assert!(why.split(|letter: char| !letter.is_alphabetic()).any(|word| word == command), "{denied}: {why}");
        assert_eq!(server.ask(&["DBSIZE"]), ":0\r\n", "{denied}");
    }
    write(&open(&server, rules.iter().map(String::as_str).filter(|rule| !optional.contains(rule))).unwrap(), 1);
}

#[test]
fn acl_for_0_1_3_still_works() {
    require!(has_redis());
    let server = Server::start();
    let kv = open(&server, COMMANDS_0_1_3.split_whitespace()).unwrap().kv(GroupId(1)).unwrap();
    kv.write(vec![KvOp::Put("a".into(), "1".into())], Index(1)).unwrap();
    kv.roles().prefetch.unwrap().prefetch(&["a".into(), "b".into()]).unwrap();
    assert_eq!([kv.get(b"a").unwrap(), kv.get(b"b").unwrap()], [Some("1".into()), None]);
    assert!(kv.roles().counter.is_none());
}

#[test]
fn keys_are_counted_and_listed_without_their_values() {
    require!(has_redis());
    let server = Server::start();
    let kv = open(&server, documented().iter().map(String::as_str)).unwrap().kv(GroupId(1)).unwrap();
    let key = |number: u16| Bytes::copy_from_slice(&number.to_be_bytes());
    kv.write((0..300).map(|number| KvOp::Put(key(number), "value".into())).collect(), Index(1)).unwrap();
    // Reading a value now fails.
    server.ask(&["SET", "coracle:{n1}:kv:1:values", "not a hash"]);
    let range = ScanRange { from: Bound::Excluded(key(9)), ..ScanRange::all() };
    assert_eq!(kv.roles().counter.unwrap().count_keys(&range).unwrap(), 290);
    let mut keys = Vec::new();
    kv.visit(&range, Detail::Key, 200, usize::MAX, &mut |key, _| keys.push(key.to_vec())).unwrap();
    assert_eq!(keys, (10..210).map(key).collect::<Vec<_>>());
}
