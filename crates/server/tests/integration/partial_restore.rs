//! `restore --only` and `restore --prefix`.

use std::{fs, path::Path, process::Command};

use coracle_test_scope::skip;
use coracle_wait::wait_until;

use crate::cli::{Served, coracle};

/// A library that moves the time of day by `SHIFT` seconds.
const WRONG_CLOCK: &str = "
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time);
    if (result == 0 && clock == CLOCK_REALTIME) time->tv_sec += atol(getenv(\"SHIFT\"));
    return result;
}
";

fn back_up(node: &Served, folder: &Path) -> String {
    let backup = folder.join("backup").display().to_string();
    node.ok(&["backup", &backup]);
    backup
}

#[test]
fn c41_ttls_follow_the_clock_of_the_cluster_and_not_of_the_command() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("clock.c"), WRONG_CLOCK).unwrap();
    let compile = ["-shared", "-fPIC", "-o", "clock.so", "clock.c"];
    let is_compiled = || Command::new("cc").args(compile).current_dir(&folder).status().is_ok_and(|it| it.success());
    if !cfg!(all(target_os = "linux", target_env = "gnu")) || !is_compiled() {
        return skip("linux", "the test preloads a C library");
    }
    let source = Served::start(&["--storage", "memory:"]);
    source.ok(&["put", "token/live", "1", "--ttl", "1h"]);
    source.ok(&["put", "token/expired", "1", "--ttl", "3s"]);
    let backup = back_up(&source, folder.path());
    // The second key outlasts any uncertainty about the first one's deadline.
    source.ok(&["put", "later", "1", "--ttl", "4s"]);
    wait_until("the TTLs end", || source.run(&["get", "later"]).0 == 1);
    for shift in ["86400", "-86400"] {
        let target = Served::start(&["--storage", "memory:"]);
        let mut restore = coracle(&["restore", &backup, "--only", "token/", "--endpoints", &target.api]);
        let output = restore.env("LD_PRELOAD", folder.path().join("clock.so")).env("SHIFT", shift).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        assert_eq!(target.ok(&["scan", "--keys"]), "token/live\n", "{shift} {output:?}");
    }
}

#[test]
fn cluster_without_a_wall_clock_keeps_the_ttls_of_the_backup() {
    let folder = tempfile::tempdir().unwrap();
    let source = Served::start(&["--storage", "memory:"]);
    source.ok(&["put", "token", "1", "--ttl", "1h"]);
    let target = Served::start(&["--storage", "memory:", "--hold-format", "19"]);
    let (code, out, err) = target.run(&["restore", &back_up(&source, folder.path()), "--only", "token"]);
    assert!(code == 0 && out.starts_with("1 key stored") && err.contains("no agreed wall clock"), "{out}{err}");
}

#[test]
fn key_that_the_prefix_makes_too_long_is_named() {
    let folder = tempfile::tempdir().unwrap();
    let node = Served::start(&["--storage", "memory:"]);
    node.ok(&["put", "a", "1"]);
    node.ok(&["put", &format!("long{}", "g".repeat(4090)), "1"]);
    let backup = back_up(&node, folder.path());
    for options in [&[][..], &["--overwrite"]] {
        let (code, _, err) = node.run(&[&["restore", &backup, "--prefix", "old/"], options].concat());
        assert!(code == 77 && err.contains("key \"old/longg") && err.contains("shorter --prefix"), "{code} {err}");
    }
}
