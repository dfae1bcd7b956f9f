//! `coracle txn`: executes a conditional transaction, which a JSON object describes.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use bytes::Bytes;
use clap::Args;
use coracle::level::{
    Condition, Expiry, KeyRange, LeaseId, Revision, Step, StepResult, Transaction, Value,
    history::{Operand, RangeQuery, Record, Relation},
};
use serde::{Deserialize, Deserializer, de::Error as _};
use serde_json::{Value as Json, json};

use crate::{
    commands::options::key_range,
    common::{
        connect::{self, ClusterArgs},
        exit::{Code, Failure, Outcome},
        input, out, parse, text,
    },
};

const TXN_HELP: &str = r#"A transaction is a JSON object. If all conditions in "if" hold, the steps in "then" run; otherwise the steps in "else" do.
All three are optional. Keys and values are strings with \xNN escapes, as in `coracle scan --json`, or files: {"file": "photo.jpg"}.

Conditions:
  {"exists": "KEY"}
  {"absent": "KEY"}
  {"revision_is": {"key": "KEY", "revision": N}}
  {"value_is": {"key": "KEY", "value": "VALUE"}}
  {"unchanged": {"prefix": "PREFIX", "after": N}}              No key was written or deleted after revision N
  {"compare": {"key": "KEY", "op": "<", "version": N}}         Or a range; ops: = != < >
                                                               Fields: version, created, modified, lease, value
Steps:
  {"get": "KEY"}
  {"put": {"key": "KEY", "value": "VALUE", "ttl": "30s"}}      Or "lease": ID, or neither
  {"delete": "KEY"}
  {"increment": {"key": "KEY", "by": N}}
  {"clear": {"prefix": "PREFIX", "limit": N, "reverse": true}}
  {"clear": {"all": true}}                                     Delete every key
  {"range": {"prefix": "PREFIX", "limit": N, "reverse": true}} Read keys; before a write, their previous values
  {"txn": {"if": [], "then": [], "else": []}}                  Nested; its result is true or false, then its steps'
A range is either a "prefix", or "from" and "to". If all are omitted, it covers every key.
A "clear" needs "all": true for that, and rejects an empty "prefix", "from" or "to".

The output is a JSON object: "held" says whether all conditions held, "revision" is the transaction's revision, and "results" has one item per step that ran.
If a condition fails, the exit code is 3.

Example: take a lock for one minute
  coracle txn '{"if": [{"absent": "lock"}], "then": [{"put": {"key": "lock", "value": "me", "ttl": "1m"}}]}'"#;

#[derive(Debug, Args)]
#[command(after_help = TXN_HELP)]
pub(crate) struct TxnArgs {
    /// Transaction as JSON, @FILE to read it from a file, or - for standard input
    #[arg(default_value = "-")]
    pub(crate) transaction: String,
}

/// Maximum input size. The largest transaction fits, even if all its bytes are escaped.
const INPUT_BYTES_MAX: u64 = 64 << 20;

pub(crate) async fn run(cluster: &ClusterArgs, args: TxnArgs) -> Outcome {
    let transaction = match args.transaction.strip_prefix('@') {
        Some(path) => input::file(Path::new(path), INPUT_BYTES_MAX)?,
        None if args.transaction == "-" => input::standard_input(INPUT_BYTES_MAX)?,
        None => args.transaction.into(),
    };
    let transaction = parse_input(&transaction)?;
    let outcome = connect::with_level(cluster, async |level| level.transact(transaction).await).await?;
    let results: Vec<_> = outcome.results.iter().map(result).collect();
    out::line(json!({ "held": outcome.succeeded(), "revision": outcome.revision.0, "results": results }))?;
    if outcome.succeeded() { Ok(()) } else { Err(Failure::new(Code::NotHeld, "transaction condition failed")) }
}

fn parse_input(input: &[u8]) -> Outcome<Transaction> {
    let describe =
        |error: serde_json::Error| if error.is_data() { error.to_string() } else { format!("not JSON: {error}") };
    let parsed = match input::decode(input) {
        Some(text) => serde_json::from_str(&text).map_err(describe).and_then(Input::into_transaction),
        None => Err("the input is not UTF-8 text; save it as UTF-8".to_owned()),
    };
    parsed.map_err(|error| {
        let hint = "See `coracle txn --help` for the syntax.";
        Failure::new(Code::Usage, format!("invalid transaction: {error}")).hint(hint)
    })
}

