//! Logins, and the rights of users.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use coracle_level::{
    Error, Level, MemoryKv, Result,
    auth::{User, UserChange, UserCommand, UserId, UserRole, UserTable, Users},
    procedure::LocalReplica,
    store::{self, Answer, Call, ChangeStream, Kv, WatchSpec},
};
use coracle_redis::{Credentials, Gate, Login, Options, Rights, Server, Stream, serve};
use tokio::net::{TcpListener, TcpStream};

use crate::common::Client;

/// Lets users log in with their names as passwords.
struct Names(Arc<dyn Users>);

/// Rights of a user.
struct Named(Arc<dyn Users>, String);

impl Gate for Names {
    fn accept(&self, stream: TcpStream) -> (Box<dyn Stream>, Box<dyn Login>) {
        (Box::new(stream), Box::new(Names(self.0.clone())))
    }
}

#[async_trait]
impl Login for Names {
    async fn log_in(&self, credentials: Option<&Credentials>) -> Result<Arc<dyn Rights>> {
        match credentials {
            Some(Credentials { user, password }) if user == password => {
                Ok(Arc::new(Named(self.0.clone(), user.clone())))
            }
            Some(_) => Err(Error::Unauthenticated("wrong user or password".to_owned())),
            None => Err(Error::Unauthenticated("no credentials".to_owned())),
        }
    }
}

impl Rights for Named {
    fn kv(&self) -> Arc<dyn Kv> {
        self.0.store_of(self.user().unwrap().id)
    }

    fn user(&self) -> Result<Arc<User>> {
        let user = self.0.table().get(&self.1).cloned();
        user.ok_or_else(|| Error::Unauthenticated("the user was removed".to_owned()))
    }
}

async fn set(users: &Arc<dyn Users>, name: &str, role: UserRole) {
    let change = UserChange { roles: Some(vec![role]), has_certificate: Some(true), ..UserChange::default() };
    users.administer(UserCommand::Set { name: name.to_owned(), change }).await.unwrap();
}

/// Starts a server with the users `admin` and `app`. Returns clients that have not logged in.
async fn start() -> (Arc<dyn Users>, [Client; 2]) {
    let kv = Arc::new(MemoryKv::new());
    let users = kv.users().unwrap();
    set(&users, "admin", UserRole::Admin).await;
    set(&users, "app", UserRole::Write(Bytes::from("a:"))).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let options = Options { gate: Some(Arc::new(Names(users.clone()))), ..Options::default() };
    tokio::spawn(serve(listener, kv, options, std::future::pending()));
    (users, [Client::connect(address).await, Client::connect(address).await])
}

