//! The ledger of [`bank`](crate::bank) in SQL. Each statement changes one row.

pub(super) const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS balances (account TEXT PRIMARY KEY, balance INTEGER CHECK (balance >= 0)) WITHOUT ROWID;
    CREATE TABLE IF NOT EXISTS transfers (id INTEGER PRIMARY KEY, payer TEXT, payee TEXT, amount INTEGER);
    CREATE INDEX IF NOT EXISTS by_payer ON transfers (payer);
    CREATE INDEX IF NOT EXISTS by_payee ON transfers (payee);";
pub(super) const OPEN: &str = "INSERT INTO balances VALUES ($1, $2)";
pub(super) const ADD: &str = "UPDATE balances SET balance = balance + $1 WHERE account = $2";
pub(super) const RECORD: &str = "INSERT INTO transfers (payer, payee, amount) VALUES ($1, $2, $3)";
