//! Reads records from NDJSON and CSV files, line by line.

use std::{
    collections::BTreeMap,
    io::{self, BufRead, Read},
    time::Duration,
};

use clap::Args;
use serde::{
    Deserialize, Deserializer,
    de::{Error as _, IgnoredAny},
};
use serde_json::value::RawValue;

use super::{
    Format, LINE_BYTES_MAX, LoadArgs, Record,
    csv::{Cell, Row, Rows},
    dump::CSV_HEAD,
    escapes::{Escapes, is_like_path},
};
use crate::{
    commands::encoding::{TextReader, unreadable},
    common::exit::{Code, Failure, Outcome},
};

/// Layout of a CSV file.
#[derive(Debug, Args)]
#[command(next_help_heading = "CSV options")]
pub(crate) struct CsvArgs {
    /// Key and value columns, by name, or by number if there is no header row. Default: key,value
    #[arg(long, value_name = "KEY,VALUE", value_parser = parse_columns)]
    columns: Option<Columns>,
    /// Column separator, or "tab". Default: detect a comma, semicolon, tab or | from the header
    #[arg(long, value_name = "CHARACTER", value_parser = parse_separator)]
    pub(crate) separator: Option<u8>,
    /// Trim spaces around unquoted keys and values. Without this, such lines are rejected as ambiguous
    #[arg(long)]
    pub(crate) trim: bool,
}

impl CsvArgs {
    fn columns(&self) -> Columns {
        self.columns.clone().unwrap_or_else(|| Columns::Named { key: "key".to_owned(), value: "value".to_owned() })
    }
}

/// Columns with the keys and the values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Columns {
    /// Column names from the header row, in lower case.
    Named { key: String, value: String },
    /// Positions, from 0.
    Numbered { key: usize, value: usize },
}

/// Parses the key and value columns: two names such as `id,email`, or two 1-based numbers such as `1,2`.
pub(super) fn parse_columns(text: &str) -> Result<Columns, String> {
    let wrong = || "expected two different column names such as id,email, or two column numbers such as 1,2".to_owned();
    let (key, value) = text.split_once(',').ok_or_else(wrong)?;
    let [key, value] = [key, value].map(|name| name.trim().to_lowercase());
    if key.is_empty() || value.is_empty() || key == value {
        return Err(wrong());
    }
    match (key.parse::<usize>(), value.parse::<usize>()) {
        (Ok(key @ 1..), Ok(value @ 1..)) => Ok(Columns::Numbered { key: key - 1, value: value - 1 }),
        (Err(_), Err(_)) => Ok(Columns::Named { key, value }),
        _ => Err(wrong()),
    }
}

/// Parses a CSV column separator.
pub(super) fn parse_separator(text: &str) -> Result<u8, String> {
    match text.as_bytes() {
        b"tab" | b"\\t" => Ok(b'\t'),
        [byte] if byte.is_ascii() && !byte.is_ascii_alphanumeric() && !b"\"\r\n".contains(byte) => Ok(*byte),
        _ => Err("expected a single character such as ; or |, or \"tab\"".to_owned()),
    }
}

/// Number of leading rows to search for the header.
const ROWS_SEARCHED: u64 = 50;
/// Name for the optional TTL column.
const TTL: &str = "ttl_ms";
/// Separators that a file may have.
const SEPARATORS: &[u8] = b",;\t|";

/// A numbered input line, with its record or the reason it was rejected.
pub(super) struct Line {
    pub(super) number: u64,
    pub(super) record: Result<Record, String>,
}

pub(super) struct Records<R> {
    source: Source<R>,
    escapes: Escapes,
    /// Whether the user has chosen the columns, and thereby to ignore TTLs in others.
    has_chosen_columns: bool,
    /// The key and value column names, if the file has a header row.
    header: Option<[String; 2]>,
    /// Warnings about ambiguous input, each with the first line that raised it.
    pub(super) warnings: BTreeMap<String, u64>,
}

