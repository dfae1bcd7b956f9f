//! Tests for the command-line parser.

use std::time::Duration;

use clap::{Parser, error::ErrorKind};
use coracle::level::{Condition, Expiry, KeyRange, LeaseId};

use super::*;
use crate::common::exit::Code;

fn parse(line: &str) -> Result<Cli, clap::Error> {
    Cli::try_parse_from(line.split_whitespace())
}

fn endpoints(line: &str) -> Vec<String> {
    parse(line).unwrap().cluster.endpoints
}

#[test]
fn command_line_definition_is_valid() {
    Cli::definition().debug_assert();
}

#[test]
fn help_lists_each_command_once() {
    let help = Cli::read(&["coracle".into(), "--help".into()], &|_| None).unwrap_err().to_string();
    for command in Cli::definition().get_subcommands() {
        assert_eq!(help.matches(&format!("\n  {} ", command.get_name())).count(), 1, "{command}: {help}");
    }
    for part in ["<COMMAND>\n", "\nKeys:\n  put ", "\nTools:\n  bench ", "\nClient options", "\nExit codes"] {
        assert!(help.contains(part), "{part}: {help}");
    }
}

/// Every command and option of version 0.1.0.
const RELEASED: &[&str] = &[
    "--endpoints a:1,b:2 --timeout 5s status --json",
    "put k v",
    "get k --consistency bounded:500ms --json",
    "get k --stale",
    "del k",
    "incr k -5",
    "scan --prefix a --reverse --limit 5 --keys --json",
    "scan --from a --to b --consistency lease",
    "members --json",
    "join /memory/4 --learner --timeout 1m",
    "leave 7f3a",
    "transfer 7f3a",
    "weaken 7f3a --for 0s",
    "snapshot 7f3a",
    "demo words --input a b --clients 2 --json --exit-with-stdin",
    "serve /memory/1 --peers /memory/1,/memory/2 --cluster c --storage sled:./a --allow-weaker-durability",
    "serve /memory/1 /memory/2 --join /memory/3 --learner --api 127.0.0.1:1 --advertise-api a:1 --bind 127.0.0.1:2",
    "serve /memory/1 --standby --insecure --threads 2 --heartbeat 50ms --election-timeout 300ms..600ms --lease",
    "serve /memory/1 --promotion-timeout 5s --log-entries-max 5 --log-bytes-max 5 --log-entries-kept 2",
    "serve /memory/1 --log-level debug --log-format json --exit-with-stdin",
    #[cfg(feature = "tls")]
    "serve /memory/1 --tls-ca a --tls-cert b --tls-key c",
    #[cfg(feature = "tls")]
    "certs --dir d --host a,b --host c --days 9 --force",
];

#[test]
fn command_lines_of_version_0_1_0_are_still_valid() {
    for line in RELEASED {
        parse(&format!("coracle {line}")).unwrap();
    }
}

#[test]
fn endpoints_are_accepted_before_and_after_the_command() {
    assert_eq!(endpoints("coracle --endpoints a:1,b:2 status"), ["a:1", "b:2"]);
    assert_eq!(endpoints("coracle demo words --endpoints a:1,b:2 --clients 2"), ["a:1", "b:2"]);
}

#[test]
fn values_and_increments_may_begin_with_a_hyphen() {
    assert!(matches!(parse("coracle put k -5").unwrap().command, Command::Put(args) if args.value == "-5"));
    assert!(matches!(parse("coracle put k -").unwrap().command, Command::Put(args) if args.value == "-"));
    assert!(matches!(parse("coracle incr k -5").unwrap().command, Command::Incr(args) if args.by == -5));
    assert!(matches!(parse("coracle incr k").unwrap().command, Command::Incr(args) if args.by == 1));
}

#[test]
fn parse_error_names_the_option_and_the_reason() {
    for (line, flag, part) in [
        ("coracle --endpoints localhost status", "--endpoints", "missing port"),
        ("coracle --timeout 5 status", "--timeout", "missing unit"),
        ("coracle serve /memory/1 --api localhost:1", "--api", "IP address"),
        ("coracle serve /memory/1 --election-timeout 2s..1s", "--election-timeout", "not less"),
        ("coracle serve /memory/1 --heartbeat x", "--heartbeat", "invalid duration"),
        ("coracle serve /ip4/127.0.0.1/udp/9490", "<ADDRESS>", "udp"),
        ("coracle serve /memory/1 --peers /memory/2,nonsense", "--peers", "nonsense"),
        ("coracle serve /memory/1 --storage rocks:./a", "--storage", "rocks"),
        ("coracle demo words --clients 0", "--clients", "0"),
        ("coracle bootstrap --without /memory/2,nonsense", "--without", "nonsense"),
        ("coracle join nonsense", "<ADDRESS>", "nonsense"),
        ("coracle serve /ip4/0.0.0.0/tcp/9490", "<ADDRESS>", "cannot connect to 0.0.0.0"),
        ("coracle serve /memory/1 --peers /memory/1,/ip6/::/tcp/9490", "--peers", "cannot connect to ::"),
        ("coracle serve /memory/1 --join /ip4/0.0.0.0/tcp/9490", "--join", "cannot connect to 0.0.0.0"),
        ("coracle join /ip4/0.0.0.0/tcp/9490", "<ADDRESS>", "cannot connect to 0.0.0.0"),
        ("coracle leave x:z", "<ID>", "coracle members"),
        ("coracle weaken 7f --for 5", "--for", "missing unit"),
    ] {
        let error = parse(line).unwrap_err();
        let text = error.to_string();
        assert_eq!(error.kind(), ErrorKind::ValueValidation, "{text}");
        assert!(error.exit_code() == 2 && text.contains(flag) && text.contains(part), "{text}");
    }
}

