//! One node of the seat reservation service, with its HTTP API.

use anyhow::bail;
use axum::{
    Router,
    extract::{DefaultBodyLimit, Path, State},
    http::StatusCode,
    routing::{get, post},
};
use coracle::prelude::*;
use seats::{Booking, Seats, SeatsClient};
use tokio::{net::TcpListener, signal::ctrl_c};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [http, directory, address, peers @ ..] = &args[..] else {
        bail!("usage: seats HTTP_ADDRESS DATA_DIRECTORY PEER_ADDRESS [ALL_PEER_ADDRESSES...]");
    };
    let listener = TcpListener::bind(http).await?;
    let node = Node::builder()
        .address(address)
        .peers(peers)
        .storage(format!("file:{directory}"))
        .state_machine(Typed::new(Seats::default()))
        .build()
        .await?;

    let observed = node.clone();
    let app = Router::new()
        .route("/seats/{seat}", get(show))
        .route("/seats/{seat}/hold", post(hold))
        .route("/seats/{seat}/confirm", post(confirm))
        .route("/role", get(move || async move { format!("{}\n", observed.status().role) }))
        .layer(DefaultBodyLimit::max(100))
        .with_state(SeatsClient::new(node.typed()?));
    eprintln!("listening on http://{}", listener.local_addr()?);
    tokio::select! {
        served = axum::serve(listener, app) => served?,
        interrupted = ctrl_c() => interrupted?,
        reason = node.stopped() => bail!("the node failed: {reason}"),
    }
    node.shutdown().await;
    Ok(())
}

type Client = State<SeatsClient<TypedHandle<Seats>>>;
type Response = Result<String, (StatusCode, String)>;

async fn show(State(seats): Client, Path(seat): Path<u8>) -> Response {
    Ok(match seats.booking(seat).await.map_err(unavailable)? {
        None => "free\n".to_owned(),
        Some(Booking { customer, is_sold: false, .. }) => format!("held by {customer}\n"),
        Some(Booking { customer, is_sold: true, .. }) => format!("sold to {customer}\n"),
    })
}

async fn hold(State(seats): Client, Path(seat): Path<u8>, customer: String) -> Response {
    respond(seats.hold(seat, customer).await)
}

async fn confirm(State(seats): Client, Path(seat): Path<u8>, customer: String) -> Response {
    respond(seats.confirm(seat, customer).await)
}

fn respond(outcome: Result<Result<(), String>, TypedError>) -> Response {
    match outcome.map_err(unavailable)? {
        Ok(()) => Ok("ok\n".to_owned()),
        Err(refusal) => Err((StatusCode::CONFLICT, format!("{refusal}\n"))),
    }
}

fn unavailable(error: TypedError) -> (StatusCode, String) {
    (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n"))
}
