//! The state machine and the payloads of `cargo xtask bench typed`.

use std::{
    future::ready,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    io::{self, Read},
};

use coracle::{
    ExternalError,
    prelude::*,
    typed::{Record, RecordChange},
};
use serde::{Deserialize, Serialize};

use super::super::tally::Tally;

/// Size of a row in a large state.
const ROW_BYTES: usize = 1000;
/// Approximate encoded size of an [`Order`].
pub(super) const ORDER_BYTES: usize = 100;

/// The type of a payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shape {
    Bytes,
    Text,
    Nested,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Payload {
    Bytes(Vec<u8>),
    Text(String),
    Nested(Vec<Order>),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Order {
    id: u64,
    customer: String,
    lines: Vec<Line>,
    note: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Line {
    item: String,
    quantity: u32,
}

impl Payload {
    pub(super) fn new(shape: Shape, bytes: usize) -> Payload {
        let line = |quantity| Line { item: "apple".to_owned(), quantity };
        let order =
            |id| Order { id, customer: "Alice Example".to_owned(), lines: vec![line(1), line(300)], note: None };
        match shape {
            Shape::Bytes => Payload::Bytes(
                (0..bytes).map(|at| BuildHasherDefault::<DefaultHasher>::new().hash_one(at) as u8).collect(),
            ),
            Shape::Text => Payload::Text("x".repeat(bytes)),
            Shape::Nested => Payload::Nested((1_000_000..).take(bytes.div_ceil(ORDER_BYTES)).map(order).collect()),
        }
    }

    pub(super) fn len(&self) -> usize {
        match self {
            Payload::Bytes(bytes) => bytes.len(),
            Payload::Text(text) => text.len(),
            Payload::Nested(orders) => orders.len(),
        }
    }
}

/// Counts commands, and answers a query with its payload.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Echo {
    tally: Tally,
    rows: Vec<String>,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Command {
    /// Counts a command of this client, if its payload has arrived with this length.
    Count { client: u32, len: usize, payload: Payload },
    /// Adds this many bytes to the state.
    Grow(usize),
}

impl TypedMachine for Echo {
    type Command = Command;
    type Reply = u64;
    /// `None` asks for the tally.
    type Query = Option<Payload>;
    type Answer = Result<Payload, Tally>;

    fn apply(&mut self, command: Command, context: &mut ApplyContext) -> u64 {
        match command {
            Command::Count { len, payload, .. } if payload.len() != len => 0,
            Command::Count { client, .. } => self.tally.apply(context.index().0, &client.to_le_bytes()),
            Command::Grow(bytes) => {
                self.rows.resize(self.rows.len() + bytes / ROW_BYTES, "x".repeat(ROW_BYTES));
                self.rows.len() as u64
            }
        }
    }

    fn query(&self, payload: Option<Payload>) -> Result<Payload, Tally> {
        payload.ok_or_else(|| self.tally.clone())
    }
}

/// An external state whose database costs nothing, so that only Coracle's part is measured.
impl TypedExternalState for Echo {
    type Command = Command;
    type Reply = u64;
    type Query = Option<Payload>;
    type Answer = Result<Payload, Tally>;

    fn recover(&mut self) -> impl Future<Output = Result<Vec<Record>, ExternalError>> {
        ready(Ok(Vec::new()))
    }

    async fn apply(&mut self, command: Command, context: &mut ApplyContext) -> Result<u64, ExternalError> {
        Ok(TypedMachine::apply(self, command, context))
    }

    fn commit(&mut self, _: &[RecordChange]) -> impl Future<Output = Result<(), ExternalError>> {
        ready(Ok(()))
    }

    async fn query(&mut self, payload: Option<Payload>) -> Result<Result<Payload, Tally>, ExternalError> {
        Ok(TypedMachine::query(self, payload))
    }

    async fn save(&mut self) -> Result<Box<dyn Read + Send>, ExternalError> {
        Ok(Box::new(io::Cursor::new(bincode::serde::encode_to_vec(&*self, bincode::config::standard())?)))
    }

    async fn load(&mut self, mut snapshot: &mut dyn Read, _: &[Record]) -> Result<(), ExternalError> {
        *self = bincode::serde::decode_from_std_read(&mut snapshot, bincode::config::standard())?;
        io::copy(snapshot, &mut io::sink())?;
        Ok(())
    }
}
