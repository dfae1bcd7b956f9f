//! Statements, their results, and the rules that keep them deterministic.

use std::{
    fmt,
    ops::{Deref, DerefMut},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use rusqlite::{
    Connection, Error, ErrorCode, OpenFlags,
    functions::FunctionFlags,
    hooks::{AuthAction, AuthContext, Authorization},
    params_from_iter,
    types::ValueRef,
};
use serde::{Deserialize, Serialize};

use crate::RECORDS;

/// Functions whose results can differ between nodes.
const NONDETERMINISTIC: &str = "random randomblob changes total_changes last_insert_rowid sqlite_version \
    sqlite_source_id sqlite_compileoption_get sqlite_compileoption_used current_date current_time current_timestamp \
    date time datetime julianday unixepoch strftime timediff";
/// Maximum work per request, in millions of SQLite instructions. Unlike a timeout, it is the same on every node.
const MILLIONS_MAX: u32 = 100;
/// Maximum size of the rows that one request returns.
const ROWS_BYTES_MAX: usize = 16 << 20;

/// An SQL value.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Value {
    /// `NULL`.
    Null,
    /// A 64-bit integer.
    Integer(i64),
    /// A floating-point number.
    Real(f64),
    /// A string.
    Text(String),
    /// Binary data.
    Blob(Bytes),
}

/// One SQL statement.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Statement {
    /// The SQL text.
    pub sql: String,
    /// The values for its `?` placeholders.
    pub parameters: Vec<Value>,
}

impl From<&str> for Statement {
    fn from(sql: &str) -> Statement {
        Statement { sql: sql.to_owned(), parameters: Vec::new() }
    }
}

/// The result of a statement.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Outcome {
    /// The number of rows that were inserted, updated or deleted.
    pub changes: u64,
    /// The rows from `SELECT` or `RETURNING`.
    pub rows: Vec<Vec<Value>>,
}

/// A connection that restricts what users' statements may do.
pub(crate) struct Guarded {
    connection: Connection,
    is_user: Arc<AtomicBool>,
    millions: Arc<AtomicU32>,
}

impl Guarded {
    /// Guards the connection for commands.
    pub(crate) fn writer(connection: Connection) -> rusqlite::Result<Guarded> {
        // Replacing the functions also catches column defaults, which the authorizer does not see.
        for name in NONDETERMINISTIC.split_whitespace() {
            connection.create_scalar_function(name, -1, FunctionFlags::SQLITE_UTF8, move |_| {
                let what = format!("{name}() can differ between nodes; pass its value as a parameter");
                Err::<i64, _>(Error::UserFunctionError(what.into()))
            })?;
        }
        Guarded::new(connection)
    }

    /// Opens a connection for queries. They run on one node, so they may use any function.
    pub(crate) fn reader(path: &Path) -> rusqlite::Result<Guarded> {
        Guarded::new(Connection::open_with_flags(path, OpenFlags::SQLITE_OPEN_READ_ONLY)?)
    }

