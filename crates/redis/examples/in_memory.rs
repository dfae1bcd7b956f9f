//! Serves an in-memory store to Redis clients: `cargo run --example in_memory -- 127.0.0.1:6379`.

use std::{env, future::pending, io, sync::Arc};

use coracle_level::MemoryKv;
use coracle_redis::{Options, serve};
use tokio::net::TcpListener;

#[tokio::main(flavor = "current_thread")]
async fn main() -> io::Result<()> {
    let address = env::args().nth(1).unwrap_or_else(|| "127.0.0.1:0".to_owned());
    let listener = TcpListener::bind(address).await?;
    eprintln!("listening on {}", listener.local_addr()?);
    serve(listener, Arc::new(MemoryKv::new()), Options::default(), pending()).await;
    Ok(())
}
