//! Authentication and roles.

use coracle::{
    level::auth::{UserChange, UserCommand, UserRole},
    testing::TestCluster,
};
use coracle_etcd::pb::{self, request_op::Request};

use crate::common::{Etcd, Watch, all, bytes, compact, put, range, watch_all};

const PASSWORD: &str = "password";
/// The stored form of a token that equals [`PASSWORD`], which is quicker to check than a real password.
const HASH: &str = "sha256:5e884898da28047151d0e56f8dc6292773603d0d6aabbdd62a11ef721d1542d8";

async fn set_user(cluster: &TestCluster, name: &str, role: UserRole, token: &str) {
    let change = UserChange { roles: Some(vec![role]), token: Some(token.to_owned()), ..UserChange::default() };
    cluster.node(0).kv().users().unwrap().administer(UserCommand::Set { name: name.to_owned(), change }).await.unwrap();
}

#[tokio::test]
async fn token_has_its_users_roles_until_the_password_changes() {
    let (cluster, etcd) = Etcd::start().await;
    let mut client = etcd.client.clone();
    let disabled = client.authenticate("web".to_owned(), PASSWORD.to_owned()).await.unwrap_err();
    assert_eq!(disabled.message(), "etcdserver: authentication is not enabled");
    set_user(&cluster, "root", UserRole::Admin, "sha256:00").await;
    set_user(&cluster, "web", UserRole::Write(bytes("web/")), HASH).await;
    assert_eq!(put(&client, "web/a", "").await.unwrap_err().message(), "etcdserver: user name is empty");
    let wrong = client.authenticate("root".to_owned(), PASSWORD.to_owned()).await.unwrap_err();
    assert_eq!(wrong.message(), "etcdserver: authentication failed, invalid user ID or password");

    client.authenticate("web".to_owned(), PASSWORD.to_owned()).await.unwrap();
    let revision = put(&client, "web/a", "").await.unwrap();
    let compare = vec![pb::Compare { key: bytes("secret"), ..Default::default() }];
    let nested = pb::RequestOp { request: Some(Request::RequestTxn(pb::TxnRequest { compare, ..Default::default() })) };
    let probe = pb::TxnRequest { failure: vec![nested], ..Default::default() };
    for denied in [
        put(&client, "other", "").await.unwrap_err(),
        range(&client, all()).await.unwrap_err(),
        compact(&client, revision).await.unwrap_err(),
        client.call::<pb::TxnResponse>("kv/txn", probe).await.unwrap_err(),
    ] {
        assert_eq!(denied.message(), "etcdserver: permission denied");
    }
    let refused = Watch::open(&client, watch_all(revision)).await.unwrap().next().await.unwrap();
    assert_eq!(refused.cancel_reason, "rpc error: code = PermissionDenied desc = etcdserver: permission denied");

    set_user(&cluster, "web", UserRole::Write(bytes("web/")), "sha256:01").await;
    assert_eq!(put(&client, "web/a", "").await.unwrap_err().message(), "etcdserver: invalid auth token");
}
