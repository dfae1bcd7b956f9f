//! Clients that never retry, discard what they read, and can stop reading.

use std::{error::Error, future::poll_fn};

use futures_util::future::join_all;
use http_body_util::{BodyExt, Full};
use tokio::{
    io::{self, AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
};
use tonic::{
    Code, Status,
    body::Body,
    codegen::{Service, http},
    transport::{Channel, Endpoint},
};

use super::{
    request::{Call, END, Request},
    table::Api,
    template::MEMBER_BYTES,
};

type Failure = Box<dyn Error + Send + Sync>;
/// An unfinished response, which stalls its sender for as long as it exists.
type Unread = Box<dyn Send>;

/// A small flow control window leaves unread responses in the node.
const WINDOW_BYTES: u32 = 256 << 10;
const BUFFER_BYTES: usize = 64 << 10;
/// Maximum length of an error in a report.
const ERROR_CHARS_MAX: usize = 300;

#[derive(Debug, Default)]
pub(super) struct Outcome {
    /// Size of the replies.
    pub(super) bytes: usize,
    /// The last integer in a Redis reply, or the length of its array if that is greater.
    pub(super) count: usize,
    /// The first error.
    pub(super) error: Option<String>,
}

impl Outcome {
    /// Returns the size of the elements that the reply has counted.
    pub(super) fn count_bytes(&self) -> usize {
        self.count.saturating_mul(MEMBER_BYTES)
    }

    /// Returns whether the error, in lower case, contains one of these texts.
    pub(super) fn failed_with(&self, texts: &[&str]) -> bool {
        self.error.as_ref().is_some_and(|error| texts.iter().any(|text| error.to_lowercase().contains(text)))
    }

    pub(super) fn is_transient(&self) -> bool {
        self.failed_with(&["tryagain", "busy", "too many requests", "unavailable", "timed out", "disconnected"])
    }

    fn fail(&mut self, error: &str) {
        self.error.get_or_insert_with(|| error.trim().chars().take(ERROR_CHARS_MAX).collect());
    }
}

pub(super) enum Connection {
    Redis(TcpStream),
    Http(Http, Vec<Unread>),
}

/// A client of the gRPC port. Each JSON call opens another connection.
pub(super) struct Http {
    channel: Channel,
    address: String,
    token: String,
}

impl Connection {
    pub(super) async fn open(api: Api, address: &str, token: &str) -> Result<Connection, Failure> {
        if api != Api::Redis {
            let endpoint = Endpoint::from_shared(format!("http://{address}"))?.initial_stream_window_size(WINDOW_BYTES);
            let http =
                Http { channel: endpoint.connect().await?, address: address.to_owned(), token: token.to_owned() };
            return Ok(Connection::Http(http, Vec::new()));
        }
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        // After an orderly close, the node would run the rest of the pipeline, and the next entries would wait for it.
        stream.set_zero_linger()?;
        let mut connection = Connection::Redis(stream);
        let outcome = connection.send(&Request::new(api, &["AUTH", token].map(str::to_owned)), 1, usize::MAX).await;
        outcome.error.map_or(Ok(connection), |error| Err(error.into()))
    }

    /// Sends a request `depth` times at once. Stops reading after `bytes_max`, except in calls that prepare the last.
    pub(super) async fn send(&mut self, request: &Request, depth: usize, bytes_max: usize) -> Outcome {
        let mut outcome = Outcome::default();
        match (self, request) {
            (Connection::Redis(stream), Request::Redis(bytes)) => {
                let (reader, mut writer) = stream.split();
                let write = async {
                    for _ in 0..depth {
                        writer.write_all(bytes).await?;
                    }
                    io::Result::Ok(())
                };
                let reader = BufReader::with_capacity(BUFFER_BYTES, reader);
                if let (_, Err(error)) = tokio::join!(write, read_replies(reader, depth, bytes_max, &mut outcome)) {
                    outcome.fail(&format!("disconnected: {error}"));
                }
            }
            (Connection::Http(http, unread), Request::Calls(calls)) => {
                unread.clear();
                for (last, response) in join_all((0..depth).map(|_| http.call_all(calls, bytes_max))).await {
                    outcome = last;
                    unread.extend(response);
                }
            }
            _ => unreachable!("the request belongs to another API"),
        }
        outcome
    }
}

/// Reads RESP line by line, which also finds the errors within a transaction's reply.
async fn read_replies(
    mut reader: impl AsyncBufRead + Unpin,
    mut requests: usize,
    bytes_max: usize,
    outcome: &mut Outcome,
) -> Result<(), Failure> {
    let (mut line, mut string) = (String::new(), Vec::new());
    let mut array_len = 0;
    let mut unread_elements: usize = 0;
    // A subscriber receives messages after the end of its request.
    while outcome.bytes < bytes_max && (requests > 0 || bytes_max < usize::MAX) {
        line.clear();
        outcome.bytes += reader.read_line(&mut line).await?;
        let (kind, rest) = line.trim_end().split_at_checked(1).ok_or("the node closed the connection")?;
        let is_element = unread_elements > 0;
        unread_elements = unread_elements.saturating_sub(1);
        match (kind, rest.parse::<usize>()) {
            ("-", _) => outcome.fail(rest),
            ("*", Ok(len)) => (array_len, unread_elements) = (len, len),
            (":", Ok(count)) if is_element => outcome.count = count.max(array_len),
            (":", Ok(count)) => outcome.count = count,
            ("$" | "=", Ok(bytes)) => {
                string.resize(bytes + 2, 0);
                outcome.bytes += reader.read_exact(&mut string).await?;
                requests -= usize::from(&string[..bytes] == END.as_bytes());
            }
            _ => {}
        }
    }
    Ok(())
}

impl Http {
    async fn call_all(&self, calls: &[Call], bytes_max: usize) -> (Outcome, Option<Unread>) {
        let (mut outcome, mut unread) = (Outcome::default(), None);
        for (number, call) in (1..).zip(calls) {
            let bytes_max = if number == calls.len() { bytes_max } else { usize::MAX };
            outcome.bytes = 0;
            let response = if call.is_json {
                self.json(call, bytes_max, &mut outcome).await
            } else {
                self.grpc(call, bytes_max, &mut outcome).await
            };
            unread = response.map_err(|error| outcome.fail(&format!("disconnected: {error:?}"))).ok();
        }
        (outcome, unread)
    }

    async fn grpc(&self, call: &Call, bytes_max: usize, outcome: &mut Outcome) -> Result<Unread, Failure> {
        let request = http::Request::post(&call.path)
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .header("authorization", format!("Bearer {}", self.token))
            .header("coracle-answer-bytes-max", 8 << 20)
            .body(Body::new(Full::new(call.body.clone())))?;
        let mut channel = self.channel.clone();
        poll_fn(|context| channel.poll_ready(context)).await?;
        let (head, mut body) = channel.call(request).await?.into_parts();
        let mut status = Status::from_header_map(&head.headers);
        while status.is_none() && outcome.bytes < bytes_max {
            let frame = body.frame().await.ok_or("the response has no status")??;
            outcome.bytes += frame.data_ref().map_or(0, bytes::Bytes::len);
            status = frame.trailers_ref().and_then(Status::from_header_map);
        }
        if let Some(status) = status.filter(|status| status.code() != Code::Ok) {
            outcome.fail(&format!("{:?}: {}", status.code(), status.message()));
        }
        Ok(Box::new(body))
    }

    async fn json(&self, call: &Call, bytes_max: usize, outcome: &mut Outcome) -> Result<Unread, Failure> {
        let (Http { address, token, .. }, Call { path, body, .. }) = (self, call);
        let head = format!(
            "POST {path} HTTP/1.1\r\nHost: {address}\r\nAuthorization: {token}\r\nConnection: close\r\n\
             Content-Length: {}\r\n\r\n",
            body.len()
        );
        let mut stream = BufReader::with_capacity(BUFFER_BYTES, TcpStream::connect(address).await?);
        stream.write_all(&[head.as_bytes(), body].concat()).await?;
        let mut text = String::new();
        stream.read_line(&mut text).await?;
        if text.starts_with("HTTP/1.1 200") {
            outcome.bytes = io::copy_buf(&mut (&mut stream).take(bytes_max as u64), &mut io::sink()).await? as usize;
        } else {
            stream.read_to_string(&mut text).await?;
            let (_, body) = text.split_once("\r\n\r\n").ok_or("the response is incomplete")?;
            // A chunked body has several lines, but a report has one per entry.
            outcome.fail(body.lines().find(|line| line.starts_with('{')).unwrap_or(body));
        }
        Ok(Box::new(stream))
    }
}
