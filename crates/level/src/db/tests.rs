//! Tests of `Level` on a store that fails on demand.

mod conditions;
mod hooks;
mod leases;
mod locks;
mod ordered;
mod reads;
mod scans;
mod support;
mod transactions;
mod watches;
mod writes;
