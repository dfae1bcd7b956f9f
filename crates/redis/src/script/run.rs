//! Runs a script without a store.

use std::{slice, sync::Arc};

use bytes::Bytes;

use super::{
    parse::{Expression, Statement},
    value::{Value, with_base},
};
use crate::resp::Request;

/// Reason why a script has no result yet.
#[derive(Debug, PartialEq)]
pub(super) enum Stop {
    /// The script needs the reply to this request.
    Call(Request),
    /// The script has failed, as it would in Redis.
    Error(String),
    /// The script has hit a limit, or needs a part of Lua that is missing.
    Refusal(String),
    /// The script needs more work than it was given.
    OutOfWork,
}

/// Maximum work of a script, in the time for a byte of text.
pub(super) const WORK_MAX: usize = 30_000_000;
/// Work for an expression or for a round of a loop.
const STEP_WORK: usize = 100;
/// Maximum number of variables, as in Lua.
const VARIABLES_MAX: usize = 200;
/// Maximum number of items in an array that a script makes, and maximum length of a string.
const ITEMS_MAX: usize = 100_000;
const TEXT_BYTES_MAX: usize = 1 << 20;
/// Global variables that scripts have in Redis, but not here.
const MISSING_GLOBALS: &str = "_G _VERSION assert bit cjson cmsgpack collectgarbage coroutine error gcinfo \
    getmetatable ipairs load loadstring math next os pairs pcall rawequal rawget rawset redis select setmetatable \
    string struct table tonumber tostring type unpack xpcall";

type Evaluated<T> = Result<T, Stop>;

/// Runs a script with the replies to its first calls. It has the same path each time, up to the next call. Subtracts
/// the work from `work`.
///
/// # Errors
/// [`Stop::Call`] if the script needs a further reply.
pub(super) fn run(
    script: &[Statement],
    keys: &[Bytes],
    arguments: &[Bytes],
    replies: &[Value],
    work: &mut usize,
) -> Evaluated<Value> {
    let array = |texts: &[Bytes]| Value::Array(texts.iter().cloned().map(Value::Text).collect());
    let variables = vec![("KEYS", array(keys)), ("ARGV", array(arguments))];
    let mut run = Run { variables, replies: replies.iter(), work };
    Ok(run.block(script)?.unwrap_or(Value::Nil))
}

struct Run<'a> {
    /// Variables of all blocks around the current statement. The last one with a name counts.
    variables: Vec<(&'a str, Value)>,
    /// Replies to the next calls.
    replies: slice::Iter<'a, Value>,
    /// Work that is left.
    work: &'a mut usize,
}

impl<'a> Run<'a> {
    fn spend(&mut self, work: usize) -> Evaluated<()> {
        *self.work = self.work.checked_sub(work).ok_or(Stop::OutOfWork)?;
        Ok(())
    }

