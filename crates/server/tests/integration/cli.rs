//! Runs the commands of the binary as users do.

use std::{
    ffi::OsStr,
    io::{BufRead, BufReader, Read, Seek, Write},
    net::TcpStream,
    os::unix::ffi::OsStrExt,
    process::{Child, Command, Output, Stdio},
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value as Json;

pub(crate) fn coracle(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_coracle"));
    command.args(args).env_remove("CORACLE_ENDPOINTS").stdin(Stdio::null());
    command
}

pub(crate) fn run(args: &[&str]) -> (i32, String, String) {
    let Output { status, stdout, stderr } = coracle(args).output().unwrap();
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
    (status.code().unwrap(), text(stdout), text(stderr))
}

/// Running node, which is killed when this is dropped.
pub(crate) struct Served {
    child: Child,
    pub(crate) api: String,
    pub(crate) ready: String,
}

impl Served {
    pub(crate) fn start(args: &[&str]) -> Served {
        Served::logging_to(Stdio::inherit(), args)
    }

    pub(crate) fn logging_to(log: Stdio, args: &[&str]) -> Served {
        let base =
            ["serve", "/ip4/127.0.0.1/tcp/0", "--api", "127.0.0.1:0", "--exit-with-stdin", "--log-level", "warn"];
        Served::spawn(coracle(&[&base[..], args].concat()).stderr(log))
    }

    /// Runs a whole `coracle serve` command, and waits until the node is ready.
    pub(crate) fn spawn(command: &mut Command) -> Served {
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut ready = String::new();
        BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut ready).unwrap();
        let from_json =
            serde_json::from_str(&ready).ok().and_then(|ready: Json| Some(ready["api"].as_str()?.to_owned()));
        let from_text = || ready.split_whitespace().find_map(|part| part.strip_prefix("api=")).map(str::to_owned);
        let api = from_json.or_else(from_text).expect(&ready);
        Served { child, api, ready }
    }

    pub(crate) fn run(&self, args: &[&str]) -> (i32, String, String) {
        run(&[&["--endpoints", &self.api], args].concat())
    }

    pub(crate) fn ok(&self, args: &[&str]) -> String {
        let (code, out, err) = self.run(args);
        assert_eq!(code, 0, "{args:?}: {out}{err}");
        out
    }

    /// Waits until the process ends, and returns its exit code.
    fn wait(&mut self) -> i32 {
        let deadline = Instant::now() + Duration::from_secs(20);
        loop {
            if let Some(status) = self.child.try_wait().unwrap() {
                return status.code().unwrap();
            }
            assert!(Instant::now() < deadline, "deadline missed: the node did not shut down in time");
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

impl Drop for Served {
    fn drop(&mut self) {
        // The process may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn put_get_incr_and_del_change_keys() {
    let node = Served::start(&["--storage", "memory:"]);
    node.ok(&["put", "boat", "coracle"]);
    assert_eq!(node.ok(&["get", "boat"]), "coracle");
    assert_eq!(node.ok(&["get", "boat", "--stale"]), "coracle");
    for how in ["linearizable", "lease", "bounded:500ms", "stale"] {
        assert_eq!(node.ok(&["get", "boat", "--consistency", how]), "coracle");
        assert_eq!(node.ok(&["scan", "--consistency", how]), "boat\tcoracle\n");
    }
    let (code, _, err) = node.run(&["get", "boat", "--consistency", "bounded"]);
    assert!(code == 2 && err.contains("bounded:500ms"), "{err}");
    let (code, _, err) = node.run(&["get", "boat", "--consistency", "lease", "--stale"]);
    assert!(code == 2 && err.contains("--stale"), "{err}");
    assert_eq!(node.ok(&["incr", "n"]), "1\n");
    assert_eq!(node.ok(&["incr", "n", "-11"]), "-10\n");
    node.ok(&["del", "boat"]);
    let (code, out, err) = node.run(&["get", "boat"]);
    assert!(code == 1 && out.is_empty() && err.contains("key \"boat\" not found"), "{code} {out}{err}");
    let json: Json = serde_json::from_str(&node.ok(&["get", "n", "--json"])).unwrap();
    assert_eq!((&json["value"], &json["version"]), (&Json::from("-10"), &Json::from(2)));
    node.ok(&["put", "boat", "x"]);
    let (code, _, err) = node.run(&["incr", "boat"]);
    assert!(code == 77 && err.contains("\"boat\""), "{code} {err}");
}

#[test]
fn get_returns_exact_bytes_and_scan_escapes_them() {
    let node = Served::start(&["--storage", "memory:"]);
    for (value, shown) in [
        (&b"a\xffb\n"[..], "a\\xffb\\x0a"),
        (b"a\\xffb", "a\\x5cxffb"),
        (b"C:\\dir", "C:\\dir"),
        (b"two\nlines\n\n", "two\\x0alines\\x0a\\x0a"),
        (b"", ""),
    ] {
        let mut put = coracle(&["--endpoints", &node.api, "put", "k", "-"]).stdin(Stdio::piped()).spawn().unwrap();
        put.stdin.take().unwrap().write_all(value).unwrap();
        assert!(put.wait().unwrap().success());
        let get = coracle(&["--endpoints", &node.api, "get", "k"]).output().unwrap();
        assert!(get.status.success() && get.stdout == value, "{get:?}");
        assert_eq!(node.ok(&["scan"]), format!("k\t{shown}\n"));
    }
}

pub(crate) fn feed(node: &Served, args: &[&str], input: &[u8]) -> Output {
    let mut command = coracle(&[&["--endpoints", &node.api], args].concat());
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    // The process may end before it has read everything.
    let _ = child.stdin.take().unwrap().write_all(input);
    child.wait_with_output().unwrap()
}

#[test]
fn load_restores_an_export_exactly() {
    let [from, to] = [(); 2].map(|()| Served::start(&["--storage", "memory:"]));
    let all: Vec<u8> = (0..=u8::MAX).collect();
    let values =
        [&all[..], b"\xff", br"\xff", br"\x5cxff", b"\\", b"--help", b"two\nlines\t", "häuser".as_bytes(), b""];
    for (number, value) in values.iter().enumerate() {
        let key = format!("\\xff\\x00{number}");
        assert!(feed(&from, &["put", "--escaped", &key, "-"], value).status.success());
    }
    let export = from.ok(&["scan", "--json"]);
    assert_eq!(export.lines().count(), values.len());
    let loaded = feed(&to, &["load"], export.as_bytes());
    assert!(loaded.status.success() && loaded.stdout == b"9 keys stored\n", "{loaded:?}");
    assert_eq!(to.ok(&["scan", "--json"]), export);
    // The lines of `scan` have the same notation, which arguments accept too.
    for (line, value) in to.ok(&["scan"]).lines().zip(values) {
        let (key, shown) = line.split_once('\t').unwrap();
        assert_eq!(feed(&to, &["get", "--escaped", key], b"").stdout, value);
        to.ok(&["put", "--escaped", "again", shown]);
        assert_eq!(feed(&to, &["get", "again"], b"").stdout, value);
        assert_eq!(to.ok(&["scan", "--escaped", "--prefix", key, "--keys"]), format!("{key}\n"));
        to.ok(&["del", "--escaped", key]);
    }
    assert_eq!(to.ok(&["scan", "--keys"]), "again\n");
    let (code, _, err) = to.run(&["get", "--escaped", r"\xff\x5cxff"]);
    assert!(code == 1 && err.contains(r#"key "\xff\x5cxff" not found"#), "{err}");
    let mut raw = coracle(&["get"]);
    let raw = raw.arg(OsStr::from_bytes(b"\xff")).output().unwrap();
    assert!(raw.status.code() == Some(2) && String::from_utf8(raw.stderr).unwrap().contains("--escaped"));
    let (code, _, err) = to.run(&["incr", "again", "1"]);
    assert!(code == 77 && err.contains("\"again\""), "{err}");
}

#[test]
fn scan_is_ordered_and_respects_its_bounds() {
    let node = Served::start(&["--storage", "memory:"]);
    for key in ["a/1", "a/2", "b/1"] {
        node.ok(&["put", key, "v"]);
    }
    assert_eq!(node.ok(&["scan", "--keys"]), "a/1\na/2\nb/1\n");
    assert_eq!(node.ok(&["scan", "--prefix", "a/", "--keys", "--reverse"]), "a/2\na/1\n");
    assert_eq!(node.ok(&["scan", "--from", "a/2", "--to", "b/1"]), "a/2\tv\n");
    assert_eq!(node.ok(&["scan", "--limit", "1", "--json"]), "{\"key\":\"a/1\",\"value\":\"v\"}\n");
}

#[test]
fn ready_line_and_status_have_the_nodes_addresses() {
    let node = Served::start(&["--storage", "memory:", "--cluster", "boats"]);
    for part in ["ready node=", "cluster=boats", "peers=/ip4/127.0.0.1/tcp/", "storage=memory", "durability=volatile"] {
        assert!(node.ready.contains(part), "{}", node.ready);
    }
    assert!(!node.ready.contains("tcp/0 ") && !node.ready.contains(":0 "), "{}", node.ready);
    let unreachable = "127.0.0.1:1";
    let both = format!("{},{unreachable}", node.api);
    let (code, out, _) = run(&["--endpoints", &both, "status"]);
    assert!(code == 0 && out.contains(&node.api) && out.contains("unreachable"), "{out}");
    let (_, out, _) = run(&["--endpoints", &both, "status", "--json"]);
    let json: Json = serde_json::from_str(&out).unwrap();
    assert_eq!((&json[0]["up"], &json[1]["up"]), (&Json::from(true), &Json::from(false)));
    assert_eq!(json[0]["cluster_name"], "boats");
    assert_eq!(json[0]["members"][0]["client_address"], node.api.as_str());
}

#[test]
fn redis_clients_share_the_data() {
    let node = Served::start(&["--storage", "memory:", "--redis", "127.0.0.1:0"]);
    let address = node.ready.split_whitespace().find_map(|part| part.strip_prefix("redis=")).unwrap();
    node.ok(&["put", "boat", "coracle"]);
    let mut client = TcpStream::connect(address).unwrap();
    client.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    client.write_all(b"GET boat\r\nINFO raft\r\nSET boat dinghy\r\nQUIT\r\n").unwrap();
    let mut replies = String::new();
    client.read_to_string(&mut replies).unwrap();
    assert!(replies.starts_with("$7\r\ncoracle\r\n") && replies.ends_with("+OK\r\n+OK\r\n"), "{replies}");
    assert!(replies.contains("\r\nrole:leader\r\n"), "{replies}");
    assert_eq!(node.ok(&["get", "boat"]), "dinghy");
}

#[test]
fn demo_counts_are_correct() {
    let node = Served::start(&["--storage", "memory:"]);
    let directory = tempfile::tempdir().unwrap();
    let text = directory.path().join("text");
    std::fs::write(&text, "The boat, the river: the boats.\n".repeat(40)).unwrap();
    let out = node.ok(&["demo", "words", "--json", "--clients", "4", "--input", text.to_str().unwrap()]);
    let lines: Vec<Json> = out.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let (result, progress) = lines.split_last().unwrap();
    assert!(!progress.is_empty() && progress.iter().all(|line| line["event"] == "progress"));
    assert_eq!(progress[0]["nodes"][0]["endpoint"], node.api.as_str());
    assert_eq!((&result["event"], &result["equal"]), (&Json::from("result"), &Json::from(true)));
    assert_eq!((&result["words"], &result["distinct"]), (&Json::from(240), &Json::from(4)));
    assert_eq!(result["top"][0], serde_json::json!(["the", 120]));
    let out = node.ok(&["demo", "words", "--clients", "1", "--input", text.to_str().unwrap()]);
    assert!(out.contains("all counts are correct") && out.contains("the 120"), "{out}");
}

#[test]
fn node_shuts_down_when_standard_input_closes_and_keeps_its_data() {
    let directory = tempfile::tempdir().unwrap();
    let storage = format!("sled:{}/n1", directory.path().display());
    let mut node = Served::start(&["--storage", &storage]);
    // The temporary directory may be a tmpfs.
    let durability = coracle::storage::files::durability(directory.path()).unwrap().to_string();
    assert!(node.ready.contains(&format!("durability={durability}")), "{}", node.ready);
    node.ok(&["put", "boat", "coracle"]);
    drop(node.child.stdin.take());
    assert_eq!(node.wait(), 0);
    let node = Served::start(&["--storage", &storage]);
    assert_eq!(node.ok(&["get", "boat"]), "coracle");
}

#[test]
fn single_node_bootstrap_is_logged_once_and_later_peers_hold_writes() {
    let directory = tempfile::tempdir().unwrap();
    let storage = format!("file:{}", directory.path().join("n1").display());
    let log = |args: &[&str]| {
        let mut log = tempfile::tempfile().unwrap();
        let stderr = log.try_clone().unwrap().into();
        drop(Served::logging_to(stderr, &[&["--storage", &storage], args].concat()));
        let mut text = String::new();
        log.rewind().unwrap();
        log.read_to_string(&mut text).unwrap();
        text
    };
    let bootstrapped = format!("bootstrapped a new single-node cluster in {storage}");
    let first = log(&[]);
    assert!(first.contains(&bootstrapped) && first.contains("--join"), "{first}");
    let second = log(&[]);
    assert!(!second.contains("alone"), "{second}");
    for option in ["--peers", "--join"] {
        let later = log(&[option, "/ip4/127.0.0.1/tcp/1,/ip4/127.0.0.1/tcp/2"]);
        assert!(later.contains("accepts no writes") && later.contains("empty storage and `--join`"), "{later}");
    }
}

#[test]
fn bootstrap_with_a_peer_of_an_existing_cluster_suggests_join() {
    let node = Served::start(&["--storage", "memory:"]);
    let address = node.ready.split_whitespace().find_map(|part| part.strip_prefix("peers=")).unwrap();
    let base = ["serve", "/ip4/127.0.0.1/tcp/0", "--api", "127.0.0.1:0", "--storage", "memory:"];
    let (code, _, err) = run(&[&base[..], &["--peers", address]].concat());
    let next = format!("--join {address}");
    assert!(code == 77 && err.contains(&next) && err.contains("another --storage"), "{code} {err}");
}

#[test]
fn node_continues_when_the_reader_of_its_log_ends() {
    let mut command = coracle(&["serve", "/ip4/127.0.0.1/tcp/0", "--api", "127.0.0.1:0", "--storage", "memory:"]);
    command.args(["--exit-with-stdin", "--log-level", "debug"]);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    drop(child.stderr.take());
    let mut ready = String::new();
    BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut ready).unwrap();
    let api = ready.split_whitespace().find_map(|part| part.strip_prefix("api=")).expect(&ready).to_owned();
    let mut node = Served { child, api, ready };
    node.ok(&["put", "boat", "coracle"]);
    drop(node.child.stdin.take());
    assert_eq!(node.wait(), 0);
}

#[test]
fn node_exits_with_0_after_sigterm() {
    let mut node = Served::start(&["--storage", "memory:"]);
    kill_process(Pid::from_child(&node.child), Signal::TERM).unwrap();
    assert_eq!(node.wait(), 0);
}

#[test]
fn invalid_command_line_exits_with_2_and_names_the_argument() {
    for (args, part) in [
        (&["serve", "/ip4/127.0.0.1/udp/9490"][..], "udp"),
        (&["serve", "/memory/1", "--storage", "rocks:./a"], "rocks"),
        (&["serve", "/memory/1", "--log-level", "a=b=c"], "--log-level"),
        (&["serve"], "<ADDRESS>"),
        (&["get"], "<KEY>"),
        (&["--endpoints", "localhost", "status"], "--endpoints"),
        (&["frobnicate"], "frobnicate"),
    ] {
        let (code, _, err) = run(args);
        assert!(code == 2 && err.contains(part), "{args:?}: {code} {err}");
    }
}

#[test]
fn empty_environment_variables_are_ignored() {
    let node = Served::start(&["--storage", "memory:"]);
    let run = |args: &[&str]| {
        let variables = ["CORACLE_ENDPOINTS", "CORACLE_CREDENTIALS", "CORACLE_CLIENT_TLS_CA", "CORACLE_TLS_CA"];
        let output = coracle(args).envs(variables.map(|name| (name, ""))).output().unwrap();
        (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap())
    };
    for args in [&["config"][..], &["--endpoints", &node.api, "scan"]] {
        assert_eq!(run(args), (0, String::new()), "{args:?}");
    }
    let (code, err) = run(&["serve", "/memory/1", "--log-level", "a=b=c"]);
    assert!(code == 2 && err.contains("error: --log-level"), "{code} {err}");
}

#[test]
fn plaintext_with_other_machines_exits_with_78_and_names_the_flag() {
    let (code, _, err) = run(&["serve", "/ip4/10.0.0.1/tcp/9490", "--storage", "memory:"]);
    assert!(code == 78 && err.contains("--insecure") && err.contains("10.0.0.1"), "{code} {err}");
}

#[test]
fn directory_of_another_cluster_exits_with_78() {
    let directory = tempfile::tempdir().unwrap();
    let storage = format!("sled:{}/n1", directory.path().display());
    drop(Served::start(&["--storage", &storage]));
    let base = ["serve", "/ip4/127.0.0.1/tcp/0", "--api", "127.0.0.1:0", "--storage", &storage];
    let (code, _, err) = run(&[&base[..], &["--cluster", "other"]].concat());
    assert!(code == 78 && err.contains("other"), "{code} {err}");
}

#[test]
fn unreachable_cluster_exits_with_69() {
    let (code, out, err) = run(&["--endpoints", "127.0.0.1:1", "--timeout", "300ms", "get", "k"]);
    assert!(code == 69 && out.is_empty() && err.contains("127.0.0.1:1"), "{code} {err}");
    let (code, _, err) = run(&["--endpoints", "127.0.0.1:1", "--timeout", "300ms", "put", "k", "v"]);
    assert_eq!(code, 69, "{err}");
    let (code, _, _) = run(&["--endpoints", "127.0.0.1:1", "status"]);
    assert_eq!(code, 69);
}

#[test]
fn api_address_in_use_exits_with_74() {
    let node = Served::start(&["--storage", "memory:"]);
    let (code, _, err) = run(&["serve", "/ip4/127.0.0.1/tcp/0", "--storage", "memory:", "--api", &node.api]);
    assert!(code == 74 && err.contains(&node.api) && err.contains("--api"), "{code} {err}");
}

#[test]
fn invalid_directory_or_address_exits_with_74_and_a_hint() {
    let file = tempfile::NamedTempFile::new().unwrap();
    for engine in ["file", "sled"] {
        let storage = format!("{engine}:{}", file.path().display());
        let (code, _, err) = run(&["serve", "/ip4/127.0.0.1/tcp/0", "--api", "127.0.0.1:0", "--storage", &storage]);
        assert!(code == 74 && err.contains(&format!("{storage} is not a writable directory")), "{code} {err}");
    }
    // This address is reserved for documentation, so that no machine has it.
    let elsewhere = ["serve", "/ip4/192.0.2.1/tcp/9490", "--insecure", "--api", "127.0.0.1:0", "--storage", "memory:"];
    let (code, _, err) = run(&elsewhere);
    assert!(code == 74 && err.contains("--bind"), "{code} {err}");
}

#[test]
fn help_lists_the_exit_codes() {
    let mut help = String::new();
    let mut child = coracle(&["serve", "--help"]).stdout(Stdio::piped()).spawn().unwrap();
    child.stdout.take().unwrap().read_to_string(&mut help).unwrap();
    assert!(child.wait().unwrap().success());
    assert!(
        help.contains("75 outcome unknown") && help.contains("127.0.0.1:9590") && help.contains("500ms..1s"),
        "{help}"
    );
}

#[test]
fn members_shows_the_metadata_of_a_node() {
    let node = Served::start(&["--storage", "memory:", "--metadata", "rack=7"]);
    let (start, mut table) = (Instant::now(), String::new());
    // The cluster records the metadata soon after the start.
    while !table.contains("rack=7") {
        assert!(start.elapsed() < Duration::from_secs(30), "{table}");
        table = node.ok(&["members"]);
    }
    let members: Json = serde_json::from_str(&node.ok(&["members", "--json"])).unwrap();
    assert_eq!(members["members"][0]["metadata"], "rack=7");
}

#[test]
fn operator_commands_work_on_a_single_node() {
    let node = Served::start(&["--storage", "memory:"]);
    node.ok(&["put", "boat", "coracle"]);
    let members: Json = serde_json::from_str(&node.ok(&["members", "--json"])).unwrap();
    let id = members["members"][0]["id"].as_str().unwrap().to_owned();
    assert_eq!((&members["leader"], &members["answered_by"]), (&Json::from(id.clone()), &Json::from(id.clone())));
    assert!(node.ready.contains(&format!("node={id}")), "{}", node.ready);
    let table = node.ok(&["members"]);
    assert!(table.contains(&id) && table.contains("leading"), "{table}");
    assert!(node.ok(&["snapshot"]).contains("snapshot taken at index"));
    assert!(node.ok(&["snapshot", &id[..6]]).contains("snapshot taken at index"));
    assert!(node.ok(&["weaken", &id[..6], "--for", "1s"]).contains(&id));
    assert!(node.ok(&["weaken", &id, "--for", "0s"]).contains("no longer avoids leadership"));
    assert!(node.ok(&["transfer", &id]).contains("is the leader"), "the node already leads");
    let fails = |args: &[&str], expected: i32, part: &str| {
        let (code, out, err) = node.run(args);
        assert!(code == expected && err.contains(part), "{args:?}: {code} {out}{err}");
    };
    fails(&["transfer"], 69, "coracle members");
    fails(&["leave", &id], 77, "at least one voter must remain");
    fails(&["leave", &id], 77, "coracle join");
    let other = if id.starts_with('0') { "1" } else { "0" };
    fails(&["leave", other], 1, "coracle members");
    fails(&["join", "/ip4/127.0.0.1/tcp/1", "--timeout", "1s"], 69, "Make sure the node is running");
    let port = node.api.strip_prefix("127.0.0.1:").unwrap();
    for ending in ["", "/http"] {
        let address = format!("/ip4/127.0.0.1/tcp/{port}{ending}");
        fails(&["join", &address, "--timeout", "1s"], 69, "not its client address");
    }
    fails(&["weaken", &id, "--for", "5"], 2, "--for");
}

#[test]
fn password_with_a_trailing_space_is_kept_with_one_warning() {
    let (node, folder) = (Served::start(&["--storage", "memory:"]), tempfile::tempdir().unwrap());
    let [password, credentials] =
        [("password", "long secret \n"), ("credentials", "ada:long secret \n")].map(|(name, text)| {
            std::fs::write(folder.path().join(name), text).unwrap();
            folder.path().join(name).display().to_string()
        });
    let add = ["user", "add", "ada", "--role", "admin", "--password-file", &password];
    for args in [&add[..], &["count", "--credentials", &credentials]] {
        // Hashing a password can take seconds on a busy machine.
        let (code, _, err) = node.run(&[args, &["--timeout", "60s"]].concat());
        assert_eq!((code, err.matches("a space at the end").count()), (0, 1), "{err}");
        assert!(!err.contains("secret"), "{err}");
    }
}