fn result(result: &StepResult) -> Json {
    match result {
        StepResult::Value(Some(value)) => value_json(value),
        StepResult::Removed(keys) => json!(keys),
        StepResult::Integer(sum) => json!(sum),
        StepResult::Range(page) => {
            let record = |Record { key, value, lease }: &Record| {
                let mut json = value_json(value);
                (json["key"], json["lease"]) = (json!(text::json(key)), json!(lease.map(|lease| lease.0)));
                json
            };
            json!({ "records": page.records.iter().map(record).collect::<Vec<_>>(), "count": page.count })
        }
        StepResult::Branch(held) => json!(held),
        _ => Json::Null,
    }
}

fn value_json(Value { value, created, modified, version }: &Value) -> Json {
    json!({ "value": text::json(value), "created": created.0, "modified": modified.0, "version": version })
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Input {
    #[serde(rename = "if", default)]
    conditions: Vec<InputCondition>,
    #[serde(default)]
    then: Vec<InputStep>,
    #[serde(rename = "else", default)]
    otherwise: Vec<InputStep>,
}

impl Input {
    fn into_transaction(self) -> Result<Transaction, String> {
        let steps = |input: Vec<InputStep>| {
            let mut steps = Vec::new();
            input.into_iter().try_for_each(|step| step.add_to(&mut steps)).map(|()| steps)
        };
        Ok(Transaction {
            conditions: self.conditions.into_iter().map(InputCondition::into_condition).collect::<Result<_, _>>()?,
            then: steps(self.then)?,
            otherwise: steps(self.otherwise)?,
        })
    }
}

/// Key or value, in the notation of `coracle scan --json` or from a file.
struct Text(Bytes);

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a string or {\"file\": \"PATH\"}")]
enum TextSource {
    Text(String),
    File { file: PathBuf },
}

impl<'de> Deserialize<'de> for Text {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Text, D::Error> {
        match TextSource::deserialize(deserializer)? {
            TextSource::Text(text) => Ok(Text(text::bytes(&text))),
            TextSource::File { file } => input::file(&file, input::VALUE_BYTES_MAX).map(Text).map_err(D::Error::custom),
        }
    }
}

