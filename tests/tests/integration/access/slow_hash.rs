//! Setting a password on a node that is slow to hash it.

use std::time::Duration;

use coracle::client::{Client, ClientOptions, pb};
use coracle_tests::{cluster::Cluster, wait::TIMEOUT};

#[test]
fn password_is_set_although_hashing_outlasts_the_attempt_timeout() {
    let cluster = Cluster::with_nodes(1, &[]);
    let endpoint = cluster.nodes[cluster.leader()].endpoint();
    let mut options = ClientOptions::default().with_deadline(TIMEOUT);
    options.attempt = Duration::from_millis(1);
    let user = pb::SetUserRequest {
        name: "ada".into(),
        roles: Some(pb::UserRoles { roles: vec![pb::UserRole { right: "admin".into(), ..Default::default() }] }),
        password: Some("a long password".into()),
        ..Default::default()
    };
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let anonymous = Client::connect_lazy([&endpoint], options).unwrap();
        anonymous.set_user(user).await.unwrap();
    });
    assert_ne!(cluster.cli(&["count"]).code, Some(0), "the cluster must now require credentials");
}
