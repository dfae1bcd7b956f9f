//! The cluster for tests.
