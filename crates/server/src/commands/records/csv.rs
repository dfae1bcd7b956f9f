//! A CSV row reader.
//!
//! The `csv` crate is not used because it never rejects malformed input: a stray quote would silently merge rows.

use std::{
    io::{self, BufRead},
    mem,
};

use super::LINE_BYTES_MAX;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Cell {
    pub(super) bytes: Vec<u8>,
    pub(super) is_quoted: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Row {
    /// The row's first line number, starting at 1.
    pub(super) line: u64,
    /// The row's last line number. A quoted cell may span several lines.
    pub(super) last_line: u64,
    pub(super) cells: Vec<Cell>,
    /// The reason the row is invalid, in which case the cells are incomplete.
    pub(super) fault: Option<&'static str>,
}

impl Row {
    /// Returns whether the row has nothing but spaces and separators.
    pub(super) fn is_blank(&self) -> bool {
        self.fault.is_none() && self.cells.iter().all(|cell| !cell.is_quoted && cell.bytes.trim_ascii().is_empty())
    }
}

/// Reads rows from a file with any style of line ending.
pub(super) struct Rows<R> {
    input: R,
    separator: u8,
    /// Whether a cell's leading spaces are skipped, so that a quote may follow them.
    is_trimmed: bool,
    row_bytes_max: usize,
    /// Current line number.
    line: u64,
    previous: u8,
}

/// Position in a cell.
#[derive(Clone, Copy)]
enum Place {
    Start,
    Unquoted,
    Quoted,
    AfterQuote,
}

impl<R: BufRead> Rows<R> {
    pub(super) fn new(input: R, separator: u8, is_trimmed: bool) -> Rows<R> {
        Rows { input, separator, is_trimmed, row_bytes_max: LINE_BYTES_MAX, line: 1, previous: 0 }
    }

    pub(super) fn input(&self) -> &R {
        &self.input
    }

    /// Returns the next row, or `None` at the end of the file.
    pub(super) fn next(&mut self) -> io::Result<Option<Row>> {
        if self.previous == b'\r' && self.peek()? == Some(b'\n') {
            self.next_byte()?;
        }
        if self.peek()?.is_none() {
            return Ok(None);
        }
        let mut row = Row { line: self.line, last_line: self.line, cells: Vec::new(), fault: None };
        let mut cell = Cell::default();
        let mut place = Place::Start;
        let mut size = 0;
        loop {
            let line = self.line;
            let byte = self.next_byte()?;
            if byte.is_some_and(|byte| byte != b'\n') {
                row.last_line = line;
            }
            size += 1;
            match (place, byte) {
                (Place::Quoted, None) => {
                    row.fault = Some("unclosed quote");
                }
                (Place::Quoted, Some(b'"')) => place = Place::AfterQuote,
                (Place::AfterQuote, Some(b'"')) => {
                    cell.bytes.push(b'"');
                    place = Place::Quoted;
                }
                (Place::Start | Place::Unquoted | Place::AfterQuote, Some(byte)) if byte == self.separator => {
                    row.cells.push(mem::take(&mut cell));
                    size += size_of::<Cell>();
                    place = Place::Start;
                }
                (Place::Start | Place::Unquoted | Place::AfterQuote, None | Some(b'\r' | b'\n')) => {}
                (Place::Start, Some(b'"')) => {
                    cell.is_quoted = true;
                    place = Place::Quoted;
                }
                (Place::Start, Some(b' ')) if self.is_trimmed => {}
                (Place::AfterQuote, Some(b' ')) => {}
                (Place::AfterQuote, Some(_)) => {
                    row.fault.get_or_insert("unexpected text after a closing quote");
                    // Later quotes in the cell would otherwise include the lines after it.
                    place = Place::Unquoted;
                }
                (Place::Quoted, Some(byte)) => cell.bytes.push(byte),
                (Place::Start | Place::Unquoted, Some(byte)) => {
                    cell.bytes.push(byte);
                    place = Place::Unquoted;
                }
            }
            if byte.is_none() || (matches!(byte, Some(b'\r' | b'\n')) && !matches!(place, Place::Quoted)) {
                row.cells.push(cell);
                return Ok(Some(row));
            }
            if size > self.row_bytes_max {
                row.fault = Some("row too long, possibly because of an unclosed quote");
                row.cells.clear();
                cell.bytes = Vec::new();
                size = 0;
            }
        }
    }

    fn peek(&mut self) -> io::Result<Option<u8>> {
        Ok(self.input.fill_buf()?.first().copied())
    }

    fn next_byte(&mut self) -> io::Result<Option<u8>> {
        let Some(byte) = self.peek()? else { return Ok(None) };
        self.input.consume(1);
        // CRLF counts as one line ending.
        if byte == b'\r' || (byte == b'\n' && self.previous != b'\r') {
            self.line += 1;
        }
        self.previous = byte;
        Ok(Some(byte))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A row's line number, and its cells or its fault.
    type Found = (u64, Result<Vec<String>, &'static str>);

    fn rows(text: &str, separator: u8) -> Vec<Found> {
        let mut rows = Rows::new(text.as_bytes(), separator, false);
        let mut found = Vec::new();
        while let Some(row) = rows.next().unwrap() {
            let cells = row.cells.into_iter().map(|cell| String::from_utf8(cell.bytes).unwrap()).collect();
            found.push((row.line, row.fault.map_or(Ok(cells), Err)));
        }
        found
    }

    #[test]
    fn rows_end_with_any_kind_of_line_end() {
        let expected = [(1, vec!["a", "1"]), (2, vec!["b", "2"]), (3, vec![""]), (4, vec!["c", ""])];
        let expected: [Found; 4] =
            expected.map(|(line, cells)| (line, Ok(cells.into_iter().map(str::to_owned).collect())));
        for end in ["\n", "\r\n", "\r"] {
            let text = ["a,1", "b,2", "", "c,"].join(end);
            assert_eq!(rows(&text, b','), expected, "{end:?}");
            assert_eq!(rows(&(text + end), b','), expected, "{end:?}");
        }
    }

    #[test]
    fn quoted_cells_may_have_separators_quotes_and_lines() {
        let text = "\"a;b\" ;\"say \"\"hi\"\"\"\r\n\"two\r\nlines\";5\" pipe\nend";
        let expected: [Found; 3] = [
            (1, Ok(vec!["a;b".to_owned(), "say \"hi\"".to_owned()])),
            (2, Ok(vec!["two\r\nlines".to_owned(), "5\" pipe".to_owned()])),
            (4, Ok(vec!["end".to_owned()])),
        ];
        assert_eq!(rows(text, b';'), expected);
    }

    #[test]
    fn invalid_quotes_are_reported_with_their_line() {
        let found = rows("a,1\n\"b\"x,2\nc,\"3\nd,4\n", b',');
        let faults: Vec<(u64, &str)> =
            found.iter().filter_map(|(line, row)| Some((*line, *row.as_ref().err()?))).collect();
        assert!(
            matches!(faults[..], [(2, after), (3, open)] if after.contains("closing quote") && open.contains("unclosed quote"))
        );
        assert_eq!(found.len(), 3);
    }

    #[test]
    fn row_without_an_end_takes_limited_memory() {
        let text = format!("\"{}", "x".repeat(1010));
        let mut rows = Rows { row_bytes_max: 100, ..Rows::new(text.as_bytes(), b',', false) };
        let row = rows.next().unwrap().unwrap();
        assert!(row.fault.is_some() && row.cells.iter().all(|cell| cell.bytes.len() <= 100), "{row:?}");
        assert_eq!(rows.next().unwrap(), None);
    }
}
