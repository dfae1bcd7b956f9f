//! Tests of the server's settings: rejected servers, and the durability of accepted ones.

use std::{net::TcpListener, os::unix::net::UnixStream, time::Duration};

use crate::common::{
    Server,
    network::Network,
    options, url_of,
    writer::{append, assert_stopped, checked, weaker, write},
};
use coracle_storage::{Durability, RemoteStore, StorageError, Store};
use coracle_storage_redis::{RedisOptions, RedisStore};
use coracle_test_scope::{has_redis, require};
use coracle_wait::wait_until;

/// Opens a store that must be rejected, and returns the error's text.
fn refusal(server: &Server, more: &str, options: RedisOptions) -> String {
    let url = format!("{}{more}", server.url("n1"));
    match RedisStore::open(&url.parse().unwrap(), options) {
        Err(StorageError::Invalid(text)) => text,
        other => panic!("{other:?}"),
    }
}

fn for_backup() -> RedisOptions {
    RedisOptions { is_for_backup: true, ..options() }
}

/// Applies the settings that the store requires, and waits for the first append-only file.
fn set_durable(server: &Server) {
    server.ask(&["CONFIG", "SET", "appendfsync", "always"]);
    server.ask(&["CONFIG", "SET", "appendonly", "yes"]);
    wait_until("the first append-only file", || !is_rewriting(server));
}

fn is_rewriting(server: &Server) -> bool {
    server.ask(&["INFO", "persistence"]).contains("aof_rewrite_in_progress:1")
}

#[test]
fn unsaved_settings_are_rejected_until_saved() {
    require!(has_redis());
    let mut server = Server::configured("appendonly no\n");
    let advice = refusal(&server, "", options());
    assert!(advice.contains("wait until") && advice.contains("CONFIG REWRITE"), "{advice}");
    set_durable(&server);
    let advice = refusal(&server, "", options());
    assert!(advice.contains("run CONFIG REWRITE"), "{advice}");
    let other = RedisStore::open(&server.url("n2"), weaker()).unwrap();
    assert_eq!(other.durability(), Durability::Volatile);
    drop(other);
    server.ask(&["CONFIG", "REWRITE"]);
    let store = server.open("n1");
    // The server does not show whether the settings were saved after the last change.
    let doubt = Some("restart unknown");
    assert_eq!((store.durability(), store.durability_doubt()), (Durability::PowerLoss, doubt));
    drop(store);
    server.ask(&["CONFIG", "RESETSTAT"]);
    server.ask(&["CONFIG", "REWRITE"]);
    let store = server.open("n1");
    assert_eq!((store.durability(), store.durability_doubt()), (Durability::PowerLoss, None));
    write(&store, 1);
    drop(store);
    server.kill();
    server.start_again();
    assert_eq!(checked(&*server.open("n1").log()), 1);
}

#[test]
fn unsaved_settings_without_config_file_are_rejected() {
    require!(has_redis());
    let server = Server::with(&["--appendonly", "no"]);
    set_durable(&server);
    let advice = refusal(&server, "", options());
    assert!(advice.contains("as command-line arguments"), "{advice}");
}

#[test]
fn existing_namespace_with_unsaved_settings_opens_only_for_a_backup() {
    require!(has_redis());
    let server = Server::configured("appendonly no\n");
    write(&RedisStore::open(&server.url("n1"), weaker()).unwrap(), 1);
    set_durable(&server);
    let owner = || server.ask(&["HGETALL", "coracle:{n1}:owner"]);
    let before = owner();
    let advice = refusal(&server, "", options());
    assert!(advice.contains("run CONFIG REWRITE"), "{advice}");
    assert_eq!(owner(), before);
    assert_eq!(checked(&*RedisStore::open(&server.url("n1"), for_backup()).unwrap().log()), 1);
    server.ask(&["CONFIG", "REWRITE"]);
    write(&server.open("n1"), 2);
}

#[test]
fn unrelated_setting_does_not_stop_an_open_store() {
    require!(has_redis());
    let server = Server::configured("appendonly no\n");
    set_durable(&server);
    server.ask(&["CONFIG", "RESETSTAT"]);
    let store = server.open("n1");
    server.ask(&["CONFIG", "SET", "maxmemory-samples", "6"]);
    wait_until("the next check", || store.durability() == Durability::Volatile);
    write(&store, 1);
}

