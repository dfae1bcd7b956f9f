//! The server simulator's probes in this crate.

coracle_storage::internal::simulator::declare_probes! {
    /// A retried write was already executed, and gets its cached reply.
    WRITE_REPEATED: Recheck;
    /// An ordered write arrives without the write that it must follow.
    PREVIOUS_WRITE_MISSING: Recheck;

    /// A write arrives after its client has stopped retrying it.
    WRITE_BELOW_FLOOR: Mark;
    /// A comparison allows a replica to give up its state to make room for a snapshot.
    STATE_GIVE_UP_GRANTED: Mark;
}