/// Maximum number of different warnings.
const WARNINGS_MAX: usize = 10;
const IGNORED_TTL: &str = "is ignored, so these keys never expire; to set a TTL, use \"ttl_ms\", in milliseconds";
const UNKNOWN_TTL: &str = "has an unknown unit; convert it to \"ttl_ms\", in milliseconds, or pass --columns key,value to store keys that never expire";
const SKIPPED_ROW: &str = "a row above the header was skipped; if it is data, move the header to the top";
const REPEATED_HEADER: &str = "a row that repeats the header was stored as a key; delete that key if it is not data";
const TOTAL_ROW: &str =
    "a row that looks like a spreadsheet's total was stored as a key; delete that key if it is not data";
/// The labels that spreadsheets give their total rows, in lower case.
const TOTALS: [&str; 16] = [
    "total",
    "totals",
    "subtotal",
    "sum",
    "summe",
    "gesamt",
    "gesamtergebnis",
    "ergebnis",
    "totale",
    "totaal",
    "итого",
    "итог",
    "合計",
    "合计",
    "总计",
    "합계",
];
const DECODED_ESCAPE: &str = "\\xNN was decoded as a byte; pass --literal if it is text, such as a Windows path";

enum Source<R> {
    Ndjson { text: TextReader<R>, line: u64 },
    Csv { rows: Rows<TextReader<R>>, layout: Layout, is_trimmed: bool },
}

impl<R: Read> Records<R> {
    /// Detects a text's format and columns. `name` is for error messages.
    pub(super) fn open(mut text: TextReader<R>, name: &str, args: &LoadArgs) -> Outcome<Records<R>> {
        let failed = |error| unreadable(name, &error);
        let wrong = |reason: String| Failure::new(Code::Usage, format!("{name}: {reason}"));
        let head = text.fill_buf().map_err(failed)?;
        let first = head.trim_ascii_start().first();
        let is_json = || matches!(first, Some(b'{' | b'[')) || has_object_below(head);
        let format = args.format.unwrap_or_else(|| if is_json() { Format::Ndjson } else { Format::Csv });
        let escapes = match (args.literal, args.escaped) {
            (true, _) => Escapes::Literal,
            (_, true) => Escapes::Decoded,
            _ if format == Format::Ndjson || has_dump_header(head) => Escapes::AsDumped,
            _ => Escapes::Rejected,
        };
        let mut warnings = BTreeMap::new();
        let source = match format {
            Format::Ndjson if first == Some(&b'[') => {
                return Err(wrong("found a JSON array; expected one object per line".to_owned())
                    .hint("Convert it with `jq -c '.[]' FILE`."));
            }
            Format::Ndjson => Source::Ndjson { text, line: 0 },
            Format::Csv if first.is_none() => {
                // An empty file has no column names, and no rows that need them.
                let layout = Layout::numbered(b',', 0, 0, 1);
                Source::Csv { rows: Rows::new(text, b',', false), layout, is_trimmed: false }
            }
            Format::Csv => {
                let layout = Layout::find(head, &args.csv).map_err(wrong)?;
                let mut rows = Rows::new(text, layout.separator, args.csv.trim);
                for number in 1..=layout.rows_above {
                    let row = rows.next().map_err(failed)?;
                    if let Some(row) = row.filter(|row| number < layout.rows_above && layout.has_key_and_value(row)) {
                        warnings.entry(SKIPPED_ROW.to_owned()).or_insert(row.line);
                    }
                }
                Source::Csv { rows, layout, is_trimmed: args.csv.trim }
            }
        };
        let header = match (format, args.csv.columns()) {
            (Format::Csv, Columns::Named { key, value }) => Some([key, value]),
            _ => None,
        };
        Ok(Records { source, escapes, has_chosen_columns: args.csv.columns.is_some(), header, warnings })
    }

