//! Client connections, whatever their protocol: TLS, limits, eviction and scheduling.

mod activity;
mod port;
mod scheduling;
mod slots;
mod task;

pub(crate) use self::{
    activity::{Activity, InFlight},
    port::{Acceptor, ClientSocket, Peer, PortSecurity, bind},
    scheduling::Scheduler,
    slots::{CLOSING_MAX, CONFIRMATION_TIMEOUT, ConnectionSlots},
    task::ServingTask,
};
