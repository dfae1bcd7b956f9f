//! Tests of hyperloglog.
