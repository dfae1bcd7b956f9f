//! Calls to a typed state machine in JSON, for the HTTP port and the command line.
//!
//! A state machine that lists no methods has two: `command` and `query`, which take the whole request.

use coracle::{
    internal::typed::{Encoding, Untyped, reencode, repeat_with_permits},
    typed::{Connection, Method, Protocol, TypedError},
};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Map, Value, json};

const UNLISTED: [Method; 2] = [
    Method::command("command", &[], "Reply").documented("Sends any command, written as JSON."),
    Method::query("query", &[], "Answer").documented("Sends any query, written as JSON."),
];
/// Maximum length of an error message, which may quote the arguments.
const REASON_BYTES_MAX: usize = 1000;

/// An error from [`call`].
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The method is unknown, or its arguments do not fit. Nothing was sent.
    #[error("{0}")]
    Invalid(String),
    /// The call has failed.
    #[error(transparent)]
    Typed(#[from] TypedError),
}

fn listed<M: Protocol>() -> impl Iterator<Item = &'static Method> {
    let methods: &[Method] = if M::METHODS.is_empty() { &UNLISTED } else { M::METHODS };
    methods.iter().filter(|method| !method.is_retired)
}

/// Describes the methods that can be called.
pub fn methods<M: Protocol>() -> Value {
    let describe = |method: &Method| {
        let arguments =
            method.arguments.iter().map(|it| json!({ "name": it.name, "type": it.type_name, "since": it.since }));
        json!({
            "name": method.name,
            "kind": if method.is_command { "command" } else { "query" },
            "arguments": arguments.collect::<Value>(),
            "returns": method.returns,
            "since": method.since,
            "waits_for": method.waits_for,
            "docs": method.docs,
        })
    };
    listed::<M>().map(describe).collect()
}

/// A call whose arguments have been read.
#[derive(Debug)]
pub struct Request {
    method: &'static Method,
    /// The encoded command or query.
    encoded: Vec<u8>,
    /// The encoded query for a command's permits, if the caller waits.
    counter: Option<Vec<u8>>,
}

impl Request {
    /// Reads a method's arguments. Empty text stands for no arguments.
    ///
    /// # Errors
    /// Fails if the method is unknown or cannot wait, or the arguments do not fit it, at any depth.
    pub fn parse<M: Protocol>(name: &str, arguments: &[u8], wait: bool) -> Result<Request, CallError> {
        let Some(method) = listed::<M>().find(|method| method.name == name) else {
            let known: Vec<&str> = listed::<M>().map(|method| method.name).collect();
            return Err(invalid(format!("unknown method {name:?}; the methods are {}", known.join(", "))));
        };
        let is_listed = !M::METHODS.is_empty();
        // Windows editors and PowerShell put a byte order mark before UTF-8.
        let text: &[u8] = match arguments.strip_prefix("\u{feff}".as_bytes()).unwrap_or(arguments).trim_ascii() {
            [] if is_listed => b"{}",
            [] => b"null",
            text => text,
        };
        let arguments: Value =
            serde_json::from_slice(text).map_err(|error| invalid(format!("invalid JSON: {error}")))?;
        if is_listed && !arguments.is_object() {
            let names: Vec<String> =
                method.arguments.iter().map(|it| format!("{:?}: {}", it.name, it.type_name)).collect();
            return Err(invalid(format!("expected the arguments of {name:?} as an object: {{{}}}", names.join(", "))));
        }
        let counter = if wait && method.is_command { Some(counter::<M>(method, &arguments)?) } else { None };
        if wait && is_listed && !method.returns.split('<').next().is_some_and(|name| name.ends_with("Option")) {
            return Err(invalid(format!("cannot wait for {name:?}, because it returns no Option")));
        }
        let request = if is_listed { Value::Object(Map::from_iter([(name.to_owned(), arguments)])) } else { arguments };
        // A `Value` has already dropped repeated keys, so the type reads the text itself.
        let text = if is_listed { &[format!("{{{}:", json!(name)).as_bytes(), text, b"}"].concat() } else { text };
        let encoded = match method.is_command {
            true => check::<M::Command>(text).and_then(|()| encode::<M::Command>(&request)),
            false => check::<M::Query>(text).and_then(|()| encode::<M::Query>(&request)),
        };
        Ok(Request { method, encoded: encoded?, counter })
    }
}

