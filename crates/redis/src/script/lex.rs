//! Splits a script into tokens.

use bytes::Bytes;

const KEYWORDS: [&str; 16] = [
    "and", "do", "else", "elseif", "end", "false", "for", "if", "in", "local", "nil", "not", "or", "return", "then",
    "true",
];
/// Operators and punctuation. A symbol comes before its own beginning.
const SYMBOLS: [&str; 23] = [
    "==", "~=", "<=", ">=", "..", "<", ">", "=", "+", "-", "*", "/", "%", "#", "(", ")", "{", "}", "[", "]", ",", ";",
    ".",
];

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Token {
    Name(String),
    Number(f64),
    Text(Bytes),
    /// Keyword or symbol.
    Symbol(&'static str),
}

/// Returns the tokens of a script.
///
/// # Errors
/// A description of the first invalid one.
pub(super) fn tokens(mut code: &[u8]) -> Result<Vec<Token>, String> {
    let mut tokens = Vec::new();
    loop {
        code = skip_space(code);
        let Some(first) = code.first() else { return Ok(tokens) };
        let (token, rest) = match first {
            b'"' | b'\'' => text(*first, &code[1..])?,
            b'a'..=b'z' | b'A'..=b'Z' | b'_' => word(code),
            b'0'..=b'9' => number(code)?,
            _ => symbol(code)?,
        };
        tokens.push(token);
        code = rest;
    }
}

/// Skips spaces and comments.
fn skip_space(mut code: &[u8]) -> &[u8] {
    loop {
        code = code.trim_ascii_start();
        let Some(comment) = code.strip_prefix(b"--") else { return code };
        let end = if comment.starts_with(b"[[") { &b"]]"[..] } else { b"\n" };
        let at = comment.windows(end.len()).position(|window| window == end);
        code = at.map_or(&[][..], |at| &comment[at + end.len()..]);
    }
}

/// Returns the text up to the closing quotation mark.
fn text(quote: u8, mut rest: &[u8]) -> Result<(Token, &[u8]), String> {
    let mut text = Vec::new();
    loop {
        let (byte, after) = match rest {
            [] | [b'\n', ..] => return Err("unfinished string".to_owned()),
            [byte, after @ ..] if *byte == quote => return Ok((Token::Text(text.into()), after)),
            [b'\\', escaped, after @ ..] => match escaped {
                b'n' => (b'\n', after),
                b'r' => (b'\r', after),
                b't' => (b'\t', after),
                b'\\' | b'"' | b'\'' | b'\n' => (*escaped, after),
                other => return Err(format!("the escape \\{} is not supported", other.escape_ascii())),
            },
            [byte, after @ ..] => (*byte, after),
        };
        text.push(byte);
        rest = after;
    }
}

fn word(code: &[u8]) -> (Token, &[u8]) {
    let (word, rest) = split(code, |byte| byte.is_ascii_alphanumeric() || byte == b'_');
    let keyword = KEYWORDS.into_iter().find(|keyword| *keyword == word);
    (keyword.map_or_else(|| Token::Name(word), Token::Symbol), rest)
}

fn number(code: &[u8]) -> Result<(Token, &[u8]), String> {
    let (number, rest) = split(code, |byte| byte.is_ascii_alphanumeric() || byte == b'.');
    let value = number.parse().map_err(|_| format!("malformed number {number}"))?;
    Ok((Token::Number(value), rest))
}

fn symbol(code: &[u8]) -> Result<(Token, &[u8]), String> {
    let symbol = SYMBOLS.into_iter().find(|symbol| code.starts_with(symbol.as_bytes()));
    let symbol = symbol.ok_or_else(|| format!("unexpected symbol '{}'", code[..1].escape_ascii()))?;
    Ok((Token::Symbol(symbol), &code[symbol.len()..]))
}

/// Splits code after the last of the first bytes that belong to a token.
fn split(code: &[u8], belongs: impl Fn(u8) -> bool) -> (String, &[u8]) {
    let end = code.iter().position(|byte| !belongs(*byte)).unwrap_or(code.len());
    (String::from_utf8_lossy(&code[..end]).into_owned(), &code[end..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn script_is_split_into_tokens() {
        let code = b"local a_1 = 2.5 --[[ a\n comment ]] if a~='it\\'s' .. \"\\n\" -- the end";
        let (name, text) = (|name: &str| Token::Name(name.to_owned()), |text: &'static str| Token::Text(text.into()));
        let expected = [
            Token::Symbol("local"),
            name("a_1"),
            Token::Symbol("="),
            Token::Number(2.5),
            Token::Symbol("if"),
            name("a"),
            Token::Symbol("~="),
            text("it's"),
            Token::Symbol(".."),
            text("\n"),
        ];
        assert_eq!(tokens(code).unwrap(), expected);
    }

    #[test]
    fn invalid_tokens_are_named() {
        for (code, error) in
            [("'a", "unfinished string"), ("1x", "malformed number 1x"), ("a @ b", "'@'"), ("'\\0'", "\\0")]
        {
            let found = tokens(code.as_bytes()).unwrap_err();
            assert!(found.contains(error), "{code}: {found}");
        }
    }
}
