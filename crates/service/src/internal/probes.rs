//! The server simulator's probes in this crate.

coracle::storage::internal::simulator::declare_probes! {
    /// A password was checked against a copy of the user table, and its client is not admitted yet.
    PASSWORD_CHECKED: Gap;
    /// A user's credentials have changed since its client authenticated.
    CREDENTIALS_CHANGED: Recheck;
    /// A call has the roles of a limited user, and has not reached the store.
    CALL_ROLES_READ: Gap;
    /// A user has changed between a read's authorization and its answer.
    READ_ROLES_CHANGED: Recheck;
    /// A user has lost access to a native watch's range since it was last checked.
    WATCH_ROLES_CHANGED: Recheck;
    /// A backup is authorized, and its snapshot is not taken yet.
    BACKUP_AUTHORIZED: Gap;
    /// A user has lost the backup role before its snapshot was taken.
    BACKUP_ROLE_LOST: Recheck;

    /// A read's answer has exceeded its reservation, and the read has not run again.
    READ_EXCEEDS_CAP: Gap;
    /// A lagging watch's page is cached, and may be dropped before the watch has the memory for it.
    CATCH_UP_PAGE_CACHED: Gap;

    /// A node authenticates clients with a user table that it has not finished replaying.
    INCOMPLETE_USER_TABLE: Bug;
}