    /// Returns the result of the script if the block returns one.
    fn block(&mut self, block: &'a [Statement]) -> Evaluated<Option<Value>> {
        let outer = self.variables.len();
        for statement in block {
            match statement {
                Statement::Local(names, expressions) => {
                    let values = self.values(names, expressions)?;
                    self.variables.extend(names.iter().map(String::as_str).zip(values));
                    if self.variables.len() > VARIABLES_MAX {
                        return Err(refusal(format!("too many variables, maximum {VARIABLES_MAX}")));
                    }
                }
                Statement::Assign(names, expressions) => {
                    let values = self.values(names, expressions)?;
                    for (name, value) in names.iter().zip(values) {
                        *self.variable(name)? = value;
                    }
                }
                Statement::If(branches, otherwise) => {
                    let mut chosen = otherwise;
                    for (condition, block) in branches {
                        if self.value(condition)?.is_true() {
                            chosen = block;
                            break;
                        }
                    }
                    if let Some(result) = self.block(chosen)? {
                        return Ok(Some(result));
                    }
                }
                Statement::For(name, limits, block) => {
                    let limits = self.list(limits)?.iter().map(number).collect::<Evaluated<Vec<f64>>>()?;
                    let (mut at, last, step) = match limits[..] {
                        [first, last] => (first, last, 1.0),
                        [first, last, step] if step != 0.0 => (first, last, step),
                        _ => return Err(refusal("'for' start, limit and step must be numbers".to_owned())),
                    };
                    let is_inside = |at: f64| if step > 0.0 { at <= last } else { at >= last };
                    while is_inside(at) {
                        if let Some(result) = self.round(slice::from_ref(name), vec![Value::Number(at)], block)? {
                            return Ok(Some(result));
                        }
                        at += step;
                    }
                }
                Statement::ForEach(names, array, block) => {
                    let items = match self.value(array)? {
                        Value::Array(items) => items,
                        other => return Err(not_an_array(&other, "ipairs needs an array".to_owned())),
                    };
                    for (at, item) in items.iter().take_while(|item| !matches!(item, Value::Nil)).enumerate() {
                        let values = vec![Value::Number(at as f64 + 1.0), item.clone()];
                        if let Some(result) = self.round(names, values, block)? {
                            return Ok(Some(result));
                        }
                    }
                }
                Statement::Return(expression) => {
                    let result = expression.as_ref().map(|expression| self.value(expression)).transpose()?;
                    return Ok(Some(result.unwrap_or(Value::Nil)));
                }
                Statement::Call(call) => {
                    self.value(call)?;
                }
            }
        }
        self.variables.truncate(outer);
        Ok(None)
    }

    /// Runs the block of a loop once, with its variables.
    fn round(&mut self, names: &'a [String], values: Vec<Value>, block: &'a [Statement]) -> Evaluated<Option<Value>> {
        self.spend(STEP_WORK)?;
        let outer = self.variables.len();
        self.variables.extend(names.iter().map(String::as_str).zip(values));
        let result = self.block(block)?;
        self.variables.truncate(outer);
        Ok(result)
    }

    /// Returns a value for each name.
    fn values(&mut self, names: &[String], expressions: &'a [Expression]) -> Evaluated<Vec<Value>> {
        self.spend(STEP_WORK * names.len())?;
        let mut values = self.list(expressions)?;
        values.resize(names.len(), Value::Nil);
        Ok(values)
    }

    fn list(&mut self, expressions: &'a [Expression]) -> Evaluated<Vec<Value>> {
        expressions.iter().map(|expression| self.value(expression)).collect()
    }

    fn variable(&mut self, name: &str) -> Evaluated<&mut Value> {
        let found = self.variables.iter_mut().rev().find(|(known, _)| *known == name);
        found.map(|(_, value)| value).ok_or_else(|| {
            let stop = if MISSING_GLOBALS.split_whitespace().any(|global| global == name) { refusal } else { error };
            stop(format!("undefined variable {name}"))
        })
    }

    fn value(&mut self, expression: &'a Expression) -> Evaluated<Value> {
        self.spend(STEP_WORK)?;
        Ok(match expression {
            Expression::Constant(value) => value.clone(),
            Expression::Variable(name) => self.variable(name)?.clone(),
            Expression::Array(items) => {
                let items = self.list(items)?;
                self.spend(items.iter().map(size).sum())?;
                array(items)?
            }
            Expression::Index(array, index) => match (self.value(array)?, self.value(index)?) {
                (Value::Array(items), Value::Number(index)) if index >= 1.0 && index.fract() == 0.0 => {
                    items.get(index as usize - 1).cloned().unwrap_or(Value::Nil)
                }
                (Value::Array(_), _) => Value::Nil,
                (Value::Text(_), _) => return Err(refusal("attempt to index a string value".to_owned())),
                (other, _) => {
                    return Err(not_an_array(&other, format!("attempt to index a {} value", other.type_name())));
                }
            },
            Expression::Call(name, arguments) => {
                let arguments = self.list(arguments)?;
                self.spend(arguments.iter().map(size).sum())?;
                self.call(name, &arguments)?
            }
            Expression::Unary("not", operand) => Value::Bool(!self.value(operand)?.is_true()),
            Expression::Unary("-", operand) => Value::Number(-number(&self.value(operand)?)?),
            Expression::Unary(_, operand) => match self.value(operand)? {
                Value::Array(items) => Value::Number(len(&items) as f64),
                Value::Text(text) => Value::Number(text.len() as f64),
                other => {
                    return Err(not_an_array(
                        &other,
                        format!("attempt to get length of a {} value", other.type_name()),
                    ));
                }
            },
            Expression::Binary("and", left, right) => match self.value(left)? {
                left if left.is_true() => self.value(right)?,
                left => left,
            },
            Expression::Binary("or", left, right) => match self.value(left)? {
                left if left.is_true() => left,
                _ => self.value(right)?,
            },
            Expression::Binary(operator, left, right) => {
                let (left, right) = (self.value(left)?, self.value(right)?);
                self.spend(size(&left) + size(&right))?;
                binary(operator, &left, &right)?
            }
        })
    }