    fn new(mut connection: Connection) -> rusqlite::Result<Guarded> {
        let (is_user, millions) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU32::new(0)));
        let (restricts, limits, spent) = (is_user.clone(), is_user.clone(), millions.clone());
        connection.authorizer(Some(move |context: AuthContext<'_>| {
            if !restricts.load(Relaxed) || is_allowed(&context) { Authorization::Allow } else { Authorization::Deny }
        }))?;
        let is_exhausted = move || limits.load(Relaxed) && spent.fetch_add(1, Relaxed) >= MILLIONS_MAX;
        connection.progress_handler(1_000_000, Some(is_exhausted))?;
        Ok(Guarded { connection, is_user, millions })
    }

    /// Runs a user's statements until one fails. The outer error is a failure of this node's storage, and the inner one
    /// is the statement's.
    pub(crate) fn run(&self, statements: &[Statement]) -> rusqlite::Result<Result<Vec<Outcome>, String>> {
        self.millions.store(0, Relaxed);
        self.is_user.store(true, Relaxed);
        let mut bytes = 0;
        let outcomes = statements.iter().map(|statement| self.execute(statement, &mut bytes)).collect();
        self.is_user.store(false, Relaxed);
        let error: Error = match outcomes {
            Ok(outcomes) => return Ok(Ok(outcomes)),
            Err(error) => error,
        };
        use ErrorCode::*;
        match error.sqlite_error_code() {
            Some(SystemIoFailure | DiskFull | DatabaseCorrupt | NotADatabase | OutOfMemory | CannotOpen) => Err(error),
            Some(DatabaseBusy | FileLockingProtocolFailed | PermissionDenied) => Err(error),
            Some(ReadOnly) if !self.is_readonly(rusqlite::MAIN_DB)? => Err(error),
            Some(OperationInterrupted) => {
                Ok(Err(format!("too much work: maximum {MILLIONS_MAX} million instructions")))
            }
            _ => Ok(Err(error.to_string())),
        }
    }

    fn execute(&self, statement: &Statement, bytes: &mut usize) -> rusqlite::Result<Outcome> {
        let before = self.total_changes();
        let mut prepared = self.prepare(&statement.sql)?;
        let (columns, mut rows) = (prepared.column_count(), Vec::new());
        let mut results = prepared.query(params_from_iter(statement.parameters.iter().map(ValueRef::from)))?;
        while let Some(row) = results.next()? {
            let values = (0..columns).map(|column| {
                let value = row.get_ref(column)?;
                *bytes += size_of::<Value>() + value.as_bytes().map_or(0, <[u8]>::len);
                let too_large = || format!("result too large: maximum {ROWS_BYTES_MAX} bytes; add a LIMIT");
                if *bytes > ROWS_BYTES_MAX {
                    Err(Error::UserFunctionError(too_large().into()))
                } else {
                    Ok(value.into())
                }
            });
            rows.push(values.collect::<rusqlite::Result<_>>()?);
        }
        Ok(Outcome { changes: self.total_changes() - before, rows })
    }
}

/// Allows everything that lives in the replicated file and does not depend on how commands are batched. That excludes
/// transaction control, `PRAGMA`, `ATTACH`, `ANALYZE`, temporary objects and virtual tables.
fn is_allowed(context: &AuthContext<'_>) -> bool {
    use AuthAction::*;
    let is_public = |table: &str| ![RECORDS, "dbstat"].iter().any(|private| table.eq_ignore_ascii_case(private));
    match context.action {
        Select | Recursive | Function { .. } | Reindex { .. } | DropView { .. } => true,
        // An exhausted AUTOINCREMENT fails like a full disk, which every replica would retry forever.
        CreateTable { table_name: "sqlite_sequence" } => false,
        // A trigger named `temp.x` is reported under its table's database, and shows only as an insert into `temp`.
        Insert { table_name } => is_public(table_name) && context.database_name == Some("main"),
        CreateTable { .. } | CreateView { .. } => context.database_name == Some("main"),
        Read { table_name, .. }
        | Update { table_name, .. }
        | Delete { table_name }
        | AlterTable { table_name, .. }
        | DropTable { table_name }
        | CreateIndex { table_name, .. }
        | DropIndex { table_name, .. }
        | DropTrigger { table_name, .. } => is_public(table_name),
        CreateTrigger { table_name, .. } => is_public(table_name) && context.database_name == Some("main"),
        _ => false,
    }
}

impl Deref for Guarded {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        &self.connection
    }
}

impl DerefMut for Guarded {
    fn deref_mut(&mut self) -> &mut Connection {
        &mut self.connection
    }
}

impl<'a> From<&'a Value> for ValueRef<'a> {
    fn from(value: &'a Value) -> ValueRef<'a> {
        match value {
            Value::Null => ValueRef::Null,
            Value::Integer(number) => ValueRef::Integer(*number),
            Value::Real(number) => ValueRef::Real(*number),
            Value::Text(text) => ValueRef::Text(text.as_bytes()),
            Value::Blob(bytes) => ValueRef::Blob(bytes),
        }
    }
}

impl From<ValueRef<'_>> for Value {
    fn from(value: ValueRef<'_>) -> Value {
        match value {
            ValueRef::Null => Value::Null,
            ValueRef::Integer(number) => Value::Integer(number),
            ValueRef::Real(number) => Value::Real(number),
            ValueRef::Text(text) => Value::Text(String::from_utf8_lossy(text).into_owned()),
            ValueRef::Blob(bytes) => Value::Blob(Bytes::copy_from_slice(bytes)),
        }
    }
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Value::Null => f.write_str("NULL"),
            Value::Integer(number) => number.fmt(f),
            Value::Real(number) => number.fmt(f),
            Value::Text(text) => text.fmt(f),
            Value::Blob(bytes) => write!(f, "x'{bytes:x}'"),
        }
    }
}