    /// Returns the number of bytes read from the file.
    pub(super) fn bytes_read(&self) -> u64 {
        match &self.source {
            Source::Ndjson { text, .. } => text.bytes_read(),
            Source::Csv { rows, .. } => rows.input().bytes_read(),
        }
    }

    /// Returns the next non-blank line, or `None` at EOF.
    pub(super) fn next(&mut self) -> io::Result<Option<Line>> {
        let line = match &mut self.source {
            Source::Ndjson { text, line } => next_object(text, line)?,
            Source::Csv { rows, layout, is_trimmed } => loop {
                match rows.next()? {
                    Some(row) if row.is_blank() => {}
                    row => break row.map(|row| (row.line, layout.fields(row, *is_trimmed))),
                }
            },
        };
        Ok(line.map(|(number, fields)| Line { number, record: fields.and_then(|fields| self.record(number, fields)) }))
    }

    /// Returns a line's record, or the reason it was rejected.
    fn record(&mut self, number: u64, fields: Fields) -> Result<Record, String> {
        let Fields { key, value, ttl_ms, ignored_ttl } = fields;
        if let Some(name) = ignored_ttl.as_ref().filter(|_| !self.has_chosen_columns) {
            return Err(format!("{} {UNKNOWN_TTL}", quoted(name)));
        }
        let ttl = ttl_ms.map(Duration::from_millis);
        let record = Record { key: self.escapes.bytes(&key)?, value: self.escapes.bytes(&value)?, ttl };
        if self.escapes == Escapes::AsDumped && (is_like_path(&key) || is_like_path(&value)) {
            self.warnings.entry(DECODED_ESCAPE.to_owned()).or_insert(number);
        }
        // In concatenated files, each header may follow a byte order mark.
        let is_name = |text: &str, name: &str| text.trim_matches(['\u{feff}', '"']).eq_ignore_ascii_case(name);
        if self.header.as_ref().is_some_and(|[first, second]| is_name(&key, first) && is_name(&value, second)) {
            self.warnings.entry(REPEATED_HEADER.to_owned()).or_insert(number);
        }
        if matches!(self.source, Source::Csv { .. }) && is_total(&key) {
            self.warnings.entry(TOTAL_ROW.to_owned()).or_insert(number);
        }
        if let Some(name) = ignored_ttl.filter(|_| self.warnings.len() < WARNINGS_MAX) {
            self.warnings.entry(format!("{} {IGNORED_TTL}", quoted(&name))).or_insert(number);
        }
        Ok(record)
    }
}

/// Returns whether a text starts with the header of `coracle dump`, whatever its line ending.
fn has_dump_header(head: &[u8]) -> bool {
    let header = CSV_HEAD.trim_matches(['\u{feff}', '\n']);
    matches!(head.strip_prefix(header.as_bytes()), Some([b'\r' | b'\n', ..]))
}

/// Returns whether a key is a label such as `Total:`, `Total (EUR)` or `Grand Total`.
fn is_total(key: &str) -> bool {
    let is_label = |word: &str| {
        let lower = || word.trim_end_matches(':').chars().flat_map(char::to_lowercase);
        TOTALS.iter().any(|label| lower().eq(label.chars()))
    };
    let mut words = key.split_whitespace();
    words.next().is_some_and(is_label) || words.next_back().is_some_and(is_label)
}

/// Returns whether a line begins like an object, perhaps below a comment. CSV files double such quotes.
fn has_object_below(head: &[u8]) -> bool {
    head.split(|byte| *byte == b'\n').any(|line| line.starts_with(b"{\"") && !line.starts_with(b"{\"\""))
}

/// A line's raw fields.
#[derive(Debug, Deserialize, PartialEq, Eq)]
struct Fields {
    #[serde(deserialize_with = "string_or_number")]
    key: String,
    #[serde(deserialize_with = "string_or_number")]
    value: String,
    #[serde(default, deserialize_with = "json_millis")]
    ttl_ms: Option<u64>,
    /// A field that seems to hold a TTL in an unknown unit, if there is no `ttl_ms`.
    #[serde(skip)]
    ignored_ttl: Option<String>,
}