    fn call(&mut self, name: &str, arguments: &[Value]) -> Evaluated<Value> {
        let first = arguments.first().unwrap_or(&Value::Nil);
        let numbers = || arguments.iter().map(number).collect::<Evaluated<Vec<f64>>>();
        Ok(match name {
            "redis.call" | "redis.pcall" => {
                let Some(reply) = self.replies.next() else { return Err(Stop::Call(request(arguments)?)) };
                match reply.clone() {
                    Value::Error(reason) if name == "redis.call" => return Err(Stop::Error(reason.to_string())),
                    value => value,
                }
            }
            "redis.error_reply" => Value::Error(match arguments {
                [Value::Text(text)] => with_code(&String::from_utf8_lossy(text)).into(),
                _ => "ERR wrong number or type of arguments".into(),
            }),
            "tonumber" => {
                let base = match arguments.get(1) {
                    None | Some(Value::Nil) => 10.0,
                    Some(base) => number(base)?.trunc(),
                };
                let parsed = if base == 10.0 {
                    first.number()
                } else if (2.0..=36.0).contains(&base) {
                    let text = first.text().unwrap_or_default();
                    str::from_utf8(&text).ok().and_then(|text| with_base(text.trim(), base as u32))
                } else {
                    return Err(error("base out of range, must be 2 to 36".to_owned()));
                };
                parsed.map_or(Value::Nil, Value::Number)
            }
            "tostring" => match (first.text(), first) {
                (Some(text), _) => Value::Text(text),
                (None, Value::Bool(value)) => Value::Text(value.to_string().into()),
                (None, other) => Value::Text(other.type_name().into()),
            },
            "type" => Value::Text(first.type_name().into()),
            "math.floor" => Value::Number(number(first)?.floor()),
            "math.ceil" => Value::Number(number(first)?.ceil()),
            "math.min" => Value::Number(numbers()?.into_iter().fold(f64::INFINITY, f64::min)),
            "math.max" => Value::Number(numbers()?.into_iter().fold(f64::NEG_INFINITY, f64::max)),
            _ => return Err(refusal(format!("the function {name} is not supported"))),
        })
    }
}

/// Returns the text of an error reply, which begins with a code. A single word is no code.
fn with_code(text: &str) -> String {
    match text.strip_prefix('-').unwrap_or(text) {
        "" => "ERR".to_owned(),
        text if text.contains(' ') => text.to_owned(),
        text => format!("ERR {text}"),
    }
}

/// Returns the length of an array in Lua. If the last item is nil, that is any position before a nil, which a binary
/// search finds.
fn len(items: &[Value]) -> usize {
    let is_nil = |item: &Value| matches!(item, Value::Nil);
    if !items.last().is_some_and(is_nil) {
        return items.len();
    }
    let (mut len, mut end) = (0, items.len());
    while end - len > 1 {
        let middle = (len + end) / 2;
        *(if is_nil(&items[middle - 1]) { &mut end } else { &mut len }) = middle;
    }
    len
}

/// Returns the length of a string or an array.
fn size(value: &Value) -> usize {
    match value {
        Value::Text(text) => text.len(),
        Value::Error(error) => error.len(),
        Value::Array(items) => items.len(),
        _ => 0,
    }
}

