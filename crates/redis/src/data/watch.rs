//! Watches that do not wait while a large flush is reclaimed.

use coracle_level::{
    Level, Result, Revision,
    store::{ChangeStream, WatchSpec},
};

/// Opens a watch, and returns the revision after which it starts. It may omit the keys of a large range delete.
pub(crate) async fn watch(db: &Level, mut spec: WatchSpec) -> Result<(Revision, ChangeStream)> {
    // This also waits for the cluster format, and separates earlier writes from later ones.
    let resuming = db.watch_with(spec.clone()).await?;
    let start = resuming.revision();
    spec.after = Some(start);
    let local = db.kv().replica().and_then(|replica| replica.watch_without_large_deletes(spec));
    Ok((start, local.unwrap_or_else(|| Box::pin(resuming))))
}
