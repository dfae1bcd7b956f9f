//! The second release of the service's state, in which customers can give their seats away.

use std::{collections::BTreeMap, time::Duration};

use coracle::{prelude::*, typed::LogTime};
use serde::{Deserialize, Serialize};

/// Time that a customer has to confirm a seat.
pub const HOLD_TIME: Duration = Duration::from_secs(60);

/// Every seat that is not free, by number.
#[derive(Default, Serialize, Deserialize)]
pub struct Seats(BTreeMap<u8, Booking>);

/// A customer's claim on a seat.
#[derive(Clone, Serialize, Deserialize)]
pub struct Booking {
    /// The customer's name.
    pub customer: String,
    /// When the hold expires, or `None` once the seat is sold.
    pub deadline: Option<LogTime>,
    /// The customer who paid, if the seat was a gift.
    #[serde(default)]
    pub buyer: Option<String>,
}

/// A request to change a seat, with the seat's number and the customer's name.
#[derive(Serialize, Deserialize)]
pub enum Command {
    /// Holds a free seat for [`HOLD_TIME`].
    Hold(u8, String),
    /// Buys a seat that the customer holds.
    #[serde(rename = "Confirm")]
    Buy(u8, String),
    /// Gives a sold seat to this customer.
    Give(u8, String),
}

impl TypedMachine for Seats {
    type Command = Command;
    type Reply = Result<(), String>;
    type Query = u8;
    type Answer = Option<Booking>;
    const VERSION: u32 = 2;

    fn command_version(command: &Command) -> u32 {
        match command {
            Command::Hold(..) | Command::Buy(..) => 1,
            Command::Give(..) => 2,
        }
    }

    fn apply(&mut self, command: Command, context: &mut ApplyContext) -> Result<(), String> {
        match command {
            Command::Hold(seat, _) if self.0.contains_key(&seat) => return Err(format!("seat {seat} is taken")),
            Command::Hold(seat, customer) => {
                let deadline = Some(context.wake_after(HOLD_TIME));
                self.0.insert(seat, Booking { customer, deadline, buyer: None });
            }
            Command::Buy(seat, customer) => match self.0.get_mut(&seat) {
                Some(booking) if booking.customer == customer => booking.deadline = None,
                _ => return Err(format!("{customer} does not hold seat {seat}")),
            },
            Command::Give(seat, customer) => {
                let sold = self.0.get_mut(&seat).filter(|booking| booking.deadline.is_none());
                let booking = sold.ok_or(format!("seat {seat} is not sold"))?;
                booking.buyer.get_or_insert(std::mem::replace(&mut booking.customer, customer));
            }
        }
        Ok(())
    }

    fn wake(&mut self, context: &mut ApplyContext) {
        self.0.retain(|_, booking| booking.deadline.is_none_or(|deadline| deadline > context.time()));
    }

    fn query(&self, seat: u8) -> Option<Booking> {
        self.0.get(&seat).cloned()
    }
}
