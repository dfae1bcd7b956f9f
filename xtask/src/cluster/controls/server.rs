//! Serves the dashboard with its controls.

use std::{
    fs::{self, File},
    io::{self, Read, Write},
    mem,
    net::TcpListener,
    sync::mpsc::{Sender, channel},
    thread,
};

use anyhow::{Context, Result, anyhow, bail};
use tiny_http::{Method, Request};

use super::{Board, stream};
use crate::{
    cluster::operate::{Command, Event},
    process::root,
};

const HEAD_BYTES_MAX: usize = 16 << 10;
const SECRET_BYTES: usize = 16;

/// Folders with the files of the page: those of the nodes, and those of the controls.
const PAGES: [&str; 3] =
    ["crates/service/src/dashboard/page", "crates/service/src/dashboard/page/vendor", "xtask/src/cluster/page"];
/// Adds the controls to the page of the nodes.
const CONTROLS: &str =
    "<link rel=\"stylesheet\" href=\"control.css\">\n<script type=\"module\" src=\"control.js\"></script>\n</head>";

/// Headers of all responses. The page may load and contact nothing but this port, and other sites may not embed it.
pub(super) const HEADERS: &str = "connection: close\r\ncache-control: no-store\r\nreferrer-policy: no-referrer\r\n\
    x-content-type-options: nosniff\r\ncross-origin-resource-policy: same-origin\r\n\
    content-security-policy: default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'\r\n";

pub(super) const TEXT: &str = "text/plain; charset=utf-8";

#[derive(Clone)]
struct Server {
    board: Board,
    events: Sender<Event>,
    /// First part of all paths. Other users of this machine and web sites cannot guess it.
    secret: String,
}

/// Starts the server, and returns the dashboard URL.
pub(super) fn start(board: Board, events: Sender<Event>) -> Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0").context("could not open a port for the dashboard")?;
    let address = listener.local_addr()?;
    let http = tiny_http::Server::from_listener(listener, None).map_err(|error| anyhow!(error))?;
    let mut secret = [0; SECRET_BYTES];
    File::open("/dev/urandom")?.read_exact(&mut secret)?;
    let server = Server { board, events, secret: hex::encode(secret) };
    let url = format!("http://{address}/{}/", server.secret);
    thread::spawn(move || {
        for request in http.incoming_requests() {
            let server = server.clone();
            // An error means that the browser has closed the connection.
            thread::spawn(move || server.respond(request));
        }
    });
    Ok(url)
}

impl Server {
    fn respond(&self, request: Request) -> io::Result<()> {
        if request.body_length().is_some_and(|length| length > 0) {
            // No route takes a body. Dropping the request would make tiny_http allocate whatever length it declares.
            mem::forget(request);
            return Ok(());
        }
        let headers = request.headers().iter().map(|header| header.field.as_str().len() + header.value.len());
        let head_bytes = request.url().len() + headers.sum::<usize>();
        let method = request.method().clone();
        let target = request.url().to_owned();
        let (path, query) = target.split_once('?').unwrap_or((&target, ""));
        let path = path.strip_prefix('/').and_then(|path| path.strip_prefix(self.secret.as_str())?.strip_prefix('/'));
        let out = request.into_writer();
        match (method, path) {
            _ if head_bytes > HEAD_BYTES_MAX => send(out, "431 Request Header Fields Too Large", TEXT, b""),
            (Method::Get, Some("events")) => stream::serve(out, &self.board),
            (Method::Get, Some(path @ ("key" | "folder"))) => stream::forward_read(out, &self.board, path, query),
            (Method::Get, Some("control/state")) => send(out, "200 OK", "application/json", &self.board.json()?),
            (Method::Post, Some(path)) => match self.perform(path.trim_start_matches("control/")) {
                Ok(text) => send(out, "200 OK", TEXT, text.as_bytes()),
                Err(error) => send(out, "409 Conflict", TEXT, format!("{error:#}").as_bytes()),
            },
            (_, path) => match path.and_then(file) {
                Some((kind, content)) => send(out, "200 OK", kind, &content),
                None => send(out, "404 Not Found", TEXT, b"Page not found. Use the printed URL.\n"),
            },
        }
    }

    /// Performs an action: its name, and the numbers of nodes, for example `cut/1/2`.
    fn perform(&self, action: &str) -> Result<String> {
        if let Some(reason) = self.board.lock().busy {
            bail!("{reason}");
        }
        let mut parts = action.split('/');
        let name = parts.next().unwrap_or_default().to_owned();
        let nodes = parts.map(str::parse).collect::<Result<Vec<usize>, _>>().context("invalid node number")?;
        let (result, performed) = channel();
        let sent = self.events.send(Event::Command(Command { name, nodes, result }));
        sent.map_err(|_| anyhow!("the cluster is shutting down"))?;
        performed.recv().context("the cluster is shutting down")?
    }
}

