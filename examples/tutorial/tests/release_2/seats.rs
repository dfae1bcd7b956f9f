//! The second release of the service's state, in which customers can give their seats away.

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
    /// The customer who paid, if the seat was a gift.
    #[serde(default)]
    pub buyer: Option<String>,
}

#[coracle::machine(name = "seats")]
impl Seats {
    /// Holds a free seat for [`HOLD_TIME`].
    pub fn hold(&mut self, context: &mut ApplyContext, seat: u8, customer: String) -> Result<(), String> {
        if self.bookings.contains_key(&seat) {
            return Err(format!("seat {seat} is taken"));
        }
        self.bookings.insert(seat, Booking { customer, is_sold: false, buyer: None });
        self.holds.set(context, seat, HOLD_TIME);
        Ok(())
    }

    /// Buys a seat that the customer holds.
    #[name = "confirm"]
    pub fn buy(&mut self, seat: u8, customer: String) -> Result<(), String> {
        let held = self.bookings.get_mut(&seat).filter(|booking| booking.customer == customer);
        held.ok_or(format!("{customer} does not hold seat {seat}"))?.is_sold = true;
        self.holds.cancel(&seat);
        Ok(())
    }

    /// Gives a sold seat to this customer.
    #[since(2)]
    pub fn give(&mut self, seat: u8, customer: String) -> Result<(), String> {
        let sold = self.bookings.get_mut(&seat).filter(|booking| booking.is_sold);
        let booking = sold.ok_or(format!("seat {seat} is not sold"))?;
        booking.buyer.get_or_insert(std::mem::replace(&mut booking.customer, customer));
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
