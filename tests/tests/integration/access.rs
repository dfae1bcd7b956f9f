//! Users and TLS for clients, with real processes and certificates.

mod certificates;
mod etcd_tokens;
mod probes;
mod slow_hash;
mod user_table;

use std::{fs, sync::Arc};

use coracle::{
    client::{Client, ClientOptions, Credentials},
    level::{Error, Level, Prefix},
};
use coracle_tests::{
    certs::{create as create_certs, set_certificate},
    cli::{CommandOutput, coracle},
    cluster::Cluster,
    ports,
    wait::{TIMEOUT, eventually, eventually_correct},
};
use rcgen::{CertificateParams, DnType, Issuer, KeyPair, date_time_ymd};
use redis::{Connection, TlsCertificates};
use tokio::time::timeout;

/// Value that no client without the role may see.
const SECRET: &str = "treasure";
const PASSWORD: &str = "sail across";

/// Writes a file for an option, and returns its path.
fn file(cluster: &Cluster, name: &str, content: &str) -> String {
    let path = cluster.folder().join(name);
    fs::write(&path, content).unwrap();
    path.display().to_string()
}

/// Adds the first user, an admin, as soon as the cluster supports users. Returns the file with its token.
fn add_admin(cluster: &Cluster, options: &[&str]) -> String {
    let args = [options, &["user", "add", "ada", "--role", "admin"]].concat();
    let added = eventually("the first user is added", || succeeds(cluster.cli(&args)));
    file(cluster, "ada.token", &added.stdout)
}

/// Like [`add_admin`], on a TLS port and without a client certificate.
fn recover_admin(cluster: &Cluster, ca: &str) -> String {
    let data = cluster.nodes[0].data.display().to_string();
    let args = ["--tls-ca", ca, "user", "recover", "ada", "--dir", &data];
    let added = eventually("the first user is added", || succeeds(cluster.cli(&args)));
    file(cluster, "ada.token", &added.stdout)
}

fn succeeds(output: CommandOutput) -> Result<CommandOutput, String> {
    if output.code == Some(0) { Ok(output) } else { Err(format!("{output:?}")) }
}

/// Runs a command as the user with the credentials in a file. Hashing a password takes long on a busy machine.
#[track_caller]
fn run_as(cluster: &Cluster, credentials: &str, args: &[&str]) -> CommandOutput {
    cluster.cli(&[&["--timeout", "60s", "--credentials", credentials][..], args].concat())
}

