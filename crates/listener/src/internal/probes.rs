//! The server simulator's probes in this crate.

coracle_kv::internal::simulator::declare_probes! {}
