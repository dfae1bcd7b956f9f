//! Serves the page with the controls. Each request has a connection of its own.

use std::{
    fs::{self, File},
    io::{self, BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    sync::mpsc::{Sender, channel},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, anyhow, bail};

use super::{Board, stream};
use crate::{
    cluster::operate::{Command, Event},
    process::root,
};

const HEAD_BYTES_MAX: u64 = 16 << 10;
const READ_TIMEOUT: Duration = Duration::from_secs(10);
const SECRET_BYTES: usize = 16;

/// Folders with the files of the page: those of the nodes, and those of the controls.
const PAGES: [&str; 2] = ["crates/service/src/dashboard/page", "xtask/src/cluster/page"];
/// Adds the controls to the page of the nodes.
const CONTROLS: &str =
    "<link rel=\"stylesheet\" href=\"control.css\">\n<script type=\"module\" src=\"control.js\"></script>\n</head>";

/// Headers of all responses. The page may load and contact nothing but this port, and other sites may not embed it.
pub(super) const HEADERS: &str = "connection: close\r\ncache-control: no-store\r\nreferrer-policy: no-referrer\r\n\
    x-content-type-options: nosniff\r\ncross-origin-resource-policy: same-origin\r\n\
    content-security-policy: default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'\r\n";

const TEXT: &str = "text/plain; charset=utf-8";

#[derive(Clone)]
struct Server {
    board: Board,
    events: Sender<Event>,
    /// First part of all paths. Other users of this machine and web sites cannot guess it.
    secret: String,
}

/// Starts the server, and returns the address of the page.
pub(super) fn start(board: Board, events: Sender<Event>) -> Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0").context("could not open a port for the dashboard")?;
    let mut secret = [0; SECRET_BYTES];
    File::open("/dev/urandom")?.read_exact(&mut secret)?;
    let secret: String = secret.iter().map(|byte| format!("{byte:02x}")).collect();
    let address = format!("http://{}/{secret}/", listener.local_addr()?);
    let server = Server { board, events, secret };
    thread::spawn(move || {
        while let Ok((stream, _)) = listener.accept() {
            let server = server.clone();
            // An error means that the browser has closed the connection.
            thread::spawn(move || server.respond(stream));
        }
    });
    Ok(address)
}

impl Server {
    fn respond(&self, stream: TcpStream) -> io::Result<()> {
        let request = read_request(&stream)?;
        let mut words = request.split(' ');
        let (method, target) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let path = path.strip_prefix('/').and_then(|path| path.strip_prefix(self.secret.as_str())?.strip_prefix('/'));
        match (method, path) {
            ("GET", Some("events")) => stream::serve(stream, &self.board, query),
            ("GET", Some("key")) => stream::forward_key(&stream, &self.board, query),
            ("GET", Some("control/state")) => send(&stream, "200 OK", "application/json", &self.board.json()?),
            ("POST", Some(path)) => match self.perform(path.trim_start_matches("control/")) {
                Ok(text) => send(&stream, "200 OK", TEXT, text.as_bytes()),
                Err(error) => send(&stream, "409 Conflict", TEXT, format!("{error:#}").as_bytes()),
            },
            (_, path) => match path.and_then(file) {
                Some((kind, content)) => send(&stream, "200 OK", kind, &content),
                None => send(&stream, "404 Not Found", TEXT, b"There is no such page. Use the printed address.\n"),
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
        let nodes = parts.map(str::parse).collect::<Result<Vec<usize>, _>>().context("expected numbers of nodes")?;
        let (result, performed) = channel();
        let sent = self.events.send(Event::Command(Command { name, nodes, result }));
        sent.map_err(|_| anyhow!("the cluster shuts down"))?;
        performed.recv().context("the cluster shuts down")?
    }
}

/// Reads the head of a request, and returns its first line.
fn read_request(stream: &TcpStream) -> io::Result<String> {
    stream.set_read_timeout(Some(READ_TIMEOUT))?;
    let mut head = BufReader::new(stream.take(HEAD_BYTES_MAX)).lines();
    let request = head.next().transpose()?.unwrap_or_default();
    // A connection that closes with unread data may lose the response.
    while head.next().transpose()?.is_some_and(|line| !line.is_empty()) {}
    Ok(request)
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

fn send(mut stream: &TcpStream, status: &str, kind: &str, content: &[u8]) -> io::Result<()> {
    let len = content.len();
    let head = format!("HTTP/1.1 {status}\r\ncontent-type: {kind}\r\ncontent-length: {len}\r\n{HEADERS}\r\n");
    // The system delays the second of two small writes.
    stream.write_all(&[head.as_bytes(), content].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(address: &str, request: &str) -> String {
        let mut stream = TcpStream::connect(address).unwrap();
        write!(stream, "{request} HTTP/1.1\r\nhost: {address}\r\n\r\n").unwrap();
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
        assert!(response.contains("409 Conflict") && response.contains("numbers of nodes"), "{response}");
    }
}
