//! Sends the events of all nodes as one stream, so that the page continues when a node is killed.

use std::{
    collections::BTreeSet,
    io::{self, BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use parking_lot::Mutex;

use super::{
    Board, NodeState,
    server::{HEADERS, TEXT, send},
};

/// Time without an event after which a node does not respond. Nodes send several events a second.
const SILENCE_MAX: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(300);

/// Browser that shows the page.
struct Viewer {
    socket: Mutex<Box<dyn Write + Send>>,
    is_open: AtomicBool,
}

impl Viewer {
    fn send(&self, event: &[u8]) {
        let mut socket = self.socket.lock();
        if socket.write_all(event).and_then(|()| socket.flush()).is_err() {
            self.is_open.store(false, Ordering::Relaxed);
        }
    }

    fn is_open(&self) -> bool {
        self.is_open.load(Ordering::Relaxed)
    }
}

/// Sends events until the browser closes the connection.
pub(super) fn serve(mut socket: Box<dyn Write + Send>, board: &Board) -> io::Result<()> {
    write!(socket, "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n{HEADERS}\r\n")?;
    socket.flush()?;
    let viewer = Arc::new(Viewer { socket: Mutex::new(socket), is_open: AtomicBool::new(true) });
    let mut followed = BTreeSet::new();
    while viewer.is_open() {
        let numbers: Vec<usize> = board.lock().nodes.iter().map(|node| node.number).collect();
        for number in numbers.into_iter().filter(|number| followed.insert(*number)) {
            let board = board.clone();
            let viewer = Arc::clone(&viewer);
            let node = move || board.lock().nodes.iter().find(|node| node.number == number && node.responds()).cloned();
            thread::spawn(move || follow(&viewer, node));
        }
        thread::sleep(RETRY_INTERVAL);
        // A comment, which shows whether the browser has closed the connection.
        viewer.send(b":\n\n");
    }
    Ok(())
}

/// Forwards a node's events, and connects again after each end.
fn follow(viewer: &Viewer, node: impl Fn() -> Option<NodeState>) {
    while viewer.is_open() {
        if let Some(node) = node() {
            // An error means that the node does not respond. The page shows this.
            let _ = forward_events(viewer, node.http);
        }
        thread::sleep(RETRY_INTERVAL);
    }
}

fn forward_events(viewer: &Viewer, node: SocketAddr) -> io::Result<()> {
    let mut events = BufReader::new(request(node, "/events?messages")?);
    let mut event = Vec::new();
    let mut is_head = true;
    while viewer.is_open() && events.read_until(b'\n', &mut event)? > 0 {
        if is_head {
            is_head = event != b"\r\n";
            event.clear();
        } else if event.ends_with(b"\n\n") {
            viewer.send(&event);
            event.clear();
        }
    }
    Ok(())
}

/// Proxies a key or folder lookup to a node.
pub(super) fn forward_read(mut browser: impl Write, board: &Board, path: &str, query: &str) -> io::Result<()> {
    let fetch = || {
        let node = board.any_node().ok_or(io::ErrorKind::NotConnected)?;
        let mut response = Vec::new();
        request(node.http, &format!("/{path}?{query}"))?.read_to_end(&mut response)?;
        io::Result::Ok(response)
    };
    match fetch() {
        Ok(response) => browser.write_all(&response).and_then(|()| browser.flush()),
        Err(_) => send(browser, "502 Bad Gateway", TEXT, b"No node is responding.\n"),
    }
}

/// Sends a request to a node, and returns the connection. The response ends with it, because the request has version
/// 1.0.
fn request(node: SocketAddr, path: &str) -> io::Result<TcpStream> {
    let mut stream = TcpStream::connect_timeout(&node, SILENCE_MAX)?;
    stream.set_read_timeout(Some(SILENCE_MAX))?;
    write!(stream, "GET {path} HTTP/1.0\r\nhost: {node}\r\n\r\n")?;
    Ok(stream)
}
