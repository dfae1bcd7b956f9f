//! The replicated state of a seat reservation service.

use std::{collections::BTreeMap, time::Duration};

use coracle::prelude::*;
use serde::{Deserialize, Serialize};

/// Time that a customer has to confirm a seat.
pub const HOLD_TIME: Duration = Duration::from_secs(60);

/// Every seat that is not free, by number.
#[derive(Default, Serialize, Deserialize)]
pub struct Seats {
    bookings: BTreeMap<u8, Booking>,
    holds: Timers<u8>,
}

/// A customer's claim on a seat.
#[derive(Clone, Serialize, Deserialize)]
pub struct Booking {
    /// The customer's name.
    pub customer: String,
    /// Whether the customer has confirmed the seat.
    pub is_sold: bool,
}

#[coracle::machine(name = "seats")]
impl Seats {
    /// Holds a free seat for [`HOLD_TIME`].
    pub fn hold(&mut self, context: &mut ApplyContext, seat: u8, customer: String) -> Result<(), String> {
        if self.bookings.contains_key(&seat) {
            return Err(format!("seat {seat} is taken"));
        }
        self.bookings.insert(seat, Booking { customer, is_sold: false });
        self.holds.set(context, seat, HOLD_TIME);
        Ok(())
    }

    /// Buys a seat that the customer holds.
    pub fn confirm(&mut self, seat: u8, customer: String) -> Result<(), String> {
        let held = self.bookings.get_mut(&seat).filter(|booking| booking.customer == customer);
        held.ok_or(format!("{customer} does not hold seat {seat}"))?.is_sold = true;
        self.holds.cancel(&seat);
        Ok(())
    }

    /// Returns a seat's booking, unless it is free.
    pub fn booking(&self, seat: u8) -> Option<Booking> {
        self.bookings.get(&seat).cloned()
    }

    #[timer(holds)]
    fn release(&mut self, seat: u8) {
        self.bookings.remove(&seat);
    }
}
