//! Binds the client ports and serves a node on them.

#[cfg(test)]
mod call_tests;
#[cfg(test)]
mod group_tests;
mod grpc_port;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod typed_tests;
#[cfg(test)]
mod verdict_tests;
#[cfg(test)]
mod worker_tests;

use std::{
    collections::BTreeMap,
    fmt,
    future::pending,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

#[cfg(feature = "tls")]
use coracle::transport::tls::Tls;
use coracle::{BootstrapControl, Node, internal::OtherGroups, typed::Protocol};
use coracle_listener::Budget;
#[cfg(feature = "redis")]
use coracle_redis::internal::probes;
use futures_util::future::{BoxFuture, join_all, select_all};
use tokio::task::JoinSet;

use self::grpc_port::GrpcPort;
#[cfg(feature = "redis")]
use crate::redis::{self, RedisPort, RedisSettings};
use crate::{
    Error, Port,
    admin::{LocalNode, NodeSettings, SetLogLevel, name},
    auth::{self, AccessControl, SigningKey},
    dashboard::HttpPort,
    listener::{PortSecurity, ServingTask, open_files},
    typed::{ServedMachine, TypedAccess, TypedChecks},
};

/// Configures a [`Server`]. Created by [`Server::builder`].
///
/// Every port is disabled until it is given an address, such as `"127.0.0.1:9590"` or a [`SocketAddr`]. Port 0 picks a
/// free port, which [`Server::address`] returns.
#[must_use = "call serve() or bind() to open the ports"]
pub struct Builder {
    name: String,
    ports: BTreeMap<Port, String>,
    security: PortSecurity,
    connections_max: Option<usize>,
    advertised: Option<String>,
    #[cfg(feature = "redis")]
    redis: RedisSettings,
    serves_etcd: bool,
    not_ready_message: String,
    set_log_level: Option<SetLogLevel>,
    typed: Option<Arc<dyn TypedChecks>>,
}

impl Builder {
    /// Names the node for the CLI, the dashboard and the metrics. Defaults to the host name.
    ///
    /// A name has 1 to 253 ASCII letters, digits, `.`, `_` or `-`, and does not start with `-`.
    pub fn name(self, name: impl Into<String>) -> Builder {
        Builder { name: name.into(), ..self }
    }

    /// Serves the gRPC API on `address`, for the `coracle` CLI, `coracle-client` and other gRPC clients.
    pub fn grpc(self, address: impl ToString) -> Builder {
        self.port(Port::Grpc, &address)
    }

    /// Lets other processes call the node's typed state machine `M` on the gRPC port, with a
    /// [`RemoteHandle`](coracle::typed::RemoteHandle). The state machine needs a
    /// [name](coracle::Builder::state_machine_name).
    ///
    /// If the cluster has users, only admins may call it; see [`typed_with`](Self::typed_with). Without users, clients
    /// on other hosts need a certificate from the cluster's CA, even with [`insecure`](Self::insecure). A command that
    /// panics in `apply` stops every replica, so admit only clients that you trust.
    pub fn typed<M: Protocol>(self) -> Builder {
        self.typed_with(TypedAccess::<M>::default())
    }

    /// Like [`typed`](Self::typed), but also admits other users' requests if `access` allows them. Users need the
    /// [key-value store](coracle::Builder::key_value_store).
    pub fn typed_with<M: Protocol>(self, access: TypedAccess<M>) -> Builder {
        Builder { typed: Some(Arc::new(access)), ..self }
    }

    /// Also serves etcd's v3 API on the gRPC port, and enables the cluster's [history](coracle::level::history).
    /// Disabled by default.
    #[cfg(feature = "etcd")]
    pub fn etcd(self, is_enabled: bool) -> Builder {
        Builder { serves_etcd: is_enabled, ..self }
    }

    /// Serves the Redis protocol on `address`.
    #[cfg(feature = "redis")]
    pub fn redis(self, address: impl ToString) -> Builder {
        self.port(Port::Redis, &address)
    }

    /// Sets the kind of server that the Redis port presents. Use the same mode on all nodes.
    ///
    /// The default is `Standalone` with a [Sentinel port](Self::redis_sentinel), and `Combined` without one.
    #[cfg(feature = "redis")]
    pub fn redis_mode(mut self, mode: crate::RedisMode) -> Builder {
        self.redis.mode = Some(mode);
        self
    }

    /// Serves Redis Sentinel clients on `address`. This needs a [Redis port](Self::redis), which then reports the
    /// replica role unless this node is the master, but still accepts writes.
    #[cfg(feature = "redis")]
    pub fn redis_sentinel(self, address: impl ToString) -> Builder {
        self.port(Port::Sentinel, &address)
    }

    /// Serves Prometheus metrics, health checks and the dashboard on `address`.
    pub fn http(self, address: impl ToString) -> Builder {
        self.port(Port::Http, &address)
    }

    fn port(mut self, port: Port, address: &dyn ToString) -> Builder {
        self.ports.insert(port, address.to_string());
        self
    }

    /// Requires TLS on every port. Only health checks are still answered in plaintext.
    ///
    /// Every client, even a local one, then needs a user's credentials or, until the cluster has users, a certificate
    /// signed by the same CA. Peer connections are configured separately, on the node's builder.
    #[cfg(feature = "tls")]
    pub fn tls(mut self, tls: Tls) -> Builder {
        self.security.tls = Some(tls);
        self
    }

    /// Requires a certificate signed by the CA from every client, like `coracle serve --client-cert-auth`. Disabled by
    /// default, and needs TLS.
    ///
    /// This includes clients with a password or token. Health checks and `coracle user recover` need no certificate.
    pub fn client_cert_auth(mut self, is_required: bool) -> Builder {
        self.security.requires_certificate = is_required;
        self
    }

    /// Allows plaintext on non-loopback addresses, like `coracle serve --insecure`. Disabled by default, and has no
    /// effect with TLS.
    ///
    /// Until the cluster has users, **anyone who reaches such a port has full access**. The dashboard, however, shows
    /// keys on a non-loopback address only if the gRPC port listens there too.
    pub fn insecure(mut self, insecure: bool) -> Builder {
        self.security.allows_plaintext = insecure;
        self
    }

    /// Sets the `host:port` at which clients reach the gRPC port, if that is not its listen address: behind NAT, or
    /// when listening on `0.0.0.0`.
    ///
    /// [`Listeners::configure`] passes it to the node, and the dashboard accepts its host name.
    pub fn advertise(self, address: impl ToString) -> Builder {
        Builder { advertised: Some(address.to_string()), ..self }
    }

    /// Sets the address that Sentinel and Cluster clients are given for this node's Redis port.
    ///
    /// The default is the listen address. For `0.0.0.0`, it is the host from the node's client or peer address.
    #[cfg(feature = "redis")]
    pub fn advertise_redis(mut self, host: impl Into<String>, port: u16) -> Builder {
        self.redis.advertised = Some((host.into(), port));
        self
    }

    /// Sets the address that Sentinel clients are given for this node's Sentinel port.
    ///
    /// The default combines the host from [`advertise_redis`](Self::advertise_redis), if set, with the listen port.
    #[cfg(feature = "redis")]
    pub fn advertise_redis_sentinel(mut self, host: impl Into<String>, port: u16) -> Builder {
        self.redis.advertised_sentinel = Some((host.into(), port));
        self
    }

    /// Sets the master name that Sentinel clients ask for. Defaults to `mymaster`.
    #[cfg(feature = "redis")]
    pub fn redis_master_name(mut self, name: impl Into<String>) -> Builder {
        self.redis.master_name = Some(name.into());
        self
    }

    /// Enables or disables Lua scripts and functions on the Redis port. They are enabled by default.
    #[cfg(feature = "redis")]
    pub fn redis_scripting(mut self, is_enabled: bool) -> Builder {
        self.redis.disables_scripting = !is_enabled;
        self
    }

    /// Limits the connections per port. At the limit, a new client replaces an idle connection or is rejected.
    ///
    /// By default, the ports share the file descriptors that the node does not need, up to 4,096 connections each.
    /// Lower it if your application needs many descriptors itself. The HTTP port never takes more than 256.
    pub fn connections_max(self, connections_max: usize) -> Builder {
        Builder { connections_max: Some(connections_max), ..self }
    }

    /// Limits the memory for all clients' requests, replies and watches, like `coracle serve --client-memory`.
    ///
    /// The default is a quarter of the machine's or container's memory, and at most 2 GiB.
    pub fn client_memory(mut self, bytes: u64) -> Builder {
        self.security.budget = Budget::new(usize::try_from(bytes).unwrap_or(usize::MAX));
        self
    }

    /// Sets what gRPC clients are told between [`bind`](Self::bind) and [`Listeners::serve`]. Defaults to "this node is
    /// starting".
    pub fn not_ready_message(self, message: impl Into<String>) -> Builder {
        Builder { not_ready_message: message.into(), ..self }
    }

    /// Handles `coracle log-level`, which is refused by default.
    ///
    /// `set` receives a filter such as `info,coracle_node=debug`, and returns an error message if it is invalid.
    pub fn on_log_level(self, set: impl Fn(&str) -> Result<(), String> + Send + Sync + 'static) -> Builder {
        Builder { set_log_level: Some(Arc::new(set)), ..self }
    }

    /// Binds the ports and serves a running node. Shorthand for [`bind`](Self::bind) and [`Listeners::serve`].
    ///
    /// Build the node with [`client_address`](coracle::Builder::client_address) set to the gRPC address, so that
    /// clients of other members can find it.
    ///
    /// # Errors
    /// Same as [`bind`](Self::bind).
    pub async fn serve(self, node: &Node) -> Result<Server, Error> {
        self.bind().await?.serve(node).await
    }

    /// Binds the ports before the node has started.
    ///
    /// # Errors
    /// Fails if no port is configured, the name is invalid, an address is invalid or in use, a port would accept
    /// plaintext from other hosts without [`insecure`](Self::insecure), client certificates are required without
    /// TLS, or there is a Sentinel port but no Redis port.
    pub async fn bind(self) -> Result<Listeners, Error> {
        if !name::is_valid(&self.name) {
            return Err(Error::InvalidName(self.name));
        }
        if self.security.requires_certificate && !self.security.has_tls() {
            return Err(Error::CertificatesWithoutTls);
        }
        let mut addresses = BTreeMap::new();
        let mut listeners = BTreeMap::new();
        for (port, address) in self.checked_addresses()? {
            let failed = |source| Error::Bind { port, address, source };
            let listener = coracle_listener::bind(address).map_err(failed)?;
            addresses.insert(port, listener.local_addr().map_err(failed)?);
            listeners.insert(port, listener);
        }
        let connections_max = self.connections_max.unwrap_or(open_files::default_connections_max(listeners.len()));
        let security = &self.security;
        let control = BootstrapControl::default();
        let ip = |port| addresses.get(&port).map(SocketAddr::ip);
        let hides_keys = !security.has_tls() && ip(Port::Http).is_some_and(|http| is_more_open(http, ip(Port::Grpc)));
        let mut take = |port| listeners.remove(&port);
        let grpc = take(Port::Grpc).map(|listener| GrpcPort::open(listener, &self, connections_max, &control));
        Ok(Listeners {
            grpc: grpc.transpose()?,
            #[cfg(feature = "redis")]
            redis: take(Port::Redis).map(|redis| {
                RedisPort::open(redis, take(Port::Sentinel), security, self.redis.clone(), connections_max)
            }),
            #[cfg(feature = "redis")]
            redis_settings: self.redis.clone(),
            http: take(Port::Http)
                .map(|listener| HttpPort::open(listener, security, hides_keys, connections_max, &control)),
            addresses,
            control,
            advertised: self.advertised,
            typed: self.typed,
            settings: NodeSettings {
                name: self.name,
                set_log_level: self.set_log_level,
                budget: self.security.budget.clone(),
                #[cfg(feature = "tls")]
                tls: self.security.tls.clone(),
                ..NodeSettings::default()
            },
        })
    }

    fn checked_addresses(&self) -> Result<Vec<(Port, SocketAddr)>, Error> {
        if self.ports.is_empty() {
            return Err(Error::NoPorts);
        }
        if self.ports.contains_key(&Port::Sentinel) && !self.ports.contains_key(&Port::Redis) {
            return Err(Error::SentinelWithoutRedis);
        }
        let check = |(&port, text): (&Port, &String)| match text.parse() {
            Ok(address) if self.security.allows(address) => Ok((port, address)),
            Ok(address) => Err(Error::Plaintext { port, address }),
            Err(_) => Err(Error::InvalidAddress { port, address: text.clone() }),
        };
        self.ports.iter().map(check).collect()
    }
}

/// Returns whether other machines may reach the HTTP port at an address on which the gRPC port does not listen.
fn is_more_open(http: IpAddr, grpc: Option<IpAddr>) -> bool {
    // The IPv6 wildcard address also accepts IPv4.
    let covers = |grpc: IpAddr| grpc == http || grpc.is_unspecified() && (grpc.is_ipv6() || http.is_ipv4());
    !http.is_loopback() && !grpc.is_some_and(covers)
}

/// Bound ports that are waiting for their node. Created by [`Builder::bind`].
///
/// Building a node can take a long time, because a new cluster waits for all of its peers. Meanwhile, the ports answer
/// liveness probes and `coracle bootstrap`, and tell other clients to retry.
#[must_use = "dropping the listeners closes the ports"]
pub struct Listeners {
    addresses: BTreeMap<Port, SocketAddr>,
    grpc: Option<GrpcPort>,
    #[cfg(feature = "redis")]
    redis: Option<RedisPort>,
    #[cfg(feature = "redis")]
    redis_settings: RedisSettings,
    http: Option<HttpPort>,
    control: BootstrapControl,
    advertised: Option<String>,
    settings: NodeSettings,
    typed: Option<Arc<dyn TypedChecks>>,
}

impl Listeners {
    /// Returns the address that `port` is bound to, or `None` if it is disabled.
    pub fn address(&self, port: Port) -> Option<SocketAddr> {
        self.addresses.get(&port).copied()
    }

    /// Sets a node's [client address](coracle::Builder::client_address) to the gRPC port, and lets `coracle bootstrap`
    /// inspect its bootstrap.
    ///
    /// This overrides a client address that was set earlier. If clients cannot use the listen address, as with
    /// `0.0.0.0`, call [`Builder::advertise`].
    ///
    /// If the node turns out to be a restarting member, gRPC connections wait until it has caught up with a leader, so
    /// that their requests do not fail. They wait at most 15 s, or 3 s if there is no leader.
    pub fn configure(&self, node: coracle::Builder) -> coracle::Builder {
        self.grpc.iter().for_each(GrpcPort::hold);
        let node = node.bootstrap_control(self.control.clone());
        let Some(bound) = self.address(Port::Grpc) else { return node };
        match self.advertised.clone().or_else(|| (!bound.ip().is_unspecified()).then(|| bound.to_string())) {
            Some(address) => node.client_address(address),
            None => node,
        }
    }

    /// Returns the bootstrap control that [`configure`](Self::configure) gives to the node.
    pub fn bootstrap_control(&self) -> &BootstrapControl {
        &self.control
    }

    /// Starts serving `node` on the current tokio runtime.
    ///
    /// This replaces any handler set with `Node::answer_members`: servers use it to forward admin requests to the
    /// leader. For the same reason, a node should have only one server at a time.
    ///
    /// # Errors
    /// Fails if the node's state machine does not suit [`Builder::typed`], or the system's random number generator
    /// fails.
    pub async fn serve(self, node: &Node) -> Result<Server, Error> {
        self.start_boxed(node).await
    }

    /// An `async fn` is compiled in each crate that awaits it, along with every task that it spawns. Boxing it here
    /// keeps the servers out of the application's build.
    fn start_boxed(self, node: &Node) -> BoxFuture<'_, Result<Server, Error>> {
        Box::pin(self.start(node))
    }

    async fn start(self, node: &Node) -> Result<Server, Error> {
        let typed = self.typed.map(|checks| ServedMachine::new(checks, node)).transpose()?;
        let mut ports = Vec::new();
        let mut feed = JoinSet::new();
        let access = AccessControl::new(node.kv(), node.data_dir())?.follow(node, &mut feed).await;
        let completeness = access.completeness.clone();
        let key = SigningKey::generate()?;
        let serves_etcd = self.grpc.as_ref().is_some_and(|port| port.limits.serves_etcd);
        let settings = NodeSettings { completeness, token_key: key.public().to_vec(), serves_etcd, ..self.settings };
        let local = LocalNode::start(node.clone(), settings);
        feed.spawn(access.audit.clone().follow_members(node.observe(coracle::Detail::Changes)));
        local.start_monitor(&mut feed);
        // gRPC starts first, because the HTTP port reports the node as ready.
        if let Some(port) = self.grpc {
            let is_unlisted = node.status().members.iter().any(|it| it.is_self && it.client_address.is_empty());
            if is_unlisted && node.client_address().is_none() {
                tracing::warn!(
                    "this node has no client address, so clients cannot discover it; set one, or list it in their endpoints"
                );
            }
            if port.limits.serves_etcd {
                feed.spawn(auth::ticket::delete_secret(Arc::clone(&local)));
            }
            OtherGroups::of(node.group()).iter().for_each(OtherGroups::mark_own_as_served);
            ports.push((Port::Grpc, port.start(Arc::clone(&local), access.clone(), key, typed.clone()).await));
        }
        if let Some(port) = self.http {
            ports.push((Port::Http, port.start(&local, &access, self.advertised.as_deref(), typed, &mut feed)));
        }
        #[cfg(feature = "redis")]
        if let Some(port) = self.redis {
            ports.push((Port::Redis, port.start(&local, &access)));
        } else if !probes::ROWS_RETIRED_ON_ANSWER.is_on() && !probes::STAGED_ROWS_HIDDEN.is_on() {
            feed.spawn(redis::serve_peers(&local, &self.redis_settings));
        }
        Ok(Server { addresses: self.addresses, ports, feed, _local: local })
    }
}