/// Reads a string, or a number exactly as it is written.
fn string_or_number<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    let json = <&RawValue>::deserialize(deserializer)?.get();
    match json.as_bytes().first() {
        Some(b'-' | b'0'..=b'9') => Ok(json.to_owned()),
        Some(b'"') => serde_json::from_str(json).map_err(|_| D::Error::custom("invalid escape in a string")),
        _ => Err(D::Error::custom("invalid type: expected a string or a number")),
    }
}

fn json_millis<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    let json = Option::<&RawValue>::deserialize(deserializer)?;
    json.map(|json| millis(json.get().trim_matches('"')).map_err(D::Error::custom)).transpose()
}

/// Returns whether a field name suggests a TTL, as `ttlSeconds`, `cache_ttl` and `expires_at` do.
fn is_ttl_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let is_ttl =
        |word: &str| word.starts_with("ttl") || word.ends_with("ttl") || word.contains("expir") || word == "exp";
    name.split(['_', '-', ' ']).any(is_ttl) || name.replace(['_', '-', ' '], "").contains("timetolive")
}

/// Parses a line of NDJSON.
fn parse_object(line: &[u8]) -> serde_json::Result<Fields> {
    let mut fields: Fields = serde_json::from_slice(line)?;
    // A line as short as `coracle dump` writes it has no room for another field, and is not parsed twice.
    let is_minimal =
        line.trim_ascii().len() <= r#"{"key":"","value":""}"#.len() + fields.key.len() + fields.value.len();
    if fields.ttl_ms.is_none() && !is_minimal {
        let all: BTreeMap<String, Option<IgnoredAny>> = serde_json::from_slice(line).unwrap_or_default();
        let found = all.into_iter().find(|(name, value)| value.is_some() && is_ttl_name(name));
        fields.ignored_ttl = found.map(|(name, _)| name);
    }
    Ok(fields)
}

/// Parses a whole number, also in the forms `5000.0`, `3,6E+06` and `3,600,000`. In `5.000` and `5,000`, the mark may
/// separate either thousands or decimals.
fn millis(text: &str) -> Result<u64, String> {
    if let Ok(number) = text.parse::<u64>() {
        return Ok(number);
    }
    let groups: Vec<&str> = text.split(['.', ',', ' ', '\u{a0}', '\u{202f}', '\'', '’']).collect();
    let is_grouped = groups.len() > 1
        && groups[1..].iter().all(|group| group.len() == 3)
        && groups.iter().all(|group| group.bytes().all(|byte| byte.is_ascii_digit()));
    let number = if is_grouped {
        // A decimal mark can only be the last one, and differs from the thousands separator.
        let marks: Vec<char> = text.chars().filter(|it| !it.is_ascii_digit()).collect();
        let is_clear = !matches!(marks[..], ['.' | ',']) && marks.iter().all(|mark| *mark == marks[0]);
        groups.concat().parse::<u64>().ok().filter(|_| is_clear)
    } else {
        // `30,0000` is more likely a mistyped group than 30.
        let is_mistyped = text.split_once(',').is_some_and(|(_, rest)| rest.len() > 2 && !rest.contains(['e', 'E']));
        let number = text.replace(',', ".").parse::<f64>().ok().filter(|_| !is_mistyped);
        number.filter(|it| it.fract() == 0.0 && (0.0..1e15).contains(it)).map(|number| number as u64)
    };
    number.ok_or_else(|| format!("invalid {TTL} {}: expected milliseconds as plain digits, such as 5000", quoted(text)))
}

/// Truncates and escapes a text from the file, for an error message.
fn quoted(text: &str) -> String {
    format!("{:?}", format!("{text:.40}"))
}

type Parsed = Option<(u64, Result<Fields, String>)>;

