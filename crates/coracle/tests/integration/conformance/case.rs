//! Cases of the suite. Each runs in a part of the store of its own, so that all can run at the same time.

use std::{
    any::Any,
    fmt::Debug,
    future::Future,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use coracle::level::{
    Error, HandleOptions, Level, Result, Sublevel,
    codec::{Codec, KeyCodec},
};
use tokio::{task::JoinSet, time::timeout};

use crate::common::DEADLINE;

/// Maximum number of attempts at a case while nodes are killed.
const ATTEMPTS_MAX: usize = 30;

/// Text keys with text values.
pub(super) type Texts = Sublevel<String, String>;

/// Handles for an attempt at a case.
pub(super) struct Handles {
    pub(super) db: Level,
    /// Handle at another node, if there is one.
    pub(super) other: Level,
}

/// Part of the store for one attempt at a case.
pub(super) struct Scope {
    pub(super) db: Level,
    /// Handle at another node, if there is one.
    pub(super) other: Level,
    /// Number that no other attempt has. The names of sublevels and the keys of the attempt begin with it.
    number: u64,
}

impl Scope {
    fn new(handles: Handles) -> Scope {
        static NEXT: AtomicU64 = AtomicU64::new(1_000_000);
        Scope { db: handles.db, other: handles.other, number: NEXT.fetch_add(1, Ordering::Relaxed) }
    }

    /// Returns a key outside of all sublevels.
    pub(super) fn key(&self, key: &str) -> String {
        format!("{}/{key}", self.number)
    }

    /// Returns the prefix of [`Scope::open`].
    pub(super) fn prefix(&self) -> String {
        format!("!{}!", self.number)
    }

    /// Opens the sublevel of this attempt.
    pub(super) fn open<K: KeyCodec, V: Codec>(&self) -> Sublevel<K, V> {
        self.db.sublevel(self.number.to_string()).expect("a number is a valid name")
    }

    /// Opens the sublevel for text.
    pub(super) fn texts(&self) -> Texts {
        self.open()
    }

    /// Opens the sublevel for text, with scans that request two entries at a time.
    pub(super) fn texts_in_small_pages(&self) -> Texts {
        let options = HandleOptions { page_len: 2, ..HandleOptions::default() };
        let db = Level::with_options(self.db.kv().clone(), options);
        db.sublevel(self.number.to_string()).expect("a number is a valid name")
    }

    /// Writes a key for each character, with its upper case as the value. Returns the sublevel for text.
    pub(super) async fn filled(&self, keys: &str) -> Result<Texts> {
        let texts = self.texts();
        let mut batch = self.db.batch();
        for (key, value) in entries(keys) {
            batch.sublevel(&texts).put(key, value)?;
        }
        self.db.write(batch).await?;
        Ok(texts)
    }
}

/// Returns a key for each character.
pub(super) fn keys(keys: &str) -> Vec<String> {
    keys.chars().map(String::from).collect()
}

/// Returns the entries that [`Scope::filled`] writes.
pub(super) fn entries(keys: &str) -> Vec<(String, String)> {
    keys.chars().map(|key| (key.to_string(), key.to_uppercase().to_string())).collect()
}

/// Returns the keys of a sublevel as one text.
pub(super) async fn all_keys(texts: &Texts) -> Result<String> {
    Ok(texts.scan(..).keys().collect_all().await?.concat())
}

type Attempt = Pin<Box<dyn Future<Output = Result<()>> + Send>>;

/// Case with its name, which failures show.
pub(super) struct Case {
    name: String,
    run: Box<dyn Fn(Scope) -> Attempt + Send + Sync>,
}

impl Case {
    pub(super) fn new<F>(name: impl Into<String>, run: impl Fn(Scope) -> F + Send + Sync + 'static) -> Case
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        Case { name: name.into(), run: Box::new(move |scope| Box::pin(run(scope))) }
    }

    /// Returns a case for a row of a table, which the name shows.
    pub(super) fn from_row<R, F>(name: &str, row: R, run: impl Fn(Scope, R) -> F + Send + Sync + 'static) -> Case
    where
        R: Copy + Debug + Send + Sync + 'static,
        F: Future<Output = Result<()>> + Send + 'static,
    {
        Case::new(format!("{name} {row:?}"), move |scope| run(scope, row))
    }
}

/// Returns a case for each function, with its name.
macro_rules! functions {
    ($($function:ident,)*) => {
        [$($crate::conformance::case::Case::new(stringify!($function), $function)),*]
    };
}
pub(super) use functions;

/// Runs all cases at the same time, and panics with the names of those that fail. `open` returns the handles for each
/// attempt.
///
/// With `are_nodes_killed`, a case begins again after an error that a killed node may cause.
pub(super) async fn run_all(cases: &[Arc<Case>], are_nodes_killed: bool, open: impl Fn() -> Handles) {
    let mut running = JoinSet::new();
    let start = |running: &mut JoinSet<_>, case: Arc<Case>, attempt: usize| {
        let scope = Scope::new(open());
        running.spawn(async move {
            // In a task of its own, a panic does not lose the name.
            let ended = timeout(DEADLINE, tokio::spawn((case.run)(scope))).await;
            (case, attempt, ended)
        });
    };
    cases.iter().for_each(|case| start(&mut running, case.clone(), 1));
    let (mut failures, mut late) = (Vec::new(), Vec::new());
    while let Some(ended) = running.join_next().await {
        let (case, attempt, ended) = ended.unwrap();
        let failure = match ended {
            Ok(Ok(Ok(()))) => continue,
            Ok(Ok(Err(error))) if are_nodes_killed && attempt < ATTEMPTS_MAX && is_of_killed_node(&error) => {
                start(&mut running, case, attempt + 1);
                continue;
            }
            Ok(Ok(Err(error))) => format!("{error:?} in attempt {attempt}"),
            Ok(Err(panic)) => message(&*panic.into_panic()),
            Err(_) => {
                late.push(case.name.to_string());
                continue;
            }
        };
        failures.push(format!("{}: {failure}", case.name));
    }
    assert!(failures.is_empty(), "{} of {} cases failed:\n{}", failures.len(), cases.len(), failures.join("\n"));
    assert!(late.is_empty(), "deadline missed: these cases did not end: {late:?}");
}

/// Returns whether an operation may return this error because its node or the leader was killed.
fn is_of_killed_node(error: &Error) -> bool {
    error.has_unknown_outcome() || error.is_retryable() || *error == Error::Closed
}

fn message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref::<&str>().copied());
    text.unwrap_or("a panic without a text").to_owned()
}
