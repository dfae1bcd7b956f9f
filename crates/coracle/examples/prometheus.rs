//! Expose node and application metrics to Prometheus.
#![allow(clippy::print_stdout, reason = "the program prints its address")]

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use axum::{Router, extract::State, http::header::CONTENT_TYPE, response::IntoResponse, routing::get};
use coracle::{Metric, prelude::*};
use tokio::net::TcpListener;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    // In production, each process runs one node and serves that node's metrics.
    let addresses = ["/memory/61", "/memory/62", "/memory/63"];
    let start = |address| Node::builder().address(address).peers(addresses).storage("memory:").build();
    let (node, _second, _third) = tokio::try_join!(start(addresses[0]), start(addresses[1]), start(addresses[2]))?;

    let scrapes = Arc::new(AtomicU64::new(0));
    let app = Router::new().route("/metrics", get(metrics)).with_state((node, scrapes));
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    println!("Read the metrics: curl http://{}/metrics", listener.local_addr()?);
    axum::serve(listener, app).await?;
    Ok(())
}

/// Returns all metrics in the Prometheus text format.
async fn metrics(State((node, scrapes)): State<(Node, Arc<AtomicU64>)>) -> impl IntoResponse {
    let mut metrics = node.metrics();
    // Add an application metric.
    let count = (scrapes.fetch_add(1, Ordering::Relaxed) + 1) as f64;
    metrics.0.push(Metric::counter("shop_scrapes_total", "Metrics scrapes.", count));
    ([(CONTENT_TYPE, "text/plain; version=0.0.4")], metrics.to_string())
}