/// Reads the next non-blank NDJSON line. `number` is the previous line's number.
fn next_object(text: &mut impl BufRead, number: &mut u64) -> io::Result<Parsed> {
    let mut line = Vec::new();
    loop {
        line.clear();
        if text.by_ref().take(LINE_BYTES_MAX as u64).read_until(b'\n', &mut line)? == 0 {
            return Ok(None);
        }
        *number += 1;
        if line.len() == LINE_BYTES_MAX && line.last() != Some(&b'\n') {
            text.skip_until(b'\n')?;
            return Ok(Some((*number, Err(format!("line too long: maximum {} MiB", LINE_BYTES_MAX >> 20)))));
        }
        if !line.trim_ascii().is_empty() {
            let fields = parse_object(&line).map_err(|error| {
                if !line.trim_ascii().starts_with(b"{") {
                    return "not a JSON object; expected one object per line".to_owned();
                }
                if line.windows(3).any(|bytes| bytes == b"}\r{") {
                    return r"lines end with a carriage return alone; convert them with `tr '\r' '\n'`".to_owned();
                }
                let text = error.to_string();
                let reason = text.rsplit_once(" at line ").map_or(&text[..], |(reason, _)| reason);
                format!("{reason} (at character {})", error.column())
            });
            return Ok(Some((*number, fields)));
        }
    }
}

/// Column positions in a CSV file.
#[derive(Debug, PartialEq, Eq)]
struct Layout {
    separator: u8,
    /// Number of rows above the data: a title, and the column names.
    rows_above: u64,
    /// Number of columns, if the file has a header row.
    columns: Option<usize>,
    key: usize,
    value: usize,
    ttl: Option<usize>,
    /// Position and name of each column that seems to hold a TTL in an unknown unit.
    other_ttls: Vec<(usize, String)>,
}

impl Layout {
    /// Returns the layout of a file without a header row.
    fn numbered(separator: u8, rows_above: u64, key: usize, value: usize) -> Layout {
        Layout { separator, rows_above, columns: None, key, value, ttl: None, other_ttls: Vec::new() }
    }

    /// Locates the columns from the file's first bytes, or returns why they are ambiguous.
    fn find(head: &[u8], args: &CsvArgs) -> Result<Layout, String> {
        // Some spreadsheets write and read the separator in a first line of its own.
        let declared = head.strip_prefix(b"sep=").and_then(|rest| rest.first().copied());
        let given = args.separator.or(declared);
        let separators = given.as_ref().map_or(SEPARATORS, std::slice::from_ref);
        match &args.columns() {
            Columns::Named { key, value } => {
                for separator in separators {
                    if let Some(layout) = Layout::named(head, *separator, key, value)? {
                        return Ok(layout);
                    }
                }
                Err(format!(
                    "no header row with the columns \"{key}\" and \"{value}\"; select the columns with --columns, such as id,email, or 1,2 if there is no header"
                ))
            }
            Columns::Numbered { key, value } => {
                let rows_above = u64::from(declared.is_some());
                let last = *key.max(value);
                let fits = |separator: &&u8| {
                    let mut rows = Rows::new(head, **separator, true);
                    let mut data = std::iter::from_fn(|| rows.next().ok().flatten()).skip(rows_above as usize);
                    data.find(|row| !row.is_blank()).is_some_and(|row| row.cells.len() > last)
                };
                match separators.iter().filter(fits).collect::<Vec<_>>()[..] {
                    [separator] => Ok(Layout::numbered(*separator, rows_above, *key, *value)),
                    [] => Err(format!("the first row has no column {}; set the separator with --separator", last + 1)),
                    _ => Err("ambiguous column separator; choose one with --separator".to_owned()),
                }
            }
        }
    }

