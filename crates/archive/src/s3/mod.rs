//! An archive in Amazon S3 or a compatible store.

mod builder;
mod credentials;
mod listing;
#[cfg(test)]
mod tests;
mod transport;

use std::{
    error::Error,
    fmt, io, iter,
    sync::{Arc, mpsc},
};

use futures_util::{StreamExt, TryStreamExt, stream};
use object_store::{ObjectStore as _, ObjectStoreExt, aws::AmazonS3, path::Path};
use tokio::runtime::{self, Runtime};

pub use self::builder::S3Builder;
use self::transport::{Failure, REASON_CHARS_MAX};
use crate::{ObjectStore, StoredObject};

/// Maximum number of objects in a `DeleteObjects` request.
const DELETED_OBJECTS_MAX: usize = 1000;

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
    /// False for S3 Express, which cannot list the keys after a given one.
    has_sorted_listings: bool,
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
    fn run<T: Send + 'static>(
        &self,
        request: impl Future<Output = object_store::Result<T>> + Send + 'static,
    ) -> io::Result<T> {
        let (sender, result) = mpsc::channel();
        self.requests.handle.spawn(async move { drop(sender.send(request.await)) });
        let other = |reason: &str| io::Error::other(format!("{}: {reason}", self.place));
        result.recv().map_err(|_| other("the S3 client has failed"))?.map_err(|error| {
            let failure = root_cause(&error).downcast_ref::<Failure>();
            failure.map_or_else(|| other(&reason(&error)), |failure| failure.to_io(&self.place))
        })
    }
}

impl ObjectStore for S3 {
    fn put(&self, name: &str, content: &[u8]) -> io::Result<()> {
        let bucket = self.bucket.clone();
        let path = self.path(name);
        let content = content.to_vec();
        self.run(async move { bucket.put(&path, content.into()).await.map(drop) })
    }

    fn get(&self, name: &str) -> io::Result<Vec<u8>> {
        let bucket = self.bucket.clone();
        let path = self.path(name);
        self.run(async move { bucket.get(&path).await?.bytes().await.map(Vec::from) })
    }

    fn size(&self, name: &str) -> io::Result<u64> {
        let bucket = self.bucket.clone();
        let path = self.path(name);
        self.run(async move { bucket.head(&path).await.map(|object| object.size) })
    }

    fn place(&self) -> String {
        self.place.clone()
    }

    fn list(&self, folder: &str) -> io::Result<Vec<StoredObject>> {
        self.list_folder(folder)
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        self.delete_many(&[name.to_owned()])
    }

    fn delete_many(&self, names: &[String]) -> io::Result<()> {
        names.chunks(DELETED_OBJECTS_MAX).try_for_each(|names| {
            let paths = Vec::from_iter(names.iter().map(|name| Ok(self.path(name))));
            self.run(self.bucket.delete_stream(stream::iter(paths).boxed()).try_for_each(async |_| Ok(())))
        })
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

fn root_cause<'a>(error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    iter::successors(Some(error), |error| (*error).source()).last().unwrap_or(error)
}

/// Describes an error's root cause. Of a credential service's response it keeps only the code, which holds no token.
fn reason(error: &(dyn Error + 'static)) -> String {
    let text = root_cause(error).to_string();
    let start = text.chars().take_while(|it| !matches!(it, '<' | '{') && !it.is_control());
    let code = text.split_once("<Code>").map_or("", |(_, rest)| rest).chars().take_while(char::is_ascii_alphanumeric);
    String::from_iter(start.chain(code).take(REASON_CHARS_MAX)).trim_end_matches([':', ' ']).to_owned()
}
