//! The store's identity, which locks out earlier releases once the store has an oversized row.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use coracle_core::ClusterFormat;
use coracle_storage::{Identity, Result, files::identity::IdentityFile};

use crate::engine::Engine;

/// Name of an empty tree that records the mark, because a restore writes its rows before the identity.
const MARK: &str = "oversized-rows";
/// Cluster format of the first release that reads oversized rows.
const FORMAT: u32 = ClusterFormat::V0_1_4.number();

pub(crate) struct SledIdentity {
    pub(crate) file: IdentityFile,
    /// Whether the mark has been made durable since the store was opened.
    is_marked: AtomicBool,
    engine: Arc<Engine>,
}

impl SledIdentity {
    pub(crate) fn new(engine: Arc<Engine>) -> SledIdentity {
        SledIdentity { file: IdentityFile::new(engine.directory().clone()), is_marked: AtomicBool::new(false), engine }
    }

    /// Replaces the identity, but keeps the mark, which the caller's copy may predate.
    pub(crate) fn set(&self, mut identity: Identity) -> Result<()> {
        self.file.update(|_| {
            if self.engine.tree_names().any(|name| name == MARK) {
                identity.raise_format(FORMAT);
            }
            Some(identity)
        })
    }

    /// Durably locks out the releases that cannot read oversized rows (C26).
    pub(crate) fn mark_oversized_rows(&self) -> Result<()> {
        if self.is_marked.load(Ordering::Acquire) {
            return Ok(());
        }
        self.engine.tree(MARK)?;
        self.engine.sync()?;
        self.file.update(|stored| {
            let mut identity = stored.filter(|identity| identity.format < FORMAT)?;
            tracing::warn!(
                place = self.engine.place(),
                "a committed write needs an oversized row; versions before 0.1.4 can no longer open this store"
            );
            identity.raise_format(FORMAT);
            Some(identity)
        })?;
        self.is_marked.store(true, Ordering::Release);
        Ok(())
    }
}
