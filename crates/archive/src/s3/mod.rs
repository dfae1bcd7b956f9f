//! An archive in Amazon S3 or a compatible store.

mod builder;

use std::{
    error::Error,
    fmt,
    io::{self, ErrorKind},
    iter,
    sync::{Arc, mpsc},
    time::Duration,
};

use futures_util::TryStreamExt;
use object_store::{ObjectStore as _, ObjectStoreExt, aws::AmazonS3, path::Path};
use tokio::runtime::{self, Runtime};

pub use self::builder::S3Builder;
use crate::{ObjectStore, StoredObject, object::STORED_BYTES_MAX};

/// Time that the store may take for a response, or for the next piece of one.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The slowest link on which an upload does not time out.
const UPLOAD_BYTES_PER_SECOND_MIN: u64 = 128 << 10;
const REASON_CHARS_MAX: usize = 200;

/// Keeps the objects in a bucket of Amazon S3 or a compatible store. Cloning is cheap.
///
/// ```
/// use coracle_archive::S3;
///
/// let store = S3::builder("s3://backups/shop")
///     .endpoint("http://127.0.0.1:8333")
///     .credentials("ACCESS_KEY_ID", "SECRET_ACCESS_KEY")
///     .build()?;
/// # Ok::<(), std::io::Error>(())
/// ```
#[derive(Clone)]
pub struct S3 {
    /// The URL and the endpoint, for errors.
    place: String,
    bucket: AmazonS3,
    root: Path,
    requests: Arc<RequestThread>,
}

impl S3 {
    /// Configures the store at `s3://BUCKET` or `s3://BUCKET/FOLDER`. The bucket must exist.
    pub fn builder(url: impl Into<String>) -> S3Builder {
        S3Builder::new(url.into())
    }

    fn path(&self, name: &str) -> Path {
        self.root.parts().chain(name.split('/').map(Into::into)).collect()
    }

    /// Runs a request and waits for it, which works inside and outside of a runtime.
    fn run<T: Send + 'static>(&self, request: impl Future<Output = io::Result<T>> + Send + 'static) -> io::Result<T> {
        let (sender, result) = mpsc::channel();
        self.requests.handle.spawn(async move { sender.send(request.await) });
        let result = result.recv().unwrap_or_else(|_| Err(io::Error::other("the S3 client has failed")));
        result.map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", self.place)))
    }
}

impl ObjectStore for S3 {
    fn put(&self, name: &str, content: &[u8]) -> io::Result<()> {
        let bucket = self.bucket.clone();
        let path = self.path(name);
        let limit = TIMEOUT + Duration::from_secs(content.len() as u64 / UPLOAD_BYTES_PER_SECOND_MIN);
        let content = content.to_vec();
        self.run(async move { within(limit, bucket.put(&path, content.into())).await.map(drop) })
    }

    fn get(&self, name: &str) -> io::Result<Vec<u8>> {
        let bucket = self.bucket.clone();
        let path = self.path(name);
        self.run(async move {
            let object = within(TIMEOUT, bucket.get(&path)).await?;
            let mut content = Vec::with_capacity(object.meta.size.min(STORED_BYTES_MAX) as usize);
            let mut pieces = object.into_stream();
            // A longer object is damaged, which its decoder reports.
            while (content.len() as u64) < STORED_BYTES_MAX
                && let Some(piece) = within(TIMEOUT, pieces.try_next()).await?
            {
                content.extend_from_slice(&piece);
            }
            Ok(content)
        })
    }

    fn list(&self, folder: &str) -> io::Result<Vec<StoredObject>> {
        let root = self.root.clone();
        let mut listing = self.bucket.list(Some(&self.path(folder)));
        self.run(async move {
            let mut objects = Vec::new();
            while let Some(object) = within(TIMEOUT, listing.try_next()).await? {
                let Some(name) = object.location.prefix_match(&root).map(Path::from_iter) else { continue };
                objects.push(StoredObject::new(name.into(), object.size, object.last_modified.into()));
            }
            Ok(objects)
        })
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        let bucket = self.bucket.clone();
        let path = self.path(name);
        self.run(async move { within(TIMEOUT, bucket.delete(&path)).await })
    }
}

impl fmt::Debug for S3 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("S3").field("place", &self.place).finish_non_exhaustive()
    }
}

/// A runtime for the requests, which keeps their hashing and TLS off the node's threads.
struct RequestThread {
    handle: runtime::Handle,
    runtime: Option<Runtime>,
}

impl RequestThread {
    fn start() -> io::Result<RequestThread> {
        let runtime =
            runtime::Builder::new_multi_thread().worker_threads(1).thread_name("coracle-s3").enable_all().build()?;
        Ok(RequestThread { handle: runtime.handle().clone(), runtime: Some(runtime) })
    }
}

impl Drop for RequestThread {
    fn drop(&mut self) {
        // A plain drop would panic in a task.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

async fn within<T>(limit: Duration, step: impl Future<Output = object_store::Result<T>>) -> io::Result<T> {
    let timed_out = |_| io::Error::new(ErrorKind::TimedOut, format!("no response within {} s", limit.as_secs()));
    tokio::time::timeout(limit, step).await.map_err(timed_out)?.map_err(|error| {
        let is_missing = matches!(error, object_store::Error::NotFound { .. });
        io::Error::new(if is_missing { ErrorKind::NotFound } else { ErrorKind::Other }, reason(&error))
    })
}

/// Returns an error's root cause. Of an XML body it keeps only the code, because S3 repeats session tokens there.
fn reason(error: &(dyn Error + 'static)) -> String {
    let text = iter::successors(Some(error), |error| (*error).source()).last().unwrap_or(error).to_string();
    let start = text.chars().take_while(|it| !matches!(it, '<' | '{') && !it.is_control());
    let code = text.split_once("<Code>").map_or("", |(_, rest)| rest).chars().take_while(char::is_ascii_alphanumeric);
    String::from_iter(start.chain(code).take(REASON_CHARS_MAX)).trim_end_matches([':', ' ']).to_owned()
}

#[cfg(test)]
mod tests {
    use std::{
        io::{BufRead, BufReader, Write},
        net::TcpListener,
        thread,
    };

    use super::*;

    #[tokio::test]
    async fn c40_error_names_the_code_but_not_the_token_in_a_response() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let server = thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let head = BufReader::new(&stream).lines().map(Result::unwrap).take_while(|line| !line.is_empty());
            let head = Vec::from_iter(head);
            let body = "<?xml version=\"1.0\"?>\n<Error><Code>ExpiredToken</Code><Token-0>hush</Token-0></Error>";
            write!(stream, "HTTP/1.1 400 Bad Request\r\ncontent-length: {}\r\n\r\n{body}", body.len()).unwrap();
            head
        });
        let builder = S3::builder("s3://backups/my shop/").endpoint(endpoint).credentials("id", "hush");
        assert!(!format!("{builder:?}").contains("hush"));
        let store = builder.build().unwrap();
        let error = store.get("a/b").unwrap_err().to_string();
        assert!(error.ends_with("400 Bad Request: ExpiredToken"), "{error}");
        assert!(!format!("{error} {store:?}").contains("hush"));
        assert_eq!(server.join().unwrap()[0], "GET /backups/my%20shop/a/b HTTP/1.1");
    }
}
