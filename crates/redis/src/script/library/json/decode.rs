//! `cjson.decode`.

use mlua::{Error, Result, Table, Value};

use super::Settings;
use crate::script::library::{Args, NESTING_MAX};

enum Token {
    /// A value other than an array or object.
    Scalar(Value),
    Symbol(u8),
    End,
    Invalid(&'static str),
}

/// Decodes the first argument.
pub(super) fn decode(args: &Args<'_>, settings: &Settings) -> Result<Value> {
    let text = args.string(0)?.as_bytes();
    if text.first_chunk::<2>().is_some_and(|start| start.contains(&0)) {
        return Err(Error::runtime("JSON parser does not support UTF-16 or UTF-32"));
    }
    let mut parser = Parser { args, settings, text: &text, at: 0, start: 0 };
    // The unfinished tables, each with the key of its next value.
    let mut open: Vec<(Table, Value)> = Vec::new();
    let mut token = parser.token()?;
    loop {
        let mut value = match token {
            Token::Scalar(value) => value,
            Token::Symbol(bracket @ (b'[' | b'{')) => {
                let table = parser.open(open.len() + 1)?;
                token = parser.token()?;
                if !matches!((bracket, &token), (b'[', Token::Symbol(b']')) | (b'{', Token::Symbol(b'}'))) {
                    let key = if bracket == b'[' { Value::Integer(1) } else { parser.key(&mut token)? };
                    open.push((table, key));
                    continue;
                }
                Value::Table(table)
            }
            token => return Err(parser.unexpected("value", &token)),
        };
        loop {
            token = parser.token()?;
            let Some((table, key)) = open.pop() else {
                return if matches!(token, Token::End) { Ok(value) } else { Err(parser.unexpected("the end", &token)) };
            };
            table.raw_set(&key, value)?;
            match (key.as_integer(), &token) {
                (Some(_), Token::Symbol(b']')) | (None, Token::Symbol(b'}')) => value = Value::Table(table),
                (index, Token::Symbol(b',')) => {
                    token = parser.token()?;
                    open.push((table, index.map_or_else(|| parser.key(&mut token), |at| Ok(Value::Integer(at + 1)))?));
                    break;
                }
                (Some(_), _) => return Err(parser.unexpected("comma or array end", &token)),
                (None, _) => return Err(parser.unexpected("comma or object end", &token)),
            }
        }
    }
}

struct Parser<'a> {
    args: &'a Args<'a>,
    settings: &'a Settings,
    text: &'a [u8],
    at: usize,
    /// The last token's position, or that of an error within it.
    start: usize,
}