/// Checks that a command was refused for this reason, and has shown nothing of the data.
#[track_caller]
fn expect_refused(output: CommandOutput, reason: &str) {
    let output = output.expect(77).stderr_has(&[reason]);
    assert!(output.stdout.is_empty() && !output.stderr.contains(SECRET), "{output:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_have_only_the_rights_of_their_roles() {
    let mut cluster = Cluster::start(&[]);
    let (leader, id) = (cluster.leader(), cluster.id(0));
    cluster.cli(&["put", "b/1", SECRET]).expect(0);
    let ada = add_admin(&cluster, &[]);
    let password = file(&cluster, "password", PASSWORD);
    let add_web = ["user", "add", "web", "--role", "write:a/", "--password-file", &password];
    run_as(&cluster, &ada, &add_web).expect(0);
    let web = file(&cluster, "web", &format!("web:{PASSWORD}\n"));
    run_as(&cluster, &web, &["put", "a/1", "boat"]).expect(0);
    assert_eq!(run_as(&cluster, &web, &["scan", "--prefix", "a/"]).expect(0).stdout, "a/1\tboat\n");

    expect_refused(cluster.cli(&["get", "b/1"]), "no credentials");
    expect_refused(cluster.cli(&["top"]), "no credentials");
    cluster.cli(&["status"]).expect(77).stderr_has(&["no credentials"]);
    let wrong = file(&cluster, "wrong", "web:sail alone");
    expect_refused(run_as(&cluster, &wrong, &["get", "b/1"]), "invalid user name or password");
    for args in [&["get", "b/1"][..], &["put", "b/1", "x"], &["scan"], &["user", "list"], &["leave", &id]] {
        expect_refused(run_as(&cluster, &web, args), "permission denied");
    }

    // A node that is not the leader ends the watch, too.
    let credentials = Credentials::Password { user: "web".to_owned(), password: PASSWORD.to_owned() };
    let options = ClientOptions::default().with_credentials(credentials);
    let follower = cluster.nodes[cluster.others(leader)[0]].endpoint();
    let level = Level::new(Arc::new(Client::connect_lazy([follower], options).unwrap()));
    let mut watch = level.watch(Prefix("a/")).await.unwrap();
    run_as(&cluster, &ada, &["user", "remove", "web"]).expect(0);
    let end = timeout(TIMEOUT, watch.next()).await.expect("the watch ends in time");
    assert!(matches!(end, Some(Err(Error::Unauthenticated(_)))), "{end:?}");
    expect_refused(run_as(&cluster, &web, &["get", "a/1"]), "invalid user name or password");

    // The users are a part of the state.
    cluster.kill_all();
    cluster.restart_all();
    eventually_correct("the restarted cluster has its users", || succeeds(run_as(&cluster, &ada, &["get", "b/1"])));
    expect_refused(cluster.cli(&["get", "b/1"]), "no credentials");

    // The new token may replace the one with which the command logs in.
    let old = file(&cluster, "old.token", &fs::read_to_string(&ada).unwrap());
    run_as(&cluster, &ada, &["user", "change", "ada", "--output", &ada]).expect(0);
    expect_refused(run_as(&cluster, &old, &["get", "b/1"]), "invalid token");
    assert_eq!(run_as(&cluster, &ada, &["get", "b/1"]).expect(0).stdout, SECRET);

    let (folder, empty) = (cluster.nodes[0].data.display().to_string(), file(&cluster, "empty.token", ""));
    let recovered = run_as(&cluster, &empty, &["user", "recover", "ada", "--dir", &folder]).expect(0);
    let new = file(&cluster, "new.token", &recovered.stdout);
    expect_refused(run_as(&cluster, &ada, &["get", "b/1"]), "invalid token");
    assert_eq!(run_as(&cluster, &new, &["get", "b/1"]).expect(0).stdout, SECRET);
}

/// Creates the certificate of a user that has expired, with the CA in `certs`. Returns the options for it.
fn expired_certificate(cluster: &Cluster) -> [String; 6] {
    let read = |name: &str| fs::read_to_string(cluster.folder().join("certs").join(name)).unwrap();
    let issuer = Issuer::from_ca_cert_pem(&read("ca.pem"), KeyPair::from_pem(&read("ca.key")).unwrap()).unwrap();
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "ada");
    (params.not_before, params.not_after) = (date_time_ymd(2020, 1, 1), date_time_ymd(2020, 12, 31));
    let key = KeyPair::generate().unwrap();
    let certificate = file(cluster, "expired.pem", &params.signed_by(&key, &issuer).unwrap().pem());
    let key = file(cluster, "expired.key", &key.serialize_pem());
    tls_options(cluster, &certificate, &key)
}

fn tls_options(cluster: &Cluster, certificate: &str, key: &str) -> [String; 6] {
    let ca = cluster.folder().join("certs/ca.pem").display().to_string();
    ["--tls-ca", &ca, "--tls-cert", certificate, "--tls-key", key].map(str::to_owned)
}

#[test]
fn clients_use_tls_and_may_log_in_with_certificates() {
    let cluster = Cluster::configured(1, &[], |nodes| {
        let certs = nodes[0].data.with_file_name("certs");
        create_certs(&certs, &["127.0.0.1"]);
        set_certificate(&mut nodes[0], &certs, "127.0.0.1");
        nodes[0].extra.push("--api-tls".to_owned());
    });
    let path = |name: &str| cluster.folder().join("certs").join(name).display().to_string();
    let (certs, ca) = (path(""), path("ca.pem"));
    let run = |options: &[String], args: &[&str]| {
        let options: Vec<&str> = options.iter().map(String::as_str).collect();
        cluster.cli(&[&options[..], args].concat())
    };
    expect_refused(cluster.cli(&["get", "k"]), "this port requires TLS");
    let with_ca = ["--tls-ca".to_owned(), ca.clone()];
    expect_refused(run(&with_ca, &["get", "k"]), "client certificate required");
    let node = tls_options(&cluster, &path("127.0.0.1.pem"), &path("127.0.0.1.key"));
    run(&node, &["put", "k", SECRET]).expect(0);

    let ada = recover_admin(&cluster, &ca);
    run(&with_ca, &["--credentials", &ada, "user", "change", "ada", "--certificate"]).expect(0);
    coracle(["certs", "--dir", &certs, "--user", "ada"]).expect(0);
    let valid = tls_options(&cluster, &path("ada.pem"), &path("ada.key"));
    assert_eq!(run(&valid, &["get", "k"]).expect(0).stdout, SECRET);
    expect_refused(run(&with_ca, &["get", "k"]), "no credentials");
    expect_refused(run(&expired_certificate(&cluster), &["get", "k"]), "certificate expired on 2020-12-31");
    expect_refused(run(&node, &["get", "k"]), "does not match a user");

    // A certificate of another CA takes the place of the node's own while it runs.
    let other = cluster.folder().join("other");
    create_certs(&other, &["127.0.0.1"]);
    for name in ["127.0.0.1.key", "127.0.0.1.pem", "ca.pem"] {
        fs::copy(other.join(name), path(name)).unwrap();
    }
    eventually("new connections use the new certificate", || {
        succeeds(run(&with_ca, &["--credentials", &ada, "get", "k"]))
    });
    expect_refused(run(&valid, &["get", "k"]), "not signed by this cluster's CA");
}

