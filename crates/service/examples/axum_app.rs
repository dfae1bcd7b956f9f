//! An axum application that embeds a node, and serves it to the `coracle` CLI, Redis clients and browsers.
//!
//! ```text
//! cargo run -p coracle-service --example axum_app -- [STORAGE WEB PEER GRPC REDIS HTTP]
//!
//! curl -X POST 127.0.0.1:3000/visits/home
//! coracle get visits/home
//! redis-cli get visits/home
//! ```
//!
//! The dashboard is at <http://127.0.0.1:9790>. Trailing arguments default to [`DEFAULTS`].
#![allow(clippy::print_stdout, reason = "the program prints its addresses")]

use axum::{
    Router,
    extract::{Path, State},
    http::StatusCode,
    routing::post,
};
use coracle::{Node, level::Level};
use coracle_service::{Port, Server};
use tokio::{net::TcpListener, signal};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const DEFAULTS: [&str; 6] = [
    "file:./axum-data",
    "127.0.0.1:3000",
    "/ip4/127.0.0.1/tcp/9490",
    "127.0.0.1:9590",
    "127.0.0.1:6379",
    "127.0.0.1:9790",
];

pub(crate) struct App {
    node: Node,
    pub(crate) server: Server,
    pub(crate) web: TcpListener,
}

impl App {
    pub(crate) async fn start([storage, web, peer, grpc, redis, http]: [&str; 6]) -> Result<App> {
        // Bind first, so that the node can tell its cluster where clients reach it, even with port 0.
        let listeners = Server::builder().grpc(grpc).redis(redis).http(http).bind().await?;
        let node = listeners.configure(Node::builder().address(peer).storage(storage)).build().await?;
        let server = listeners.serve(&node).await?;
        Ok(App { node, server, web: TcpListener::bind(web).await? })
    }

    pub(crate) async fn run(self, stop: impl Future<Output = ()> + Send + 'static) -> Result<()> {
        let routes = Router::new().route("/visits/{page}", post(visit)).with_state(self.node.db());
        axum::serve(self.web, routes).with_graceful_shutdown(stop).await?;
        // Drain the clients before stopping the node that answers them.
        self.server.shutdown().await;
        self.node.shutdown().await;
        Ok(())
    }
}

/// Counts a visit. The application calls its node directly, without going through a port.
async fn visit(State(db): State<Level>, Path(page): Path<String>) -> (StatusCode, String) {
    match db.increment(format!("visits/{page}"), 1).await {
        Ok(visits) => (StatusCode::OK, format!("{visits}\n")),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")),
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let app = App::start(std::array::from_fn(|at| args.get(at).map_or(DEFAULTS[at], String::as_str))).await?;
    println!("web {}", app.web.local_addr()?);
    for port in [Port::Grpc, Port::Redis, Port::Http] {
        if let Some(address) = app.server.address(port) {
            println!("{port} {address}");
        }
    }
    app.run(async { drop(signal::ctrl_c().await) }).await
}