/// Serves a node to clients, as `coracle serve` does.
///
/// The server keeps its node running. Dropping it closes all connections at once; [`shutdown`](Self::shutdown) drains
/// them first.
#[must_use = "dropping the server closes its ports"]
pub struct Server {
    addresses: BTreeMap<Port, SocketAddr>,
    ports: Vec<(Port, ServingTask)>,
    /// Tasks that update the dashboard and the audit log, and serve other members.
    feed: JoinSet<()>,
    /// Answers other members for as long as it exists.
    _local: Arc<LocalNode>,
}

impl Server {
    /// Returns a builder with all ports disabled.
    pub fn builder() -> Builder {
        let client_memory = coracle::machine_memory().map_or(u64::MAX, |bytes| bytes / 4);
        let builder = Builder {
            name: name::of_host(),
            ports: BTreeMap::new(),
            security: PortSecurity::plaintext(false),
            connections_max: None,
            advertised: None,
            #[cfg(feature = "redis")]
            redis: RedisSettings::default(),
            serves_etcd: false,
            not_ready_message: "this node is starting".to_owned(),
            set_log_level: None,
            typed: None,
        };
        builder.client_memory(client_memory.min(Budget::BYTES_DEFAULT as u64))
    }

    /// Returns the address that `port` is bound to, or `None` if it is disabled.
    pub fn address(&self, port: Port) -> Option<SocketAddr> {
        self.addresses.get(&port).copied()
    }

