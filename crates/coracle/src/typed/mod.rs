//! Typed state machines with exactly-once commands.
