//! A group whose typed state machine keeps accounts in tables.

use std::time::Duration;

use anyhow::Result;
use coracle::{
    Consistency,
    level::machine::Verdict,
    typed::{
        ApplyContext, Tables, Timers, Typed,
        tables::{Bytes, Table},
    },
};
use serde::{Deserialize, Serialize};

use super::Application;
use crate::{
    clients::{Failure, Outcome},
    trace::violation,
};

pub(crate) const GROUP: u64 = 6;
const BALANCE_MIN: i64 = -50;
/// Number of notes at which their table is cleared.
const NOTES_MAX: u64 = 40;

#[derive(Default, Tables)]
struct Accounts {
    balances: Table<u8, i64>,
    /// Number of executions of each transfer.
    transfers: Table<String, u32>,
    /// Rows that are often cleared, and that are large enough for a snapshot to take several steps.
    notes: Table<(String, u8), Bytes>,
    /// A timer for each transfer, which moves it to `settled`.
    pending: Timers<String>,
    settled: Table<String, u32>,
}

/// The whole state, as counted and as listed.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Audit {
    pub(crate) total: i64,
    pub(crate) transfers: Vec<(String, u32)>,
    pub(crate) settled: Vec<(String, u32)>,
    pub(crate) pending: usize,
    /// The lengths of the tables of transfers and notes, each by `len` and by a scan.
    pub(crate) lengths: [(u64, u64); 2],
}

#[coracle::machine(name = "accounts")]
impl Accounts {
    /// Writes to every table first, so that a refusal has to undo all that.
    pub fn transfer(
        &mut self,
        context: &mut ApplyContext,
        id: String,
        from: u8,
        to: u8,
        amount: i64,
    ) -> Result<(), ()> {
        self.transfers.insert(&id, &(self.transfers.get(&id).unwrap_or(0) + 1));
        self.pending.set(context, id.clone(), Duration::from_millis(amount.unsigned_abs() * 20));
        if self.notes.len() >= NOTES_MAX {
            self.notes.clear();
        }
        (0..3).for_each(|part| _ = self.notes.insert((&id, part), &Bytes::from(vec![part; 700])));
        self.balances.insert(to, &(self.balances.get(to).unwrap_or(0) + amount));
        let left = self.balances.get(from).unwrap_or(0) - amount;
        self.balances.insert(from, &left);
        if left >= BALANCE_MIN { Ok(()) } else { Err(()) }
    }

    pub fn audit(&self) -> Audit {
        let transfers = Vec::from_iter(self.transfers.range(..));
        let lengths =
            [(self.transfers.len(), transfers.len() as u64), (self.notes.len(), self.notes.range(..).count() as u64)];
        let total = self.balances.range(..).map(|(_, balance)| balance).sum();
        Audit { total, transfers, settled: self.settled.range(..).collect(), pending: self.pending.len(), lengths }
    }

    #[timer(pending)]
    fn settle(&mut self, id: String) {
        self.settled.insert(&id, &(self.settled.get(&id).unwrap_or(0) + 1));
    }
}

/// A request. Only the audits have a response.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) enum Request {
    Transfer {
        id: String,
        from: u8,
        to: u8,
        amount: i64,
    },
    /// Reads the state with a linearizable query.
    Audit,
    /// Reads the replica's own state.
    AuditStale,
    /// Compares the replicas, and fails unless all have agreed.
    Verify,
}

impl Application {
    pub(super) async fn start_accounts(&self) -> Result<()> {
        let builder = || self.groups.group(GROUP).state_machine(Typed::new(Accounts::default()));
        Ok(self.start_or_replace(GROUP, builder).await.map(drop)?)
    }

    pub(super) async fn execute_on_accounts(&self, request: Request) -> Outcome<Audit> {
        let node = self.node(GROUP)?;
        if let Some(reason) = node.suspension() {
            violation(format_args!("the accounts are suspended: {reason}"));
        }
        let handle = node.typed::<Accounts>()?;
        match request {
            Request::Transfer { id, from, to, amount } => {
                let reply = AccountsClient::new(handle).transfer(id, from, to, amount).await?;
                reply.map(|()| Audit::default()).map_err(|()| Failure::Rejected("overdrawn".to_owned()))
            }
            Request::Audit => Ok(AccountsClient::new(handle).audit().await?),
            Request::AuditStale => Ok(AccountsClient::new(handle.with_consistency(Consistency::Stale)).audit().await?),
            Request::Verify => match node.verify().await.map_err(|error| Failure::Unknown(error.to_string()))? {
                comparison if comparison.verdict == Verdict::Agreed => Ok(Audit::default()),
                comparison if comparison.verdict == Verdict::Incomplete => {
                    Err(Failure::Unknown("incomplete".to_owned()))
                }
                comparison => violation(format_args!("the accounts' replicas differ: {comparison:?}")),
            },
        }
    }
}