    /// Waits until a port stops unexpectedly, which only a panic can cause. Cancel safe.
    ///
    /// The server outlives a node that has stopped, and reports it in its health checks. Use `Node::stopped` to wait
    /// for that.
    pub async fn failed(&mut self) -> Error {
        if self.ports.is_empty() {
            return pending().await;
        }
        let failures = self.ports.iter_mut().map(|(port, task)| {
            Box::pin(async move { Error::Stopped { port: *port, reason: task.failed().await.to_string() } })
        });
        select_all(failures).await.0
    }

    /// Closes the gRPC, Redis and Sentinel ports. Requests in flight get two seconds to finish, or twenty for Redis.
    ///
    /// The HTTP port stays open, so that health checks and metrics keep working while you shut down the node.
    pub async fn drain(&mut self) {
        let drained = self.ports.extract_if(.., |(port, _)| *port != Port::Http);
        join_all(drained.map(|(_, task)| task.stop()).collect::<Vec<_>>()).await;
    }

    /// Closes all ports, and lets requests in flight finish as [`drain`](Self::drain) does.
    ///
    /// The node keeps running; shut it down afterwards.
    pub async fn shutdown(mut self) {
        join_all(self.ports.into_iter().map(|(_, task)| task.stop())).await;
        self.feed.shutdown().await;
    }
}

impl fmt::Debug for Builder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Builder").field("ports", &self.ports).finish_non_exhaustive()
    }
}

impl fmt::Debug for Listeners {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Listeners").field("addresses", &self.addresses).finish_non_exhaustive()
    }
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Server").field("addresses", &self.addresses).finish_non_exhaustive()
    }
}
