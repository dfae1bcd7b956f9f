//! In-process clusters for testing applications.
