//! The tokens from etcd's `Authenticate`.

use std::fs;

use coracle_tests::{
    cluster::Cluster,
    node::Node,
    wait::{eventually, wait_until},
};
use serde_json::json;

use super::{
    SECRET, add_admin, file,
    probes::{ALL_PORTS, Redis, etcd},
    run_as,
};

fn authenticate(node: &Node, name: &str, password: &str) -> String {
    let request = json!({ "name": name, "password": password.trim() });
    let response = eventually("the node is ready", || match etcd(node, "auth/authenticate", "", &request) {
        Err(503) => Err("unavailable".to_owned()),
        response => Ok(response.unwrap()),
    });
    response["token"].as_str().unwrap().to_owned()
}

fn accepts(node: &Node, token: &str) -> bool {
    eventually("the node is ready", || match etcd(node, "kv/range", token, &json!({ "key": "aw==" })) {
        Ok(_) => Ok(true),
        Err(401) => Ok(false),
        Err(status) => Err(format!("status {status}")),
    })
}

#[test]
fn token_needs_no_key_and_outlives_its_issuer_but_not_its_credential() {
    let mut cluster = Cluster::start(&ALL_PORTS);
    let ada = add_admin(&cluster, &[]);
    let web = run_as(&cluster, &ada, &["user", "add", "web", "--role", "write"]).expect(0).stdout;
    let token = authenticate(&cluster.nodes[0], "web", &web);
    let mut redis = Redis::connect(&cluster.nodes[0]);
    assert_eq!(redis.ask(&format!("AUTH web {}", web.trim())), "+OK");
    assert_eq!(redis.ask("DBSIZE"), ":0");
    assert!(redis.ask("FLUSHDB").contains("shared with etcd clients"));
    assert!(accepts(&cluster.nodes[1], &token));

    cluster.nodes[0].kill();
    cluster.nodes[0].wait();
    assert!(accepts(&cluster.nodes[2], &token));
    cluster.nodes[0].start();
    cluster.nodes[0].expect_ready();
    assert!(accepts(&cluster.nodes[0], &token));

    let web = run_as(&cluster, &ada, &["user", "change", "web", "--token"]).expect(0).stdout;
    let renewed = authenticate(&cluster.nodes[0], "web", &web);
    assert!(!accepts(&cluster.nodes[0], &token) && accepts(&cluster.nodes[1], &renewed));
    run_as(&cluster, &ada, &["user", "remove", "web"]).expect(0);
    cluster.nodes.iter().for_each(|node| wait_until("the token is rejected", || !accepts(node, &renewed)));
}

#[test]
fn login_works_while_the_store_is_full() {
    let cluster = Cluster::with_nodes(1, &ALL_PORTS);
    let ada = add_admin(&cluster, &[]);
    run_as(&cluster, &ada, &["put", "k", &SECRET.repeat(1000)]).expect(0);
    run_as(&cluster, &ada, &["quota", "set", "1KiB"]).expect(0);
    assert_ne!(run_as(&cluster, &ada, &["put", "more", "v"]).code, Some(0));
    let token = authenticate(&cluster.nodes[0], "ada", &fs::read_to_string(&ada).unwrap());
    assert!(accepts(&cluster.nodes[0], &token));
}

#[test]
fn token_does_not_depend_on_the_length_of_the_password() {
    let cluster = Cluster::with_nodes(1, &ALL_PORTS);
    let ada = add_admin(&cluster, &[]);
    let password = SECRET.repeat(50);
    let path = file(&cluster, "password", &password);
    run_as(&cluster, &ada, &["user", "add", "web", "--role", "read", "--password-file", &path]).expect(0);
    let token = authenticate(&cluster.nodes[0], "web", &password);
    assert!(token.len() < password.len() && accepts(&cluster.nodes[0], &token), "{token}");
}
