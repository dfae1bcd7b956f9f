//! Binds the client ports and serves a node on them.

use std::{fmt, io, net::SocketAddr, path::PathBuf, sync::Arc};

#[cfg(feature = "tls")]
use coracle::transport::tls::Tls;
use coracle::{BootstrapControl, Node};
use tokio::net::TcpListener;

use crate::{
    admin::{LocalNode, SetLogLevel, resources::ResourceMonitor},
    auth::AccessControl,
    dashboard::HttpPort,
    grpc::{self, ApiLimits},
    listener::{self, PortSecurity, ServingTask},
    redis::RedisPort,
};

/// One of the client ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// The gRPC API.
    Grpc,
    /// The Redis protocol.
    Redis,
    /// Metrics, health checks and the dashboard.
    Http,
}

impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Port::Grpc => "gRPC",
            Port::Redis => "Redis",
            Port::Http => "HTTP",
        })
    }
}

/// Error starting a server.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A port could not be bound.
    #[error("cannot listen for {port} clients on {address}: {source}")]
    Bind {
        /// The port.
        port: Port,
        /// The requested address.
        address: SocketAddr,
        /// The operating system's error.
        source: io::Error,
    },
    /// Another system call failed.
    #[error("cannot start the server: {0}")]
    Io(#[from] io::Error),
}

/// Configures a [`Server`].
pub struct Builder {
    grpc: SocketAddr,
    redis: Option<SocketAddr>,
    http: Option<SocketAddr>,
    security: PortSecurity,
    limits: ApiLimits,
    advertised: Option<String>,
    directory: Option<PathBuf>,
    set_log_level: Option<SetLogLevel>,
}

impl Builder {
    /// Serves Redis clients on `address`.
    pub fn redis(self, address: Option<SocketAddr>) -> Builder {
        Builder { redis: address, ..self }
    }

    /// Serves metrics and the dashboard on `address`.
    pub fn http(self, address: Option<SocketAddr>) -> Builder {
        Builder { http: address, ..self }
    }

    /// Requires TLS on all ports.
    #[cfg(feature = "tls")]
    pub fn tls(mut self, tls: Tls) -> Builder {
        self.security.tls = Some(tls);
        self
    }

    /// Trusts clients on other hosts while the cluster has no users.
    pub fn insecure(mut self, insecure: bool) -> Builder {
        self.security.trusts_network = insecure;
        self
    }

    /// Limits the connections per port.
    pub fn connections_max(mut self, connections_max: usize) -> Builder {
        self.limits.connections_max = connections_max;
        self
    }

    /// Sets the address that clients use to reach the gRPC port.
    pub fn advertise(self, advertised: Option<String>) -> Builder {
        Builder { advertised, ..self }
    }

    /// Sets the node's data directory.
    pub fn data_dir(self, directory: Option<PathBuf>) -> Builder {
        Builder { directory, ..self }
    }

    /// Handles requests to change the log level.
    pub fn on_log_level(self, set: impl Fn(&str) -> Result<(), String> + Send + Sync + 'static) -> Builder {
        Builder { set_log_level: Some(Arc::new(set)), ..self }
    }

    /// Binds the ports. They reject requests with `reason` until the node is ready.
    pub fn bind(self, reason: &'static str, control: BootstrapControl) -> Result<Listeners, Error> {
        let (listener, address) = bind(Port::Grpc, self.grpc)?;
        let (security, limits) = (self.security.clone(), self.limits);
        let redis = self.redis.map(|address| bind(Port::Redis, address)).transpose()?;
        let redis = redis.map(|listener| RedisPort::open(listener, &security, limits.connections_max));
        let http = self.http.map(|address| bind(Port::Http, address)).transpose()?;
        let http = http.map(|bound| HttpPort::open(bound, &security, limits.connections_max, self.advertised.clone()));
        let listener = listener.into_std()?;
        let later = TcpListener::from_std(listener.try_clone()?)?;
        let listener = TcpListener::from_std(listener)?;
        let not_ready = ServingTask::start(move |stop| async move {
            grpc::reject_requests(listener, &security, reason, control, limits, stop).await;
        });
        Ok(Listeners { builder: self, grpc: (later, address), not_ready, redis, http })
    }
}

fn bind(port: Port, address: SocketAddr) -> Result<(TcpListener, SocketAddr), Error> {
    let bound = listener::bind(address).and_then(|listener| listener.local_addr().map(|address| (listener, address)));
    bound.map_err(|source| Error::Bind { port, address, source })
}

/// Bound ports that wait for a node.
pub struct Listeners {
    builder: Builder,
    grpc: (TcpListener, SocketAddr),
    not_ready: ServingTask,
    redis: Option<RedisPort>,
    http: Option<HttpPort>,
}

impl Listeners {
    /// Returns the address of the gRPC port.
    pub fn grpc_address(&self) -> SocketAddr {
        self.grpc.1
    }

    /// Starts serving `node`.
    pub async fn serve(self, node: &Node) -> Result<Server, Error> {
        let Listeners { builder, grpc: (listener, _), not_ready, redis, mut http } = self;
        let Builder { security, limits, directory, set_log_level, .. } = builder;
        not_ready.stop().await;
        let access = AccessControl::new(node.kv(), directory.as_deref())?;
        let resources = ResourceMonitor::new(directory.as_deref());
        let local = LocalNode { node: node.clone(), resources, set_log_level };
        local.answer_members();
        http.iter_mut().for_each(|port| port.start(&local, &access));
        let redis = redis.map(|port| (port.address, port.start(node, &access)));
        let grpc = ServingTask::start(move |stop| async move {
            grpc::serve(listener, &security, access, Arc::new(local), limits, stop).await;
        });
        Ok(Server { grpc, redis, http })
    }
}

/// Serves a node to clients.
pub struct Server {
    grpc: ServingTask,
    redis: Option<(SocketAddr, ServingTask)>,
    http: Option<HttpPort>,
}

impl Server {
    /// Returns a builder for a server with a gRPC port.
    pub fn builder(grpc: SocketAddr) -> Builder {
        let (security, limits) = (PortSecurity::plaintext(false), ApiLimits::default());
        Builder {
            grpc,
            redis: None,
            http: None,
            security,
            limits,
            advertised: None,
            directory: None,
            set_log_level: None,
        }
    }

    /// Returns the address of the Redis port.
    pub fn redis_address(&self) -> Option<SocketAddr> {
        self.redis.as_ref().map(|(address, _)| *address)
    }

    /// Returns the address of the HTTP port.
    pub fn http_address(&self) -> Option<SocketAddr> {
        self.http.as_ref().map(|port| port.address)
    }

    /// Waits until the gRPC port fails, and returns the reason.
    pub async fn failed(&mut self) -> String {
        self.grpc.ended().await
    }

    /// Stops accepting connections and waits for requests in flight.
    pub async fn shutdown(self) {
        let redis = async {
            if let Some((_, redis)) = self.redis {
                redis.stop().await;
            }
        };
        tokio::join!(self.grpc.stop(), redis);
    }
}
