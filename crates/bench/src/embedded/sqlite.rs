//! The ledger as an external state in SQLite, with the design of the example `sqlite`.
//!
//! Unlike that example, it prepares each statement once, checks no permissions, has as much cache as tables do, and
//! checkpoints as rarely as hiqlite.

use std::{
    fs,
    io::{self, Read},
    ops::Range,
    path::{Path, PathBuf},
};

use coracle::{
    ExternalError,
    typed::{ApplyContext, Record, RecordChange, TypedExternalState},
};
use rusqlite::{Connection, ErrorCode, MAIN_DB, Params};
use serde::{Deserialize, Serialize};
use tempfile::NamedTempFile;

use super::sql;
use crate::bank::{OPENING_BALANCE, Transfer, key};

#[derive(Serialize, Deserialize)]
pub(super) enum Command {
    Open(Range<u64>),
    Transfer(Transfer),
}

pub(super) struct Sqlite {
    folder: PathBuf,
    connection: Connection,
}

impl Sqlite {
    pub(super) fn open(folder: &Path) -> Result<Sqlite, ExternalError> {
        fs::create_dir_all(folder)?;
        let connection = Connection::open(folder.join("data.sqlite"))?;
        connection.execute_batch(
            "PRAGMA journal_mode = WAL;
             PRAGMA synchronous = FULL;
             PRAGMA journal_size_limit = 16777216;
             PRAGMA wal_autocheckpoint = 4000;
             PRAGMA cache_size = -262144;
             CREATE TABLE IF NOT EXISTS records (key BLOB PRIMARY KEY, value BLOB NOT NULL);",
        )?;
        connection.execute_batch(sql::SCHEMA)?;
        Ok(Sqlite { folder: folder.to_owned(), connection })
    }

    /// Returns whether the statement has changed one row.
    fn execute(&self, sql: &str, parameters: impl Params) -> rusqlite::Result<bool> {
        match self.connection.prepare_cached(sql)?.execute(parameters) {
            Err(error) if error.sqlite_error_code() == Some(ErrorCode::ConstraintViolation) => Ok(false),
            changes => Ok(changes? == 1),
        }
    }

    /// Returns whether the command has succeeded.
    fn run(&self, command: Command) -> rusqlite::Result<bool> {
        match command {
            Command::Open(mut numbers) => numbers.try_fold(true, |is_done, number| {
                Ok(is_done && self.execute(sql::OPEN, (key(number), OPENING_BALANCE.cast_signed()))?)
            }),
            Command::Transfer(Transfer { from, to, amount }) => {
                let amount = amount.cast_signed();
                Ok(self.execute(sql::ADD, (-amount, &from))?
                    && self.execute(sql::ADD, (amount, &to))?
                    && self.execute(sql::RECORD, (&from, &to, amount))?)
            }
        }
    }
}

fn write_record(connection: &Connection, key: &[u8], value: Option<&[u8]>) -> rusqlite::Result<usize> {
    match value {
        Some(value) => connection.prepare_cached("REPLACE INTO records VALUES (?, ?)")?.execute((key, value)),
        None => connection.prepare_cached("DELETE FROM records WHERE key = ?")?.execute([key]),
    }
}

impl TypedExternalState for Sqlite {
    type Command = Command;
    type Reply = Result<(), String>;
    type Query = String;
    type Answer = i64;

    async fn recover(&mut self) -> Result<Vec<Record>, ExternalError> {
        if !self.connection.is_autocommit() {
            self.execute("ROLLBACK", [])?;
        }
        let mut select = self.connection.prepare("SELECT key, value FROM records")?;
        let blob = |row: &rusqlite::Row<'_>, column: usize| row.get::<_, Vec<u8>>(column).map(Into::into);
        Ok(select.query_map([], |row| Ok((blob(row, 0)?, blob(row, 1)?)))?.collect::<Result<_, _>>()?)
    }

    async fn begin(&mut self) -> Result<(), ExternalError> {
        Ok(self.execute("BEGIN IMMEDIATE", []).map(drop)?)
    }

    async fn apply(&mut self, command: Command, _: &mut ApplyContext) -> Result<Self::Reply, ExternalError> {
        self.execute("SAVEPOINT command", [])?;
        let is_done = self.run(command)?;
        if !is_done {
            self.execute("ROLLBACK TO command", [])?;
        }
        self.execute("RELEASE command", [])?;
        Ok(is_done.then_some(()).ok_or_else(|| "a command was refused".to_owned()))
    }

    async fn commit(&mut self, records: &[RecordChange]) -> Result<(), ExternalError> {
        for (key, value) in records {
            write_record(&self.connection, key, value.as_deref())?;
        }
        Ok(self.execute("COMMIT", []).map(drop)?)
    }

    async fn query(&mut self, account: String) -> Result<i64, ExternalError> {
        Ok(self.connection.query_one("SELECT balance FROM balances WHERE account = ?", [account], |row| row.get(0))?)
    }

    async fn save(&mut self) -> Result<Box<dyn Read + Send>, ExternalError> {
        let file = NamedTempFile::new_in(&self.folder)?;
        self.connection.backup(MAIN_DB, file.path(), None)?;
        Ok(Box::new(file))
    }

    async fn load(&mut self, snapshot: &mut dyn Read, records: &[Record]) -> Result<(), ExternalError> {
        let mut file = NamedTempFile::new_in(&self.folder)?;
        io::copy(snapshot, &mut file)?;
        let received = Connection::open(file.path())?;
        received.execute_batch("PRAGMA synchronous = OFF; DELETE FROM records")?;
        for (key, value) in records {
            write_record(&received, key, Some(value))?;
        }
        drop(received);
        Ok(self.connection.restore(MAIN_DB, file.path(), None::<fn(_)>)?)
    }
}