impl AsRef<[u8]> for Text {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
enum InputCondition {
    Exists(Text),
    Absent(Text),
    RevisionIs { key: Text, revision: u64 },
    ValueIs { key: Text, value: Text },
    Unchanged { prefix: Option<Text>, from: Option<Text>, to: Option<Text>, after: u64 },
    Compare(Box<Comparison>),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Comparison {
    key: Option<Text>,
    prefix: Option<Text>,
    from: Option<Text>,
    to: Option<Text>,
    op: String,
    version: Option<u64>,
    created: Option<Revision>,
    modified: Option<Revision>,
    lease: Option<LeaseId>,
    value: Option<Text>,
}

impl Comparison {
    fn into_condition(self) -> Result<Condition, String> {
        let Comparison { key, prefix, from, to, op, version, created, modified, lease, value } = self;
        let range = match (key, prefix.is_some() || from.is_some() || to.is_some()) {
            (Some(Text(key)), false) => KeyRange::key(key),
            (None, true) => range(prefix, from, to)?,
            _ => return Err(r#"a comparison takes either "key" or a range"#.to_owned()),
        };
        let relation = match &*op {
            "=" => Relation::Equal,
            "!=" => Relation::NotEqual,
            "<" => Relation::Less,
            ">" => Relation::Greater,
            _ => return Err(format!("invalid op {op:?}; use =, !=, < or >")),
        };
        let operands = [
            version.map(Operand::Version),
            created.map(Operand::Created),
            modified.map(Operand::Modified),
            lease.map(Operand::Lease),
            value.map(|Text(value)| Operand::Value(value)),
        ];
        let mut operands = operands.into_iter().flatten();
        match (operands.next(), operands.next()) {
            (Some(operand), None) => Ok(Condition::Compare(range, relation, operand)),
            _ => Err("a comparison takes exactly one of version, created, modified, lease and value".to_owned()),
        }
    }
}

impl InputCondition {
    fn into_condition(self) -> Result<Condition, String> {
        Ok(match self {
            InputCondition::Exists(key) => Condition::exists(key),
            InputCondition::Absent(key) => Condition::absent(key),
            InputCondition::RevisionIs { key, revision } => Condition::revision_is(key, Revision(revision)),
            InputCondition::ValueIs { key, value } => Condition::value_is(key, value),
            InputCondition::Unchanged { prefix, from, to, after } => {
                Condition::unchanged(range(prefix, from, to)?, Revision(after))
            }
            InputCondition::Compare(comparison) => comparison.into_condition()?,
        })
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
enum InputStep {
    Get(Text),
    Put {
        key: Text,
        value: Text,
        ttl: Option<Ttl>,
        lease: Option<u64>,
    },
    Delete(Text),
    Increment {
        key: Text,
        by: i64,
    },
    Clear {
        prefix: Option<Text>,
        from: Option<Text>,
        to: Option<Text>,
        all: Option<bool>,
        limit: Option<u32>,
        reverse: Option<bool>,
    },
    Range {
        prefix: Option<Text>,
        from: Option<Text>,
        to: Option<Text>,
        limit: Option<u64>,
        reverse: Option<bool>,
    },
    Txn(Input),
}

/// A TTL, in the notation of `coracle put --ttl`.
struct Ttl(Duration);

impl<'de> Deserialize<'de> for Ttl {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Ttl, D::Error> {
        parse::key_ttl(&String::deserialize(deserializer)?).map(Ttl).map_err(D::Error::custom)
    }
}

impl InputStep {
    fn add_to(self, steps: &mut Vec<Step>) -> Result<(), String> {
        let step = match self {
            InputStep::Get(key) => Step::get(key),
            InputStep::Put { key, value, ttl, lease } => {
                let expiry = match (ttl, lease) {
                    (None, None) => Expiry::Never,
                    (Some(Ttl(ttl)), None) => Expiry::After(ttl),
                    (None, Some(lease)) => Expiry::Lease(LeaseId(lease)),
                    (Some(_), Some(_)) => return Err("a put takes either \"ttl\" or \"lease\", not both".to_owned()),
                };
                Step::put_with(key, value, expiry)
            }
            InputStep::Delete(key) => Step::del(key),
            InputStep::Increment { key, by } => Step::increment(key, by),
            InputStep::Clear { prefix, from, to, all, limit, reverse } => {
                let bounds = [&prefix, &from, &to];
                // An empty string often comes from an unset shell variable.
                if bounds.into_iter().flatten().any(|Text(bound)| bound.is_empty()) {
                    let problem = r#"a clear has an empty "prefix", "from" or "to""#;
                    return Err(format!(r#"{problem}; to delete every key, use {{"clear": {{"all": true}}}}"#));
                }
                if all.unwrap_or_default() == bounds.into_iter().any(Option::is_some) {
                    return Err(r#"a clear takes either "all": true or a range"#.to_owned());
                }
                Step::Clear { range: range(prefix, from, to)?, limit, reverse: reverse.unwrap_or_default() }
            }
            InputStep::Range { prefix, from, to, limit, reverse } => {
                let limit = limit.unwrap_or(u64::MAX);
                let descending = reverse.unwrap_or_default();
                Step::Range(Box::new(RangeQuery {
                    limit,
                    descending,
                    count: true,
                    ..RangeQuery::new(range(prefix, from, to)?)
                }))
            }
            InputStep::Txn(nested) => return nested.into_transaction().map(|nested| steps.extend(nested.into_steps())),
        };
        steps.push(step);
        Ok(())
    }
}

fn range(prefix: Option<Text>, from: Option<Text>, to: Option<Text>) -> Result<KeyRange, String> {
    if prefix.is_some() && (from.is_some() || to.is_some()) {
        return Err("a range takes either \"prefix\" or \"from\" and \"to\", not both".to_owned());
    }
    Ok(key_range(prefix, from, to))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_condition_and_step_is_parsed() {
        let input = r#"{
            "if": [
                {"exists": "a"}, {"absent": "\\xff"}, {"revision_is": {"key": "b", "revision": 5}},
                {"value_is": {"key": "c", "value": ""}}, {"unchanged": {"from": "d", "to": "e", "after": 6}}
            ],
            "then": [
                {"get": "a"}, {"put": {"key": "b", "value": "1", "ttl": "1.5s"}},
                {"put": {"key": "b", "value": "1", "lease": 7}}, {"put": {"key": "b", "value": "1"}},
                {"delete": "c"}, {"increment": {"key": "n", "by": -2}}
            ],
            "else": [{"clear": {"prefix": "p", "limit": 8, "reverse": true}}, {"clear": {"all": true}}]
        }"#;
        let expected = Transaction {
            conditions: vec![
                Condition::exists("a"),
                Condition::absent(b"\xff"),
                Condition::revision_is("b", Revision(5)),
                Condition::value_is("c", ""),
                Condition::unchanged("d".."e", Revision(6)),
            ],
            then: vec![
                Step::get("a"),
                Step::put_with("b", "1", Duration::from_millis(1500)),
                Step::put_with("b", "1", LeaseId(7)),
                Step::put("b", "1"),
                Step::del("c"),
                Step::increment("n", -2),
            ],
            otherwise: vec![
                Step::Clear { range: KeyRange::prefix("p"), limit: Some(8), reverse: true },
                Step::clear(..),
            ],
        };
        assert_eq!(parse_input(input.as_bytes()).unwrap(), expected);
        for empty in ["{}", "\u{feff}{}\r\n"] {
            assert_eq!(parse_input(empty.as_bytes()).unwrap(), Transaction::default());
        }
    }

    #[test]
    fn clear_reaches_the_first_key_only_on_request() {
        for form in [r#"{"then": [STEP]}"#, r#"{"else": [STEP]}"#, r#"{"then": [{"txn": {"else": [STEP]}}]}"#] {
            let parse = |clear: &str| parse_input(form.replace("STEP", &format!(r#"{{"clear": {clear}}}"#)).as_bytes());
            for implicit in [
                r#"{"prefix": ""}"#,
                r#"{"from": ""}"#,
                r#"{"from": "", "to": "b"}"#,
                r#"{"prefix": null}"#,
                r#"{"prefix": "", "all": false}"#,
                r#"{"limit": 5}"#,
                "{}",
            ] {
                let failure = parse(implicit).unwrap_err();
                assert!(failure.code == Code::Usage && failure.message.contains(r#""all": true"#), "{failure}");
            }
            for explicit in [r#"{"all": true}"#, r#"{"prefix": "a", "all": false}"#, r#"{"to": "b"}"#] {
                assert!(parse(explicit).is_ok(), "{explicit}");
            }
        }
    }

    #[test]
    fn values_may_come_from_files() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, b"\xff\n").unwrap();
        let put = |path: &Path| json!({ "then": [{ "put": { "key": "k", "value": { "file": path } } }] }).to_string();
        let expected = Transaction { then: vec![Step::put("k", b"\xff\n")], ..Transaction::default() };
        assert_eq!(parse_input(put(file.path()).as_bytes()).unwrap(), expected);
        let failure = parse_input(put(Path::new("/nonexistent/value")).as_bytes()).unwrap_err();
        assert!(failure.to_string().contains("/nonexistent/value"), "{failure}");
    }

    #[test]
    fn invalid_input_is_named() {
        for (input, part) in [
            ("", "EOF"),
            ("// comment\n{}", "not JSON"),
            ("{\0}\0", "not UTF-8"),
            (r#"{"when": []}"#, "when"),
            (r#"{"if": [{"missing": "a"}]}"#, "missing"),
            (r#"{"then": [{"put": {"key": "a"}}]}"#, "value"),
            (r#"{"then": [{"put": {"key": "a", "value": 5}}]}"#, "expected a string"),
            (r#"{"then": [{"put": {"key": "a", "value": "b", "ttl": "5"}}]}"#, "missing unit"),
            (r#"{"then": [{"put": {"key": "a", "value": "b", "ttl": "5s", "lease": 1}}]}"#, "not both"),
            (r#"{"then": [{"clear": {"prefix": "a", "from": "b"}}]}"#, "not both"),
            (r#"{"then": [{"clear": {"prefix": "a", "all": true}}]}"#, "either"),
            (r#"{"then": [{"clear": {"all": false}}]}"#, "either"),
        ] {
            let failure = parse_input(input.as_bytes()).unwrap_err();
            assert!(failure.code == Code::Usage && failure.to_string().contains(part), "{failure}");
        }
    }
}
