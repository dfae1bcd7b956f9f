//! Replies with their exact types, and the rules for comparing them.

use std::{
    fmt,
    io::{BufRead, BufReader, Read, Write},
};

use coracle_commands::{Command, Rule};

/// `XINFO` fields that describe Redis's memory layout, that were added in Redis 7.2, or that Redis 7.0 miscounts after
/// a deletion.
const IGNORED_FIELDS: [&str; 6] =
    ["radix-tree-keys", "radix-tree-nodes", "inactive", "active-time", "entries-read", "lag"];

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Value {
    /// A reply of one line, with its type character.
    Line(String),
    Bulk(Vec<u8>),
    /// An array, set, map or push, with its type character. A map's keys and values alternate.
    Items(char, Vec<Value>),
}

/// Removes the unspecified differences between two replies.
pub(super) fn normalize(rule: &Rule, is_script: bool, ours: &mut Value, theirs: &mut Value) {
    match (rule, ours, theirs) {
        (Rule::Each(rules), Value::Items(_, ours), Value::Items(_, theirs)) => {
            for ((rule, ours), theirs) in rules.iter().zip(ours).zip(theirs) {
                normalize(rule, is_script, ours, theirs);
            }
        }
        (Rule::Unordered, ours, theirs) => [ours, theirs].into_iter().for_each(|value| value.sort(1)),
        (Rule::Pairs, ours, theirs) => [ours, theirs].into_iter().for_each(|value| value.sort(2)),
        (Rule::Random, ours, theirs) => [ours, theirs].into_iter().for_each(Value::mask),
        (Rule::Time, ours, theirs) => align_times(ours, theirs, is_script, false),
        _ => {}
    }
}

/// Makes two times equal if they are close. An integer below 5,000 is a time only if `is_idle` says so.
fn align_times(ours: &mut Value, theirs: &mut Value, is_script: bool, is_idle: bool) {
    if let (Some(our), Some(their)) = (ours.integer(), theirs.integer()) {
        // This allows for a pause of a minute, whether the unit is seconds or milliseconds.
        let tolerance = if is_idle || their > 1_000_000_000_000 { 60_000 } else { (their / 100).min(60_000) };
        if (is_idle || their >= 5000) && (our - their).abs() <= tolerance {
            ours.clone_from(theirs);
        }
    } else if let (Value::Items(_, ours), Value::Items(_, theirs)) = (ours, theirs) {
        // One more field changes the order of the Lua table from which a script returns a map.
        let is_reordered = is_script && ours.len() != theirs.len();
        for items in [&mut *ours, &mut *theirs] {
            while let Some(at) = items.iter().position(|item| IGNORED_FIELDS.iter().any(|field| item.is(field))) {
                items.drain(at..at + 2);
            }
            if is_reordered {
                items.as_chunks_mut::<2>().0.sort();
            }
        }
        // A pending entry has an ID, a consumer, an idle time and a delivery count.
        let is_pending = matches!(theirs[..], [Value::Bulk(_), Value::Bulk(_), Value::Line(_), Value::Line(_)]);
        for at in 0..ours.len().min(theirs.len()) {
            let is_idle = is_pending && at == 2 || at > 0 && theirs[at - 1].is("idle");
            align_times(&mut ours[at], &mut theirs[at], is_script, is_idle);
        }
    }
}

impl Value {
    pub(super) fn is(&self, text: &str) -> bool {
        matches!(self, Value::Bulk(bytes) if bytes == text.as_bytes())
    }

    pub(super) fn items(&self) -> &[Value] {
        if let Value::Items(_, items) = self { items } else { &[] }
    }

    /// Returns a string's contents, or a line without its type character.
    pub(super) fn text(&self) -> String {
        match self {
            Value::Line(line) => line[1..].to_owned(),
            Value::Bulk(bytes) => String::from_utf8_lossy(bytes).into_owned(),
            Value::Items(..) => self.to_string(),
        }
    }

    fn integer(&self) -> Option<i64> {
        if let Value::Line(line) = self { line.strip_prefix(':')?.parse().ok() } else { None }
    }

    fn sort(&mut self, width: usize) {
        let Value::Items(_, items) = self else { return };
        if let Some(page @ Value::Items(..)) = items.last_mut() {
            return page.sort(width);
        }
        let mut groups: Vec<&[Value]> = items.chunks(width).collect();
        groups.sort();
        *items = groups.concat();
    }

