//! Typed state machines in the simulator.
