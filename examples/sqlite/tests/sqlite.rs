//! Tests of the replicated database.
#![allow(clippy::unwrap_used, reason = "a test fails by a panic")]

use std::{process::Command, time::Duration};

use coracle::{
    testing::TestCluster,
    typed::{ApplyContext, Index, LogTime, TypedExternal, TypedExternalState},
};
use coracle_sqlite::{Database, Sqlite, Statement, Value};
use tokio::task::JoinSet;

const TABLE: &str = "CREATE TABLE t (n INTEGER UNIQUE)";

async fn apply(sqlite: &mut Sqlite, statements: &[&str]) -> Result<(), String> {
    let statements = statements.iter().copied().map(Statement::from).collect();
    sqlite.apply(statements, &mut ApplyContext::new(Index(1), LogTime::ZERO, 1)).await.unwrap().map(drop)
}

async fn numbers(sqlite: &mut Sqlite) -> String {
    let answer = sqlite.query("SELECT group_concat(n ORDER BY n) FROM t".into()).await.unwrap();
    answer.unwrap().rows[0][0].to_string()
}

#[tokio::test]
async fn invalid_command_leaves_the_rest_of_its_batch_intact() {
    let directory = tempfile::tempdir().unwrap();
    let sqlite = &mut Sqlite::open(directory.path()).unwrap();
    sqlite.begin().await.unwrap();
    let stamped = "CREATE TABLE stamped (at DEFAULT CURRENT_TIMESTAMP)";
    apply(sqlite, &[TABLE, stamped, "INSERT INTO t VALUES (1)", "ALTER TABLE t ADD COLUMN m"]).await.unwrap();
    for invalid in [
        "INSERT INTO t (n) VALUES (1)",
        "INSERT OR ROLLBACK INTO t (n) VALUES (1)",
        "INSERT INTO t (n) VALUES (random())",
        "INSERT INTO stamped DEFAULT VALUES",
        "INSERT INTO t (n) SELECT count(*) FROM _coracle",
        "INSERT INTO t (n) SELECT * FROM pragma_page_count",
        "DROP TABLE _CORACLE",
        "CREATE TABLE temp.other (n)",
        "CREATE TRIGGER temp.x AFTER INSERT ON t BEGIN SELECT 1; END",
        "CREATE TABLE counted (id INTEGER PRIMARY KEY AUTOINCREMENT)",
        "ATTACH ':memory:' AS other",
        "COMMIT",
        "RELEASE command",
        "SELECT zeroblob(17000000)",
        "SELECT 1; SELECT 2",
        "nonsense",
    ] {
        assert!(apply(sqlite, &["INSERT INTO t (n) VALUES (9)", invalid]).await.is_err(), "{invalid}");
    }
    apply(sqlite, &["INSERT INTO t (n) VALUES (2)"]).await.unwrap();
    sqlite.commit(&[]).await.unwrap();
    assert!(sqlite.query("DELETE FROM t".into()).await.unwrap().is_err());
    assert_eq!(numbers(sqlite).await, "1,2");
}

#[tokio::test]
async fn snapshot_ignores_later_commands() {
    let directory = tempfile::tempdir().unwrap();
    let [source, target] = &mut ["a", "b"].map(|name| Sqlite::open(&directory.path().join(name)).unwrap());
    source.begin().await.unwrap();
    apply(source, &[TABLE, "INSERT INTO t VALUES (1)"]).await.unwrap();
    source.commit(&[("old".into(), Some("".into()))]).await.unwrap();
    let mut snapshot = source.save().await.unwrap();
    source.begin().await.unwrap();
    apply(source, &["INSERT INTO t VALUES (2)"]).await.unwrap();
    source.commit(&[]).await.unwrap();

    let records = [("new".into(), "".into())];
    target.load(&mut snapshot, &records).await.unwrap();
    assert_eq!(numbers(target).await, "1");
    assert_eq!(target.recover().await.unwrap(), records);
}

#[tokio::test(start_paused = true)]
async fn c22_statements_run_once_across_a_crash_of_the_leader() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().to_owned();
    let cluster = TestCluster::start_with(3, move |index, builder| {
        let sqlite = Sqlite::open(&path.join(index.to_string())).unwrap();
        async move { builder.state_machine(TypedExternal::new(sqlite).await.unwrap()) }
    });
    let cluster = cluster.await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    let database: Database = cluster.node(follower).typed().unwrap();
    database.propose(vec![TABLE.into()]).await.unwrap().unwrap();
    cluster.delay(leader, Duration::from_millis(20));
    let mut writers = JoinSet::new();
    for n in 0..8 {
        let insert = Statement { sql: "INSERT INTO t VALUES (?)".to_owned(), parameters: vec![Value::Integer(n)] };
        let database = database.clone();
        // A second execution would violate the constraint.
        writers.spawn(async move { database.propose(vec![insert]).await.unwrap().unwrap() });
    }
    tokio::time::sleep(Duration::from_millis(50)).await;
    cluster.crash(leader).await;
    writers.join_all().await;
    let restarted: Database = cluster.restart(leader).await.typed().unwrap();
    let count = restarted.query("SELECT count(*) FROM t".into()).await.unwrap().unwrap();
    assert_eq!(count.rows, [[Value::Integer(8)]]);
}

#[test]
fn learner_joins_from_a_snapshot_under_load() {
    let output = Command::new(env!("CARGO_BIN_EXE_coracle-sqlite")).args(["join-under-load", "--mib", "4"]).output();
    let output = output.unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let report = String::from_utf8(output.stdout).unwrap();
    let learner: Vec<&str> = report.lines().last().unwrap().split(" | ").collect();
    assert!(learner[1] == "learner" && learner[4] != "0", "{report}");
}