/// Returns an array. Its size is limited, although a few assignments could double it again and again.
fn array(items: Vec<Value>) -> Evaluated<Value> {
    let mut len = items.len();
    for item in &items {
        if let Value::Array(inner) = item {
            len += inner.len();
            if inner.iter().any(|item| matches!(item, Value::Array(_))) {
                return Err(refusal("arrays cannot be nested more than two levels deep".to_owned()));
            }
        }
    }
    if len > ITEMS_MAX {
        return Err(refusal(format!("array too long, maximum {ITEMS_MAX} items")));
    }
    Ok(Value::Array(items.into()))
}

/// Returns the request of a call.
fn request(arguments: &[Value]) -> Evaluated<Request> {
    if arguments.is_empty() {
        return Err(error("redis.call requires a command name".to_owned()));
    }
    let word = |value: &Value| {
        value.argument().ok_or_else(|| error("command arguments must be strings or numbers".to_owned()))
    };
    arguments.iter().map(word).collect()
}

fn binary(operator: &str, left: &Value, right: &Value) -> Evaluated<Value> {
    let is = |operators: &[&str]| operators.contains(&operator);
    if is(&["==", "~="]) {
        let is_equal = match (left, right) {
            (Value::Array(left), Value::Array(right)) => Arc::ptr_eq(left, right),
            _ => left == right,
        };
        return Ok(Value::Bool(is_equal == (operator == "==")));
    }
    if operator == ".." {
        let texts = left.text().zip(right.text());
        let (left, right) = texts.ok_or_else(|| error("only strings and numbers can be concatenated".to_owned()))?;
        if left.len() + right.len() > TEXT_BYTES_MAX {
            return Err(refusal(format!("string too long, maximum {TEXT_BYTES_MAX} bytes")));
        }
        return Ok(Value::Text([left, right].concat().into()));
    }
    if is(&["<", "<=", ">", ">="]) {
        let order = match (left, right) {
            (Value::Number(left), Value::Number(right)) => left.partial_cmp(right),
            (Value::Text(left), Value::Text(right)) => Some(left.cmp(right)),
            _ => {
                let types = format!("{} and {}", left.type_name(), right.type_name());
                return Err(error(format!("cannot compare {types}")));
            }
        };
        return Ok(Value::Bool(order.is_some_and(|order| match operator {
            "<" => order.is_lt(),
            "<=" => order.is_le(),
            ">" => order.is_gt(),
            _ => order.is_ge(),
        })));
    }
    let (left, right) = (number(left)?, number(right)?);
    Ok(Value::Number(match operator {
        "+" => left + right,
        "-" => left - right,
        "*" => left * right,
        "/" => left / right,
        _ => left - (left / right).floor() * right,
    }))
}

fn number(value: &Value) -> Evaluated<f64> {
    value.number().ok_or_else(|| error(format!("expected a number, got a {} value", value.type_name())))
}

/// Returns an error in the script itself.
fn error(reason: String) -> Stop {
    Stop::Error(format!("ERR script failed: {reason}"))
}

/// Returns an error that Redis would not raise.
fn refusal(reason: String) -> Stop {
    Stop::Refusal(format!("ERR script failed: {reason}"))
}