#[tokio::test]
async fn commands_need_a_login_and_the_rights_of_its_user() {
    let (_, [mut client, mut admin]) = start().await;
    for request in ["GET a:1", "PING", "MULTI", "HELLO 3"] {
        assert_eq!(client.ask(request).await, "-NOAUTH authentication failed: no credentials", "{request}");
    }
    for request in ["AUTH app wrong", "HELLO 3 AUTH app wrong", "AUTH secret"] {
        assert_eq!(client.ask(request).await, "-WRONGPASS wrong user or password", "{request}");
    }
    assert_eq!(admin.ask("AUTH admin admin").await, "+OK");
    assert_eq!(admin.ask("SET b:1 secret").await, "+OK");

    assert_eq!(client.ask("AUTH app app").await, "+OK");
    assert_eq!(client.ask("SET a:1 x").await, "+OK");
    // Reads that share a request have different results.
    client.send("GET a:1\r\nGET b:1\r\nGET a:1\r\n").await;
    let denied = "-NOPERM permission denied: user has no read access to these keys";
    for expected in ["\"x\"", denied, "\"x\""] {
        assert_eq!(client.reply().await, expected);
    }
    assert_eq!(client.ask("HSET a:h f 1").await, ":1");
    assert_eq!(client.ask("GET b:1").await, denied);
    // Other commands continue after a request whose reads are all forbidden, also between two writes.
    client.send("GET b:1\r\nGET b:2\r\nHLEN a:h\r\nSET a:2 y\r\nGET b:1\r\nSET a:2 z\r\n").await;
    for expected in [denied, denied, ":1", "+OK", denied, "+OK"] {
        assert_eq!(client.reply().await, expected);
    }
    assert_eq!(client.ask("HGETALL a:h").await, "[\"f\", \"1\"]");
    assert_eq!(client.ask("RPUSH a:l x").await, ":1");
    assert_eq!(client.ask("BLPOP a:l 0").await, "[\"a:l\", \"x\"]");
    assert_eq!(client.ask("ZADD a:z 1 m").await, ":1");
    assert_eq!(client.ask("ZRANGE a:z 0 -1").await, "[\"m\"]");
    for request in [
        "SET b:1 x",
        "DEL b:1",
        "HSET b:h f 1",
        "LPUSH b:l x",
        "LPOP b:l",
        "BLPOP b:l 0",
        "ZADD b:z 1 m",
        "RENAME a:1 b:1",
        "FLUSHDB",
        "PUBLISH news x",
        "SUBSCRIBE news",
    ] {
        let reply = client.ask(request).await;
        assert!(reply.starts_with("-NOPERM "), "{request}: {reply}");
    }
    assert_eq!(admin.ask("GET b:1").await, "\"secret\"");

    // A failed login changes nothing, and a reset ends the login.
    assert!(client.ask("AUTH app wrong").await.starts_with("-WRONGPASS "));
    assert_eq!(client.ask("GET a:1").await, "\"x\"");
    assert_eq!(client.ask("RESET").await, "+RESET");
    assert!(client.ask("GET a:1").await.starts_with("-NOAUTH "));
    assert!(client.ask("HELLO 3 AUTH app app").await.starts_with("%["));
    assert_eq!(client.ask("GET a:1").await, "\"x\"");
}

#[tokio::test]
async fn strangers_cannot_send_large_requests() {
    let (_, [mut client, _]) = start().await;
    client.send("*2\r\n$4\r\nECHO\r\n$20000\r\n").await;
    assert_eq!(client.reply().await, "-NOAUTH authentication failed: no credentials");
    assert_eq!(client.reply().await, "closed");
}

#[tokio::test]
async fn strangers_are_disconnected_after_a_while() {
    let (_, [mut client, mut admin]) = start().await;
    assert_eq!(admin.ask("AUTH admin admin").await, "+OK");
    assert!(client.ask("PING").await.starts_with("-NOAUTH "));
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(61)).await;
    tokio::time::resume();
    assert_eq!(client.reply().await, "closed");
    assert_eq!(admin.ask("PING").await, "+PONG");
}

#[tokio::test]
async fn subscriptions_end_with_the_role() {
    let (users, [mut subscriber, mut admin]) = start().await;
    set(&users, "reader", UserRole::Read(Bytes::new())).await;
    admin.ask("AUTH admin admin").await;
    subscriber.ask("AUTH reader reader").await;
    assert_eq!(subscriber.ask("SUBSCRIBE news").await, "[\"subscribe\", \"news\", :1]");
    assert_eq!(admin.ask("PUBLISH news first").await, ":1");
    assert_eq!(subscriber.reply().await, "[\"message\", \"news\", \"first\"]");
    set(&users, "reader", UserRole::Read(Bytes::from("a:"))).await;
    assert_eq!(admin.ask("PUBLISH news second").await, ":1");
    assert_eq!(subscriber.reply().await, "closed");
}

/// Logs a client in as a new user with these roles.
async fn log_in(users: &Arc<dyn Users>, client: &mut Client, name: &str, roles: &[UserRole]) {
    let change = UserChange { roles: Some(roles.to_vec()), has_certificate: Some(true), ..UserChange::default() };
    users.administer(UserCommand::Set { name: name.to_owned(), change }).await.unwrap();
    assert_eq!(client.ask(&format!("AUTH {name} {name}")).await, "+OK");
}

fn read(prefix: &'static str) -> UserRole {
    UserRole::Read(Bytes::from(prefix))
}

