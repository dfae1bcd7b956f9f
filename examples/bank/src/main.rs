//! A replicated ledger whose accounts are in tables on disk.
#![allow(missing_docs, reason = "this is a program, not a library")]

use coracle::prelude::*;
use serde::{Deserialize, Serialize};

#[derive(Default, Tables)]
pub struct Bank {
    balances: Table<String, u64>,
    transfers: Table<u64, Transfer>,
    by_account: Table<(String, u64), ()>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Transfer {
    pub from: String,
    pub to: String,
    pub amount: u64,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub enum Refused {
    Exists,
    NoAccount,
    OutOfRange,
}

#[coracle::machine(name = "bank")]
impl Bank {
    pub fn open(&mut self, account: String, balance: u64) -> Result<(), Refused> {
        self.balances.insert(&account, &balance).map_or(Ok(()), |_| Err(Refused::Exists))
    }

    /// Moves money, and returns the transfer's number.
    pub fn transfer(&mut self, transfer: Transfer) -> Result<u64, Refused> {
        let id = self.transfers.len() + 1;
        let amount = i128::from(transfer.amount);
        for (account, change) in [(&transfer.from, -amount), (&transfer.to, amount)] {
            // An error here also undoes the debit.
            let old = self.balances.get(account).ok_or(Refused::NoAccount)?;
            let new = u64::try_from(i128::from(old) + change).map_err(|_| Refused::OutOfRange)?;
            self.balances.insert(account, &new);
            self.by_account.insert((account, id), &());
        }
        self.transfers.insert(id, &transfer);
        Ok(id)
    }

    /// Returns an account's last 50 transfers before the given number.
    pub fn statement(&self, account: String, before: u64) -> Vec<(u64, Transfer)> {
        let newest = self.by_account.range((&account, 0)..(&account, before)).rev().take(50);
        newest.filter_map(|((_, id), ())| Some((id, self.transfers.get(id)?))).collect()
    }

    /// Returns 1,000 balances, starting at an account.
    pub fn balances(&self, from: String) -> Vec<(String, u64)> {
        self.balances.range(from..).take(1000).collect()
    }
}

fn main() -> std::process::ExitCode {
    coracle_app::App::new(Bank::default).run()
}
