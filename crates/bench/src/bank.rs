//! A ledger on tables, for the benchmarks `tables` and `embedded`.

use std::{ops::Range, time::Duration};

use bytes::Bytes;
use coracle::{core::Rng, prelude::*};
use serde::{Deserialize, Serialize};

use crate::{payload, process::Failure};

pub(crate) const OPENING_BALANCE: u64 = 1 << 30;
/// Time for a request, which may wait for the whole load.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(600);
/// Number of rows that one command loads.
const LOADED_ROWS: u64 = 5000;

pub(crate) type Teller = BankClient<TypedHandle<Bank>>;

#[derive(Default, Tables)]
pub(crate) struct Bank {
    values: Table<String, Bytes>,
    balances: Table<String, u64>,
    transfers: Table<u64, Transfer>,
    by_account: Table<(String, u64), ()>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Transfer {
    pub(crate) from: String,
    pub(crate) to: String,
    pub(crate) amount: u64,
}

impl Transfer {
    /// Returns a transfer between two random accounts.
    pub(crate) fn among(accounts: u64, rng: &mut Rng) -> Transfer {
        Transfer { from: key(rng.below(accounts)), to: key(rng.below(accounts)), amount: 1 }
    }
}

#[coracle::machine(name = "bank")]
impl Bank {
    pub fn load_values(&mut self, numbers: Range<u64>) {
        numbers.for_each(|number| _ = self.values.insert(key(number), &payload()));
    }

    pub fn load_accounts(&mut self, numbers: Range<u64>) {
        numbers.for_each(|number| _ = self.balances.insert(key(number), &OPENING_BALANCE));
    }

    /// Returns whether the key has existed.
    pub fn set(&mut self, key: String, value: Bytes) -> bool {
        self.values.insert(key, &value).is_some()
    }

    /// The same as in the example `bank`.
    pub fn transfer(&mut self, transfer: Transfer) -> Result<u64, ()> {
        let id = self.transfers.len() + 1;
        let amount = i128::from(transfer.amount);
        for (account, change) in [(&transfer.from, -amount), (&transfer.to, amount)] {
            let old = self.balances.get(account).ok_or(())?;
            self.balances.insert(account, &u64::try_from(i128::from(old) + change).map_err(drop)?);
            self.by_account.insert((account, id), &());
        }
        self.transfers.insert(id, &transfer);
        Ok(id)
    }

    pub fn counts(&self) -> (u64, u64) {
        (self.values.len(), self.transfers.len())
    }
}

pub(crate) fn key(number: u64) -> String {
    format!("account-{number:09}")
}

/// Splits the rows' numbers into ranges that one command can load.
pub(crate) fn in_steps(rows: u64) -> impl Iterator<Item = Range<u64>> {
    (0..rows).step_by(LOADED_ROWS as usize).map(move |first| first..rows.min(first + LOADED_ROWS))
}

pub(crate) fn teller(node: &Node) -> Result<Teller, Failure> {
    Ok(BankClient::new(node.typed()?.with_timeout(TIMEOUT)))
}
