//! List commands. Random sequences are in `collections`, and blocked clients in `blocking`.

use crate::common::{Client, new_client};

/// Sends each line's request, and compares the reply with the text after ` -> `.
pub(crate) async fn expect(client: &mut Client, script: &str) {
    for line in script.lines().map(str::trim).filter(|line| !line.is_empty()) {
        let (request, expected) = line.split_once(" -> ").unwrap();
        assert_eq!(client.ask(request).await, expected, "{request}");
    }
}

#[tokio::test]
async fn searches_start_at_the_chosen_end() {
    let script = r#"
        RPUSH l a b c a b c a -> :7
        LPOS l b -> :1
        LPOS l a RANK -2 -> :3
        LPOS l a RANK 2 COUNT 0 -> [:3, :6]
        LPOS l a RANK -1 COUNT 5 MAXLEN 4 -> [:6, :3]
        LPOS l x -> nil
        LPOS absent x COUNT 1 -> []
        LPOS l a MAXLEN -1 -> -ERR MAXLEN can't be negative
        LINSERT l BEFORE b x -> :8
        LINSERT l AFTER c y -> :9
        LINSERT l AFTER z y -> :-1
        LINSERT absent AFTER a y -> :0
        LREM l 0 a -> :3
        LRANGE l 0 -1 -> ["x", "b", "c", "y", "b", "c"]
        LINDEX absent x -> nil
    "#;
    expect(&mut new_client().await, script).await;
}

#[tokio::test]
async fn pops_take_the_first_list_with_elements() {
    let script = r#"
        RPUSH b 1 2 3 4 -> :4
        LMPOP 2 a b RIGHT COUNT 2 -> ["b", ["4", "3"]]
        BLMPOP 0 2 a b LEFT -> ["b", ["1"]]
        SET text x -> +OK
        LMOVE b text LEFT LEFT -> -WRONGTYPE Operation against a key holding the wrong kind of value
        BRPOP a b 0 -> ["b", "2"]
        LMPOP 2 a b LEFT -> nil array
        LMPOP 2 a LEFT -> -ERR syntax error
        BLMOVE a b LEFT LEFT 0.001 -> nil array
        MULTI -> +OK
        BLMOVE a b LEFT LEFT 0 -> +QUEUED
        BLPOP a 0 -> +QUEUED
        EXEC -> [nil, nil array]
    "#;
    expect(&mut new_client().await, script).await;
}

#[tokio::test]
async fn changes_larger_than_an_entry_keep_the_elements_and_the_expiry() {
    let (mut client, element) = (new_client().await, |number: usize| format!("{number:0>4000}"));
    for part in 0..8 {
        client.ask_long("RPUSH l", (500 * part..500 * (part + 1)).map(element)).await;
    }
    let script = format!(
        r#"
        EXPIRE l 1000 -> :1
        LINSERT l AFTER {} new -> :4001
        LPOS l {} -> :4000
        LREM l 1 new -> :1
        LTRIM l 2000 2001 -> +OK
        LRANGE l 0 -1 -> ["{}", "{}"]
        PERSIST l -> :1
        "#,
        element(2000),
        element(3999),
        element(2000),
        element(2001)
    );
    expect(&mut client, &script).await;
}