/// Returns the error for a value that is used as an array. In Redis, status and error replies are tables too.
fn not_an_array(value: &Value, reason: String) -> Stop {
    if matches!(value, Value::Status(_) | Value::Error(_)) { refusal(reason) } else { error(reason) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{resp::Reply, script::parse::parse};

    fn result(code: &str, replies: &[Reply]) -> Evaluated<Value> {
        let (replies, mut work): (Vec<Value>, _) = (replies.iter().map(Value::from).collect(), WORK_MAX);
        run(&parse(code.as_bytes()).unwrap(), &["key".into()], &["5".into(), "b".into()], &replies, &mut work)
    }

    fn numbers(numbers: &[f64]) -> Value {
        Value::Array(numbers.iter().copied().map(Value::Number).collect())
    }

    #[test]
    fn expressions_have_their_values_in_lua() {
        for (code, expected) in [
            ("return 2 + 3 * 4 - 10 / 5 % 3", Value::Number(12.0)),
            ("return -2 * 3", Value::Number(-6.0)),
            ("return ARGV[1] + 1", Value::Number(6.0)),
            ("return ARGV[1] == 5", Value::Bool(false)),
            ("return not nil == true and 'x' or 'y'", Value::Text("x".into())),
            ("return 1 .. 'a' .. 2.5", Value::Text("1a2.5".into())),
            ("return KEYS[2] or #ARGV", Value::Number(2.0)),
            ("return #{1, nil, 2} + #{nil} + #{1, 2, nil, nil, 3, nil, nil}", Value::Number(5.0)),
            ("return ARGV[1.5]", Value::Nil),
            ("return tonumber('ff', 16) + tonumber('0x10') + tonumber(' 11 ', 2)", Value::Number(274.0)),
            ("return tonumber('12', 2)", Value::Nil),
            ("return 'a' < 'b' and 2 >= 2", Value::Bool(true)),
            ("local a, b = 1 if a == 1 then local a = 2 b = a end return {a, b}", numbers(&[1.0, 2.0])),
            ("if false then return 1 elseif nil then return 2 else return 3 end", Value::Number(3.0)),
            ("local sum = 0 for i = 1, 4 do sum = sum + i end return sum", Value::Number(10.0)),
            ("local sum = 0 for i = 3, 1, -1 do sum = sum * 10 + i end return sum", Value::Number(321.0)),
            ("for i, item in ipairs(ARGV) do if item == 'b' then return i end end", Value::Number(2.0)),
        ] {
            assert_eq!(result(code, &[]), Ok(expected), "{code}");
        }
    }

    #[test]
    fn calls_wait_for_their_replies() {
        let code = "local old = redis.call('get', KEYS[1]) return redis.call('set', KEYS[1], old + 1)";
        let call = |words: &[&'static str]| Err(Stop::Call(words.iter().map(|word| Bytes::from(*word)).collect()));
        assert_eq!(result(code, &[]), call(&["get", "key"]));
        let first = Reply::copy("7");
        assert_eq!(result(code, slice::from_ref(&first)), call(&["set", "key", "8"]));
        assert_eq!(result(code, &[first, Reply::OK]), Ok(Value::Status("OK")));
        let failed = Reply::error("ERR no");
        assert_eq!(result(code, &[failed]), Err(Stop::Error("ERR no".to_owned())));
    }

    #[test]
    fn invalid_scripts_are_rejected_with_the_reason() {
        for (code, reason) in [
            ("while true do end", "while is not supported"),
            ("for k, v in pairs(KEYS) do end", "ipairs"),
            ("return (1", "expected )"),
            ("local 1", "unexpected number 1"),
            ("return a.b", "a.b is not supported"),
            ("1 = 2", "only variables"),
            ("end", "unexpected symbol end"),
        ] {
            let found = parse(code.as_bytes()).unwrap_err();
            assert!(found.contains(reason), "{code}: {found}");
        }
        for code in [
            "for i = 1, 1e9 do end",
            "local a = ARGV[1] for i = 1, 18 do a = a .. a end for i = 1, 1000 do local b = a == a end",
        ] {
            assert_eq!(result(code, &[]), Err(Stop::OutOfWork), "{code}");
        }
        assert!(parse("(".repeat(1000).as_bytes()).unwrap_err().contains("too long"));
        assert!(parse(format!("return 1{}", " + 1".repeat(1000)).as_bytes()).unwrap_err().contains("too long"));
        for (code, reason) in [
            ("x = 1", "undefined variable x"),
            ("return 1 < 'a'", "cannot compare number and string"),
            ("return {} + 1", "expected a number, got a table value"),
            ("local a = {1} for i = 1, 9 do a = {a, a} end", "two levels"),
            ("local a = 'x' for i = 1, 99 do a = a .. a end", "maximum 1048576 bytes"),
            ("return string.len('a')", "string.len is not supported"),
        ] {
            let Err(Stop::Error(found) | Stop::Refusal(found)) = result(code, &[]) else { panic!("{code}") };
            assert!(found.contains(reason), "{code}: {found}");
        }
    }
}