    /// Finds the header row.
    fn named(head: &[u8], separator: u8, key: &str, value: &str) -> Result<Option<Layout>, String> {
        let mut rows = Rows::new(head, separator, true);
        for rows_above in 1..=ROWS_SEARCHED {
            let Some(row) = rows.next().ok().flatten() else { break };
            let names: Vec<String> = row.cells.iter().map(column_name).collect();
            let position = |name: &str| names.iter().position(|found| found == name);
            if let (Some(key), Some(value)) = (position(key), position(value)) {
                let is_repeated = |at: usize| names[at + 1..].contains(&names[at]);
                return match [key, value].into_iter().find(|at| is_repeated(*at)) {
                    Some(at) => Err(format!("duplicate column \"{}\"", names[at])),
                    None => {
                        // This name is also written with spaces or hyphens. If the column were missed, the keys would
                        // never expire.
                        let ttl = names.iter().position(|name| name.replace([' ', '-'], "_") == TTL);
                        let mut other_ttls: Vec<(usize, String)> = names.iter().cloned().enumerate().collect();
                        other_ttls.retain(|(at, name)| ![key, value].contains(at) && is_ttl_name(name));
                        let columns = Some(names.len());
                        Ok(Some(Layout { separator, rows_above, columns, key, value, ttl, other_ttls }))
                    }
                };
            }
        }
        Ok(None)
    }

    /// Returns whether a row has text in both columns, unlike most titles.
    fn has_key_and_value(&self, row: &Row) -> bool {
        let is_filled = |at: usize| row.cells.get(at).is_some_and(|cell| !cell.bytes.trim_ascii().is_empty());
        is_filled(self.key) && is_filled(self.value)
    }

    /// Returns a row's fields, or the reason it was rejected.
    fn fields(&self, row: Row, is_trimmed: bool) -> Result<Fields, String> {
        if let Some(fault) = row.fault {
            let Row { line, last_line, .. } = row;
            let is_single = line == last_line;
            let lost = if is_single { String::new() } else { format!("; lines {line} to {last_line} were skipped") };
            return Err(format!("{fault}{lost}"));
        }
        // A value such as "Berlin, Germany" without quotes has two cells, and would lose the second one.
        let mut surplus = row.cells.iter().skip(self.columns.unwrap_or(usize::MAX));
        if surplus.any(|cell| cell.is_quoted || !cell.bytes.trim_ascii().is_empty()) {
            let separator = char::from(self.separator).escape_default();
            return Err(format!(
                "more cells than header columns; put text that contains \"{separator}\" in quotes, or name every column"
            ));
        }
        let field = |at: usize, name: &str| {
            let cell = row.cells.get(at).ok_or_else(|| format!("missing column {} (the {name})", at + 1))?;
            let text = String::from_utf8_lossy(&cell.bytes);
            let trimmed = text.trim();
            if cell.is_quoted || trimmed.len() == text.len() {
                Ok(text.to_string())
            } else if is_trimmed {
                Ok(trimmed.to_owned())
            } else {
                Err(format!("the {name} has leading or trailing spaces; put it in quotes, or pass --trim"))
            }
        };
        let cell = |at: Option<usize>| row.cells.get(at?).map(column_name).filter(|text| !text.is_empty());
        let ttl_ms = cell(self.ttl).as_deref().map(millis).transpose()?;
        let ignored = self.other_ttls.iter().find(|(at, _)| ttl_ms.is_none() && cell(Some(*at)).is_some());
        let ignored_ttl = ignored.map(|(_, name)| name.clone());
        let key = field(self.key, "key")?;
        // Spreadsheets have such rows for units and totals. They would overwrite each other.
        if key.is_empty() && !row.cells[self.key].is_quoted {
            return Err("the key is empty; write \"\" if that is intended".to_owned());
        }
        Ok(Fields { key, value: field(self.value, "value")?, ttl_ms, ignored_ttl })
    }
}

/// Normalizes a cell for matching column names: trimmed and in lower case.
fn column_name(cell: &Cell) -> String {
    String::from_utf8_lossy(&cell.bytes).trim().to_lowercase()
}