impl Parser<'_> {
    fn open(&self, depth: usize) -> Result<Table> {
        if depth > self.settings.decode_depth_max.min(NESTING_MAX) {
            let problem = format!("Found too many nested data structures ({depth}) at character {}", self.at);
            return Err(Error::runtime(problem));
        }
        self.args.lua.create_table()
    }

    /// Returns the key in `token`, and replaces that with the first token of its value.
    fn key(&mut self, token: &mut Token) -> Result<Value> {
        let key = match token {
            Token::Scalar(key @ Value::String(_)) => std::mem::take(key),
            token => return Err(self.unexpected("object key string", token)),
        };
        match self.token()? {
            Token::Symbol(b':') => *token = self.token()?,
            token => return Err(self.unexpected("colon", &token)),
        }
        Ok(key)
    }

    fn unexpected(&self, expected: &str, token: &Token) -> Error {
        let found = match token {
            Token::Scalar(Value::String(_)) => "T_STRING",
            Token::Scalar(Value::Number(_)) => "T_NUMBER",
            Token::Scalar(Value::Boolean(_)) => "T_BOOLEAN",
            Token::Scalar(_) => "T_NULL",
            Token::Symbol(b'{') => "T_OBJ_BEGIN",
            Token::Symbol(b'}') => "T_OBJ_END",
            Token::Symbol(b'[') => "T_ARR_BEGIN",
            Token::Symbol(b']') => "T_ARR_END",
            Token::Symbol(b':') => "T_COLON",
            Token::Symbol(_) => "T_COMMA",
            Token::End => "T_END",
            Token::Invalid(problem) => problem,
        };
        Error::runtime(format!("Expected {expected} but found {found} at character {}", self.start + 1))
    }

    fn token(&mut self) -> Result<Token> {
        self.args.state.budget.check()?;
        self.at += self.text[self.at..].iter().take_while(|byte| matches!(byte, b' ' | b'\t' | b'\n' | b'\r')).count();
        self.start = self.at;
        let (token, len) = match &self.text[self.at..] {
            [] | [0, ..] => (Token::End, 0),
            [symbol @ (b'{' | b'}' | b'[' | b']' | b':' | b','), ..] => (Token::Symbol(*symbol), 1),
            [b'"', ..] => return self.string(),
            [b't', b'r', b'u', b'e', ..] => (Token::Scalar(Value::Boolean(true)), 4),
            [b'f', b'a', b'l', b's', b'e', ..] => (Token::Scalar(Value::Boolean(false)), 5),
            [b'n', b'u', b'l', b'l', ..] => (Token::Scalar(Value::NULL), 4),
            rest => match number(rest) {
                Some((len, is_valid)) if is_valid || self.settings.decodes_invalid => {
                    (Token::Scalar(Value::Number(self.number(&rest[..len])?)), len)
                }
                _ if matches!(rest, [b'-' | b'0'..=b'9', ..]) || rest[0] == b'+' && self.settings.decodes_invalid => {
                    (Token::Invalid("invalid number"), 0)
                }
                _ => (Token::Invalid("invalid token"), 0),
            },
        };
        self.at += len;
        Ok(token)
    }

    fn number(&self, text: &[u8]) -> Result<f64> {
        if let Some(number) = str::from_utf8(text).ok().and_then(|text| text.parse().ok()) {
            return Ok(number);
        }
        // Only Lua parses hexadecimal numbers.
        let lua = self.args.lua;
        Ok(lua.coerce_number(Value::String(lua.create_string(text)?))?.unwrap_or_default())
    }

    fn string(&mut self) -> Result<Token> {
        let mut out = Vec::new();
        self.at += 1;
        let problem = loop {
            let rest = &self.text[self.at..];
            let (plain, rest) = rest.split_at(rest.iter().take_while(|byte| !matches!(byte, b'"' | b'\\' | 0)).count());
            out.extend_from_slice(plain);
            self.at += plain.len();
            let (character, len) = match rest {
                [b'"', ..] => {
                    self.at += 1;
                    return Ok(Token::Scalar(Value::String(self.args.lua.create_string(out)?)));
                }
                [b'\\', b'u', ..] => match unicode(rest) {
                    Some(escape) => escape,
                    None => break "invalid unicode escape code",
                },
                [b'\\', same @ (b'"' | b'\\' | b'/'), ..] => (char::from(*same), 2),
                [b'\\', b'b', ..] => ('\x08', 2),
                [b'\\', b'f', ..] => ('\x0c', 2),
                [b'\\', b'n', ..] => ('\n', 2),
                [b'\\', b'r', ..] => ('\r', 2),
                [b'\\', b't', ..] => ('\t', 2),
                [b'\\', ..] => break "invalid escape code",
                _ => break "unexpected end of string",
            };
            out.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
            self.at += len;
        };
        self.start = self.at;
        Ok(Token::Invalid(problem))
    }
}

/// Decodes a `\u` escape or a surrogate pair. Returns the character and the number of bytes consumed.
fn unicode(text: &[u8]) -> Option<(char, usize)> {
    let unit = |at: usize| {
        let mut bytes = [0; 2];
        hex::decode_to_slice(text.get(at..at + 6)?.strip_prefix(b"\\u")?, &mut bytes).ok()?;
        Some(u16::from_be_bytes(bytes))
    };
    let character = char::decode_utf16([0, 6].into_iter().map_while(unit)).next()?.ok()?;
    Some((character, 6 * character.len_utf16()))
}

/// Returns the length of the numeric prefix that C's `strtod` would parse, and whether JSON allows its form.
fn number(text: &[u8]) -> Option<(usize, bool)> {
    let start = usize::from(matches!(text, [b'-' | b'+', ..]));
    let is_next = |word: &[u8]| text.get(start..start + word.len()).is_some_and(|it| it.eq_ignore_ascii_case(word));
    if let Some(word) = [&b"infinity"[..], b"inf", b"nan"].into_iter().find(|word| is_next(word)) {
        return Some((start + word.len(), false));
    }
    if is_next(b"0x") {
        return Some((numeral(&text[start + 2..], 16, b'p').map_or(start + 1, |len| start + 2 + len), false));
    }
    let is_valid = text[0] != b'+' && !matches!(text[start..], [b'0', b'0'..=b'9', ..]);
    numeral(&text[start..], 10, b'e').filter(|_| text[0] != b'.').map(|len| (start + len, is_valid))
}

/// Returns the length of the digits that start `text`, with their fraction and exponent.
fn numeral(text: &[u8], radix: u32, exponent: u8) -> Option<usize> {
    let digits =
        |at: usize, radix| at + text[at..].iter().take_while(|byte| char::from(**byte).is_digit(radix)).count();
    let whole = digits(0, radix);
    let len = if text.get(whole) == Some(&b'.') { digits(whole + 1, radix) } else { whole };
    match text[len..] {
        _ if whole == 0 && len <= 1 => None,
        [letter, b'0'..=b'9', ..] | [letter, b'+' | b'-', b'0'..=b'9', ..] if letter | 0x20 == exponent => {
            Some(digits(len + 2, 10))
        }
        _ => Some(len),
    }
}
