//! `CLIENT`. Users other than admins see and affect only their own connections.

use std::{
    net::SocketAddr,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use coracle_level::auth::{UserId, UserTable};
use coracle_listener::Activity;
use tokio::io::{AsyncRead, AsyncWrite};

use super::{
    Connection,
    calls::Muted,
    catalog,
    login::DEFAULT_USER,
    session::{checked_name, consistency},
};
use crate::{
    command::{
        Arguments,
        subcommand::{self, Subcommand},
    },
    cpu,
    error::{self, shown},
    monitor::{BufferSizes, Client, Details, Unblock},
    resp::{Protocol, Reply},
};

/// [Cost](cpu) of describing a client.
const LINE_COST: usize = 10 * cpu::ITEM;

pub(super) const SUBCOMMANDS: &[Subcommand] = &[
    ("CONSISTENCY", -3, "(LINEARIZABLE|LEASE|BOUNDED <milliseconds>|STALE)", "Choose the consistency of reads."),
    ("GETNAME", 2, "", "Return this connection's name."),
    ("GETREDIR", 2, "", "Return -1, because client-side caching is not supported."),
    ("ID", 2, "", "Return this connection's ID."),
    ("INFO", 2, "", "Describe this connection."),
    ("KILL", -3, "<ip:port> | (ID|TYPE|USER|ADDR|LADDR|SKIPME|MAXAGE) <value> ...", "Close connections."),
    ("LIST", -2, "[TYPE <type> | ID <id> ...]", "Describe the connections to this node."),
    ("NO-EVICT", 3, "(ON|OFF)", "Accepted without effect."),
    ("NO-TOUCH", 3, "(ON|OFF)", "Accepted without effect."),
    ("REPLY", 3, "(ON|OFF|SKIP)", "Enable or suppress replies."),
    ("SETINFO", 4, "(LIB-NAME|LIB-VER) <value>", "Record the client library's name or version."),
    ("SETNAME", 3, "<name>", "Name this connection."),
    ("TRACKINGINFO", 2, "", "Report that client-side caching is off."),
    ("UNBLOCK", -3, "<id> [TIMEOUT|ERROR]", "End a connection's blocking command."),
];

/// The filters for `CLIENT KILL` and `CLIENT LIST`.
#[derive(Default)]
struct Filter<'a> {
    id: Option<u64>,
    kind: Option<String>,
    user: Option<&'a Bytes>,
    address: Option<&'a Bytes>,
    local_address: Option<&'a Bytes>,
    age_min: Duration,
    skipped: Option<u64>,
}