#[tokio::test]
async fn keyspace_events_reach_only_users_who_may_read_the_key() {
    let (users, [mut subscriber, mut admin]) = start().await;
    log_in(&users, &mut subscriber, "chat", &[read("!redis!m"), read("a:")]).await;
    subscriber.ask("PSUBSCRIBE *").await;
    admin.ask("HELLO 3 AUTH admin admin").await;
    admin.ask("CONFIG SET notify-keyspace-events KEA").await;
    for request in ["SET b:secret 1", "HSET b:hash f 1", "SET a:1 1"] {
        admin.ask(request).await;
    }
    assert_eq!(subscriber.reply().await, r#"["pmessage", "*", "__keyspace@0__:a:1", "set"]"#);
    assert_eq!(subscriber.reply().await, r#"["pmessage", "*", "__keyevent@0__:set", "a:1"]"#);

    let change = UserChange { roles: Some(vec![read("!redis!m"), read("c:")]), ..UserChange::default() };
    users.administer(UserCommand::Set { name: "chat".to_owned(), change }).await.unwrap();
    admin.ask("SET a:2 1").await;
    admin.ask("SET c:1 1").await;
    assert_eq!(subscriber.reply().await, r#"["pmessage", "*", "__keyspace@0__:c:1", "set"]"#);
}

#[tokio::test]
async fn user_who_cannot_enable_events_is_told_unless_they_are_enabled() {
    let (_, [mut client, mut admin]) = start().await;
    admin.ask("AUTH admin admin").await;
    client.ask("AUTH app app").await;
    assert!(client.ask("CONFIG SET notify-keyspace-events En").await.starts_with("-NOPERM"));
    admin.ask("CONFIG SET notify-keyspace-events Egn").await;
    assert_eq!(client.ask("CONFIG SET notify-keyspace-events En").await, "+OK");
}

#[tokio::test]
async fn channel_lists_hide_keys_that_the_user_may_not_read() {
    let (users, [mut client, mut admin]) = start().await;
    admin.ask("AUTH admin admin").await;
    for channel in ["__keyspace@0__:a:1", "__keyspace@0__:b:secret", "news"] {
        admin.ask(&format!("SUBSCRIBE {channel}")).await;
    }
    client.ask("AUTH app app").await;
    assert_eq!(client.ask("PUBSUB CHANNELS").await, r#"["__keyspace@0__:a:1"]"#);
    log_in(&users, &mut client, "chat", &[read("!redis!m")]).await;
    assert_eq!(client.ask("PUBSUB CHANNELS").await, r#"["news"]"#);
    let counts = client.ask("PUBSUB NUMSUB news __keyspace@0__:b:secret").await;
    assert_eq!(counts, r#"["news", :1, "__keyspace@0__:b:secret", :0]"#);
}

#[tokio::test]
async fn users_cannot_remove_the_scripts_of_others() {
    let (users, [mut client, mut admin]) = start().await;
    admin.ask("AUTH admin admin").await;
    let exists = format!("SCRIPT EXISTS {}", admin.ask("SCRIPT LOAD \"return 'admin'\"").await);
    log_in(&users, &mut client, "reader", &[read("")]).await;
    assert!(client.ask("SCRIPT FLUSH").await.starts_with("-NOPERM "));
    assert!(client.ask("EVAL \"return redis.call('script', 'flush')\" 0").await.contains("not allowed from script"));
    for number in 0..600 {
        client.ask(&format!("SCRIPT LOAD \"return {number}\"")).await;
    }
    assert_eq!(admin.ask(&exists).await, "[:1]");

    client.ask("AUTH app app").await;
    let own = client.ask("SCRIPT LOAD \"return 'app'\"").await;
    assert_eq!(client.ask("SCRIPT FLUSH").await, "+OK");
    assert_eq!(admin.ask(&format!("{exists} {own}")).await, "[:1, :0]");
    client.ask("SCRIPT LOAD \"return 'app'\"").await;
    assert_eq!(admin.ask("SCRIPT FLUSH").await, "+OK");
    assert_eq!(admin.ask(&format!("{exists} {own}")).await, "[:0, :0]");
}

#[tokio::test]
async fn everyone_may_subscribe_to_sentinels_channels_and_nobody_may_publish() {
    let (_, [mut client, mut admin]) = start().await;
    assert_eq!([client.ask("AUTH app app").await, admin.ask("AUTH admin admin").await], ["+OK", "+OK"]);
    assert_eq!(client.ask("SUBSCRIBE +switch-master").await, r#"["subscribe", "+switch-master", :1]"#);
    assert_eq!(client.ask("PSUBSCRIBE +*").await, r#"["psubscribe", "+*", :2]"#);
    assert!(client.ask("PSUBSCRIBE *").await.starts_with("-NOPERM "));
    for request in [
        "PUBLISH +switch-master fake",
        "SPUBLISH +switch-master fake",
        "PUBLISH __sentinel__:hello fake",
        "EVAL \"return redis.call('PUBLISH', '+sdown', 'fake')\" 0",
    ] {
        let reply = admin.ask(request).await;
        assert!(reply.starts_with("-NOPERM "), "{request}: {reply}");
    }
    // The pattern must not reveal other channels.
    assert!(admin.ask("PUBLISH +private secret").await.starts_with(':'));
    assert_eq!(client.ask("PING").await, r#"["pong", ""]"#);
}

#[tokio::test]
async fn source_of_a_function_needs_the_role_that_loads_it() {
    let (_, [mut client, mut admin]) = start().await;
    assert_eq!([client.ask("AUTH app app").await, admin.ask("AUTH admin admin").await], ["+OK", "+OK"]);
    let load = r##"FUNCTION LOAD "#!lua name=billing\nredis.register_function('f', function() return 'secret' end)""##;
    assert_eq!(admin.ask(load).await, "\"billing\"");
    for request in ["FUNCTION LIST WITHCODE", "FUNCTION LIST LIBRARYNAME billing WITHCODE", "FUNCTION DUMP"] {
        assert!(admin.ask(request).await.contains("secret"), "{request}");
        assert!(client.ask(request).await.starts_with("-NOPERM "), "{request}");
    }
    assert!(client.ask("FUNCTION LIST").await.contains("billing"));
}

#[tokio::test]
async fn only_a_current_admin_can_monitor() {
    let (users, [mut client, mut admin]) = start().await;
    client.ask("AUTH app app").await;
    assert_eq!(client.ask("MONITOR").await, "-NOPERM permission denied: MONITOR requires the admin role");
    admin.ask("AUTH admin admin").await;
    assert_eq!(admin.ask("MONITOR").await, "+OK");
    client.ask("SET a:1 x").await;
    assert!(admin.reply().await.ends_with(r#""SET" "a:1" "x""#));
    set(&users, "other", UserRole::Admin).await;
    set(&users, "admin", UserRole::Write(Bytes::from("b:"))).await;
    client.ask("SET a:1 secret").await;
    assert_eq!(admin.reply().await, "closed");
}

#[tokio::test]
async fn sentinel_port_needs_a_login_but_no_role() {
    let kv = Arc::new(MemoryKv::new());
    let users = kv.users().unwrap();
    set(&users, "admin", UserRole::Admin).await;
    set(&users, "app", UserRole::Write(Bytes::from("a:"))).await;
    let bind = async || TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (redis, sentinel) = (bind().await, bind().await);
    let (port, mut client) =
        (redis.local_addr().unwrap().port(), Client::connect(sentinel.local_addr().unwrap()).await);
    let options = Options { gate: Some(Arc::new(Names(users))), ..Options::default() };
    tokio::spawn(Server::new(kv).options(options).sentinel(sentinel).serve(redis, std::future::pending()));
    let master = "SENTINEL GET-MASTER-ADDR-BY-NAME mymaster";
    assert!(client.ask(master).await.starts_with("-NOAUTH"));
    assert_eq!(client.ask("AUTH app app").await, "+OK");
    assert_eq!(client.ask(master).await, format!(r#"["127.0.0.1", "{port}"]"#));
    assert_eq!(client.ask("PSUBSCRIBE *").await, r#"["psubscribe", "*", :1]"#);
}

#[tokio::test]
async fn head_under_a_former_key_gives_no_access_to_a_renamed_collection() {
    let kv = Arc::new(MemoryKv::new());
    let db = Level::new(kv.clone());
    let mut admin = Client::connect(crate::hashes::start_follower(kv.clone()).await).await;
    admin.ask_long("HSET a:old", (0..1200).map(|number| number.to_string())).await;
    let head = db.get("a:old").await.unwrap().unwrap();
    assert_eq!(admin.ask("RENAME a:old new").await, "+OK");
    db.put("a:old", head).await.unwrap();

    let users = kv.users().unwrap();
    set(&users, "admin", UserRole::Admin).await;
    set(&users, "app", UserRole::Write(Bytes::from("a:"))).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let status = Arc::new(|| coracle_redis::Status { is_leader: false, fields: Vec::new() });
    let options = Options { gate: Some(Arc::new(Names(users))), status, ..Options::default() };
    tokio::spawn(serve(listener, kv, options, std::future::pending()));
    let mut app = Client::connect(address).await;
    assert_eq!(app.ask("AUTH app app").await, "+OK");
    for request in ["HGET a:old 0", "HSET a:old 0 changed", "COPY a:old a:copy"] {
        let reply = app.ask(request).await;
        assert!(reply.starts_with("-NOPERM"), "{request}: {reply}");
    }
}

/// A view of a store. Before it pins a revision, the user `app` loses its role, and then a secret is written.
struct Revoking {
    view: Arc<dyn Kv>,
    root: Arc<dyn Kv>,
}

#[async_trait::async_trait]
impl store::Kv for Revoking {
    async fn call(&self, call: Call) -> Result<Answer> {
        if matches!(call, Call::Snapshot { .. }) {
            set(&self.root.users().unwrap(), "app", UserRole::Write(Bytes::from("b:"))).await;
            Level::new(self.root.clone()).put("a:1", "secret").await?;
        }
        self.view.call(call).await
    }

    fn watch(&self, spec: WatchSpec) -> ChangeStream {
        self.view.watch(spec)
    }

    fn users(&self) -> Option<Arc<dyn Users>> {
        self.root.users()
    }

    fn replica(&self) -> Option<Arc<dyn LocalReplica>> {
        self.view.replica()
    }
}

/// A store's users, whose views are [`Revoking`].
struct RevokedUsers(Arc<dyn Kv>);

#[async_trait]
impl Users for RevokedUsers {
    fn table(&self) -> Arc<UserTable> {
        self.0.users().unwrap().table()
    }

    fn version(&self) -> u64 {
        self.0.users().unwrap().version()
    }

    async fn changed(&self, version: u64) {
        self.0.users().unwrap().changed(version).await;
    }

    async fn administer(&self, command: UserCommand) -> Result<()> {
        self.0.users().unwrap().administer(command).await
    }

    fn store_of(&self, user: UserId) -> Arc<dyn Kv> {
        Arc::new(Revoking { view: self.0.users().unwrap().store_of(user), root: self.0.clone() })
    }
}

/// Returns the reply to a script whose user loses its role while the script waits for a pinned revision.
async fn run_during_revocation(command: &str, script: &str) -> String {
    let root: Arc<dyn Kv> = Arc::new(MemoryKv::new());
    let users: Arc<dyn Users> = Arc::new(RevokedUsers(root.clone()));
    set(&users, "admin", UserRole::Admin).await;
    set(&users, "app", UserRole::Write(Bytes::from("a:"))).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut client = Client::connect(listener.local_addr().unwrap()).await;
    let options = Options { gate: Some(Arc::new(Names(users))), ..Options::default() };
    tokio::spawn(serve(listener, Arc::new(Revoking { view: root.clone(), root }), options, std::future::pending()));
    assert_eq!(client.ask("AUTH app app").await, "+OK");
    // Otherwise `EVAL` would store the script, which is a write.
    client.ask(&format!("SCRIPT LOAD \"{script}\"")).await;
    client.ask(&format!("{command} \"{script}\" 0")).await
}

#[tokio::test]
async fn read_only_script_returns_nothing_that_was_written_after_its_role_was_revoked() {
    let script = "for n = 1, 5000 do redis.call('exists', 'a:' .. n) end return redis.call('get', 'a:1')";
    let reply = run_during_revocation("EVAL_RO", script).await;
    assert!(reply.starts_with("-TRYAGAIN "), "{reply}");
}

#[tokio::test]
async fn queued_script_that_scans_and_writes_nothing_needs_the_current_roles() {
    for script in ["redis.call('keys', 'a:*') return redis.call('get', 'a:1')", "return redis.call('keys', 'a:*')"] {
        let reply = run_during_revocation("EVAL", script).await;
        assert!(reply.starts_with("-NOPERM "), "{script}: {reply}");
    }
}
