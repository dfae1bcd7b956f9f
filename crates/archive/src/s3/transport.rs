//! The HTTP layer below `object_store`, which applies the timeouts and turns responses into typed failures.

use std::{
    io::{self, ErrorKind},
    sync::{Arc, OnceLock},
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::TryStreamExt;
use object_store::{
    ClientOptions, HeaderMap,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
    },
};
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::time::{Instant, timeout};

use crate::{ColdObject, object::STORED_BYTES_MAX, store::Fault};

/// Time that the store may take for a response, or for the next piece of one.
pub(super) const TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum length of a server's text in an error.
pub(super) const REASON_CHARS_MAX: usize = 300;
/// Request headers whose values a server may repeat in an error.
const SECRET_HEADERS: [&str; 3] =
    ["x-amz-security-token", "x-amz-s3session-token", "x-amz-server-side-encryption-customer-key"];

/// A request extension that receives the response's body, which `object_store` then does not see.
#[derive(Clone, Debug, Default)]
pub(super) struct RawListing(pub(super) Arc<OnceLock<Bytes>>);

/// A failed request.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error("{}", ColdObject)]
    Cold,
    #[error("{1}")]
    Other(ErrorKind, String),
}

impl Failure {
    fn of_response(status: u16, status_line: String, body: &[u8], request: &HeaderMap) -> Failure {
        #[derive(Default, Deserialize)]
        #[serde(default, rename_all = "PascalCase")]
        struct Body {
            code: String,
            message: String,
        }
        // The other fields repeat the request, with its session token.
        let Body { code, message } = quick_xml::de::from_reader(body).unwrap_or_default();
        let kind = match (status, &*code) {
            (_, "InvalidObjectState") => return Failure::Cold,
            (501 | 505, _) | (_, "NoSuchBucket") => ErrorKind::Other,
            (404, _) => ErrorKind::NotFound,
            (408 | 429 | 500.., _) | (_, "RequestTimeout" | "SlowDown") => ErrorKind::ResourceBusy,
            (401 | 403, _) => ErrorKind::PermissionDenied,
            _ => ErrorKind::Other,
        };
        let text = Vec::from_iter([status_line, code, message].into_iter().filter(|part| !part.is_empty())).join(": ");
        let secrets = SECRET_HEADERS.iter().filter_map(|name| request.get(*name)?.to_str().ok());
        let text = secrets.fold(text, |text, secret| text.replace(secret, "…"));
        let text = text.chars().map(|it| if it.is_control() { ' ' } else { it });
        Failure::Other(kind, text.take(REASON_CHARS_MAX).collect())
    }

    fn of_connection(error: HttpError) -> Failure {
        let kind = match error.kind() {
            HttpErrorKind::Connect => ErrorKind::ConnectionRefused,
            HttpErrorKind::Timeout => ErrorKind::TimedOut,
            _ => ErrorKind::ConnectionReset,
        };
        Failure::Other(kind, super::reason(&error))
    }

    fn timed_out(limit: Duration) -> Failure {
        Failure::Other(ErrorKind::TimedOut, format!("no response within {} s", limit.as_secs()))
    }

    pub(super) fn to_io(&self, place: &str) -> io::Error {
        match self {
            Failure::Cold => io::Error::other(ColdObject),
            Failure::Other(kind, text) => io::Error::new(*kind, format!("{place}: {text}")),
        }
    }
}

/// The upload speed that timeouts allow for, in bytes per second. The HTTP client does not report an upload's progress,
/// so each timeout gives the next attempt twice as long.
#[derive(Debug)]
struct UploadSpeed(u64);

impl UploadSpeed {
    const MAX: u64 = 128 << 10;
    /// A dead connection thus delays a full segment by little more than half an hour.
    const MIN: u64 = 8 << 10;
    /// Smaller uploads may fit into a rate limiter's burst.
    const MEASURED_BYTES_MIN: u64 = 1 << 20;

    fn timeout(&self, bytes: u64) -> Duration {
        TIMEOUT + Duration::from_secs(bytes / self.0)
    }

    fn time_out(&mut self, bytes: u64) {
        if bytes >= self.0 {
            self.0 = (self.0 / 2).max(Self::MIN);
        }
    }

    fn complete(&mut self, bytes: u64, elapsed: Duration) {
        if bytes >= Self::MEASURED_BYTES_MIN {
            self.0 = (bytes / 2 / elapsed.as_secs().max(1)).clamp(self.0, Self::MAX);
        }
    }
}

#[derive(Debug)]
pub(super) struct Connector;

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = ReqwestConnector::default().connect(&options.clone().with_timeout_disabled())?;
        Ok(HttpClient::new(Transport { client, speed: Mutex::new(UploadSpeed(UploadSpeed::MAX)) }))
    }
}

#[derive(Debug)]
struct Transport {
    client: HttpClient,
    speed: Mutex<UploadSpeed>,
}

impl Transport {
    async fn send(&self, request: HttpRequest) -> Result<HttpResponse, Failure> {
        let bytes = request.body().content_length() as u64;
        let limit = self.speed.lock().timeout(bytes);
        let started = Instant::now();
        let Ok(response) = timeout(limit, self.client.execute(request)).await else {
            self.speed.lock().time_out(bytes);
            return Err(Failure::timed_out(limit));
        };
        let response = response.map_err(Failure::of_connection)?;
        // A refusal may arrive before the upload has ended.
        if response.status().is_success() {
            self.speed.lock().complete(bytes, started.elapsed());
        }
        Ok(response)
    }

    async fn exchange(&self, request: HttpRequest) -> Result<HttpResponse, Failure> {
        let headers = request.headers().clone();
        let listing = request.extensions().get::<RawListing>().cloned();
        let (head, body) = self.send(request).await?.into_parts();
        let mut pieces = body.bytes_stream();
        let mut body = Vec::new();
        // A longer object is damaged, which its decoder reports.
        while (body.len() as u64) < STORED_BYTES_MAX {
            let piece = timeout(TIMEOUT, pieces.try_next()).await.map_err(|_| Failure::timed_out(TIMEOUT))?;
            let Some(piece) = piece.map_err(Failure::of_connection)? else { break };
            body.extend_from_slice(&piece);
        }
        if !head.status.is_success() {
            return Err(Failure::of_response(head.status.as_u16(), head.status.to_string(), &body, &headers));
        }
        if let Some(RawListing(slot)) = listing {
            slot.get_or_init(|| body.into());
            body = b"<ListBucketResult/>".into();
        }
        Ok(HttpResponse::from_parts(head, body.into()))
    }
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        self.exchange(request).await.map_err(|failure| {
            // `object_store` retries the first kind a few times, and never the second.
            let is_temporary = Fault::of(&failure.to_io("")) == Fault::Temporary;
            HttpError::new(if is_temporary { HttpErrorKind::Request } else { HttpErrorKind::Unknown }, failure)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn part_completes_on_a_slow_link_and_timeouts_shrink_on_a_fast_one() {
        let part = 8 << 20;
        let needed = Duration::from_secs(part / (10 << 10));
        let mut speed = UploadSpeed(UploadSpeed::MAX);
        let usual = speed.timeout(part);
        for _ in 0..4 {
            speed.time_out(part);
            speed.complete(5000, Duration::ZERO);
        }
        assert!(speed.timeout(part) > needed);
        speed.complete(part, needed);
        assert!(speed.timeout(part) > needed);
        speed.complete(part, Duration::from_secs(1));
        assert_eq!(speed.timeout(part), usual);
    }
}