#[test]
fn eviction_is_rejected_if_config_is_denied() {
    require!(has_redis());
    let server = Server::with(&["--maxmemory", "100mb"]);
    server.ask(&["ACL", "SETUSER", "hosted", "on", ">secret", "~*", "+@all", "-config"]);
    let login = "&user=hosted&password=secret";
    let url = format!("{}{login}", server.url("n1")).parse().unwrap();
    let store = RedisStore::open(&url, weaker()).unwrap();
    assert_eq!(store.durability_doubt(), None);
    write(&store, 1);
    server.ask(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"]);
    wait_until("the store stops", || store.identity().is_err());
    drop(store);
    let why = refusal(&server, login, weaker());
    assert!(why.contains("maxmemory-policy is allkeys-lru"), "{why}");
    assert_eq!(checked(&*RedisStore::open(&url, for_backup()).unwrap().log()), 1);
}

#[test]
fn server_that_denies_info_is_rejected() {
    require!(has_redis());
    let server = Server::start();
    drop(server.open("n1"));
    server.ask(&["ACL", "SETUSER", "default", "-info"]);
    let why = refusal(&server, "", options());
    assert!(why.contains("allow INFO"), "{why}");
}

#[test]
fn open_waits_for_first_append_only_file() {
    require!(has_redis());
    let server = Server::configured("appendfsync always\n");
    server.ask(&["SET", "other", "data"]);
    // The delay is in microseconds for each key. The first rewrite does not end before it is restarted without a delay.
    server.ask(&["CONFIG", "SET", "rdb-key-save-delay", "1000000000"]);
    server.ask(&["CONFIG", "SET", "appendonly", "yes"]);
    server.ask(&["CONFIG", "REWRITE"]);
    assert!(is_rewriting(&server));
    let short = RedisOptions { open_timeout: Duration::ZERO, ..options() };
    let error = RedisStore::open(&server.url("n1"), short).unwrap_err().to_string();
    assert!(error.contains("aof_rewrite_in_progress"), "{error}");
    server.ask(&["CONFIG", "SET", "rdb-key-save-delay", "0"]);
    server.ask(&["CONFIG", "SET", "appendonly", "no"]);
    server.ask(&["CONFIG", "SET", "appendonly", "yes"]);
    server.ask(&["CONFIG", "REWRITE"]);
    let store = server.open("n1");
    assert!(!is_rewriting(&server));
    assert_eq!(store.durability(), Durability::PowerLoss);
}

#[test]
fn version_that_hides_failed_syncs_has_lower_durability() {
    require!(has_redis());
    let server = Server::start();
    let network = Network::to(&server, "proxy.sock");
    let url = network.url("n1");
    network.change_version("6.0");
    match RedisStore::open(&url, options()) {
        Err(StorageError::Invalid(text)) => assert!(text.contains("use Redis 6.2 or later"), "{text}"),
        other => panic!("{other:?}"),
    }
    assert_eq!(RedisStore::open(&url, weaker()).unwrap().durability(), Durability::ProcessCrash);
    let existing = RedisStore::open(&url, options());
    assert!(matches!(existing, Err(StorageError::Invalid(_))), "{existing:?}");
    network.change_version("6.2");
    assert_eq!(RedisStore::open(&url, options()).unwrap().durability(), Durability::PowerLoss);
}

#[test]
fn only_policy_that_evicts_store_keys_is_rejected() {
    require!(has_redis());
    let with = |policy| {
        let memory = ["--maxmemory", "100mb", "--maxmemory-policy", policy];
        Server::with(&[&["--appendonly", "yes", "--appendfsync", "always"], &memory[..]].concat())
    };
    let why = refusal(&with("allkeys-lru"), "", weaker());
    assert!(why.contains("allkeys-lru"), "{why}");
    for policy in ["volatile-lru", "volatile-ttl", "noeviction"] {
        let store = with(policy).open("n1");
        assert_eq!(store.durability_doubt(), None, "{policy}");
    }
}

#[test]
fn open_reports_connection_limit() {
    require!(has_redis());
    let server = Server::start();
    server.ask(&["CONFIG", "SET", "requirepass", "secret"]);
    let ask = |words: &[&str]| server.ask_as("secret", words);
    ask(&["CONFIG", "SET", "maxclients", "1"]);
    let other = UnixStream::connect(server.socket()).unwrap();
    wait_until("a full server", || server.ask(&["PING"]).contains("max number of clients"));
    let url = format!("{}&password=secret", server.url("n1")).parse().unwrap();
    let short = RedisOptions { open_timeout: Duration::from_millis(100), ..options() };
    // If the server closes the connection before the store has written to it, the error is a broken pipe instead.
    wait_until("an error that names the limit", || match RedisStore::open(&url, short.clone()) {
        Err(error @ StorageError::Io { .. }) => error.to_string().contains("max number of clients"),
        opened => panic!("{opened:?}"),
    });
    drop(other);
    write(&RedisStore::open(&url, options()).unwrap(), 1);
}

#[test]
fn password_comes_from_a_file() {
    require!(has_redis());
    let server = Server::start();
    server.ask(&["CONFIG", "SET", "requirepass", "secret"]);
    let file = server.dir.path().join("password");
    let url = format!("{}&password-file={}", server.url("n1"), file.display()).parse().unwrap();
    let missing = RedisStore::open(&url, options()).unwrap_err().to_string();
    assert!(missing.contains(&format!("password file {}", file.display())), "{missing}");
    std::fs::write(&file, "secret\n").unwrap();
    write(&RedisStore::open(&url, options()).unwrap(), 1);
}

#[test]
fn configuration_errors_fail_open_at_once() {
    require!(has_redis());
    let server = Server::start();
    let why = refusal(&server, "&password=secret", options());
    assert!(why.contains("has none configured"), "{why}");
    let why = refusal(&server, "&db=99", options());
    assert!(why.contains("database"), "{why}");
    server.ask(&["ACL", "SETUSER", "default", "-script"]);
    let why = refusal(&server, "", options());
    assert!(why.contains("ACL") && why.contains("script"), "{why}");
    server.ask(&["ACL", "SETUSER", "default", "+script"]);
    // Make the server a replica of a master that never replies.
    let master = TcpListener::bind("127.0.0.1:0").unwrap();
    server.ask(&["REPLICAOF", "127.0.0.1", &master.local_addr().unwrap().port().to_string()]);
    let why = refusal(&server, "", options());
    assert!(why.contains("read-only replica"), "{why}");
    server.ask(&["REPLICAOF", "NO", "ONE"]);
    drop(server.open("n1"));
    let disabled = Server::with(&["--appendonly", "yes", "--appendfsync", "always", "--rename-command", "EVALSHA", ""]);
    let why = refusal(&disabled, "", options());
    assert!(why.contains("disabled"), "{why}");
}

#[test]
fn weak_durability_is_rejected_or_reported() {
    require!(has_redis());
    let allowed = weaker();
    for (settings, expected) in [
        (&["--appendonly", "no"][..], Durability::Volatile),
        (&["--appendonly", "yes", "--appendfsync", "everysec"], Durability::ProcessCrash),
        (
            &["--appendonly", "yes", "--appendfsync", "always", "--no-appendfsync-on-rewrite", "yes"],
            Durability::ProcessCrash,
        ),
        (&["--appendonly", "yes", "--appendfsync", "always", "--rename-command", "CONFIG", ""], Durability::Volatile),
    ] {
        let server = Server::with(settings);
        match RedisStore::open(&server.url("n1"), options()) {
            Err(StorageError::Invalid(text)) => assert!(text.contains("appendfsync always"), "{text}"),
            other => panic!("{settings:?}: {other:?}"),
        }
        let store = RedisStore::open(&server.url("n1"), allowed.clone()).unwrap();
        assert_eq!(store.durability(), expected, "{settings:?}");
        assert_eq!(store.durability_doubt(), None, "{settings:?}");
    }
}

#[test]
fn store_stops_when_its_settings_become_unsafe() {
    require!(has_redis());
    for (name, value) in [("appendonly", "no"), ("appendfsync", "everysec"), ("maxmemory-policy", "allkeys-lru")] {
        let server = Server::with(&["--appendonly", "yes", "--appendfsync", "always", "--maxmemory", "100mb"]);
        let store = server.open("n1");
        write(&store, 1);
        server.ask(&["CONFIG", "SET", name, value]);
        wait_until("the store stops", || store.identity().is_err());
        assert_stopped(store.log().write(&[append(2)]), name);
    }
}

#[test]
fn c18_first_write_with_weaker_persistence_is_not_acknowledged() {
    require!(has_redis());
    for (name, value) in [("appendonly", "no"), ("appendfsync", "everysec"), ("no-appendfsync-on-rewrite", "yes")] {
        let server = Server::start();
        let store = server.open("n1");
        write(&store, 1);
        server.ask(&["CONFIG", "SET", name, value]);
        let error = store.log().write(&[append(2)]).unwrap_err().to_string();
        assert!(error.contains("expected power-loss"), "{error}");
    }
}

#[test]
fn allowed_weaker_settings_lower_the_reported_durability() {
    require!(has_redis());
    let server = Server::start();
    let store = RedisStore::open(&server.url("n1"), weaker()).unwrap();
    assert_eq!(store.durability(), Durability::PowerLoss);
    server.ask(&["CONFIG", "SET", "appendonly", "no"]);
    wait_until("the durability is lower", || store.durability() == Durability::Volatile);
    write(&store, 1);
}

#[test]
fn open_times_out_without_server() {
    let dir = tempfile::tempdir().unwrap();
    let options = RedisOptions { open_timeout: Duration::from_millis(200), ..options() };
    let opened = RedisStore::open(&url_of(&dir.path().join("none"), "n1"), options);
    assert!(matches!(opened, Err(StorageError::Io { .. })), "{opened:?}");
}

#[test]
fn wrong_password_fails_open_at_once() {
    require!(has_redis());
    let server = Server::with(&["--appendonly", "yes", "--appendfsync", "always"]);
    server.ask(&["CONFIG", "SET", "requirepass", "secret"]);
    let url = |password: &str| format!("redis+unix://{}?namespace=n1{password}", server.socket().display());
    for wrong in ["", "&password=other"] {
        let opened = RedisStore::open(&url(wrong).parse().unwrap(), options());
        assert!(matches!(opened, Err(StorageError::Invalid(_))), "{opened:?}");
    }
    let store = RedisStore::open(&url("&password=secret").parse().unwrap(), options()).unwrap();
    write(&store, 1);
}
