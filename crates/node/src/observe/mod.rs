//! Status, events and measurements.

pub(crate) mod connections;
pub(crate) mod diagnosis;
pub(crate) mod event;
pub(crate) mod latency;
pub(crate) mod measurements;
pub(crate) mod message_totals;
pub(crate) mod observation;
pub(crate) mod observers;
pub(crate) mod round_trip;
pub(crate) mod status;
pub(crate) mod symptoms;
