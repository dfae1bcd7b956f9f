//! The server simulator's probes in this crate.

coracle::storage::internal::simulator::declare_probes! {
    /// A node authenticates clients with a user table that it has not finished replaying.
    INCOMPLETE_USER_TABLE: Bug;
}
