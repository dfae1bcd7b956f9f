//! Adapts the commands in a replication stream, which a replica would execute by other rules than a client's.

use bytes::Bytes;

use super::{
    connection::{Request, number},
    deadlines::Deadlines,
    loader::PIECE_WEIGHT,
    target::weight,
};

/// Rewrites one command.
pub(super) struct Rewriter<'a> {
    pub(super) deadlines: &'a mut Deadlines,
    /// The Unix time at which the command arrived. Redis 6 sends TTLs instead of deadlines.
    pub(super) received_at: i64,
}

fn is_one_of(word: &[u8], options: &[&str]) -> bool {
    options.iter().any(|option| word.eq_ignore_ascii_case(option.as_bytes()))
}

/// Returns why a command cannot be applied, if it writes a data type that a cluster lacks. `name` is in lower case.
pub(super) fn unsupported_type(name: &str) -> Option<&'static str> {
    match name {
        "ardel" | "ardelrange" | "arinsert" | "armset" | "arring" | "arseek" | "arset" => {
            Some("arrays are not supported")
        }
        "vadd" | "vrem" | "vsetattr" => Some("vector sets are not supported"),
        _ => name.contains('.').then_some("modules are not supported"),
    }
}

/// Separates `FIELDS`, a count and the fields from the options, which Redis 8 accepts on both sides of them.
fn split_fields(words: &[Bytes], words_per_field: usize) -> Option<(Request, &[Bytes])> {
    let (before, rest) = words.split_at(words.iter().position(|word| is_one_of(word, &["FIELDS"]))?);
    let len = number::<usize>(rest.get(1)?)?.checked_mul(words_per_field)?;
    let (fields, after) = rest.split_at_checked(len.checked_add(2)?)?;
    Some(([before, after].concat(), fields))
}

impl Rewriter<'_> {
    /// Returns the commands with the same effect, or `None` if the command is malformed. `name` is in lower case.
    pub(super) fn rewrite(&mut self, name: &str, request: Request) -> Option<Vec<Request>> {
        // The source sends a command only if its condition held, so conditions on a whole key are left out.
        Some(vec![match (name, &request[1..]) {
            ("set", [key, value, options @ ..]) => {
                [request!["SET", key.clone(), value.clone()], self.options(options, false)?].concat()
            }
            ("setex" | "psetex", [key, time, value]) => {
                request!["SET", key.clone(), value.clone(), "PXAT", self.deadline(name, time, false)?]
            }
            ("msetex", [count, rest @ ..]) => {
                let (pairs, options) = rest.split_at_checked(number::<usize>(count)?.checked_mul(2)?)?;
                let options = self.options(options, false)?;
                return Some(pairs.chunks(2).map(|pair| [&request!["SET"], pair, &options].concat()).collect());
            }
            ("expire" | "pexpire" | "expireat" | "pexpireat", [key, time, ..]) => {
                request!["PEXPIREAT", key.clone(), self.deadline(name, time, false)?]
            }
            ("hexpire" | "hpexpire" | "hexpireat" | "hpexpireat", [key, time, rest @ ..]) => {
                let (condition, fields) = split_fields(rest, 1)?;
                let start = request!["HPEXPIREAT", key.clone(), self.deadline(&name[1..], time, true)?];
                [&start, &condition, fields].concat()
            }
            ("hsetex" | "hgetex", [key, rest @ ..]) => {
                let (options, fields) = split_fields(rest, if name == "hsetex" { 2 } else { 1 })?;
                [&[request[0].clone(), key.clone()], &self.options(&options, true)?[..], fields].concat()
            }
            ("xadd" | "xtrim", _) => return Some(Vec::from_iter(without_hints(request))),
            // These only maintain the cache for `XADD IDMP`.
            ("xcfgset" | "xidmprecord", _) => return Some(Vec::new()),
            _ => return Some(split(name, request)),
        }])
    }

    /// Returns only the options that concern the TTL.
    fn options(&mut self, options: &[Bytes], is_field: bool) -> Option<Request> {
        let mut options = options.iter();
        let mut kept = Vec::new();
        while let Some(option) = options.next() {
            match &*String::from_utf8_lossy(option).to_ascii_lowercase() {
                name @ ("ex" | "px" | "exat" | "pxat") => {
                    kept = request!["PXAT", self.deadline(name, options.next()?, is_field)?];
                }
                "ifeq" | "ifne" | "ifdeq" | "ifdne" => _ = options.next()?,
                "nx" | "xx" | "fnx" | "fxx" | "get" => {}
                _ => kept.push(option.clone()),
            }
        }
        Some(kept)
    }

    /// Returns the target's deadline for the time after a command or option such as `pexpireat` or `ex`.
    fn deadline(&mut self, name: &str, time: &[u8], is_field: bool) -> Option<String> {
        let millis = number::<i64>(time)?.saturating_mul(if name.starts_with('p') { 1 } else { 1000 });
        let at = if name.ends_with("at") { millis } else { millis.saturating_add(self.received_at) };
        let at = if is_field { self.deadlines.for_field(at) } else { self.deadlines.for_key(at) };
        Some(at.to_string())
    }
}

