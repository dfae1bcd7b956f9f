//! Tests of `coracle certs`.

use std::fs;

use clap::Parser;
use coracle::transport::tls::names_fit;

use super::*;
use crate::cli::{
    Operator,
    tests::{Cli, Command},
};

/// Runs `coracle certs` with these arguments in this directory.
fn certs(folder: &Path, rest: &str) -> Outcome {
    let line = format!("coracle certs {rest} --dir");
    let words = line.split_whitespace().map(Into::into).chain([folder.as_os_str().to_owned()]);
    let cli = Cli::try_parse_from(words).unwrap();
    match cli.command {
        Command::Operator(Operator::Certs(args)) => run(&cli.cluster, &args),
        other => panic!("{other:?}"),
    }
}

fn failure(folder: &Path, rest: &str) -> Failure {
    certs(folder, rest).unwrap_err()
}

fn load(folder: &Path, hosts: &[&str]) -> Tls {
    Tls::load(&node_files(folder, &Hosts(hosts.iter().map(|&host| host.to_owned()).collect()))).unwrap()
}

/// Returns the names and contents of all files.
fn contents(folder: &Path) -> Vec<(std::ffi::OsString, Vec<u8>)> {
    let entries = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap());
    let mut contents: Vec<_> = entries.map(|entry| (entry.file_name(), fs::read(entry.path()).unwrap())).collect();
    contents.sort();
    contents
}

/// Returns whether two nodes with these certificates can connect.
async fn can_connect(accepting: &Tls, dialling: &Tls, host: &str) -> bool {
    let (near, far) = tokio::io::duplex(1 << 16);
    let (accepted, dialled) = tokio::join!(accepting.accept(near), dialling.connect(host, far));
    accepted.is_ok() && dialled.is_ok()
}

#[tokio::test]
async fn new_certificates_connect_nodes() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("new");
    certs(&path, "--host 10.0.0.1 --host A.example,10.0.0.2 --host ::1").unwrap();
    let one = load(&path, &["10.0.0.1"]);
    let two = load(&path, &["a.example"]);
    let three = load(&path, &["::1"]);
    assert!(can_connect(&one, &two, "10.0.0.1").await && can_connect(&two, &three, "a.example").await);
    assert!(can_connect(&two, &three, "10.0.0.2").await && can_connect(&three, &one, "::1").await);
    assert!(!can_connect(&one, &two, "10.0.0.2").await, "the certificate is not for this host");
    assert!(!names_fit(one.certificate(), &["a.example"]));
    #[cfg(unix)]
    for entry in fs::read_dir(&path).unwrap().map(|entry| entry.unwrap()) {
        use std::os::unix::fs::PermissionsExt;
        let is_key = entry.path().extension().is_some_and(|ending| ending == "key");
        assert_eq!(entry.metadata().unwrap().permissions().mode() & 0o077 == 0, is_key, "{entry:?}");
    }
}

#[test]
fn certificate_of_a_user_is_for_clients_only() {
    let folder = tempfile::tempdir().unwrap();
    certs(folder.path(), "--host a.example --user ada").unwrap();
    let ada = files_of(folder.path(), "ada");
    let error = Tls::load(&ada).unwrap_err().to_string();
    assert!(error.contains("ada.pem") && error.contains("only for clients"), "no node can use it: {error}");
    for (rest, part) in [("--user ada", "ada.pem already exists"), ("--user b --user b", "--user b is given twice")] {
        assert!(failure(folder.path(), rest).to_string().contains(part), "{rest}");
    }
    for invalid in ["a/b", "..", "a:b"] {
        assert!(Cli::try_parse_from(["coracle", "certs", "--user", invalid]).is_err(), "{invalid}");
    }
}

#[test]
fn printed_commands_are_valid() {
    let cli = Cli::try_parse_from("coracle certs --host 10.0.0.1 --user ada".split_whitespace()).unwrap();
    let Command::Operator(Operator::Certs(args)) = cli.command else { panic!("{:?}", cli.command) };
    let summary = summary(&args, true).replace("ROLE", "read");
    let commands: Vec<&str> = summary.lines().filter(|line| line.starts_with("coracle ")).collect();
    // A new user does not exist yet, so `user change` would fail.
    assert!(commands.len() == 3 && commands[1].starts_with("coracle user add ada "), "{summary}");
    assert!(commands[0].contains(" --api-tls "), "the user's commands connect with TLS: {summary}");
    assert!(commands[1..].iter().all(|command| command.contains(" --endpoints 10.0.0.1:9590 --tls-ca ")), "{summary}");
    for command in commands {
        Cli::try_parse_from(command.split_whitespace()).unwrap();
    }
}

