//! Locks and elections.
