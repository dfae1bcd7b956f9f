//! Simulation of typed state machines.
