//! A store's optional features.

use std::path::Path;

use coracle_core::GroupId;

use crate::{DiskMeasurement, RequiredFiles, Result, StorageError, Store};

/// The optional features that [`Store::roles`] hands out. The default has none.
///
/// ```
/// use coracle_storage::{Store, StoreRoles};
///
/// /// The roles of a wrapper whose own data would outlive a deleted group.
/// fn roles(inner: &dyn Store) -> StoreRoles<'_> {
///     let mut roles = inner.roles();
///     roles.deletion = None;
///     roles
/// }
/// ```
#[derive(Clone, Copy, Default)]
#[non_exhaustive]
pub struct StoreRoles<'a> {
    /// The local disk, on which the node keeps a reserve.
    pub volume: Option<&'a dyn Volume>,
    /// The server that holds the data.
    pub remote: Option<&'a dyn RemoteStore>,
    /// Deleting groups.
    pub deletion: Option<&'a dyn DeleteGroups>,
    /// Ending calls that wait. A store whose calls never block for long does not need this.
    pub closable: Option<&'a dyn Closable>,
}

/// A store in a local directory.
pub trait Volume: Send + Sync {
    /// Returns the directory that holds the store.
    fn directory(&self) -> &Path;

    /// Measures the disk's free space and the store's claims on it. May wait for the device.
    ///
    /// # Errors
    /// Fails if the file system cannot be queried. The node then keeps its last measurement.
    fn measure(&self) -> Result<DiskMeasurement>;

    /// Sets the disk space that the node keeps free, for the store's background work. Must not block on a device.
    fn set_reserve(&self, bytes: u64);

    /// Returns the files without which the directory is no longer this store, if the node should watch any.
    fn required_files(&self) -> Option<RequiredFiles>;
}

/// A store on a server, which others can reconfigure or take over.
pub trait RemoteStore: Send + Sync {
    /// Returns a short reason why the actual durability may be lower than [`Store::durability`] reports, if there is
    /// one. Must not block.
    fn durability_doubt(&self) -> Option<&'static str>;

    /// Returns whether this process still owns the store. If not, the node sends nothing to its peers. Called often;
    /// must not block.
    fn may_answer(&self) -> bool;

    /// Returns whether the store contains any trace of a snapshot for a group. In a store without an identity, this
    /// indicates an incomplete restore from backup, and the node refuses to start.
    ///
    /// # Errors
    /// Fails if the snapshots cannot be read.
    fn has_begun_snapshot(&self, group: GroupId) -> Result<bool>;
}

/// A store that can delete a group.
pub trait DeleteGroups: Send + Sync {
    /// Deletes a group's log, snapshots and key-value data, and releases their space. Afterwards the group reads as
    /// never written, even after a crash, and can be written again from scratch. The identity and all other logs are
    /// unchanged, and other groups may be in use during the call.
    ///
    /// The caller must not use the group during the call, nor any of its earlier snapshot or key-value handles
    /// afterwards. If a crash or an error interrupts the call, any part of the data may remain until the call is
    /// repeated. Deleting a group that has no data is not an error.
    ///
    /// Raise the [cluster format](crate::Identity::raise_format) to 6 first: older versions may be unable to read a
    /// store from which a group was deleted.
    ///
    /// # Errors
    /// Fails if the data cannot be deleted.
    fn delete_group(&self, group: GroupId) -> Result<()>;
}

/// A store whose calls may wait for a server or for disk space.
pub trait Closable: Send + Sync {
    /// Closes the store, so that calls that are waiting return [`StorageError::Stopped`]. Each later call is either
    /// carried out, or refused with that error and without any effect. A node calls this after shutting down, possibly
    /// twice.
    fn close(&self);
}

/// Calls to the roles, which also cover a store that lacks them.
impl dyn Store + '_ {
    /// Returns [`Volume::directory`].
    pub fn directory(&self) -> Option<&Path> {
        self.roles().volume.map(Volume::directory)
    }

    /// Returns [`Volume::required_files`].
    pub fn required_files(&self) -> Option<RequiredFiles> {
        self.roles().volume?.required_files()
    }

    /// Returns [`RemoteStore::durability_doubt`].
    pub fn durability_doubt(&self) -> Option<&'static str> {
        self.roles().remote?.durability_doubt()
    }

    /// Returns [`RemoteStore::may_answer`], which is always true for a local store.
    pub fn may_answer(&self) -> bool {
        self.roles().remote.is_none_or(RemoteStore::may_answer)
    }

    /// Returns [`RemoteStore::has_begun_snapshot`]. A local store marks an incomplete restore with a file instead.
    ///
    /// # Errors
    /// Fails if that call does.
    pub fn has_begun_snapshot(&self, group: GroupId) -> Result<bool> {
        self.roles().remote.map_or(Ok(false), |remote| remote.has_begun_snapshot(group))
    }

    /// Calls [`DeleteGroups::delete_group`].
    ///
    /// # Errors
    /// Fails if that call does, or with [`StorageError::Invalid`] if the store cannot delete groups.
    pub fn delete_group(&self, group: GroupId) -> Result<()> {
        let Some(deletion) = self.roles().deletion else {
            let engine = self.engine();
            return Err(StorageError::Invalid(format!(
                "cannot delete group {group}: deleting groups is not supported by {engine} storage"
            )));
        };
        deletion.delete_group(group)
    }

    /// Calls [`Closable::close`].
    pub fn close(&self) {
        if let Some(closable) = self.roles().closable {
            closable.close();
        }
    }
}
