//! Text for terminals and CSV files.

use coracle_service::internal::text::put_escapes;
pub use coracle_service::internal::text::{bytes, json, line, printable, printable_field};
use unicode_width::UnicodeWidthStr;

/// Characters that start a spreadsheet formula, in half and full width.
const FORMULA_STARTS: &str = "=+-@＝＋－＠";

/// Formats bytes as a single-line CSV cell, quoted if necessary. Also escapes leading and trailing spaces, which some
/// programs trim, and a leading formula character, so that a spreadsheet shows the text instead of evaluating it.
pub fn cell(bytes: &[u8]) -> String {
    let mut text = line(bytes);
    let is_number = text.strip_prefix('-').is_some_and(|digits| digits.parse::<u64>().is_ok());
    if let Some(last) = text.chars().next_back().filter(|last| last.is_whitespace()) {
        text.truncate(text.len() - last.len_utf8());
        put_escapes(&mut text, last.encode_utf8(&mut [0; 4]).as_bytes());
    }
    if let Some(first) = text.chars().next()
        && (first.is_whitespace() || (FORMULA_STARTS.contains(first) && !is_number))
    {
        let mut escaped = String::new();
        put_escapes(&mut escaped, first.encode_utf8(&mut [0; 4]).as_bytes());
        escaped.push_str(&text[first.len_utf8()..]);
        text = escaped;
    }
    if text.contains([',', ';', '"']) || text.is_empty() { format!("\"{}\"", text.replace('"', "\"\"")) } else { text }
}

/// Returns a number with the words after it: `one` for 1, and `several` for every other number.
pub fn count(number: u64, one: &str, several: &str) -> String {
    format!("{number} {}", if number == 1 { one } else { several })
}

/// Formats rows as lines. Each column is as wide as its widest cell.
pub fn columns(rows: &[impl AsRef<[String]>]) -> String {
    let rows: Vec<Vec<_>> = rows.iter().map(|row| row.as_ref().iter().map(printable_field).collect()).collect();
    let width = |column: usize| rows.iter().map(|row| row[column].width()).max().unwrap_or(0);
    let widths: Vec<usize> = (0..rows.first().map_or(0, Vec::len)).map(width).collect();
    let line = |row: &Vec<String>| {
        let pad = |(cell, width): (&String, usize)| cell.clone() + &" ".repeat(width - cell.width());
        let cells: Vec<String> = row.iter().zip(widths.iter().copied()).map(pad).collect();
        cells.join("  ").trim_end().to_owned()
    };
    rows.iter().map(line).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cells_and_columns_escape_hidden_characters() {
        assert_eq!([cell(b"a\x1bb"), columns(&[["a\nb\u{202e}".to_owned()]])], [r"a\x1bb", r"a\u000ab\u202e"]);
    }

    #[test]
    fn columns_align_wide_and_combining_characters() {
        let rows = ["日本語", "e\u{301}", "abc"].map(|name| [name.to_owned(), "x".to_owned()]);
        assert_eq!(columns(&rows), "日本語  x\ne\u{301}       x\nabc     x");
    }

    #[test]
    fn only_the_number_one_has_the_singular() {
        assert_eq!([0, 1, 2, 21].map(|number| count(number, "key", "keys")), ["0 keys", "1 key", "2 keys", "21 keys"]);
    }

    #[test]
    fn cell_is_never_a_formula() {
        for (value, expected) in [
            ("=1+1", r"\x3d1+1"),
            ("+49 30", r"\x2b49 30"),
            ("-1+1", r"\x2d1+1"),
            ("@SUM(A1,B1)", "\"\\x40SUM(A1,B1)\""),
            ("＝1", r"\xef\xbc\x9d1"),
            ("-12", "-12"),
            ("a=b", "a=b"),
            (" a b ", r"\x20a b\x20"),
            (" ", r"\x20"),
            ("say \"hi\"", "\"say \"\"hi\"\"\""),
            ("two\nlines", r"two\x0alines"),
            ("", "\"\""),
        ] {
            let cell = cell(value.as_bytes());
            assert_eq!(cell, expected);
            let unquoted = cell
                .strip_prefix('"')
                .map_or(cell.clone(), |cell| cell.strip_suffix('"').unwrap().replace("\"\"", "\""));
            assert_eq!(bytes(&unquoted), value);
        }
    }
}
