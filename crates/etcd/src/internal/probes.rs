//! The server simulator's probes in this crate.

coracle_kv::internal::simulator::declare_probes! {
    /// An etcd watch that starts in the past omits its first revision.
    WATCH_OMITS_START: Bug;
    /// An etcd watch that has caught up skips a revision when two arrive together.
    WATCH_SKIPS_REVISION: Bug;
    /// etcd's linearizable ranges are served from the local replica.
    STALE_RANGE: Bug;
}
