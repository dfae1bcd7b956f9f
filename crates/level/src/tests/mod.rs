//! Tests `Level` against a store with fault injection.

mod conditions;
mod hooks;
mod leases;
mod locks;
mod ordered;
mod reads;
mod scans;
mod sublevels;
mod support;
mod transactions;
mod watches;
mod writes;