/// Returns a file of the page, with its type.
fn file(name: &str) -> Option<(&'static str, Vec<u8>)> {
    let name = if name.is_empty() { "index.html" } else { name };
    let kind = match name.split_once('.')?.1 {
        "html" => "text/html; charset=utf-8",
        "css" => "text/css; charset=utf-8",
        "js" => "text/javascript; charset=utf-8",
        "svg" => "image/svg+xml",
        _ => return None,
    };
    // Other paths could lead out of the folders.
    if !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'.') {
        return None;
    }
    let content = PAGES.iter().find_map(|folder| fs::read(root().join(folder).join(name)).ok())?;
    if name != "index.html" {
        return Some((kind, content));
    }
    Some((kind, String::from_utf8_lossy(&content).replace("</head>", CONTROLS).into_bytes()))
}

/// Writes a response. `tiny_http::Response` cannot send `connection: close`, and idle keep-alive connections can
/// starve new ones of tiny_http's worker threads.
pub(super) fn send(mut out: impl Write, status: &str, kind: &str, content: &[u8]) -> io::Result<()> {
    let len = content.len();
    let head = format!("HTTP/1.1 {status}\r\ncontent-type: {kind}\r\ncontent-length: {len}\r\n{HEADERS}\r\n");
    // One write, because Nagle's algorithm would delay a second one.
    out.write_all(&[head.as_bytes(), content].concat())?;
    out.flush()
}

#[cfg(test)]
mod tests {
    use std::{
        io::{BufRead, BufReader},
        net::TcpStream,
        time::Duration,
    };

    use super::*;

    fn request(address: &str, request: &str) -> String {
        let mut stream = TcpStream::connect(address).unwrap();
        write!(stream, "{request} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n").unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response
    }

    #[test]
    fn page_needs_the_secret_and_includes_the_controls() {
        let (events, received) = channel();
        let page = start(Board::default(), events).unwrap();
        let (address, path) = page.trim_start_matches("http://").split_once('/').unwrap();
        let get = |path: &str| request(address, &format!("GET /{path}"));
        assert!(get(path).contains("src=\"control.js\""));
        assert!(get(&format!("{path}control.css")).starts_with("HTTP/1.1 200"));
        assert!(get(&format!("{path}control/state")).contains("\"nodes\":[]"));
        for other in ["", "control.js", "control/state", &format!("{path}../Cargo.toml")] {
            assert!(get(other).starts_with("HTTP/1.1 404"), "{other}");
        }
        assert!(request(address, "POST /control/kill/1").starts_with("HTTP/1.1 404"));
        assert!(received.try_recv().is_err(), "a request without the secret has an effect");
    }

    #[test]
    fn oversized_requests_have_no_effect() {
        let (events, received) = channel();
        let page = start(Board::default(), events).unwrap();
        let (address, path) = page.trim_start_matches("http://").split_once('/').unwrap();
        let kill = format!("POST /{path}control/kill/1");
        let mut stream = TcpStream::connect(address).unwrap();
        write!(stream, "{kill} HTTP/1.1\r\ncontent-length: {}\r\n\r\n", isize::MAX).unwrap();
        assert!(request(address, &format!("{kill}?{}", "x".repeat(HEAD_BYTES_MAX))).starts_with("HTTP/1.1 431"));
        assert!(received.try_recv().is_err());
    }

    #[test]
    fn event_stream_is_flushed() {
        let page = start(Board::default(), channel().0).unwrap();
        let (address, path) = page.trim_start_matches("http://").split_once('/').unwrap();
        let mut stream = TcpStream::connect(address).unwrap();
        // Without flushing, the keep-alive comments would take over a minute to fill tiny_http's buffer.
        stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        write!(stream, "GET /{path}events HTTP/1.1\r\nhost: {address}\r\n\r\n").unwrap();
        assert!(BufReader::new(stream).lines().any(|line| line.unwrap() == ":"));
    }

    #[test]
    fn button_sends_a_command() {
        let (events, received) = channel();
        let page = start(Board::default(), events).unwrap();
        let (address, path) = page.trim_start_matches("http://").split_once('/').unwrap();
        let cluster = thread::spawn(move || {
            let Ok(Event::Command(command)) = received.recv() else { panic!("expected a command") };
            assert_eq!((command.name.as_str(), command.nodes.as_slice()), ("cut", &[1, 2][..]));
            command.result.send(Ok("cut".to_owned())).unwrap();
        });
        assert!(request(address, &format!("POST /{path}control/cut/1/2")).ends_with("\r\n\r\ncut"));
        cluster.join().unwrap();
        let response = request(address, &format!("POST /{path}control/cut/x"));
        assert!(response.contains("409 Conflict") && response.contains("invalid node number"), "{response}");
    }
}
