//! A custom transport: peers connect through the application's own HTTP port, and authenticate with a shared token.
//!
//! Start three processes, each with its own address first:
//! `PEER_TOKEN=secret cargo run -p coracle --example axum_peers 127.0.0.1:8001 127.0.0.1:8002 127.0.0.1:8003`
//!
//! Then run `curl -X POST 127.0.0.1:8002/visits`. Outside a private network, use HTTPS, so that the token stays secret.

use std::{env, error::Error, io, sync::Arc};

use axum::{
    Router,
    body::Body,
    extract::Request,
    http::StatusCode,
    routing::{get, post},
};
use coracle::{StreamTransport, prelude::*};
use hyper::upgrade::{self, Upgraded};
use hyper_util::rt::TokioIo;
use subtle::ConstantTimeEq;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::SetOnce,
};

/// Opens a byte stream to a peer by upgrading an HTTP request.
async fn connect(peer: String, token: String) -> io::Result<TokioIo<Upgraded>> {
    let socket = TcpStream::connect(&peer).await?;
    socket.set_nodelay(true)?;
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(socket)).await.map_err(io::Error::other)?;
    tokio::spawn(connection.with_upgrades());
    let request = Request::get("/raft").header("host", peer).header("authorization", token);
    let request = request.header("connection", "upgrade").header("upgrade", "coracle").body(Body::empty());
    let response = sender.send_request(request.map_err(io::Error::other)?).await.map_err(io::Error::other)?;
    let status = response.status();
    upgrade::on(response).await.map(TokioIo::new).map_err(|_| io::Error::other(format!("the peer answered {status}")))
}

/// Hands an authenticated peer's connection to the transport.
async fn accept(request: Request, token: String, transport: Arc<StreamTransport>) -> impl axum::response::IntoResponse {
    let given = request.headers().get("authorization").map_or(&[][..], |value| value.as_bytes());
    if !bool::from(given.ct_eq(token.as_bytes())) {
        return Err(StatusCode::UNAUTHORIZED);
    }
    tokio::spawn(
        async move { upgrade::on(request).await.map(|stream| transport.accept(TokioIo::new(stream), "HTTP")) },
    );
    Ok((StatusCode::SWITCHING_PROTOCOLS, [("connection", "upgrade"), ("upgrade", "coracle")]))
}

async fn count_visit(node: Arc<SetOnce<Node>>) -> Result<String, StatusCode> {
    let visits = node.wait().await.db().increment("visits", 1).await;
    visits.map(|visits| visits.to_string()).map_err(|_| StatusCode::SERVICE_UNAVAILABLE)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error + Send + Sync>> {
    let addresses: Vec<String> = env::args().skip(1).collect();
    let own = addresses.first().ok_or("usage: axum_peers OWN_ADDRESS OTHER_ADDRESS…")?;
    let secret = env::var("PEER_TOKEN").ok().filter(|secret| !secret.is_empty()).ok_or("PEER_TOKEN is not set")?;
    let token = format!("Bearer {secret}");
    let transport = Arc::new(StreamTransport::new({
        let token = token.clone();
        move |peer| connect(peer, token.clone())
    }));
    let builder = Node::builder()
        .address(format!("custom:{own}"))
        .peers(addresses.iter().map(|address| format!("custom:{address}")))
        .custom_transport(transport.clone())
        .storage("memory:")
        .replace_wiped(true);

    // The server starts first, because the node waits for its peers.
    let node = Arc::new(SetOnce::new());
    let started = node.clone();
    let app = Router::new()
        .route("/raft", get(move |request| accept(request, token, transport)))
        .route("/visits", post(move || count_visit(node)));
    let listener =
        axum::serve::ListenerExt::tap_io(TcpListener::bind(own).await?, |socket| drop(socket.set_nodelay(true)));
    let server = tokio::spawn(axum::serve(listener, app).into_future());
    started.set(builder.build().await?)?;
    Ok(server.await??)
}
