//! A URL shortener on three replicas. Each runs a web server, and all share the same links and visit counts.
//!
//! A link is two keys that expire together: `link/CODE` holds the URL, and `visits/CODE` the visit count.
#![allow(clippy::print_stdout, reason = "the program prints its addresses")]

use std::time::Duration;

use axum::{
    Router,
    extract::{Path, State},
    http::{StatusCode, Uri},
    response::{Html, IntoResponse, Redirect, Response, Sse, sse},
    routing::{get, post},
};
use coracle::{
    Node,
    level::{Change, Condition, Error, Level, Prefix},
};
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use tokio::{net::TcpListener, task::JoinSet};

const PAGE: &str = r#"<!doctype html>
<html lang="en"><meta charset="utf-8"><title>Visits</title><h1>Visits</h1><ul></ul>
<script>
    const list = document.querySelector("ul"), source = new EventSource("/visits/live");
    source.onopen = () => list.replaceChildren();
    source.onmessage = ({ data }) => {
        const [key, visits] = data.split(" ");
        const row = document.getElementById(key) ?? list.appendChild(document.createElement("li"));
        row.id = key;
        row.textContent = key.replace("visits", "") + ": " + visits;
        if (!visits) row.remove();
    };
</script>"#;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    // In production, each machine runs one replica, with an address like "/ip4/10.0.0.1/tcp/9490/tls" and storage like
    // "file:./data".
    let addresses = ["/memory/41", "/memory/42", "/memory/43"];
    let start = |address| Node::builder().address(address).peers(addresses).storage("memory:").build();
    let (first, second, third) = tokio::try_join!(start(addresses[0]), start(addresses[1]), start(addresses[2]))?;

    let (mut servers, mut urls) = (JoinSet::new(), Vec::new());
    for replica in [first, second, third] {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        urls.push(format!("http://{}", listener.local_addr()?));
        servers.spawn(axum::serve(listener, app(replica.db())).into_future());
    }
    println!("Visits, live:              {}/", urls[0]);
    println!("Create a link for an hour: curl -d https://www.rust-lang.org {}/rust/3600", urls[1]);
    println!("Follow it:                 curl -i {}/rust", urls[2]);
    while let Some(ended) = servers.join_next().await {
        ended??;
    }
    Ok(())
}

fn app(db: Level) -> Router {
    let links = Router::new().route("/{code}", get(follow)).route("/{code}/{seconds}", post(create));
    links.route("/", get(Html(PAGE))).route("/visits/live", get(visits)).with_state(db)
}

/// Creates a link with a TTL. If several requests race for the same code, only one succeeds, even across replicas.
async fn create(
    State(db): State<Level>,
    Path((code, seconds)): Path<(String, u64)>,
    url: String,
) -> Result<(StatusCode, &'static str), (StatusCode, String)> {
    let is_web = url.parse::<Uri>().is_ok_and(|url| matches!(url.scheme_str(), Some("http" | "https")));
    if !is_web || !code.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
        return Ok((StatusCode::BAD_REQUEST, "expected a code of letters and digits, and a URL\n"));
    }
    let (link, lifetime) = (format!("link/{code}"), Duration::from_secs(seconds));
    let mut batch = db.batch();
    batch.put_with(&link, url, lifetime).put_with(format!("visits/{code}"), "0", lifetime);
    // For a single key that does not expire, `put_if_absent` does the same.
    let created = db.write_if([Condition::absent(link)], batch).await.map_err(failure)?;
    Ok(if created.is_some() { (StatusCode::CREATED, "created\n") } else { (StatusCode::CONFLICT, "taken\n") })
}

/// Counts a visit, and redirects to the URL.
async fn follow(State(db): State<Level>, Path(code): Path<String>) -> Result<Response, (StatusCode, String)> {
    let link = format!("link/{code}");
    let Some(url) = db.get(&link).await.map_err(failure)? else {
        return Ok((StatusCode::NOT_FOUND, "no such link\n").into_response());
    };
    let mut visit = db.batch();
    visit.increment(format!("visits/{code}"), 1);
    // The link and its counter may have just expired. The condition stops this visit from recreating the counter.
    db.write_if([Condition::exists(link)], visit).await.map_err(failure)?;
    Ok(Redirect::temporary(&String::from_utf8_lossy(&url)).into_response())
}

/// Streams the current visit counts, followed by every change made on any replica.
async fn visits(
    State(db): State<Level>,
) -> Result<Sse<impl Stream<Item = Result<sse::Event, Error>>>, (StatusCode, String)> {
    let event = |key: &[u8], visits: &[u8]| {
        sse::Event::default().data(format!("{} {}", key.escape_ascii(), visits.escape_ascii()))
    };
    let snapshot = db.snapshot().await.map_err(failure)?;
    let present = snapshot.prefix("visits/").map_ok(move |(key, visits)| event(&key, &visits));
    // The watch starts at the snapshot's revision, so no visit is missed.
    let watch = db.watch_after(Prefix("visits/"), snapshot.revision()).await.map_err(failure)?;
    let later = watch.map_ok(move |entry| {
        stream::iter(entry.changes).map(move |change| match change {
            Change::Put { key, value } => Ok::<_, Error>(event(&key, &value.value)),
            expired => Ok(event(expired.key(), b"")),
        })
    });
    Ok(Sse::new(present.chain(later.try_flatten())).keep_alive(sse::KeepAlive::default()))
}

/// Converts a store error into an HTTP response.
fn failure(error: Error) -> (StatusCode, String) {
    let is_invalid = matches!(error, Error::LimitExceeded { .. });
    (if is_invalid { StatusCode::BAD_REQUEST } else { StatusCode::SERVICE_UNAVAILABLE }, format!("{error}\n"))
}
