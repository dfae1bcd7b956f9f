//! The server simulator's probes in this crate.

coracle_storage::internal::simulator::declare_probes! {
    /// The garbage collector deletes the rows that a renamed collection still has under its old key.
    CLAIMS_IGNORED: Bug;
}
