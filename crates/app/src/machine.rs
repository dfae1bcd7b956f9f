//! An application's state machine and task, without their types.

use std::{
    error::Error,
    iter,
    path::{Path, PathBuf},
};

use coracle::{Builder, Node, Recovery, RecoveryError, RestoredGroup, storage::StateMachine};
use coracle_archive::{ArchiveError, Replay, Replayed};
use futures_util::future::LocalBoxFuture;

/// An error from the application's own code. Any error converts into it with `?`.
pub type BoxError = Box<dyn Error + Send + Sync>;

/// An application's own future, given the node and its options.
pub(crate) type Task<A> = Box<dyn FnOnce(Node, A) -> LocalBoxFuture<'static, Result<(), BoxError>>>;

type Open = Box<dyn Fn(PathBuf) -> LocalBoxFuture<'static, Result<Box<dyn AnyMachine>, BoxError>> + Send + Sync>;

/// Creates an application's state machine.
pub(crate) struct Machine {
    pub(crate) name: &'static str,
    /// Whether the state is known to be in tables before it is opened.
    pub(crate) has_tables: bool,
    pub(crate) open: Open,
}

impl Machine {
    /// Creates the state machine for a data directory, or returns why that failed.
    pub(crate) async fn open(&self, directory: &Path) -> Result<Box<dyn AnyMachine>, String> {
        let opened = (self.open)(directory.to_owned()).await;
        opened.map_err(|error| format!("cannot open the state machine in {}: {}", directory.display(), causes(&error)))
    }
}

/// Describes an error with all its sources, except those that its message already includes.
pub(crate) fn causes(error: &BoxError) -> String {
    let sources = iter::successors(error.source(), |error| (*error).source()).map(ToString::to_string);
    sources
        .fold(error.to_string(), |text, source| if text.contains(&source) { text } else { format!("{text}: {source}") })
}

/// Passes a boxed state machine to the functions that take one by value.
pub(crate) trait AnyMachine: StateMachine {
    fn add_to(self: Box<Self>, builder: Builder) -> Builder;
    fn recover_in(self: Box<Self>, recovery: &mut Recovery) -> Result<RestoredGroup, RecoveryError>;
    fn replay(self: Box<Self>, replay: Replay) -> Result<Replayed, ArchiveError>;
}

impl<T: StateMachine + 'static> AnyMachine for T {
    fn add_to(self: Box<Self>, builder: Builder) -> Builder {
        builder.state_machine(*self)
    }

    fn recover_in(self: Box<Self>, recovery: &mut Recovery) -> Result<RestoredGroup, RecoveryError> {
        recovery.recover_with(1, *self)
    }

    fn replay(self: Box<Self>, replay: Replay) -> Result<Replayed, ArchiveError> {
        replay.state_machine(*self)
    }
}
