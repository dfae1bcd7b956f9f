//! Tests for the command-line parser.

use coracle::client::Credentials;

use super::*;
use crate::commands::user::User;

pub(crate) type Cli = super::Cli<Command>;

pub(crate) type Command = application::AppCommand<()>;

fn parse(line: &str) -> Result<Cli, Error> {
    Cli::try_parse_from(line.split_whitespace())
}

#[test]
fn application_has_a_valid_definition_without_options_for_keys() {
    Cli::definition().debug_assert();
    for line in ["put k v", "serve /memory/1 --etcd", "restore b --prefix p", "recover --revision 9", "verify --repair"]
    {
        assert_eq!(parse(&format!("coracle {line}")).unwrap_err().exit_code(), 2, "{line}");
    }
}

#[test]
fn serve_rejects_options_for_a_cluster_connection() {
    let parse = |line: &str| Cli::read(&Vec::from_iter(line.split_whitespace().map(Into::into)), &|_| None);
    parse("coracle serve /memory/1").unwrap();
    parse("coracle --timeout 1s status").unwrap();
    for line in ["coracle serve /memory/1 --endpoints a:1", "coracle --timeout 1s serve /memory/1"] {
        let error = parse(line).unwrap_err();
        assert!(error.exit_code() == 2 && error.to_string().contains("is a client option"), "{error}");
    }
}

#[test]
fn credentials_are_a_token_or_a_user_with_a_password() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("credentials");
    let credentials = |content: &str| {
        std::fs::write(&file, content).unwrap();
        parse(&format!("coracle status --credentials {}", file.display())).unwrap().cluster.credentials()
    };
    for content in ["abc", "abc\n", "\u{feff}abc\r\n"] {
        assert_eq!(credentials(content).unwrap(), Some(Credentials::Token("abc".to_owned())), "{content:?}");
    }
    let password = Credentials::Password { user: "ada".to_owned(), password: "a: b ".to_owned() };
    assert_eq!(credentials("ada:a: b \r\n").unwrap(), Some(password));
    for invalid in ["", "\n", "a\nb"] {
        assert!(credentials(invalid).unwrap_err().to_string().contains("one line"), "{invalid:?}");
    }
    assert_eq!(parse("coracle status").unwrap().cluster.credentials(), Ok(None));
}

#[test]
fn roles_have_a_right_and_a_prefix() {
    let roles = |line: &str| match parse(line).unwrap().command {
        Command::Operator(Operator::User(User::Add(args))) => args.roles,
        other => panic!("{other:?}"),
    };
    let found = roles(r"coracle user add ada --role read --role write:a\xff --certificate");
    let found: Vec<_> = found.iter().map(|role| (&role.right[..], &role.prefix[..])).collect();
    assert_eq!(found, [("read", &b""[..]), ("write", b"a\xff")]);
    for role in ["admin:a", "all", "", "read:", "write:"] {
        let error = Cli::try_parse_from(["coracle", "user", "add", "ada", "--role", role]).unwrap_err();
        assert_eq!(error.exit_code(), 2, "{role}");
    }
}

#[cfg(feature = "tls")]
#[test]
fn files_for_tls_are_those_of_the_node_or_of_the_client() {
    let cli = parse("coracle serve /memory/1 --tls-ca a --tls-cert b --tls-key c --api-tls").unwrap();
    let Command::Serve(args) = cli.command else { panic!("{:?}", cli.command) };
    assert!(args.node.tls.api_tls && args.node.tls.tls_key == Some("c".into()));
    assert_eq!(parse("coracle serve /memory/1 --tls-ca a").unwrap_err().exit_code(), 2);
    for line in ["coracle --tls-ca /nonexistent/ca status", "coracle members --tls-ca /nonexistent/ca"] {
        let failure = parse(line).unwrap().cluster.tls.load().unwrap_err();
        assert!(failure.to_string().contains("/nonexistent/ca"), "{failure}");
    }
}

#[test]
fn ways_to_become_part_of_a_cluster_exclude_each_other() {
    for rest in [
        "--peers /memory/2",
        "--join /memory/2,/memory/3",
        "--join /memory/2 --learner",
        "--standby",
        "--discover",
        "--discover --bootstrap-expect 3",
    ] {
        parse(&format!("coracle serve /memory/1 {rest}")).unwrap();
    }
    for rest in [
        "--peers /memory/2 --join /memory/3",
        "--join /memory/2 --standby",
        "--standby --peers /memory/2",
        "--discover --peers /memory/2",
        "--discover --join /memory/2",
        "--standby --discover",
    ] {
        let error = parse(&format!("coracle serve /memory/1 {rest}")).unwrap_err();
        assert!(error.kind() == ErrorKind::ArgumentConflict && error.exit_code() == 2, "{error}");
    }
    for (rest, required) in [("--learner", "--join"), ("--bootstrap-expect 3", "--discover")] {
        let error = parse(&format!("coracle serve /memory/1 {rest}")).unwrap_err();
        assert!(error.exit_code() == 2 && error.to_string().contains(required), "{error}");
    }
}

#[test]
fn learner_requires_join() {
    assert!(parse("coracle serve /memory/1 --join /memory/2 --learner").is_ok());
    for line in ["--learner", "--standby --learner", "--peers /memory/1,/memory/2 --learner"] {
        let error = parse(&format!("coracle serve /memory/1 {line}")).unwrap_err();
        assert_eq!(error.exit_code(), 2, "{line}");
    }
}
