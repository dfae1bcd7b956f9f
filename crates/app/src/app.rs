//! The builder that turns a typed state machine into a program.

use std::{fmt, future::ready, path::Path, process::ExitCode, sync::Arc};

use clap::Args;
use coracle::{
    Node,
    storage::{StateMachine, files},
    typed::{Protocol, State, Typed, TypedExternal, TypedExternalState, TypedMachine},
};
use coracle_service::TypedAccess;

use crate::machine::{AnyMachine, BoxError, Machine, Task};

/// A server for the typed state machine `M`, with a command line for operators. `A` holds the options of its
/// [task](App::task).
///
/// The state machine needs a [name](Protocol::NAME). A [key-value store](coracle::Builder::key_value_store) runs beside
/// it, and holds the users.
#[must_use = "call run() to parse the command line"]
#[cfg_attr(not(unix), allow(dead_code, reason = "only Unix runs a node"))]
pub struct App<M: Protocol, A = ()> {
    machine: Machine,
    access: TypedAccess<M>,
    task: Option<Task<A>>,
}

/// A state machine that [`App::with`] accepts: [`Typed`] or [`TypedExternal`].
pub trait AppMachine: StateMachine + 'static {
    /// The type by which handles and access rules know the state machine.
    type Protocol: Protocol;
}

impl<M: TypedMachine> AppMachine for Typed<M> {
    type Protocol = M;
}

impl<S: TypedExternalState> AppMachine for TypedExternal<S> {
    type Protocol = TypedExternal<S>;
}

impl<M: TypedMachine + State> App<M> {
    /// Creates a program for a state in memory or in tables. `initial` returns a new cluster's state, as for
    /// [`Typed::new`].
    pub fn new(initial: impl Fn() -> M + Send + Sync + 'static) -> App<M> {
        let open = move || Box::new(Typed::new(initial())) as Box<dyn AnyMachine>;
        App::of(Machine {
            name: <M as Protocol>::NAME,
            has_tables: M::layout().has_tables(),
            open: Box::new(move |_| Box::pin(ready(Ok(open())))),
        })
    }
}

impl<M: Protocol> App<M> {
    /// Creates a program for a state machine with options, custom snapshots or an external state.
    ///
    /// `open` receives the data directory, which exists. Keep all of an external state below it: `restore` and
    /// `archive verify` pass a temporary directory instead, and overwrite the state that they get. With storage that
    /// has no directory, it is the default one.
    pub fn with<T: AppMachine<Protocol = M>>(
        open: impl AsyncFn(&Path) -> Result<T, BoxError> + Send + Sync + 'static,
    ) -> App<M> {
        let open = Arc::new(open);
        App::of(Machine {
            name: M::NAME,
            has_tables: false,
            open: Box::new(move |directory| {
                let open = Arc::clone(&open);
                Box::pin(async move {
                    files::ensure_store_dir(&directory)?;
                    Ok(Box::new(open(&directory).await?) as Box<dyn AnyMachine>)
                })
            }),
        })
    }

    fn of(machine: Machine) -> App<M> {
        const {
            assert!(
                !M::NAME.is_empty(),
                "an App's state machine needs a name: write #[coracle::machine(name = \"jobs\")], or const NAME: &str = \"jobs\"; in its trait"
            );
        }
        App { machine, access: TypedAccess::default(), task: None }
    }

    /// Runs the application's own code on every node, once it serves clients.
    ///
    /// `A` adds long options to `serve`, which variables and the config file can set too; use `()` for none. The future
    /// is dropped before the node stops. If it fails or panics, the node shuts down and the process exits with 70. If
    /// it succeeds, the node keeps running.
    pub fn task<A: Args + 'static>(
        self,
        task: impl AsyncFnOnce(Node, A) -> Result<(), BoxError> + 'static,
    ) -> App<M, A> {
        let task: Task<A> = Box::new(|node, args| Box::pin(task(node, args)));
        App { machine: self.machine, access: self.access, task: Some(task) }
    }
}

impl<M: Protocol, A: Args + 'static> App<M, A> {
    /// Sets what users other than admins may call. By default they may call nothing.
    pub fn access(self, access: TypedAccess<M>) -> App<M, A> {
        App { access, ..self }
    }

    /// Runs the command on this process's command line. Call it once, from a `main` that is not async: it starts its
    /// own runtime, and installs a `tracing` subscriber and signal handlers.
    pub fn run(self) -> ExitCode {
        #[cfg(unix)]
        return crate::cli::application::run(self.machine, self.access, self.task);
        #[cfg(not(unix))]
        {
            eprintln!("error: {} needs Linux or macOS; on Windows, run it in WSL (`wsl --install`)", self.machine.name);
            ExitCode::FAILURE
        }
    }
}

impl<M: Protocol, A> fmt::Debug for App<M, A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("App").field("machine", &self.machine.name).finish_non_exhaustive()
    }
}
