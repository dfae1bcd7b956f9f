//! `call`: sends a command or query with JSON arguments to an application's state machine.

use bytes::Bytes;
use clap::Args;
use coracle::typed::{Protocol, RemoteHandle, TypedError};
use coracle_service::internal::json::{self, CallError};
use serde_json::Value;
use tokio::time::timeout;

use crate::common::{
    connect::{self, CLOSE_WAIT_MAX, ClusterArgs},
    exit::{Code, Failure, Outcome},
    input, out, text,
};

const CALL_HELP: &str = "\
Prints the result as JSON. A command takes effect once, even if it has to be retried.

Examples:
  coracle call                              List the commands and queries
  coracle call add '{\"id\":\"a\"}'
  coracle call output '{\"id\":\"a\"}' --wait";

#[derive(Debug, Args)]
#[command(after_help = CALL_HELP)]
pub(crate) struct CallArgs {
    /// The command or query. Without it, lists those that this program knows
    method: Option<String>,
    /// The arguments, as a JSON object, or - for standard input
    #[arg(value_name = "JSON")]
    arguments: Option<String>,
    /// Wait until the result is not null. --timeout then limits only the time without a leader
    #[arg(long, requires = "method")]
    wait: bool,
}

pub(crate) async fn run<M: Protocol>(cluster: &ClusterArgs, args: CallArgs) -> Outcome {
    let Some(method) = args.method else { return list(cluster, json::methods::<M>()) };
    let arguments = match args.arguments.as_deref() {
        Some("-") => input::standard_input(input::VALUE_BYTES_MAX)?,
        _ => Bytes::from(args.arguments.unwrap_or_default()),
    };
    let handle = RemoteHandle::<M>::new(connect::client(cluster)?, M::NAME).with_timeout(cluster.timeout());
    let result = json::call(&handle, &method, &arguments, args.wait).await;
    // The result is the application's data, so it is printed without renaming any hints in it.
    let printed = result.map_err(failure).and_then(|result| out::bytes((text::printable(result) + "\n").as_bytes()));
    // The cluster would otherwise keep the session until it expires.
    let _ = timeout(CLOSE_WAIT_MAX, handle.close()).await;
    printed
}

fn list(cluster: &ClusterArgs, methods: Value) -> Outcome {
    let text = |value: &Value| value.as_str().unwrap_or_default().trim().lines().next().unwrap_or_default().to_owned();
    let row = |method: &Value| {
        let arguments = method["arguments"].as_array().into_iter().flatten();
        let arguments = Vec::from_iter(arguments.map(|it| format!("{}: {}", text(&it["name"]), text(&it["type"]))));
        [
            text(&method["name"]),
            text(&method["kind"]),
            arguments.join(", "),
            text(&method["returns"]),
            text(&method["docs"]),
        ]
    };
    let mut rows = vec![["METHOD", "KIND", "ARGUMENTS", "RESULT", "DESCRIPTION"].map(str::to_owned)];
    rows.extend(methods.as_array().into_iter().flatten().map(row));
    out::result(cluster, methods, text::columns(&rows))
}

fn failure(error: CallError) -> Failure {
    let error = match error {
        CallError::Invalid(reason) => {
            return Failure::new(Code::Usage, reason)
                .hint("Run `coracle call` to list the methods and their arguments.");
        }
        CallError::Typed(error) => error,
    };
    let text = error.to_string();
    match error {
        TypedError::Unknown(_) => Failure::new(Code::Unknown, text)
            .hint("The command may have taken effect: query the state before retrying."),
        TypedError::Unavailable(_) | TypedError::Stopped | TypedError::Failed(_) => {
            Failure::new(Code::Unavailable, text)
                .hint("Check the nodes with `coracle status`, and their client addresses in --endpoints.")
        }
        TypedError::Denied(_) => Failure::new(Code::Refused, text)
            .hint("Use --credentials or --tls-cert for an admin, or for a user whom the application allows this call."),
        TypedError::Refused(_)
        | TypedError::UnsupportedVersion { .. }
        | TypedError::TooLarge { .. }
        | TypedError::Limit(_)
        | TypedError::LowSpace
        | TypedError::QuotaExceeded { .. }
        | TypedError::Skipped => Failure::new(Code::Refused, text),
        TypedError::ClusterChanged(_) | TypedError::WrongMachine { .. } => Failure::new(Code::Configuration, text),
        _ => Failure::new(Code::Internal, text),
    }
}
