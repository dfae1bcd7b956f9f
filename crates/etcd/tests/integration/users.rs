//! Authentication and roles.

use coracle::{
    level::auth::{UserChange, UserCommand, UserRole},
    testing::TestCluster,
};
use coracle_etcd::pb::{self, request_op::Request};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use crate::{
    common::{Etcd, Watch, all, bytes, compact, put, range, watch_all},
    gateway::get,
};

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
    let transfer = pb::MoveLeaderRequest { target_id: cluster.node(0).id().0 };
    for denied in [
        client.call::<pb::DefragmentResponse>("maintenance/defragment", pb::DefragmentRequest {}).await.unwrap_err(),
        client.call::<pb::MoveLeaderResponse>("maintenance/transfer-leadership", transfer).await.unwrap_err(),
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

#[tokio::test]
async fn admin_may_defragment_and_move_the_leader_while_probes_need_no_login() {
    let (cluster, etcd) = Etcd::start().await;
    set_user(&cluster, "root", UserRole::Admin, HASH).await;
    let (mut client, transfer) = (etcd.client.clone(), pb::MoveLeaderRequest { target_id: cluster.node(0).id().0 });
    let anonymous = client.call::<pb::DefragmentResponse>("maintenance/defragment", pb::DefragmentRequest {}).await;
    assert_eq!(anonymous.unwrap_err().message(), "etcdserver: user name is empty");
    assert_eq!(get(&etcd, "/readyz").await.0, 200);
    client.authenticate("root".to_owned(), PASSWORD.to_owned()).await.unwrap();
    client.call::<pb::DefragmentResponse>("maintenance/defragment", pb::DefragmentRequest {}).await.unwrap();
    client.call::<pb::MoveLeaderResponse>("maintenance/transfer-leadership", transfer).await.unwrap();
}

/// A token that version 0.1.2 issued to `root` with the secret `secret`, and the stored hash of its credential.
const OLD_TOKEN: &str = "ticket.cm9vdA.rCoKV74LAPiX127EVaGt2_Tuj8hI_HVjZduW6euYkOUuoURRvzUk5xR4ky1bbbP-znJzk0CDBmqjG-rRbuPDC_F4gzE_STRGSY2HrZJ6U8PfcI0oD96c3Glhjo78Ekeq8O7Kd2iRxj0";
const OLD_HASH: &str = "sha256:b2a30cbc25de0d6c608a1179c26d7ac34e056ed6eb6c6efdf49c16d739c20160";

/// Returns the HTTP status of a read with [`OLD_TOKEN`] on a new connection.
async fn read_with_old_token(etcd: &Etcd) -> String {
    let (mut stream, mut response) = (TcpStream::connect(etcd.address).await.unwrap(), String::new());
    let head = "POST /v3/kv/range HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\ncontent-length: 14";
    let request = format!("{head}\r\nauthorization: {OLD_TOKEN}\r\n\r\n{{\"key\":\"aw==\"}}");
    stream.write_all(request.as_bytes()).await.unwrap();
    stream.read_to_string(&mut response).await.unwrap();
    response.split(' ').nth(1).unwrap().to_owned()
}

#[tokio::test]
async fn old_tokens_are_rejected_and_their_secret_is_deleted() {
    let cluster = TestCluster::start(1).await;
    set_user(&cluster, "root", UserRole::Admin, OLD_HASH).await;
    let db = cluster.node(0).db();
    db.put("!etcd!secret", "secret").await.unwrap();
    let etcd = Etcd::serve(&cluster.node(0)).await;
    cluster.wait_until("the secret to be deleted", async || db.get("!etcd!secret").await.unwrap().is_none()).await;
    // A writer who has kept the secret cannot revive a token.
    db.put("!etcd!secret", "secret").await.unwrap();
    assert_eq!(read_with_old_token(&etcd).await, "401");
}