#[test]
fn prefix_conflicts_with_bounds() {
    assert_eq!(parse("coracle scan --prefix a --from b").unwrap_err().kind(), ErrorKind::ArgumentConflict);
}

#[test]
fn join_has_a_longer_default_timeout() {
    let longer = Duration::from_secs(60);
    let timeout = |line: &str| parse(line).unwrap().cluster.timeout_or(longer);
    assert_eq!(timeout("coracle join /memory/4"), longer);
    assert_eq!(timeout("coracle join /memory/4 --timeout 5s"), Duration::from_secs(5));
    assert_eq!(parse("coracle status").unwrap().cluster.timeout(), Duration::from_secs(10));
}

fn put(args: &[&str]) -> Result<(String, String, Duration), clap::Error> {
    let args: Vec<_> = ["coracle", "put"].iter().chain(args).map(Into::into).collect();
    let cli = Cli::read(&args, &|_| None)?;
    let timeout = cli.cluster.timeout();
    match cli.command {
        Command::Put(args) => Ok((args.key, args.value, timeout)),
        other => panic!("{other:?}"),
    }
}

#[test]
fn argument_after_the_key_is_the_value_even_if_it_looks_like_an_option() {
    let default = Duration::from_secs(10);
    let three = Duration::from_secs(3);
    for value in
        ["--help", "-h", "--version", "-V", "-x", "-5", "--timeout", "--timeout=3s", "--escaped", "--", "-", ""]
    {
        let stored = |args: &[&str], timeout| {
            let found = put(args).unwrap_or_else(|error| panic!("{args:?}: {error}"));
            assert_eq!(found, ("k".to_owned(), value.to_owned(), timeout), "{args:?}");
        };
        stored(&["k", value], default);
        stored(&["k", "--", value], default);
        stored(&["k", "--", value, "--timeout", "3s"], three);
        if value != "--" {
            stored(&["k", value, "--timeout", "3s"], three);
        }
        stored(&["--timeout", "3s", "k", value], three);
        stored(&["--timeout=3s", "k", value], three);
        stored(&["--", "k", value], default);
        stored(&["--timeout", "3s", "--", "k", value], three);
    }
}

#[test]
fn options_between_key_and_value_are_still_options() {
    let three = Duration::from_secs(3);
    for between in [&["--timeout", "3s"][..], &["--timeout=3s"], &["--endpoints", "a:1", "--timeout", "3s"]] {
        let args = [&["k"], between, &["v"]].concat();
        assert_eq!(put(&args).unwrap(), ("k".to_owned(), "v".to_owned(), three), "{args:?}");
    }
}

#[test]
fn invalid_put_arguments_are_rejected() {
    for (args, part) in [
        (&["k", "--", "--timeout", "3s"][..], "'3s'"),
        (&["--help", "v"], "--help is ambiguous"),
        (&["k", "v", "--help"], "--help is ambiguous"),
        (&["--help", "--help"], "--help is ambiguous"),
        (&["k", "--timeout", "3s"], "<VALUE>"),
        (&["-x", "v"], "'-- -x'"),
        (&["k"], "<VALUE>"),
        (&["k", "v", "w"], "'w'"),
    ] {
        let error = put(args).unwrap_err();
        let text = error.to_string();
        assert!(error.exit_code() == 2 && text.contains(part), "{args:?}: {text}");
    }
    assert_eq!(put(&["--help"]).unwrap_err().exit_code(), 0);
}

#[test]
fn key_that_looks_like_help_does_not_show_the_help() {
    let parsed = |line: &str| {
        let args: Vec<_> = line.split_whitespace().map(Into::into).collect();
        Cli::read(&args, &|_| None)
    };
    for command in ["get", "del", "incr"] {
        parsed(&format!("coracle {command} -- --help")).unwrap();
        for rest in ["-x", "k --help", "--help k", "-h k"] {
            let error = parsed(&format!("coracle {command} {rest}")).unwrap_err();
            assert_eq!(error.exit_code(), 2, "{command} {rest}: {error}");
        }
        for rest in ["--help", "-h"] {
            assert_eq!(parsed(&format!("coracle {command} {rest}")).unwrap_err().exit_code(), 0, "{command} {rest}");
        }
    }
    for value in ["-x", "--json", "--help", "--", "-"] {
        let parsed = parsed(&format!("coracle scan --from {value} --to {value} --json")).unwrap();
        let Command::Scan(args) = parsed.command else { panic!("{:?}", parsed.command) };
        assert_eq!((args.range.range(), parsed.cluster.json), (Ok(KeyRange::new(value..value)), true));
    }
    assert_eq!(parsed("coracle --timeout 3s scan --help").unwrap_err().exit_code(), 0);
}