#[test]
fn command_with_a_wrong_ca_host_or_port_ends_at_once() {
    let cluster = Cluster::configured(1, &[], |nodes| {
        let certs = nodes[0].data.with_file_name("certs");
        create_certs(&certs, &["127.0.0.1"]);
        nodes[0].use_tls();
        nodes[0].peers.clear();
        set_certificate(&mut nodes[0], &certs, "127.0.0.1");
        nodes[0].extra.push("--api-tls".to_owned());
    });
    create_certs(&cluster.folder().join("other"), &["127.0.0.1"]);
    let ca = |folder: &str| cluster.folder().join(folder).join("ca.pem").display().to_string();
    let (clients, peers) = (cluster.nodes[0].api_port, cluster.nodes[0].peer_port);
    for (endpoint, ca, reason) in [
        (format!("127.0.0.1:{clients}"), ca("other"), "the node's certificate was not issued by a trusted CA"),
        (format!("localhost:{clients}"), ca("certs"), "not valid for name \"localhost\""),
        (format!("127.0.0.1:{peers}"), ca("certs"), "check that this is a Coracle node's client address"),
    ] {
        // The test does not wait for this timeout.
        let args = ["--endpoints", &endpoint, "--tls-ca", &ca, "--timeout", "1h", "put", "k", "v"];
        coracle(args).expect(70).stderr_has(&[reason]);
    }
}

#[test]
fn redis_clients_use_tls_and_log_in_as_users() {
    let mut address = String::new();
    let cluster = Cluster::configured(1, &[], |nodes| {
        let certs = nodes[0].data.with_file_name("certs");
        create_certs(&certs, &["127.0.0.1"]);
        set_certificate(&mut nodes[0], &certs, "127.0.0.1");
        address = format!("127.0.0.1:{}", ports::free());
        nodes[0].extra.extend(["--api-tls", "--redis", &address].map(str::to_owned));
    });
    let ca = cluster.folder().join("certs/ca.pem").display().to_string();
    let connect = |login: &str| {
        let certificates = TlsCertificates { client_tls: None, root_cert: Some(fs::read(&ca).unwrap()) };
        let client = redis::Client::build_with_tls(format!("rediss://{login}{address}"), certificates).unwrap();
        client.get_connection_with_timeout(TIMEOUT).unwrap()
    };
    let get = |connection: &mut Connection, key: &str| redis::cmd("GET").arg(key).query::<Option<String>>(connection);
    let expect_denied = |connection: &mut Connection, reason: &str| {
        let error = get(connection, "b/1").unwrap_err().to_string();
        assert!(error.contains(reason) && !error.contains(SECRET), "{error}");
    };

    let mut anyone = connect("");
    expect_denied(&mut anyone, "client certificate required");
    let plaintext = redis::Client::open(format!("redis://{address}")).unwrap();
    expect_denied(&mut plaintext.get_connection_with_timeout(TIMEOUT).unwrap(), "this port requires TLS");

    let ada = recover_admin(&cluster, &ca);
    cluster.cli(&["--tls-ca", &ca, "--credentials", &ada, "put", "b/1", SECRET]).expect(0);
    expect_denied(&mut anyone, "no credentials");
    let add_web = ["--tls-ca", &ca, "--credentials", &ada, "user", "add", "web", "--role", "write:a/"];
    let token = cluster.cli(&add_web).expect(0).stdout;
    let mut web = connect(&format!(":{}@", token.trim()));
    redis::cmd("SET").arg("a/1").arg("boat").exec(&mut web).unwrap();
    assert_eq!(get(&mut web, "a/1").unwrap().as_deref(), Some("boat"));
    expect_denied(&mut web, "permission denied");
    let error = redis::cmd("AUTH").arg("web").arg("wrong password").exec(&mut web).unwrap_err().to_string();
    assert!(error.contains("invalid user name or password"), "{error}");
}