#[tokio::test]
async fn later_certificates_are_from_the_same_ca() {
    let here = tempfile::tempdir().unwrap();
    let there = tempfile::tempdir().unwrap();
    certs(here.path(), "--host a.example").unwrap();
    let before = contents(here.path());
    certs(here.path(), "--host b.example --days 10").unwrap();
    let after = contents(here.path());
    assert!(before.iter().all(|file| after.contains(file)), "existing files are unchanged");
    let a = load(here.path(), &["a.example"]);
    let b = load(here.path(), &["b.example"]);
    assert!(can_connect(&a, &b, "a.example").await);
    assert_eq!((a.expiring(std::time::Duration::from_secs(11 * 86_400)).len()), 0);
    assert_eq!((b.expiring(std::time::Duration::from_secs(11 * 86_400)).len()), 1);
    certs(there.path(), "--host b.example").unwrap();
    assert!(!can_connect(&a, &load(there.path(), &["b.example"]), "a.example").await);
}

#[test]
fn existing_certificates_require_force_and_the_ca_is_never_replaced() {
    let folder = tempfile::tempdir().unwrap();
    certs(folder.path(), "--host a.example").unwrap();
    let before = contents(folder.path());
    let failure = failure(folder.path(), "--host b.example --host a.example");
    assert!(failure.code == Code::Refused && failure.to_string().contains("a.example.pem already exists"), "{failure}");
    assert_eq!(contents(folder.path()), before, "no file was created for the other host");
    certs(folder.path(), "--host a.example --force").unwrap();
    let after = contents(folder.path());
    let same = |(was, is): (&(_, Vec<u8>), &(_, _))| *was == *is;
    let kept: Vec<bool> = before.iter().zip(&after).map(same).collect();
    assert_eq!(kept, [false, false, true, true], "a.example.key, a.example.pem, ca.key, ca.pem");
    load(folder.path(), &["a.example"]);
}

#[test]
fn invalid_ca_is_rejected_before_files_are_created() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name);
    certs(folder.path(), "--host a.example").unwrap();
    let certificate = fs::read(path("ca.pem")).unwrap();
    let key = fs::read(path("ca.key")).unwrap();
    let invalid = |name: &str| format!("invalid CA file {}", path(name).display());
    for (certificate, key, part) in [
        (Some(certificate.as_slice()), None, "contains ca.pem but not ca.key"),
        (None, Some(key.as_slice()), "contains ca.key but not ca.pem"),
        (Some(b"nonsense".as_slice()), Some(key.as_slice()), &invalid("ca.pem")),
        (Some(certificate.as_slice()), Some(b"nonsense".as_slice()), &invalid("ca.key")),
        (
            Some(certificate.as_slice()),
            Some(fs::read(path("a.example.key")).unwrap().as_slice()),
            "is not signed by the CA",
        ),
    ] {
        for (name, content) in [("ca.pem", certificate), ("ca.key", key)] {
            let _ = fs::remove_file(path(name));
            content.into_iter().for_each(|content| fs::write(path(name), content).unwrap());
        }
        let failure = failure(folder.path(), "--host b.example");
        assert!(failure.code == Code::Configuration && failure.to_string().contains(part), "{failure}");
        assert!(!path("b.example.pem").exists() && !path("b.example.key").exists());
    }
}

#[test]
fn invalid_hosts_are_rejected() {
    let folder = tempfile::tempdir().unwrap();
    for (rest, part) in [("--host ca", "\"ca\""), ("--host a --host A", "--host a is given twice")] {
        let failure = failure(folder.path(), rest);
        assert!(failure.code == Code::Usage && failure.to_string().contains(part), "{failure}");
    }
    assert_eq!(contents(folder.path()), []);
    for rest in [
        "",
        "--host a/b",
        "--host a,",
        "--host 1.2.3.4.5:1",
        "--host 10.0.0.300",
        "--host a --days 0",
        "--host a --days 99999",
    ] {
        let error = Cli::try_parse_from(format!("coracle certs {rest}").split_whitespace()).unwrap_err();
        assert_eq!(error.exit_code(), 2, "{rest}");
    }
    let file = folder.path().join("file");
    fs::write(&file, "").unwrap();
    for path in [file.clone(), file.join("below")] {
        let failure = failure(&path, "--host a");
        let reason = format!("{} is a file", file.display());
        assert!(failure.code == Code::Io && failure.to_string().ends_with(&reason), "{failure}");
    }
}