#[test]
fn conditions_and_expiry_of_a_put_are_options() {
    let options = |line: &str| match parse(line).unwrap().command {
        Command::Put(args) => (args.options.expiry(), args.options.condition(b"k", &args.notation).unwrap()),
        other => panic!("{other:?}"),
    };
    assert_eq!(options("coracle put k v"), (Expiry::Never, None));
    let absent = Some(Condition::absent("k"));
    assert_eq!(options("coracle put --ttl 7d --if-absent k v"), (Duration::from_secs(604_800).into(), absent));
    let has_value = Some(Condition::value_is("k", b"\xff"));
    assert_eq!(options(r"coracle put k v --lease 5 --escaped --if-value \xff"), (LeaseId(5).into(), has_value));
    for rest in ["--ttl 1s --lease 5", "--if-absent --if-value x", "--ttl 0s", "--lease x"] {
        assert_eq!(parse(&format!("coracle put k v {rest}")).unwrap_err().exit_code(), 2, "{rest}");
    }
}

#[test]
fn ranges_are_a_prefix_or_have_bounds() {
    let range = |line: &str| match parse(line).unwrap().command {
        Command::Clear(args) => args.range.range_to_remove().unwrap(),
        Command::Count(args) => args.range.range().unwrap(),
        Command::Dump(args) => args.range.range().unwrap(),
        Command::Watch(args) => args.range().unwrap(),
        other => panic!("{other:?}"),
    };
    assert_eq!(range("coracle clear --prefix a --limit 5 --reverse"), KeyRange::prefix("a"));
    assert_eq!(range("coracle count --from a --to b"), KeyRange::new("a".."b"));
    assert_eq!(range("coracle dump all.csv --prefix a"), KeyRange::prefix("a"));
    assert_eq!(range("coracle watch a --after 5"), KeyRange::key("a"));
    assert_eq!(range("coracle watch --prefix a --json"), KeyRange::prefix("a"));
    for line in [
        "clear --prefix a --from b",
        "clear --all --to b",
        "clear --all --reverse",
        "watch a --prefix b",
        "lease keep-alive",
    ] {
        assert_eq!(parse(&format!("coracle {line}")).unwrap_err().exit_code(), 2, "{line}");
    }
}

#[test]
fn all_keys_are_cleared_only_on_request() {
    let range = |options: &[&str]| {
        let cli = Cli::try_parse_from(["coracle", "clear"].iter().chain(options)).unwrap();
        let Command::Clear(args) = cli.command else { panic!("{:?}", cli.command) };
        args.range.range_to_remove()
    };
    assert_eq!(range(&["--from", "a"]), Ok(KeyRange::new("a"..)));
    assert_eq!(range(&["--escaped", "--from", r"\x2d-a"]), Ok(KeyRange::new("--a"..)));
    for next in ["--to", "--json"] {
        assert_eq!(range(&["--from", next]).unwrap_err().message, format!("--from has no value before {next}"));
    }
    for options in [&[][..], &["--limit", "5"], &["--prefix", ""], &["--prefix="], &["--from", "", "--to", "b"]] {
        let failure = range(options).unwrap_err();
        assert!(failure.code == Code::Usage && failure.to_string().contains("--all"), "{options:?}: {failure}");
    }
}

#[test]
fn every_command_prints_json_on_request() {
    let names = ["get k", "del k", "members", "lease show 7", "presence list", "demo words", "man ./pages"];
    for line in names.map(|name| format!("coracle {name} --json")).iter().chain(&["coracle --json status".to_owned()]) {
        assert!(parse(line).unwrap().cluster.json, "{line}");
    }
    assert!(!parse("coracle members").unwrap().cluster.json);
    // After KEY, this is still a value.
    assert_eq!(put(&["k", "--json"]).unwrap().1, "--json");
}

#[test]
fn keys_and_values_may_come_from_files() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, b"\xff\n").unwrap();
    let at_file = format!("@{}", file.path().display());
    let bytes = |options: &str, argument: &str| {
        let cli = Cli::try_parse_from(format!("coracle get {options} k").split_whitespace()).unwrap();
        let Command::Get(args) = cli.command else { panic!("{:?}", cli.command) };
        args.notation.bytes(argument)
    };
    assert_eq!(bytes("--files", &at_file).unwrap(), &b"\xff\n"[..]);
    assert_eq!(bytes("--files", "@@home").unwrap(), "@home");
    assert_eq!(bytes("--files --escaped", r"\x40home").unwrap(), "@home");
    assert_eq!(bytes("--files", "a@b").unwrap(), "a@b");
    assert_eq!(bytes("", &at_file).unwrap(), at_file);
    let failure = bytes("--files", "@/nonexistent/key").unwrap_err();
    assert!(failure.to_string().contains("/nonexistent/key"), "{failure}");
}
