//! The server simulator's probes in this crate.

coracle_storage::internal::simulator::declare_probes! {
    /// The core's bug of this name: a follower ignores the answer to a read request that it has repeated.
    LATE_READ_ANSWER_IGNORED: Bug;
    /// The core's bug of this name: a leader sends entries again after a fixed time.
    RESEND_ON_TIMEOUT: Bug;
}