    fn mask(&mut self) {
        match self {
            Value::Line(line) if line.starts_with(',') => line.truncate(1),
            Value::Line(_) => {}
            Value::Bulk(bytes) => bytes.clear(),
            Value::Items(_, items) => items.iter_mut().for_each(Value::mask),
        }
    }

    /// Returns the positions that lead to the first difference, and the two values there.
    pub(super) fn difference<'a>(&'a self, other: &'a Value) -> (Vec<usize>, &'a Value, &'a Value) {
        let (ours, theirs) = (self.items(), other.items());
        match ours.iter().zip(theirs).position(|(our, their)| our != their) {
            Some(at) if ours.len() == theirs.len() && self.to_string().len() > 200 => {
                let (path, our, their) = ours[at].difference(&theirs[at]);
                ([vec![at], path].concat(), our, their)
            }
            _ => (Vec::new(), self, other),
        }
    }
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Value::Line(line) => f.write_str(line),
            Value::Bulk(bytes) if bytes.len() > 100 => write!(f, "<{} bytes>", bytes.len()),
            Value::Bulk(bytes) => write!(f, "\"{}\"", bytes.escape_ascii()),
            Value::Items(kind, items) => {
                write!(
                    f,
                    "{kind}{}[{}]",
                    items.len(),
                    items.iter().map(Value::to_string).collect::<Vec<_>>().join(", ")
                )
            }
        }
    }
}

pub(super) trait Socket: Read + Write {}

impl<S: Read + Write> Socket for S {}

/// A blocking connection.
pub(super) struct Connection(BufReader<Box<dyn Socket>>);

impl Connection {
    pub(super) fn new(socket: impl Socket + 'static) -> Connection {
        Connection(BufReader::new(Box::new(socket)))
    }

    pub(super) fn send(&mut self, commands: &[Command]) {
        let mut out = Vec::new();
        for Command { words, .. } in commands {
            write!(out, "*{}\r\n", words.len()).unwrap();
            words.iter().for_each(|word| write!(out, "${}\r\n{word}\r\n", word.len()).unwrap());
        }
        self.0.get_mut().write_all(&out).unwrap();
    }

    /// Reads a reply. A timeout or a closed connection becomes a line that no server sends.
    pub(super) fn read(&mut self) -> Value {
        let mut line = Vec::new();
        if !matches!(self.0.read_until(b'\n', &mut line), Ok(3..)) {
            return Value::Line("?no reply".to_owned());
        }
        let line = String::from_utf8_lossy(&line[..line.len() - 2]).into_owned();
        match (line.chars().next().unwrap(), line[1..].parse::<usize>()) {
            ('$' | '=', Ok(len)) => {
                let mut bytes = vec![0; len + 2];
                self.0.read_exact(&mut bytes).unwrap();
                bytes.truncate(len);
                Value::Bulk(str::from_utf8(&bytes).ok().and_then(score).map_or(bytes, String::into_bytes))
            }
            (kind @ ('*' | '~' | '>'), Ok(len)) => Value::Items(kind, (0..len).map(|_| self.read()).collect()),
            ('%', Ok(len)) => Value::Items('%', (0..2 * len).map(|_| self.read()).collect()),
            (',', _) => Value::Line(score(&line[1..]).map_or(line, |score| format!(",{score}"))),
            _ => Value::Line(line),
        }
    }
}

/// Normalizes the scores that the servers spell differently. Coracle does not store the sign of zero, and prints the
/// shortest form of a number, as Redis does since 7.2. Redis 7.0 prints 17 digits, and at least two in an exponent.
fn score(text: &str) -> Option<String> {
    let digits = text.trim_start_matches(['-', '0', '.']).bytes().filter(u8::is_ascii_digit).count();
    let number = text.parse::<f64>().ok()?;
    // An integer that no double equals is not a score from Redis.
    let is_padded = digits == 17 && (text.contains('.') || text == format!("{number:.0}"));
    (text == "-0" || text.contains("e+") || text.contains("e-") || is_padded).then(|| (number + 0.0).to_string())
}

#[test]
fn spellings_of_one_score_compare_equal() {
    for (ours, theirs) in [("1.52587890625e-5", "1.52587890625e-05"), ("36028797018963970", "36028797018963968")] {
        assert_eq!(score(ours).as_deref().unwrap_or(ours), score(theirs).unwrap());
    }
    assert_eq!(score("36028797018963969"), None, "an integer must match exactly");
}
