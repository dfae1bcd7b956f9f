//! The ledger's second release, which adds an index by balance and fills it while it runs.
#![allow(missing_docs, reason = "this is a program, not a library")]

use std::time::Duration;

use coracle::prelude::*;
use serde::{Deserialize, Serialize};

#[derive(Default, Tables)]
pub struct Bank {
    balances: Table<String, u64>,
    transfers: Table<u64, Transfer>,
    by_account: Table<(String, u64), ()>,
    by_balance: Table<(u64, String), ()>,
    /// The account at which the backfill continues.
    backfill: Timers<String>,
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
    pub fn open(&mut self, context: &mut ApplyContext, account: String, balance: u64) -> Result<(), Refused> {
        self.set_balance(context, &account, balance).map_or(Ok(()), |_| Err(Refused::Exists))
    }

    /// Moves money, and returns the transfer's number.
    pub fn transfer(&mut self, context: &mut ApplyContext, transfer: Transfer) -> Result<u64, Refused> {
        let id = self.transfers.len() + 1;
        let amount = i128::from(transfer.amount);
        for (account, change) in [(&transfer.from, -amount), (&transfer.to, amount)] {
            // An error here also undoes the debit.
            let old = self.balances.get(account).ok_or(Refused::NoAccount)?;
            let new = u64::try_from(i128::from(old) + change).map_err(|_| Refused::OutOfRange)?;
            self.set_balance(context, account, new);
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

    /// Returns the number of indexed accounts and the richest one, once the index is complete.
    pub fn richest(&self) -> Option<(u64, (u64, String))> {
        let (richest, ()) = self.by_balance.range(..).next_back().filter(|_| self.backfill.is_empty())?;
        Some((self.by_balance.len(), richest))
    }

    fn set_balance(&mut self, context: &ApplyContext, account: &str, balance: u64) -> Option<u64> {
        let old = self.balances.insert(account, &balance);
        // Until the migration, the first release applies these commands too.
        if context.state_version() >= 2 {
            old.and_then(|old| self.by_balance.remove((old, account)));
            self.by_balance.insert((balance, account), &());
        }
        old
    }

    #[migrate(2)]
    fn start_backfill(&mut self, context: &mut ApplyContext) {
        self.backfill.set(context, String::new(), Duration::ZERO);
    }

    #[timer(backfill)]
    fn continue_backfill(&mut self, context: &mut ApplyContext, from: String) {
        let mut rows = self.balances.range(from..);
        for (account, balance) in rows.by_ref().take(1000) {
            self.by_balance.insert((balance, account), &());
        }
        if let Some((next, _)) = rows.next() {
            self.backfill.set(context, next, Duration::ZERO);
        }
    }
}

fn main() -> std::process::ExitCode {
    coracle_app::App::new(Bank::default).run()
}
