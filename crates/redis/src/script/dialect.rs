//! Rewrites Lua 5.1 source code for Luau, without changing its line numbers.
//!
//! - Luau writes numbers with up to 17 digits, and Lua 5.1 with 14. Each operand of `..` is passed through `__text`.
//! - Luau checks the budget only at calls, returns and loops, yet one operator can take long, such as `<` on huge
//!   strings. Some operands are passed through `__step`, which returns its arguments. The script's digest selects them,
//!   so that a script cannot confine them to dead code.
//! - Escapes such as `\x41` mean something in Luau, whereas Lua 5.1 drops their backslash.
//!
//! Tokens are enough for this. Luau's parser still finds all syntax errors.

use std::ops::Range;

use fastrand::Rng;

/// One in this many operators is given a budget check.
const STEP_INTERVAL: u8 = 8;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Token {
    Name,
    /// A number, `nil`, `true` or `false`.
    Literal,
    String,
    Varargs,
    Open(u8),
    Close,
    Dot,
    Colon,
    Concat,
    /// An operator that binds more tightly than `..`.
    Tight,
    /// A comparison operator or `=`.
    Loose,
    Function,
    Other,
}

/// A change to the source. At the same position, changes apply in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Edit {
    CloseField,
    Close,
    OpenText,
    OpenStep,
    OpenField,
    /// Replaces one byte.
    Replace(&'static str),
}

/// The state within one pair of brackets.
#[derive(Default)]
struct Level {
    /// The start of the current expression, which becomes an operand if `..` is adjacent.
    operand: Option<usize>,
    follows_concat: bool,
    /// Whether the current term is an argument of `__step`.
    is_stepped: bool,
    /// Whether a call or an index can follow the closing bracket.
    takes_suffix: bool,
}

struct Rewriter<'a> {
    source: &'a [u8],
    edits: Vec<(usize, Edit)>,
    rng: Rng,
    level: Level,
    outer: Vec<Level>,
    previous: (Token, Range<usize>),
    /// Whether the previous token completes a value.
    is_value: bool,
    takes_suffix: bool,
    /// Whether the tokens are a function's name and parameters.
    is_signature: bool,
}

/// Returns the code to compile.
///
/// # Errors
/// The line number of a token that is not valid Lua 5.1.
pub(super) fn translate(source: &[u8], seed: u64) -> Result<Vec<u8>, usize> {
    let mut rewriter = Rewriter {
        source,
        edits: Vec::new(),
        rng: Rng::with_seed(seed),
        level: Level::default(),
        outer: Vec::new(),
        previous: (Token::Other, 0..0),
        is_value: false,
        takes_suffix: false,
        is_signature: false,
    };
    let mut at = 0;
    while let Some(byte) = source.get(at) {
        let (token, end) = rewriter.scan(at);
        // Luau has `if` expressions, which would hide operands from the budget checks.
        let is_operand = matches!(rewriter.previous.0, Token::Tight | Token::Loose | Token::Concat | Token::Open(_));
        // Luau would stop at a NUL, and read a backtick as the start of a string.
        if matches!(byte, 0 | b'`') || is_operand && &source[at..end] == b"if" {
            return Err(1 + source[..at].iter().filter(|byte| **byte == b'\n').count());
        }
        if let Some(token) = token {
            rewriter.accept(token, at..end);
        }
        at = end;
    }
    rewriter.accept(Token::Other, at..at);
    Ok(rewriter.finish())
}

