//! Typed state machines.