/// Removes the options that do not affect a replicated `XADD` or `XTRIM`. The source has made the trimming exact,
/// and `KEEPREF` is the default.
///
/// Returns `None` for a retry that the source has recognized. It sends that too, but has not replaced `*` with an ID.
fn without_hints(mut request: Request) -> Option<Request> {
    let mut at = 2;
    let mut is_idempotent = false;
    while let Some(option) = request.get(at) {
        is_idempotent |= is_one_of(option, &["IDMP", "IDMPAUTO"]);
        if is_one_of(option, &["LIMIT", "IDMPAUTO"]) {
            request.drain(at..request.len().min(at + 2));
        } else if is_one_of(option, &["IDMP"]) {
            request.drain(at..request.len().min(at + 3));
        } else if is_one_of(option, &["KEEPREF"]) {
            request.remove(at);
        } else if is_one_of(option, &["MAXLEN", "MINID"]) {
            at += if request.get(at + 1).is_some_and(|word| is_one_of(word, &["=", "~"])) { 3 } else { 2 };
        } else if is_one_of(option, &["NOMKSTREAM", "DELREF", "ACKED"]) {
            at += 1;
        } else {
            break;
        }
    }
    let is_retry = is_idempotent && request.get(at).is_some_and(|id| id == "*");
    (!is_retry).then_some(request)
}

/// Splits a command with many elements into commands that each fit into a log entry.
fn split(name: &str, request: Request) -> Vec<Request> {
    let flags = || request.iter().skip(2).take_while(|word| is_one_of(word, &["NX", "XX", "GT", "LT", "CH", "INCR"]));
    let (fixed, step) = match name {
        "del" | "unlink" => (1, 1),
        "mset" => (1, 2),
        "lpush" | "rpush" | "lpushx" | "rpushx" | "sadd" | "srem" | "hdel" | "zrem" | "xdel" => (2, 1),
        "hset" | "hmset" => (2, 2),
        "xack" => (3, 1),
        "zadd" => (2 + flags().count(), 2),
        _ => return vec![request],
    };
    let Some((start, elements)) = request.split_at_checked(fixed) else { return vec![request] };
    let key = start.get(1).map_or(&[][..], |key| key);
    let mut pieces = vec![start.to_vec()];
    let mut piece_weight = 0;
    for element in elements.chunks(step) {
        let weight = weight(key, element);
        if piece_weight > 0 && piece_weight + weight > PIECE_WEIGHT {
            pieces.push(start.to_vec());
            piece_weight = 0;
        }
        piece_weight += weight;
        pieces.last_mut().into_iter().for_each(|piece| piece.extend_from_slice(element));
    }
    pieces
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn rewrite(line: &str) -> Option<Vec<String>> {
        let request: Request = line.split(' ').map(|word| Bytes::from(word.to_owned())).collect();
        let mut rewriter = Rewriter { deadlines: &mut Deadlines::new(true), received_at: 7 };
        let requests = rewriter.rewrite(line.split(' ').next()?, request)?;
        Some(requests.iter().map(|request| String::from_utf8(request.join(&b' ')).unwrap()).collect())
    }

    #[test]
    fn every_deadline_is_absolute_and_postponed() {
        for (line, expected) in [
            ("set k ex nx ex 2 get", "SET k ex PXAT 86402007"),
            ("set k v ifeq px keepttl", "SET k v keepttl"),
            ("setex k 2 v", "SET k v PXAT 86402007"),
            ("psetex k 2 v", "SET k v PXAT 86400009"),
            ("msetex 2 a 1 b 2 PXAT 5", "SET a 1 PXAT 86400005, SET b 2 PXAT 86400005"),
            ("expireat k 3 gt", "PEXPIREAT k 86403000"),
            ("hpexpireat k 3 gt FIELDS 1 f", "HPEXPIREAT k 86400003 gt FIELDS 1 f"),
            ("hsetex k fnx pxat 3 FIELDS 1 ex 1", "hsetex k PXAT 86400003 FIELDS 1 ex 1"),
            ("hsetex k fields 1 a b PXAT 3", "hsetex k PXAT 86400003 fields 1 a b"),
            ("xadd s keepref idmp p i 1-1 idmp 2", "xadd s 1-1 idmp 2"),
            ("xtrim s minid 5 keepref", "xtrim s minid 5"),
            ("xadd s maxlen 5 idmp p i * f v", ""),
            ("xadd s acked idmpauto p * f v", ""),
            ("xadd s delref maxlen = 1 limit 5 idmp * * 1-1 * *", "xadd s delref maxlen = 1 1-1 * *"),
            ("hpexpireat k 3 FIELDS 1 f nx", "HPEXPIREAT k 86400003 nx FIELDS 1 f"),
            ("xadd s nomkstream maxlen = 5 limit 9 1-1 limit 2", "xadd s nomkstream maxlen = 5 1-1 limit 2"),
        ] {
            assert_eq!(rewrite(line).unwrap().join(", "), expected);
        }
    }

    #[test]
    fn large_command_is_split_between_elements() {
        let elements = format!(" 1 {}", "m".repeat(PIECE_WEIGHT / 5));
        let expected = [format!("zadd z nx{}", elements.repeat(2)), format!("zadd z nx{elements}")];
        assert!(rewrite(&format!("zadd z nx{}", elements.repeat(3))).unwrap() == expected);
    }

    proptest! {
        #[test]
        fn malformed_command_never_becomes_an_empty_request(
            line in "(set|setex|msetex|hexpire|hsetex|xadd|zadd|xack)( (0|1|-?9{18}|ex|nx|limit|idmp|maxlen|=|fields)){0,6}",
        ) {
            prop_assert!(rewrite(&line).unwrap_or_default().iter().all(|request| !request.is_empty()));
        }
    }
}