impl Rewriter<'_> {
    /// Returns the token at a position, or `None` for white space and comments, and where it ends.
    fn scan(&mut self, at: usize) -> (Option<Token>, usize) {
        let source = self.source;
        let (token, len) = match &source[at..] {
            [b'-', b'-', ..] => return (None, self.comment(at + 2)),
            [b' ' | b'\t'..=b'\r', ..] => return (None, at + 1),
            [b'"' | b'\'', ..] => return (Some(Token::String), self.string(at)),
            rest @ [b'[', ..] => long_bracket(rest).map_or((Token::Open(b'['), 1), |len| (Token::String, len)),
            rest @ ([b'0'..=b'9', ..] | [b'.', b'0'..=b'9', ..]) => (Token::Literal, number(rest)),
            rest @ [b'a'..=b'z' | b'A'..=b'Z' | b'_', ..] => {
                let len = span(rest, is_word);
                (word(&rest[..len]), len)
            }
            [b'.', b'.', b'.', ..] => (Token::Varargs, 3),
            [b'.', b'.', ..] => (Token::Concat, 2),
            [b'.', ..] => (Token::Dot, 1),
            [b':', ..] => (Token::Colon, 1),
            [bracket @ (b'(' | b'{'), ..] => (Token::Open(*bracket), 1),
            [b')' | b'}' | b']', ..] => (Token::Close, 1),
            [b'+' | b'-' | b'*' | b'/' | b'%' | b'^' | b'#', ..] => (Token::Tight, 1),
            [b'<' | b'>' | b'=', ..] => (Token::Loose, 1),
            _ => (Token::Other, 1),
        };
        (Some(token), at + len)
    }

    /// Returns the end of a comment whose text starts at a position.
    fn comment(&mut self, at: usize) -> usize {
        let rest = &self.source[at..];
        let len = long_bracket(rest).unwrap_or_else(|| span(rest, |byte| !matches!(byte, b'\n' | b'\r')));
        // A comment that starts with `!` would set compiler options.
        let hidden =
            rest[..len].iter().enumerate().filter(|(offset, byte)| matches!((offset, byte), (0, b'!') | (_, 0)));
        self.edits.extend(hidden.map(|(offset, _)| (at + offset, Edit::Replace(" "))));
        at + len
    }

    /// Returns the end of the quoted string at a position.
    fn string(&mut self, start: usize) -> usize {
        let mut at = start + 1;
        loop {
            match &self.source[at..] {
                [] => return at,
                [quote, ..] if *quote == self.source[start] => return at + 1,
                [b'\\', b'u' | b'x' | b'z' | 0, ..] => self.edits.push((at, Edit::Replace(""))),
                [b'\\', _, ..] => at += 1,
                [0, ..] => self.edits.push((at, Edit::Replace("\\000"))),
                _ => {}
            }
            at += 1;
        }
    }

    fn accept(&mut self, token: Token, span: Range<usize>) {
        let is_field = token == Token::Name && matches!(self.previous.0, Token::Dot | Token::Colon);
        let is_suffix =
            self.takes_suffix && matches!(token, Token::Open(_) | Token::String | Token::Dot | Token::Colon);
        if is_field && self.previous.0 == Token::Dot && self.is_step_due() {
            // `a.b` becomes `a[__step("b")]`, which can still be assigned to.
            self.edits.push((self.previous.1.start, Edit::Replace("[__step(")));
            self.edits.extend([(span.start, Edit::OpenField), (span.end, Edit::CloseField)]);
        }
        if !is_field && !is_suffix {
            self.end_term(token, span.start);
        }
        self.is_value = matches!(token, Token::Name | Token::Literal | Token::String | Token::Varargs);
        self.takes_suffix = token == Token::Name || token == Token::String && is_suffix;
        match token {
            Token::Open(bracket) => {
                let inner = Level { takes_suffix: is_suffix || bracket != b'{', ..Level::default() };
                self.outer.push(std::mem::replace(&mut self.level, inner));
            }
            Token::Close => {
                self.is_value = !std::mem::take(&mut self.is_signature);
                self.takes_suffix = self.is_value && self.level.takes_suffix;
                self.level = self.outer.pop().unwrap_or_default();
            }
            Token::Function => self.is_signature = true,
            _ => {}
        }
        self.previous = (token, span);
    }

    /// Handles a token that does not continue the current term, which is a value with its calls and indexes.
    fn end_term(&mut self, token: Token, at: usize) {
        let (previous, Range { start, end }) = self.previous.clone();
        if std::mem::take(&mut self.level.is_stepped) {
            self.edits.push((end, Edit::Close));
        }
        let starts_term =
            matches!(token, Token::Name | Token::Literal | Token::String | Token::Varargs | Token::Open(b'(' | b'{'));
        if !(token == Token::Tight || starts_term && !self.is_value) {
            let is_concatenated = self.is_value && (self.level.follows_concat || token == Token::Concat);
            let is_text = |operand| previous == Token::String && start == operand;
            if let Some(operand) = self.level.operand.take().filter(|operand| is_concatenated && !is_text(*operand)) {
                self.edits.extend([(operand, Edit::OpenText), (end, Edit::Close)]);
            }
            self.level.follows_concat = token == Token::Concat;
        }
        if starts_term || token == Token::Tight {
            self.level.operand.get_or_insert(at);
        }
        let is_costly = token == Token::Varargs || matches!(previous, Token::Tight | Token::Loose | Token::Open(b'['));
        if starts_term && is_costly && self.is_step_due() {
            self.edits.push((at, Edit::OpenStep));
            self.level.is_stepped = true;
        }
    }

    fn is_step_due(&mut self) -> bool {
        !self.is_signature && self.rng.u8(..STEP_INTERVAL) == 0
    }

    fn finish(mut self) -> Vec<u8> {
        self.edits.sort_unstable();
        let (mut out, mut copied) = (Vec::with_capacity(self.source.len() + 8 * self.edits.len()), 0);
        for (at, edit) in self.edits {
            out.extend_from_slice(&self.source[copied..at]);
            copied = at + usize::from(matches!(edit, Edit::Replace(_)));
            let text = match edit {
                Edit::CloseField => "\")]",
                Edit::Close => ")",
                Edit::OpenText => " __text(",
                Edit::OpenStep => " __step(",
                Edit::OpenField => "\"",
                Edit::Replace(text) => text,
            };
            out.extend_from_slice(text.as_bytes());
        }
        out.extend_from_slice(&self.source[copied..]);
        out
    }
}

fn is_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_'
}

fn span(text: &[u8], accepts: impl Fn(u8) -> bool) -> usize {
    text.iter().take_while(|byte| accepts(**byte)).count()
}

fn word(word: &[u8]) -> Token {
    match word {
        b"nil" | b"true" | b"false" => Token::Literal,
        b"not" => Token::Tight,
        b"function" => Token::Function,
        b"and" | b"break" | b"do" | b"else" | b"elseif" | b"end" | b"for" | b"if" | b"in" | b"local" | b"or"
        | b"repeat" | b"return" | b"then" | b"until" | b"while" => Token::Other,
        _ => Token::Name,
    }
}

/// Returns the length of the numeric literal that starts `text`.
fn number(text: &[u8]) -> usize {
    let mut len = span(text, |byte| byte.is_ascii_digit() || byte == b'.');
    if matches!(text[len..], [b'e' | b'E', b'+' | b'-', ..]) {
        len += 2;
    }
    len + span(&text[len..], is_word)
}

/// Returns the length of a long string such as `[==[text]==]`, if `text` starts with one.
fn long_bracket(text: &[u8]) -> Option<usize> {
    let is_equals = |byte| byte == b'=';
    let level = span(text.strip_prefix(b"[")?, is_equals);
    if text.get(level + 1) != Some(&b'[') {
        return None;
    }
    let closes = |at: &usize| {
        text[*at] == b']' && span(&text[at + 1..], is_equals) == level && text.get(at + level + 1) == Some(&b']')
    };
    Some((level + 2..text.len()).find(closes).map_or(text.len(), |at| at + level + 2))
}
