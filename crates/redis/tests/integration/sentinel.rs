//! Tests of sentinel.
