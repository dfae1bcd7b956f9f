//! An order service's state machine. It is written by hand, and so shows what `#[coracle::machine]` would generate.

use std::collections::BTreeMap;

use coracle::prelude::*;
use serde::{Deserialize, Serialize};

/// The replicated state.
#[derive(Default, Serialize, Deserialize)]
pub struct Orders {
    /// Each order's item, by the ID that its worker has chosen.
    items: BTreeMap<String, String>,
    /// The mails that may not have been delivered, by order ID.
    outbox: BTreeMap<String, String>,
}

/// A change to the orders.
#[derive(Serialize, Deserialize)]
pub enum Command {
    /// Places an order. Replies `false` if its ID is taken, as when a worker repeats its work after a restart.
    Place {
        /// A globally unique ID. A counter would be issued again after a restore.
        id: String,
        /// The ordered item.
        item: String,
    },
    /// Records that these orders' mails were delivered.
    Delivered(Vec<String>),
}

/// A request for pairs of an order ID and a text.
#[derive(Serialize, Deserialize)]
pub enum Query {
    /// All orders' items.
    Items,
    /// The next undelivered mails.
    Outbox,
}

impl TypedMachine for Orders {
    type Command = Command;
    type Reply = bool;
    type Query = Query;
    type Answer = Vec<(String, String)>;

    const NAME: &str = "orders";

    fn apply(&mut self, command: Command, _: &mut ApplyContext) -> bool {
        match command {
            Command::Place { id, .. } if self.items.contains_key(&id) => return false,
            // Every replica runs this, also during a replay, so it only records the mail.
            Command::Place { id, item } => {
                self.outbox.insert(id.clone(), format!("Thank you for ordering {item}."));
                self.items.insert(id, item);
            }
            Command::Delivered(ids) => ids.iter().for_each(|id| drop(self.outbox.remove(id))),
        }
        true
    }

    fn query(&self, query: Query) -> Vec<(String, String)> {
        let (texts, len_max) = match query {
            Query::Items => (&self.items, usize::MAX),
            Query::Outbox => (&self.outbox, 100),
        };
        texts.iter().take(len_max).map(|(id, text)| (id.clone(), text.clone())).collect()
    }
}