impl Filter<'_> {
    fn matches(&self, client: &Client, details: &Details, users: &UserTable) -> bool {
        let is_at = |wanted: Option<&Bytes>, address| wanted.is_none_or(|wanted| *wanted == address_text(address));
        self.id.is_none_or(|id| id == client.id)
            && self.kind.as_ref().is_none_or(|it| it == if details.is_subscribed() { "PUBSUB" } else { "NORMAL" })
            && self.user.is_none_or(|user| user == user_name(users, details.user))
            && is_at(self.address, details.address)
            && is_at(self.local_address, details.local_address)
            && client.age() >= self.age_min
            && self.skipped != Some(client.id)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    pub(super) async fn client_command(&mut self, mut args: Arguments<'_>) -> Result<Reply, Reply> {
        subcommand::refuse(args, &["CACHING", "PAUSE", "TRACKING", "UNPAUSE"])?;
        self.publish_details();
        match subcommand::parse(&mut args, SUBCOMMANDS)? {
            "ID" => return Ok(Reply::count(self.client.id)),
            "GETNAME" => return Ok(Reply::value(Some(self.details().name).filter(|name| !name.is_empty()))),
            "GETREDIR" => return Ok(Reply::Integer(-1)),
            "TRACKINGINFO" => {
                let flags = Reply::Set(vec![Reply::copy("off")]);
                let none = Reply::Array(Vec::new());
                return Ok(Reply::map([("flags", flags), ("redirect", Reply::Integer(-1)), ("prefixes", none)]));
            }
            "INFO" => return Ok(Reply::Text(describe(&self.client, &self.details(), &self.node.users()))),
            "LIST" => return self.list_clients(args).await,
            "KILL" => return self.kill_clients(args).await,
            "UNBLOCK" => return self.unblock_client(args),
            "SETNAME" => self.client.details.lock().name = checked_name(args.word()?)?,
            "SETINFO" => {
                let attribute = args.word()?;
                let value = checked_name(args.word()?)?;
                match &*attribute.to_ascii_uppercase() {
                    b"LIB-NAME" => self.client.details.lock().library.0 = value,
                    b"LIB-VER" => self.client.details.lock().library.1 = value,
                    _ => return Err(Reply::error(format!("ERR Unrecognized option '{}'", shown(attribute)))),
                }
            }
            "REPLY" => self.calls.mute(match args.option().as_deref() {
                Some("ON") => Muted::None,
                Some("OFF") => Muted::All,
                Some("SKIP") => Muted::Next,
                _ => return Err(error::syntax()),
            }),
            "CONSISTENCY" => {
                let at = consistency(&mut args)?;
                args.end()?;
                self.flow.at = at;
            }
            // Nothing is ever evicted, and reads do not change keys.
            _ if args.accept("ON") || args.accept("OFF") => {}
            _ => return Err(error::syntax()),
        }
        Ok(Reply::OK)
    }

    pub(super) fn details(&self) -> Details {
        self.client.details.lock().clone()
    }

    /// Publishes the connection's current settings to other connections.
    pub(super) fn publish_details(&self) {
        let mut details = self.client.details.lock();
        (details.protocol, details.database) = (self.session.protocol, self.session.database);
        (details.subscriptions, details.queued) = (self.subscription_counts(), self.transaction.len());
        (details.is_stale, details.is_monitor) = (self.is_stale(), self.monitor.is_some());
    }

    /// Returns the clients that match a filter and that the user may see.
    async fn find_clients(&mut self, filter: &Filter<'_>) -> Result<Vec<(Arc<Client>, Details)>, Reply> {
        let is_admin = self.is_admin()?;
        let user = self.details().user;
        let users = self.node.users();
        let clients = self.node.clients.all();
        cpu::spend(clients.len() * (LINE_COST + users.len())).await;
        let clients = clients.into_iter().map(|client| {
            let details = client.details.lock().clone();
            (client, details)
        });
        Ok(clients
            .filter(|(it, details)| (is_admin || details.user == user) && filter.matches(it, details, &users))
            .collect())
    }

    async fn list_clients(&mut self, mut args: Arguments<'_>) -> Result<Reply, Reply> {
        let mut filter = Filter::default();
        let mut ids = Vec::new();
        match (args.option().as_deref(), args.len()) {
            (None, _) => {}
            (Some("TYPE"), 1) => filter.kind = Some(kind(args.word()?)?),
            (Some("ID"), 1..) => {
                while !args.is_empty() {
                    ids.push(args.integer_or("ERR Invalid client ID")?);
                }
                ids.sort_unstable();
            }
            _ => return Err(error::syntax()),
        }
        let mut clients = self.find_clients(&filter).await?;
        let users = self.node.users();
        clients.retain(|(client, _)| ids.is_empty() || ids.binary_search(&client.id.cast_signed()).is_ok());
        Ok(Reply::Text(clients.iter().map(|(client, details)| describe(client, details, &users)).collect()))
    }

    async fn kill_clients(&mut self, mut args: Arguments<'_>) -> Result<Reply, Reply> {
        let has_filters = args.len() > 1;
        let filter =
            if has_filters { self.kill_filter(args)? } else { Filter { address: args.next(), ..Filter::default() } };
        let clients = self.find_clients(&filter).await?;
        for (client, _) in &clients {
            self.node.clients.remove(client.id);
            if client.id == self.client.id {
                self.is_closing = true;
            } else {
                client.usage.evict();
            }
        }
        match clients.len() {
            killed if has_filters => Ok(Reply::count(killed)),
            0 => Err(Reply::error("ERR No such client")),
            _ => Ok(Reply::OK),
        }
    }

    fn kill_filter<'a>(&self, mut args: Arguments<'a>) -> Result<Filter<'a>, Reply> {
        let mut filter = Filter { skipped: Some(self.client.id), ..Filter::default() };
        while let Some(option) = args.option() {
            match &*option {
                "ID" => filter.id = Some(args.at_least(1, "ERR client-id should be greater than 0")?),
                "TYPE" => filter.kind = Some(kind(args.word()?)?),
                "ADDR" => filter.address = Some(args.word()?),
                "LADDR" => filter.local_address = Some(args.word()?),
                "MAXAGE" => {
                    filter.age_min = Duration::from_secs(args.at_least(1, "ERR maxage should be greater than 0")?)
                }
                "USER" => {
                    let name = args.word()?;
                    let exists = name == DEFAULT_USER
                        || str::from_utf8(name).is_ok_and(|name| self.node.users().contains_key(name));
                    // Other users must not learn which names exist.
                    if !exists && self.is_admin()? {
                        return Err(Reply::error(format!("ERR No such user '{}'", shown(name))));
                    }
                    filter.user = Some(name);
                }
                "SKIPME" if args.accept("YES") => filter.skipped = Some(self.client.id),
                "SKIPME" if args.accept("NO") => filter.skipped = None,
                _ => return Err(error::syntax()),
            }
        }
        Ok(filter)
    }

    fn unblock_client(&self, mut args: Arguments<'_>) -> Result<Reply, Reply> {
        let how = match args.peek() {
            [_] => Unblock::Timeout,
            [_, reason] if reason.eq_ignore_ascii_case(b"timeout") => Unblock::Timeout,
            [_, reason] if reason.eq_ignore_ascii_case(b"error") => Unblock::Error,
            [_, _] => return Err(Reply::error("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")),
            _ => return Err(error::wrong_number("client|unblock")),
        };
        let is_admin = self.is_admin()?;
        let user = self.details().user;
        let client = self.node.clients.get(args.integer()?.cast_unsigned());
        let client = client.filter(|client| is_admin || client.details.lock().user == user);
        Ok(client.is_some_and(|client| client.unblock(how)).into())
    }
}

