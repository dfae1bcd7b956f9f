//! The rules by which a server admits remote requests to a typed state machine. Every port passes its requests through
//! [`calls`].

pub(crate) mod calls;
mod in_process;

use std::{
    fmt,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use coracle::{
    Node,
    internal::{CheckedCommand, CheckedQuery, Gateway},
    level::{Error, Result},
    typed::{Protocol, TypedError},
};
use futures_util::future::BoxFuture;
use serde_json::Value;

pub(crate) use self::in_process::InProcessClient;
use self::{
    calls::Openings,
    in_process::{InProcess, UserSessions},
};
use crate::json::{self, CallError};

type JsonCall<'a> = BoxFuture<'a, std::result::Result<Value, CallError>>;
type Rule<T> = Box<dyn Fn(&str, &T) -> bool + Send + Sync>;

/// The commands and queries that users other than admins may send, for
/// [`Builder::typed_with`](crate::Builder::typed_with). The default allows none.
///
/// A rule receives the user's name and the request. The rule for queries also covers watches and permits.
/// It runs on the server's runtime, so it must not block.
///
/// ```
/// # use coracle::typed::Protocol;
/// # use coracle_service::{Server, TypedAccess};
/// # fn example<Counter: Protocol<Command = u64>>() {
/// let access = TypedAccess::<Counter>::default()
///     .commands(|user, amount| user == "worker" && *amount <= 10)
///     .queries(|_, _| true);
/// let server = Server::builder().grpc("127.0.0.1:9590").typed_with(access);
/// # }
/// ```
#[must_use = "pass the rules to Builder::typed_with"]
pub struct TypedAccess<M: Protocol> {
    commands: Option<Rule<M::Command>>,
    queries: Rule<M::Query>,
}

impl<M: Protocol> Default for TypedAccess<M> {
    fn default() -> TypedAccess<M> {
        TypedAccess { commands: None, queries: Box::new(|_, _| false) }
    }
}

impl<M: Protocol> TypedAccess<M> {
    /// Allows the commands for which `rule` returns `true`.
    pub fn commands(self, rule: impl Fn(&str, &M::Command) -> bool + Send + Sync + 'static) -> TypedAccess<M> {
        TypedAccess { commands: Some(Box::new(rule)), ..self }
    }

    /// Allows the queries for which `rule` returns `true`.
    pub fn queries(self, rule: impl Fn(&str, &M::Query) -> bool + Send + Sync + 'static) -> TypedAccess<M> {
        TypedAccess { queries: Box::new(rule), ..self }
    }
}

impl<M: Protocol> fmt::Debug for TypedAccess<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TypedAccess").finish_non_exhaustive()
    }
}

/// A [`TypedAccess`] without its type. `user` names a user who is not an admin.
pub(crate) trait TypedChecks: Send + Sync {
    fn gateway(&self, node: &Node) -> std::result::Result<Gateway, TypedError>;
    /// Returns whether the rules may allow any command.
    fn has_commands(&self) -> bool;
    fn command(&self, user: Option<&str>, command: &[u8], version: u32) -> Result<CheckedCommand>;
    fn query(&self, user: Option<&str>, query: &[u8]) -> Result<CheckedQuery>;
    /// See [`json::methods`].
    fn methods(&self) -> Value;
    /// See [`json::call`].
    fn call_json<'a>(&self, client: InProcessClient, method: &'a str, arguments: &'a [u8], wait: bool) -> JsonCall<'a>;
}

impl<M: Protocol> TypedChecks for TypedAccess<M> {
    fn gateway(&self, node: &Node) -> std::result::Result<Gateway, TypedError> {
        Gateway::new::<M>(node)
    }

    fn has_commands(&self) -> bool {
        self.commands.is_some()
    }

    fn command(&self, user: Option<&str>, command: &[u8], version: u32) -> Result<CheckedCommand> {
        let rule = |user: &str, command: &M::Command| self.commands.as_ref().is_some_and(|rule| rule(user, command));
        check("command", user, &rule, || CheckedCommand::new::<M>(command, version))
    }

    fn query(&self, user: Option<&str>, query: &[u8]) -> Result<CheckedQuery> {
        check("query", user, &*self.queries, || CheckedQuery::new::<M>(query))
    }

    fn methods(&self) -> Value {
        json::methods::<M>()
    }

    fn call_json<'a>(&self, client: InProcessClient, method: &'a str, arguments: &'a [u8], wait: bool) -> JsonCall<'a> {
        Box::pin(async move { json::call(&InProcess::<M>::new(client), method, arguments, wait).await })
    }
}

/// Decodes a request and applies its rule. Both are the application's code, and a panic fails only this request.
fn check<T, C>(
    what: &str,
    user: Option<&str>,
    rule: &dyn Fn(&str, &T) -> bool,
    decode: impl FnOnce() -> Result<(T, C)>,
) -> Result<C> {
    let checking = || {
        let (request, checked) = decode()?;
        match user.filter(|user| !rule(user, &request)) {
            Some(user) => Err(Error::PermissionDenied(format!("user {user:?} cannot send this {what}"))),
            None => Ok(checked),
        }
    };
    let panicked = |_| Err(Error::Unsupported(format!("the application panicked while it checked the {what}")));
    catch_unwind(AssertUnwindSafe(checking)).unwrap_or_else(panicked)
}

/// A typed state machine that a server offers.
pub(crate) struct ServedMachine {
    name: String,
    gateway: Gateway,
    pub(crate) checks: Arc<dyn TypedChecks>,
    openings: Openings,
    sessions: UserSessions,
}

impl ServedMachine {
    pub(crate) fn new(
        checks: Arc<dyn TypedChecks>,
        node: &Node,
    ) -> std::result::Result<Arc<ServedMachine>, crate::Error> {
        let gateway = checks.gateway(node).map_err(crate::Error::Typed)?;
        let name = node.group().machine_id().name.clone().ok_or(crate::Error::UnnamedMachine)?;
        Ok(Arc::new(ServedMachine {
            name,
            gateway,
            checks,
            openings: Openings::new(),
            sessions: UserSessions::default(),
        }))
    }
}
