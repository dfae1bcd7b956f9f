//! A group whose typed state machine keeps accounts in tables.

use std::time::Duration;

use anyhow::Result;
use coracle::{
    Consistency,
    level::machine::Verdict,
    typed::{
        ApplyContext, Tables, Timers, Typed, TypedError,
        tables::{Bytes, Table, WORK_BYTES_MAX},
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
const SCRATCH_BYTES: usize = 60_000;
/// The work for a scratch row, which has a key and a length, and for the search that precedes a read or a write.
const SCRATCH_WORK: usize = SCRATCH_BYTES + 4 + 2 * 256;
/// Number of reads that fit into the work limit, beside three writes and a `clear`.
const REREADS_MAX: usize = (WORK_BYTES_MAX - 256) / SCRATCH_WORK - 3;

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
    scratch: Table<u8, Bytes>,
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

    /// Reads the first of three new rows `times` times, and leaves none of them.
    pub fn reread(&mut self, times: usize) {
        (0..3).for_each(|key| _ = self.scratch.insert(key, &Bytes::from(vec![key; SCRATCH_BYTES])));
        (0..times).for_each(|_| _ = self.scratch.range(..).next());
        self.scratch.clear();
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
    /// Does as much work as a command may, or one read more. Fails if the limit is elsewhere.
    Reread {
        exceeds_limit: bool,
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
            Request::Reread { exceeds_limit } => {
                match AccountsClient::new(handle).reread(REREADS_MAX + usize::from(exceeds_limit)).await {
                    Ok(()) if exceeds_limit => violation(format_args!("a command has exceeded the work limit")),
                    Err(TypedError::Limit(why)) if !exceeds_limit => {
                        violation(format_args!("a command within the limits was refused: {why}"))
                    }
                    Ok(()) | Err(TypedError::Limit(_)) => Ok(Audit::default()),
                    Err(error) => Err(error.into()),
                }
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
