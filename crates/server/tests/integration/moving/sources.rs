//! Sources that hold only a part of the data, or that replicate Redis 8's commands.

use std::io::Read;

use super::*;

/// Switches over, and returns the exit code and the messages.
fn finish(mut importer: Importer, pid: Pid) -> (Option<i32>, String) {
    kill_process(pid, Signal::INT).unwrap();
    let mut messages = String::new();
    importer.0.stderr.take().unwrap().read_to_string(&mut messages).unwrap();
    (importer.0.wait().unwrap().code(), messages)
}

#[test]
fn file_with_a_part_of_the_data_is_refused() {
    let (mut port, _node) = start_node();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("dump.rdb");
    for (start, options, expected, text) in [
        (&b"\xfa\x08aof-base\xc0\x01"[..], &[][..], 2, "append-only"),
        (b"\xf4\x01\x01\x00", &[], 2, "--shard"),
        (b"\xfa\x09slot-info\x051,1,0", &[], 2, "--shard"),
        (b"\xfa\x08aof-base\xc0\x00\xf4\x01\x01\x00", &["--shard"], 0, ""),
    ] {
        fs::write(&path, [b"REDIS0012", start, b"\x00\x01k\x01v\xff", &[0; 8]].concat()).unwrap();
        let (code, _, err) = import(path.to_str().unwrap(), &port, options);
        assert!(code == expected && err.contains(text), "{code} {err}");
        assert_eq!(port.query::<bool>("EXISTS k"), code == 0);
    }
}

#[test]
fn running_shard_is_imported_only_on_request() {
    require!(has_redis());
    let bus = ports::free().to_string();
    let (mut source, _server) = start_redis_with(&["--cluster-enabled", "yes", "--cluster-port", &bus]);
    let (port, _node) = start_node();
    source.run(&["CLUSTER ADDSLOTSRANGE 0 16383"]);
    wait_until("the shard serves", || source.query::<String>("CLUSTER INFO").contains("cluster_state:ok"));
    source.run(&["SET a 1"]);
    let (code, _, err) = import(&source.address, &port, &[]);
    assert!(code == 2 && err.contains("--shard"), "{code} {err}");
    let (code, out, err) = import(&source.address, &port, &["--shard"]);
    assert_eq!((code, &*out), (0, "imported 1 key\n"), "{err}");
}

/// `DEBUG REPLICATE` lets any Redis send what Redis 8 does.
#[test]
fn changes_from_redis_8_are_applied_or_named() {
    require!(has_redis());
    let (mut source, _server) = start_redis();
    let (mut port, _node) = start_node();
    let (importer, pid, _lines) = follow(&source, &port);
    for change in [
        "XADD s IDMP shop order 1-0 f v",
        "XADD s MAXLEN 0 IDMP shop order * f v",
        "XADD s IDMPAUTO shop 2-0 f v",
        "XADD s IDMPAUTO shop * f v",
        "XGROUP CREATE s g 2-0",
        "XCLAIM s g c 0 1-0 2-0 FORCE JUSTID",
        "XACKDEL s g ACKED IDS 1 1-0",
        "XNACK s g FAIL IDS 1 2-0",
        "XADD s DELREF MAXLEN = 5 LIMIT 5 3-0 f v",
        "XDELEX s IDS 1 3-0 DELREF",
        "HSET h f v",
        "HPEXPIREAT h 1 FIELDS 1 f NX",
        "ARSET array 1 x",
        "ARSET array 2 y",
        "JSON.SET document $ 1",
    ] {
        source.run(&[&format!("DEBUG REPLICATE {change}")]);
    }
    // `HIMPORT SET` becomes this payload, which has no checksum.
    let payload = [&b"\x1f\x01\x01\x04name\x03Rex\x0f\x00"[..], &[0; 8]].concat();
    let restore = ["REPLICATE", "RESTORE", "pet", "0"];
    redis::cmd("DEBUG").arg(&restore).arg(payload).arg("REPLACE").exec(&mut source.connection).unwrap();
    let (code, messages) = finish(importer, pid);
    for text in ["arrays are not supported", "modules are not supported", "2 problems"] {
        assert!(code == Some(65) && messages.contains(text), "{code:?} {messages}");
    }
    assert_eq!([port.query::<u64>("XLEN s"), port.query("EXISTS h")], [1, 0]);
    assert_eq!(port.query::<Vec<String>>("XCLAIM s g d 1000000 1-0 2-0 JUSTID"), ["2-0"]);
    assert_eq!(port.query::<String>("HGET pet name"), "Rex");
}

#[test]
fn followed_flush_that_would_delete_etcd_data_stops_the_import() {
    require!(has_redis());
    let (mut source, _server) = start_redis();
    let (mut port, node) = start_node();
    let (importer, pid, _lines) = follow(&source, &port);
    node.ok(&["put", "/registry/web", "1"]);
    source.run(&["FLUSHALL"]);
    let (code, messages) = finish(importer, pid);
    assert!(!matches!(code, Some(0 | 65)) && messages.contains("shared with etcd clients"), "{code:?} {messages}");
    assert_eq!(port.query::<u64>("DBSIZE"), 1);
}
