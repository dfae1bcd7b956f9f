//! Tests for authentication and role checks.

use std::future::{pending, poll_fn};

use bytes::Bytes;
use coracle::level::{
    KeyRange, MemoryKv, Step,
    auth::{UserChange, UserCommand, UserRole},
    machine::wire::{Op, Txn},
    procedure::{CollectionHead, LocalReplica, claim_row, elements_prefix},
    store::{Answer, Call, KvPipeline, Pipeline, WatchSpec},
};
use futures_util::{FutureExt, StreamExt};

use super::*;

const TOKEN: &str = "0123456789abcdef0123456789abcdef";

fn access() -> AccessControl {
    AccessControl::new(Arc::new(MemoryKv::new()), None).unwrap()
}

async fn set(access: &AccessControl, name: &str, roles: &[UserRole], change: UserChange) {
    let change = UserChange { roles: Some(roles.to_vec()), ..change };
    access.users().unwrap().administer(UserCommand::Set { name: name.to_owned(), change }).await.unwrap();
}

fn with_token(token: &str) -> UserChange {
    UserChange { token: Some(hash_token(token)), ..UserChange::default() }
}

fn token(token: &str) -> Credentials {
    Credentials::Token(token.to_owned())
}

fn password(user: &str, password: &str) -> Credentials {
    Credentials::Password { user: user.to_owned(), password: password.to_owned() }
}

async fn reason(access: &AccessControl, peer: &Peer, credentials: Option<Credentials>) -> String {
    match access.log_in(peer, credentials.as_ref()).await {
        Err(Error::Unauthenticated(reason)) => reason,
        Err(error) => panic!("{error}"),
        Ok(_) => panic!("the login succeeded"),
    }
}

async fn put(caller: &Caller, key: &'static str) -> Result<()> {
    let ops = vec![Op::Put { key: Bytes::from(key), value: Bytes::from("v") }];
    caller.kv().commit(Txn { ops }, None).await.map(drop)
}

async fn get(caller: &Caller, key: &'static str) -> Result<()> {
    caller.kv().get_many(ReadAt::Linearizable, vec![Bytes::from(key)]).await.map(drop)
}

