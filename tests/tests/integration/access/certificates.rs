//! `--client-cert-auth`.

use std::fs;

use coracle_tests::{
    certs::{create, set_certificate},
    cli::coracle,
    cluster::Cluster,
    http,
    wait::{TIMEOUT, wait_until},
};
use redis::TlsCertificates;

use super::{SECRET, add_admin, expect_refused, expired_certificate, file, probes::ALL_PORTS, tls_options};

const REQUIRED: &str = "client certificate required";

#[test]
fn every_client_needs_a_certificate_except_probes_and_user_recovery() {
    let cluster = Cluster::configured(1, &[], |nodes| {
        let certs = nodes[0].data.with_file_name("certs");
        create(&certs, &["127.0.0.1"]);
        set_certificate(&mut nodes[0], &certs, "127.0.0.1");
        nodes[0].extra.extend(ALL_PORTS.into_iter().chain(["--api-tls", "--insecure"]).map(str::to_owned));
        nodes[0].variables.push(("CORACLE_CLIENT_CERT_AUTH".to_owned(), "true".to_owned()));
    });
    let path = |name: &str| cluster.folder().join("certs").join(name).display().to_string();
    coracle(["certs", "--dir", &path(""), "--user", "app"]).expect(0);
    let (valid, expired) = (tls_options(&cluster, &path("app.pem"), &path("app.key")), expired_certificate(&cluster));
    let [valid, expired] = [&valid, &expired].map(|options| options.each_ref().map(String::as_str));
    let only_ca = &valid[..2];
    let run = |options: &[&str], args: &[&str]| cluster.cli(&[options, args].concat());

    run(&valid, &["put", "k", SECRET]).expect(0);
    expect_refused(run(only_ca, &["get", "k"]), REQUIRED);
    expect_refused(run(&expired, &["get", "k"]), "certificate expired");
    let root_cert = Some(fs::read(path("ca.pem")).unwrap());
    let url = format!("rediss://{}", http::address(&cluster.nodes[0], "redis"));
    let redis = redis::Client::build_with_tls(url, TlsCertificates { client_tls: None, root_cert }).unwrap();
    let error = redis::cmd("GET").arg("k").exec(&mut redis.get_connection_with_timeout(TIMEOUT).unwrap()).unwrap_err();
    assert!(error.to_string().contains(REQUIRED), "{error}");
    let probes = [(http::address_of(&cluster.nodes[0]), "/health/ready"), (cluster.nodes[0].endpoint(), "/health")];
    for (address, path) in probes {
        wait_until("the probe succeeds", || http::request(&address, "GET", path, "").unwrap().status == 200);
    }

    let ada = add_admin(&cluster, &valid);
    expect_refused(run(only_ca, &["--credentials", &ada, "get", "k"]), REQUIRED);
    let data = cluster.nodes[0].data.display().to_string();
    let recovered = run(only_ca, &["user", "recover", "ada", "--dir", &data]).expect(0);
    let ada = file(&cluster, "new.token", &recovered.stdout);
    assert_eq!(run(&valid, &["--credentials", &ada, "get", "k"]).expect(0).stdout, SECRET);
}