pub(super) fn user_name(users: &UserTable, id: Option<UserId>) -> &str {
    users.iter().find(|(_, user)| Some(user.id) == id).map_or(DEFAULT_USER, |(name, _)| name)
}

fn kind(word: &[u8]) -> Result<String, Reply> {
    let kinds = ["NORMAL", "PUBSUB", "MASTER", "REPLICA", "SLAVE"];
    let kind = kinds.into_iter().find(|kind| word.eq_ignore_ascii_case(kind.as_bytes()));
    kind.map(str::to_owned).ok_or_else(|| Reply::error(format!("ERR Unknown client type '{}'", shown(word))))
}

pub(super) fn address_text(address: Option<SocketAddr>) -> String {
    address.map(|address| SocketAddr::new(address.ip().to_canonical(), address.port()).to_string()).unwrap_or_default()
}

/// Returns a client's line in `CLIENT LIST`. Libraries parse it strictly, so it includes `oll` and `omem` for Redis's
/// list of further reply buffers, which does not exist here.
fn describe(client: &Client, details: &Details, users: &UserTable) -> String {
    let Details { name, library, database, subscriptions: [channels, patterns, shards], queued, .. } = details;
    let BufferSizes { input, input_capacity, requests, transaction, output, output_capacity } = &client.buffers;
    let [input, input_capacity, requests, transaction, output, output_capacity] =
        [input, input_capacity, requests, transaction, output, output_capacity].map(|it| it.load(Ordering::Relaxed));
    let command = match client.last_command() {
        Some(spec) if catalog::subcommands(spec).iter().any(|(name, ..)| *name == details.subcommand) => {
            format!("{}|{}", spec.name, details.subcommand.to_ascii_lowercase())
        }
        spec => spec.map_or("NULL", |spec| spec.name).to_owned(),
    };
    let flags = [
        ('O', details.is_monitor),
        ('P', details.is_subscribed()),
        ('x', queued.is_some()),
        ('b', client.is_blocked()),
        ('r', details.is_stale),
    ];
    let flags: String = flags.into_iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| flag).collect();
    format!(
        "id={} addr={} laddr={} fd=-1 name={} age={} idle={} flags={} db={database} sub={channels} psub={patterns} \
         ssub={shards} multi={} qbuf={input} qbuf-free={} argv-mem={requests} multi-mem={transaction} \
         rbs={output_capacity} rbp={output_capacity} obl={output} oll=0 omem=0 tot-mem={} events=r cmd={command} \
         user={} redir=-1 resp={} lib-name={} lib-ver={}\n",
        client.id,
        address_text(details.address),
        address_text(details.local_address),
        String::from_utf8_lossy(name),
        client.age().as_secs(),
        client.idle_time().as_secs(),
        if flags.is_empty() { "N" } else { &flags },
        queued.map_or(-1, usize::cast_signed),
        input_capacity.saturating_sub(input),
        client.usage.bytes(),
        user_name(users, details.user),
        if details.protocol == Protocol::Two { 2 } else { 3 },
        String::from_utf8_lossy(&library.0),
        String::from_utf8_lossy(&library.1),
    )
}
