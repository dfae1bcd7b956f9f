//! A replicated SQLite database with exactly-once statements and streaming snapshots.
//!
//! Every node executes the same statements on its own database file. Coracle's sessions and log position are rows in
//! that file, so one SQLite transaction commits them together with the data.

mod snapshot;
mod sql;

use std::{
    fs,
    io::{self, Read},
    path::{Path, PathBuf},
};

use coracle::{
    ExternalError,
    typed::{ApplyContext, Record, RecordChange, TypedExternal, TypedExternalState, TypedHandle},
};
use rusqlite::{Connection, backup::Backup};

pub use crate::sql::{Outcome, Statement, Value};
use crate::{snapshot::Snapshot, sql::Guarded};

/// The table that holds Coracle's records.
const RECORDS: &str = "_coracle";

/// A handle to the replicated database.
pub type Database = TypedHandle<TypedExternal<Sqlite>>;

/// One node's copy of the database.
pub struct Sqlite {
    path: PathBuf,
    /// The directory for snapshots in transit.
    scratch: PathBuf,
    writer: Guarded,
    reader: Guarded,
    /// The commands that have succeeded in the current transaction.
    uncommitted: Vec<Vec<Statement>>,
}

impl Sqlite {
    /// Opens or creates the database in `directory`.
    ///
    /// # Errors
    /// Fails if the directory or the database cannot be opened.
    pub fn open(directory: &Path) -> Result<Sqlite, ExternalError> {
        let (path, scratch) = (directory.join("data.sqlite"), directory.join("scratch"));
        fs::create_dir_all(&scratch)?;
        let writer = Connection::open(&path)?;
        // In WAL mode, a snapshot's read transaction does not block writes. Foreign keys are off because a deferred
        // one would fail the commit of a whole batch rather than one command.
        writer.execute_batch(&format!(
            "PRAGMA journal_mode = WAL;
             PRAGMA synchronous = FULL;
             PRAGMA journal_size_limit = 16777216;
             PRAGMA foreign_keys = OFF;
             CREATE TABLE IF NOT EXISTS {RECORDS} (key BLOB PRIMARY KEY, value BLOB NOT NULL);"
        ))?;
        for leftover in fs::read_dir(&scratch)? {
            fs::remove_file(leftover?.path())?;
        }
        let (writer, reader) = (Guarded::writer(writer)?, Guarded::reader(&path)?);
        Ok(Sqlite { path, scratch, writer, reader, uncommitted: Vec::new() })
    }
}

impl TypedExternalState for Sqlite {
    /// Statements that succeed or fail together.
    type Command = Vec<Statement>;
    type Reply = Result<Vec<Outcome>, String>;
    type Query = Statement;
    type Answer = Result<Outcome, String>;

    async fn recover(&mut self) -> Result<Vec<Record>, ExternalError> {
        if !self.writer.is_autocommit() {
            self.writer.execute_batch("ROLLBACK")?;
        }
        let mut select = self.writer.prepare(&format!("SELECT key, value FROM {RECORDS}"))?;
        let blob = |row: &rusqlite::Row<'_>, column: usize| row.get::<_, Vec<u8>>(column).map(Into::into);
        Ok(select.query_map([], |row| Ok((blob(row, 0)?, blob(row, 1)?)))?.collect::<Result<_, _>>()?)
    }

    async fn begin(&mut self) -> Result<(), ExternalError> {
        self.uncommitted.clear();
        Ok(self.writer.execute_batch("BEGIN IMMEDIATE")?)
    }

    async fn apply(&mut self, statements: Vec<Statement>, _: &mut ApplyContext) -> Result<Self::Reply, ExternalError> {
        self.writer.execute_batch("SAVEPOINT command")?;
        let reply = self.writer.run(&statements)?;
        if reply.is_ok() {
            self.writer.execute_batch("RELEASE command")?;
            self.uncommitted.push(statements);
        } else if !self.writer.is_autocommit() {
            self.writer.execute_batch("ROLLBACK TO command; RELEASE command")?;
        } else {
            // Some errors, such as ON CONFLICT ROLLBACK, undo the whole transaction. Replicas batch commands
            // differently, so the earlier ones must not be lost with it.
            self.writer.execute_batch("BEGIN IMMEDIATE")?;
            for earlier in &self.uncommitted {
                self.writer.run(earlier)??;
            }
        }
        Ok(reply)
    }

    async fn commit(&mut self, records: &[RecordChange]) -> Result<(), ExternalError> {
        write_records(&self.writer, records.iter().map(|(key, value)| (&key[..], value.as_deref())))?;
        self.uncommitted.clear();
        Ok(self.writer.execute_batch("COMMIT")?)
    }

    async fn query(&mut self, statement: Statement) -> Result<Self::Answer, ExternalError> {
        Ok(self.reader.run(&[statement])?.map(|mut outcomes| outcomes.remove(0)))
    }

    async fn save(&mut self) -> Result<Box<dyn Read + Send>, ExternalError> {
        Ok(Box::new(Snapshot::begin(&self.path, &self.scratch)?))
    }

    async fn load(&mut self, snapshot: &mut dyn Read, records: &[Record]) -> Result<(), ExternalError> {
        let mut file = tempfile::NamedTempFile::new_in(&self.scratch)?;
        io::copy(&mut io::BufReader::with_capacity(1 << 20, snapshot), &mut file)?;
        let received = Connection::open(file.path())?;
        received.execute_batch(&format!("PRAGMA synchronous = OFF; BEGIN; DELETE FROM {RECORDS}"))?;
        write_records(&received, records.iter().map(|(key, value)| (&key[..], Some(&value[..]))))?;
        received.execute_batch("COMMIT")?;
        // The backup API replaces all pages in one transaction.
        snapshot::copy(&Backup::new(&received, &mut self.writer)?)
    }
}

fn write_records<'a>(
    connection: &Connection,
    records: impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)>,
) -> rusqlite::Result<()> {
    let mut put = connection.prepare(&format!("REPLACE INTO {RECORDS} VALUES (?, ?)"))?;
    let mut delete = connection.prepare(&format!("DELETE FROM {RECORDS} WHERE key = ?"))?;
    for (key, value) in records {
        match value {
            Some(value) => put.execute((key, value))?,
            None => delete.execute([key])?,
        };
    }
    Ok(())
}