#[tokio::test]
async fn permission_error_names_the_user_and_the_key() {
    let access = access();
    set(&access, "ada", &[UserRole::Admin], UserChange { has_certificate: Some(true), ..UserChange::default() }).await;
    set(&access, "web", &[UserRole::Read(Bytes::from("b"))], with_token(TOKEN)).await;
    let web = access.log_in(&Peer::with(false, None), Some(&token(TOKEN))).await.unwrap();
    let read = get(&web, "a\n").await.unwrap_err();
    let write = put(&web, "b").await.unwrap_err();
    assert_eq!(read.to_string(), r#"permission denied: user "web" cannot read key "a\n""#);
    assert_eq!(write.to_string(), r#"permission denied: user "web" cannot write key "b""#);
}

#[tokio::test]
async fn trusted_clients_may_do_everything_until_there_are_users() {
    let access = access();
    let local = Peer::with(true, None);
    let caller = access.log_in(&local, None).await.unwrap();
    put(&caller, "k").await.unwrap();
    caller.check_admin().await.unwrap();
    access.log_in(&local, Some(&token("any"))).await.unwrap();
    let remote = Peer::with(false, None);
    assert!(reason(&access, &remote, Some(token("any"))).await.contains("need a certificate"));
    access.log_in(&Peer::with(false, Some("node")), None).await.unwrap();

    set(&access, "ada", &[UserRole::Admin], with_token(TOKEN)).await;
    for result in [put(&caller, "k").await, get(&caller, "k").await, caller.check_admin().await] {
        assert!(matches!(result, Err(Error::Unauthenticated(_))), "{result:?}");
    }
    assert!(reason(&access, &local, None).await.contains("no credentials"));
    let admin = access.log_in(&remote, Some(&token(TOKEN))).await.unwrap();
    put(&admin, "k").await.unwrap();
    admin.check_admin().await.unwrap();
}

#[tokio::test]
async fn wrong_credentials_reveal_nothing() {
    let access = access();
    let peer = Peer::with(true, None);
    let hash = secret::hash_password("right password").unwrap();
    let change = UserChange { password: Some(hash), ..with_token(TOKEN) };
    set(&access, "ada", &[UserRole::Admin], change).await;
    for _ in 0..2 {
        access.log_in(&peer, Some(&password("ada", "right password"))).await.unwrap();
    }
    for name in ["ada", "default"] {
        access.log_in(&peer, Some(&password(name, TOKEN))).await.unwrap();
    }
    let wrong = reason(&access, &peer, Some(password("ada", "wrong password"))).await;
    assert_eq!(wrong, "invalid user name or password");
    assert_eq!(reason(&access, &peer, Some(password("bob", "right password"))).await, wrong);
    assert_eq!(reason(&access, &peer, Some(token("x"))).await, "invalid token");
    assert!(
        reason(&access, &Peer::with(true, Some("ada")), None).await.contains("does not match a user"),
        "a certificate has to be allowed"
    );
}

#[tokio::test]
async fn roles_limit_a_user_and_changes_take_effect_at_once() {
    let access = access();
    let peer = Peer::with(true, Some("app"));
    set(&access, "ada", &[UserRole::Admin], with_token(TOKEN)).await;
    let has_certificate = || UserChange { has_certificate: Some(true), ..UserChange::default() };
    let roles = [UserRole::Write(Bytes::from("a/")), UserRole::Read(Bytes::from("b/"))];
    set(&access, "app", &roles, has_certificate()).await;
    let app = access.log_in(&peer, None).await.unwrap();
    put(&app, "a/1").await.unwrap();
    get(&app, "b/1").await.unwrap();
    let watch = |prefix: &str| app.kv().watch(WatchSpec { range: KeyRange::prefix(prefix), after: None, values: true });
    for result in [put(&app, "b/1").await, get(&app, "c").await, app.check_admin().await] {
        assert!(matches!(result, Err(Error::PermissionDenied(_))), "{result:?}");
    }
    assert!(matches!(watch("").next().await, Some(Err(Error::PermissionDenied(_)))));

    let mut kept = watch("a/");
    let mut lost = watch("b/");
    assert!(kept.next().await.unwrap().is_ok() && lost.next().await.unwrap().is_ok(), "these report the progress");
    set(&access, "app", &roles[..1], has_certificate()).await;
    assert!(matches!(lost.next().await, Some(Err(Error::PermissionDenied(_)))));
    assert!(lost.next().await.is_none());
    put(&app, "a/2").await.unwrap();
    assert!(kept.next().await.unwrap().is_ok());
    access.users().unwrap().administer(UserCommand::Remove { name: "app".to_owned() }).await.unwrap();
    assert!(matches!(kept.next().await, Some(Err(Error::Unauthenticated(_)))));
    assert!(matches!(put(&app, "a/3").await, Err(Error::Unauthenticated(_))));
}

/// A store in which a write overtakes each call.
#[derive(Clone)]
struct Overtaken {
    kv: Arc<dyn Kv>,
    write: Vec<Step>,
}

#[tonic::async_trait]
impl coracle::level::store::Kv for Overtaken {
    async fn call(&self, call: Call) -> Result<Answer> {
        self.kv.call(Call::write(self.write.clone(), None)).await.unwrap();
        self.kv.call(call).await
    }

    fn pipeline(&self) -> Option<Box<dyn Pipeline>> {
        Some(Box::new(KvPipeline::new(Arc::new(self.clone()))))
    }

    fn replica(&self) -> Option<Arc<dyn LocalReplica>> {
        self.kv.replica()
    }
}

/// Returns the store of the user `web`, who may read `prefix`, and whose calls are overtaken by `write`.
async fn overtaken_reader(kv: Arc<dyn Kv>, prefix: &'static str, write: Vec<Step>) -> (AccessControl, Arc<dyn Kv>) {
    let access = AccessControl::new(kv.clone(), None).unwrap();
    set(&access, "ada", &[UserRole::Admin], with_token("another token")).await;
    set(&access, "web", &[UserRole::Read(prefix.into())], with_token(TOKEN)).await;
    let web = access.log_in(&Peer::with(false, None), Some(&token(TOKEN))).await.unwrap();
    (access, Arc::new(store::CheckedKv::new(web, Arc::new(Overtaken { kv, write }), None)))
}

fn read(key: impl Into<Bytes>) -> Call {
    Call::GetMany { at: ReadAt::Linearizable, keys: vec![key.into()] }
}

async fn answer_to(pipeline: &mut dyn Pipeline, number: u64) -> Result<Answer> {
    let mut answers = Vec::new();
    pipeline.submit();
    loop {
        poll_fn(|cx| pipeline.poll_answers(cx, &mut answers)).await;
        if let Some((_, answer)) = answers.drain(..).find(|(answered, _)| *answered == number) {
            return answer;
        }
    }
}

#[tokio::test]
async fn call_with_new_roles_does_not_authorize_an_earlier_read_in_its_pipeline() {
    let (access, web) = overtaken_reader(Arc::new(MemoryKv::new()), "old", vec![Step::put("old", "secret")]).await;
    let mut pipeline = web.pipeline().unwrap();
    pipeline.push(1, read("old"));
    set(&access, "web", &[UserRole::Read("new".into())], with_token(TOKEN)).await;
    pipeline.push(2, read("new"));
    let answer = answer_to(&mut *pipeline, 1).await;
    assert!(matches!(answer, Err(Error::Unavailable(_))), "{answer:?}");
}

#[tokio::test]
async fn read_is_denied_if_its_collection_is_renamed_back_meanwhile() {
    for is_pipelined in [false, true] {
        let kv: Arc<dyn Kv> = Arc::new(MemoryKv::new());
        let row = [&elements_prefix(b"old", 7)[..], b"ef"].concat();
        let claim = Step::put(claim_row(b"old", 7), CollectionHead { version: 7, body: b"new" }.encode());
        kv.call(Call::write(vec![claim], None)).await.unwrap();
        let rename_back = vec![Step::Delete(claim_row(b"old", 7)), Step::put(&row, "secret")];
        let (_access, web) = overtaken_reader(kv, "new", rename_back).await;
        let answer = if is_pipelined {
            let mut pipeline = web.pipeline().unwrap();
            pipeline.push(1, read(row));
            answer_to(&mut *pipeline, 1).await
        } else {
            web.call(read(row)).await
        };
        assert!(matches!(&answer, Err(Error::PermissionDenied(why)) if why.contains("moved")), "{answer:?}");
    }
}

#[tokio::test]
async fn only_the_holder_or_an_admin_releases_a_snapshot() {
    for role in [UserRole::Read(Bytes::from("a/")), UserRole::Read(Bytes::new()), UserRole::Write(Bytes::new())] {
        release_snapshots_as(role).await;
    }
}

async fn release_snapshots_as(role: UserRole) {
    let access = access();
    let peer = Peer::with(true, Some("app"));
    set(&access, "ada", &[UserRole::Admin], with_token(TOKEN)).await;
    let has_certificate = UserChange { has_certificate: Some(true), ..UserChange::default() };
    set(&access, "app", &[role], has_certificate).await;
    let ada = access.log_in(&peer, Some(&token(TOKEN))).await.unwrap();
    // The client has reconnected, or uses several connections.
    let [app, again] = [access.log_in(&peer, None).await.unwrap(), access.log_in(&peer, None).await.unwrap()];
    put(&ada, "k").await.unwrap();
    let read = async |revision| ada.kv().get_many(ReadAt::Revision(revision), vec![Bytes::from("k")]).await;
    for releasing in [&app, &again, &ada] {
        let revision = app.kv().snapshot(Duration::from_secs(60)).await.unwrap();
        put(&ada, "k").await.unwrap();
        read(revision).await.unwrap();
        releasing.kv().release(revision).await.unwrap();
        read(revision).await.unwrap_err();
    }

    let revision = ada.kv().snapshot(Duration::from_secs(60)).await.unwrap();
    assert_eq!(app.kv().snapshot(Duration::from_secs(60)).await, Ok(revision));
    app.kv().release(revision).await.unwrap();
    let denied = app.kv().release(revision).await;
    assert!(matches!(denied, Err(Error::PermissionDenied(_))), "{denied:?}");
    put(&ada, "k").await.unwrap();
    read(revision).await.unwrap();
}

#[tokio::test]
async fn operator_with_the_directory_may_change_users_only() {
    let directory = tempfile::tempdir().unwrap();
    assert!(recovery::RecoveryToken::create(directory.path()).is_err(), "it has no data of a node");
    std::fs::write(directory.path().join("identity"), "").unwrap();
    let access = AccessControl::new(Arc::new(MemoryKv::new()), Some(directory.path())).unwrap();
    set(&access, "ada", &[UserRole::Admin], with_token(TOKEN)).await;
    let peer = Peer::with(true, None);
    let recovery = recovery::RecoveryToken::create(directory.path()).unwrap();
    let credentials = token(&recovery.token);
    let operator = access.log_in(&peer, Some(&credentials)).await.unwrap();
    operator.check_admin_of_users().await.unwrap();
    for result in [operator.check_admin().await, get(&operator, "k").await, put(&operator, "k").await] {
        assert!(matches!(result, Err(Error::PermissionDenied(_))), "{result:?}");
    }
    drop(recovery);
    assert_eq!(reason(&access, &peer, Some(credentials)).await, "invalid token");
}

#[tokio::test]
async fn backup_role_allows_nothing_else() {
    let access = access();
    set(&access, "ada", &[UserRole::Admin], with_token("other")).await;
    set(&access, "cron", &[UserRole::Backup], with_token(TOKEN)).await;
    let cron = access.log_in(&Peer::with(true, None), Some(&token(TOKEN))).await.unwrap();
    cron.check_latest(&UserRole::Backup).await.unwrap();
    let snapshot = cron.kv().snapshot(Duration::from_secs(60)).await.map(drop);
    for result in [get(&cron, "k").await, put(&cron, "k").await, snapshot, cron.check_admin().await] {
        assert!(matches!(result, Err(Error::PermissionDenied(_))), "{result:?}");
    }
}

/// A store whose node is waiting for a leader.
struct Leaderless(MemoryKv);

#[tonic::async_trait]
impl Kv for Leaderless {
    async fn call(&self, _: Call) -> Result<Answer> {
        pending().await
    }

    fn users(&self) -> Option<Arc<dyn Users>> {
        self.0.users()
    }
}

#[tokio::test]
async fn admin_controls_a_node_without_a_leader_but_not_the_cluster() {
    let access = AccessControl::new(Arc::new(Leaderless(MemoryKv::new())), None).unwrap();
    set(&access, "ada", &[UserRole::Admin], with_token(TOKEN)).await;
    let ada = access.log_in(&Peer::with(true, None), Some(&token(TOKEN))).await.unwrap();
    assert_eq!(ada.check_admin_of_node().now_or_never(), Some(Ok(())));
    assert!(matches!(ada.check_admin().await, Err(Error::Unavailable(_))), "another admin may have withdrawn the role");
}

#[tokio::test(start_paused = true)]
async fn node_without_users_and_leader_lets_nobody_change_the_cluster() {
    let access = AccessControl::new(Arc::new(Leaderless(MemoryKv::new())), None).unwrap();
    let checked = access.anyone().check_admin().await;
    assert!(matches!(checked, Err(Error::Unavailable(_))), "its users may not have arrived yet: {checked:?}");
}

#[test]
fn authorization_header_has_one_of_two_forms() {
    assert_eq!(from_authorization(b"Bearer abc").unwrap(), token("abc"));
    assert_eq!(from_authorization(b"basic YWRhOnDDpDp4eA==").unwrap(), password("ada", "pä:xx"));
    for invalid in [&b""[..], b"abc", b"Digest abc", b"Basic abc", b"Basic YWRh", b"Bearer \xff"] {
        assert!(matches!(from_authorization(invalid), Err(Error::Unauthenticated(_))), "{invalid:?}");
    }
}
