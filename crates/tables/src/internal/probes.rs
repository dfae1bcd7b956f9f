//! The server simulator's probes in this crate.

coracle_storage::internal::simulator::declare_probes! {}