/// Encodes the query that grants a command's permits.
fn counter<M: Protocol>(command: &Method, arguments: &Value) -> Result<Vec<u8>, CallError> {
    let query = listed::<M>().find(|query| Some(query.name) == command.waits_for);
    let query =
        query.ok_or_else(|| invalid(format!("cannot wait for {:?}, because it has no #[wait]", command.name)))?;
    let shared = query.arguments.iter().filter_map(|it| Some((it.name.to_owned(), arguments.get(it.name)?.clone())));
    encode::<M::Query>(&json!({ query.name: Value::Object(shared.collect()) }))
}

/// Checks a request by JSON's rules, which are stricter about repeated fields, variants and the range of an `f32`.
fn check<T: DeserializeOwned>(text: &[u8]) -> Result<(), CallError> {
    let read = serde_path_to_error::deserialize::<_, T>(&mut serde_json::Deserializer::from_slice(text));
    read.map(drop).map_err(|error| {
        // The path names the argument, whereas the position would count the method's name too.
        let why = error.to_string();
        invalid(format!("invalid arguments: {}", why.rsplit_once(" at line ").map_or(&why[..], |(why, _)| why)))
    })
}

/// Encodes a request as its own type would. Unlike `serde_json`, this notices a nested field that the type ignores.
fn encode<T: Serialize + DeserializeOwned>(request: &Value) -> Result<Vec<u8>, CallError> {
    let mut generic = Vec::new();
    let encoded = Encoding::Lossless.encode(request, &mut generic).and_then(|()| reencode::<T>(&generic, |_| false));
    encoded.map(|(_, encoded)| encoded).map_err(|why| invalid(format!("invalid arguments: {why}")))
}

fn invalid(mut reason: String) -> CallError {
    reason.truncate(reason.floor_char_boundary(REASON_BYTES_MAX));
    CallError::Invalid(reason)
}

/// Calls a method, and returns its result. With `wait`, that is the first result other than `null`.
///
/// # Errors
/// See [`CallError`].
pub async fn call<C: Connection>(
    connection: &C,
    method: &str,
    arguments: &[u8],
    wait: bool,
) -> Result<Value, CallError> {
    let Request { method, encoded, counter } = Request::parse::<C::Machine>(method, arguments, wait)?;
    let reply = |reply| result::<C::Machine>(method, &reply).map_err(TypedError::Reply);
    let answer = |answer| result::<C::Machine>(method, &answer).map_err(TypedError::Codec);
    let found = |result: Value| Some(result).filter(|result| !result.is_null());
    Ok(match (method.is_command, counter) {
        (true, Some(counter)) => repeat_with_permits(connection, &encoded, &counter, |it| reply(it).map(found)).await?,
        (true, None) => {
            let pending = connection.propose(decode(&encoded)?);
            reply(pending.await?)?
        }
        (false, _) if wait => {
            let mut answers = connection.watch(decode(&encoded)?);
            loop {
                if let Some(result) = found(answer(answers.next().await.unwrap_or(Err(TypedError::Stopped))?)?) {
                    break result;
                }
            }
        }
        (false, _) => {
            let pending = connection.query(decode(&encoded)?);
            answer(pending.await?)?
        }
    })
}

fn decode<T: Serialize + DeserializeOwned>(request: &[u8]) -> Result<T, CallError> {
    Encoding::Lossless.decode(request).map_err(invalid)
}

/// Converts a reply or an answer, without the variant that names its method.
fn result<M: Protocol>(method: &Method, value: &impl Serialize) -> Result<Value, String> {
    let convert = |json: serde_json::Result<Value>| {
        let mut json = json.map_err(|error| format!("cannot write the result as JSON: {error}"))?;
        Ok(json.get_mut(method.name).filter(|_| !M::METHODS.is_empty()).map(Value::take).unwrap_or(json))
    };
    if let Ok(result) = convert(serde_json::to_value(value))
        && !result.is_null()
    {
        return Ok(result);
    }
    // `serde_json` fails on a tuple as a key, and writes `Some(())` and NaN as `null`, which a wait would discard.
    let mut encoded = Vec::new();
    Encoding::Lossless.encode(value, &mut encoded)?;
    convert(serde_json::to_value(Untyped::new(&encoded)))
}
