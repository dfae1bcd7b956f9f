//! File format tests: the same records, as people, spreadsheets and other programs save them.

use clap::Parser;
use proptest::{
    collection::vec,
    option,
    prelude::*,
    sample::select,
    test_runner::{Config, RngAlgorithm, TestRng, TestRunner},
};

use super::{
    dump::{CSV_HEAD, line},
    reader::{Columns, Records, parse_columns, parse_separator},
    *,
};
use crate::{
    cli::{Cli, Command},
    commands::encoding::{TextReader, unreadable},
    common::exit::Outcome,
};

type Lines = Vec<(u64, Result<Record, String>)>;

/// Parses options of `coracle load`.
fn parse(options: &str) -> LoadArgs {
    let cli = Cli::try_parse_from(format!("coracle load {options}").split_whitespace()).unwrap();
    let Command::Load(args) = cli.command else { panic!("{:?}", cli.command) };
    args
}

/// Reads a file with these options of `coracle load`.
fn read(file: &[u8], options: &str) -> Outcome<Lines> {
    read_with(file, &parse(options))
}

fn read_with(file: &[u8], args: &LoadArgs) -> Outcome<Lines> {
    let mut records = Records::open(TextReader::new(file, args.encoding), "file", args)?;
    let mut lines = Vec::new();
    while let Some(line) = records.next().map_err(|error| unreadable("file", &error))? {
        lines.push((line.number, line.record));
    }
    Ok(lines)
}

/// Returns the keys and values from a file without rejected lines.
fn pairs(file: &[u8], options: &str) -> Vec<(String, String)> {
    let text = |bytes: Bytes| String::from_utf8(bytes.into()).unwrap();
    let lines = read(file, options).unwrap().into_iter();
    lines.map(|(_, record)| record.unwrap()).map(|record| (text(record.key), text(record.value))).collect()
}

/// Returns the rejected line numbers, and all reasons.
fn rejections(file: &str, options: &str) -> (Vec<u64>, String) {
    let lines = read(file.as_bytes(), options).unwrap().into_iter();
    let rejected = lines.filter_map(|(number, record)| Some((number, record.err()?)));
    let (numbers, reasons): (Vec<u64>, Vec<String>) = rejected.unzip();
    (numbers, reasons.join("\n"))
}

/// Returns all warnings about a file, one per line.
fn warnings(file: &str) -> String {
    warnings_with(file, "")
}

fn warnings_with(file: &str, options: &str) -> String {
    let mut records = Records::open(TextReader::new(file.as_bytes(), None), "file", &parse(options)).unwrap();
    while records.next().unwrap().is_some() {}
    records.warnings.into_keys().collect::<Vec<_>>().join("\n")
}

fn utf16(text: &str) -> Vec<u8> {
    [0xff, 0xfe].into_iter().chain(text.encode_utf16().flat_map(u16::to_le_bytes)).collect()
}

const FRENCH: &str =
    "L'été dernier, la forêt près de l'église était très belle, et le château à côté de la rivière a été rénové";

fn expected() -> Vec<(String, String)> {
    [("a", "1"), ("b", FRENCH)].map(|(key, value)| (key.to_owned(), value.to_owned())).into()
}

#[test]
fn csv_files_have_the_same_records_however_they_are_saved() {
    let table = format!("key,value\na,1\nb,\"{FRENCH}\"\n");
    for (name, file) in [
        ("as it is", table.clone().into_bytes()),
        ("byte-order mark", format!("\u{feff}{table}").into_bytes()),
        ("UTF-16 with tabs", utf16(&format!("key\tvalue\na\t1\nb\t{FRENCH}\n"))),
        ("Windows line ends", table.replace('\n', "\r\n").into_bytes()),
        ("old Mac line ends", table.replace('\n', "\r").into_bytes()),
        ("mixed line ends", table.replacen('\n', "\r\n", 1).into_bytes()),
        ("no final line end", table.trim_end().into()),
        ("blank lines and rows", table.replacen("a,", "\n   \n,\na,", 1).into_bytes()),
        ("semicolons", format!("key;value\na;1\nb;{FRENCH}").into_bytes()),
        ("all in quotes", format!("\"key\",\"value\"\n\"a\",\"1\"\n\"b\",\"{FRENCH}\"").into_bytes()),
        ("declared separator", format!("sep=;\r\nkey;value\r\na;1\r\nb;{FRENCH}").into_bytes()),
        ("a title", format!("My report,\n,\n{table}").into_bytes()),
        ("details above the table", format!("# Exported: today\n# Source: here\n{table}").into_bytes()),
        ("names with capitals and spaces", table.replacen("key,value", "Key , VALUE", 1).into_bytes()),
        ("other order", format!("value,key\n1,a\n\"{FRENCH}\",b").into_bytes()),
        ("more columns", format!("no,key,value,checked\n1,a,1,\n2,b,\"{FRENCH}\",x").into_bytes()),
    ] {
        assert_eq!(pairs(&file, ""), expected(), "{name}");
    }
    assert!(pairs(b"key,value\n", "").is_empty() && pairs(b"", "").is_empty());
}

#[test]
fn ndjson_files_have_the_same_records_however_they_are_saved() {
    let lines = format!("{{\"key\":\"a\",\"value\":\"1\"}}\n{{\"key\":\"b\",\"value\":\"{FRENCH}\"}}\n");
    for (name, file) in [
        ("as it is", lines.clone().into_bytes()),
        ("byte-order mark", format!("\u{feff}{lines}").into_bytes()),
        ("UTF-16", utf16(&lines)),
        ("Windows line ends", lines.replace('\n', "\r\n").into_bytes()),
        ("blank lines", lines.replace('\n', "\n  \n").into_bytes()),
        ("escapes", lines.replace('é', "\\u00e9").into_bytes()),
        ("more keys", lines.replace("\"key\"", "\"version\":1,\"key\"").into_bytes()),
    ] {
        assert_eq!(pairs(&file, ""), expected(), "{name}");
    }
}

#[test]
fn other_tables_need_the_names_or_numbers_of_their_columns() {
    let customers = "ID;E-mail;Note\n7;a@example.org;\n";
    let expected = [("7".to_owned(), "a@example.org".to_owned())];
    assert_eq!(pairs(customers.as_bytes(), "--columns id,e-mail"), expected);
    assert_eq!(pairs(b"a@example.org\t7\n", "--columns 2,1"), expected);
    assert_eq!(pairs(b"7,a@example.org;x\n", "--columns 1,2 --separator ,")[0].1, "a@example.org;x");
    let reason = |file: &str, options: &str| read(file.as_bytes(), options).unwrap_err().to_string();
    assert!(reason(customers, "").contains("--columns"));
    assert!(reason("key,value,key\n", "").contains("duplicate column \"key\""));
    assert!(reason("a,b;c\n", "--columns 1,2").contains("--separator"));
    assert!(reason("a\n", "--columns 1,2").contains("no column 2"));
    assert!(reason("[\n{\"key\": \"a\"}]", "").contains("JSON array"));
}

#[test]
fn invalid_lines_are_rejected_with_their_number_and_reason() {
    let (lines, reasons) = rejections("key,value,ttl_ms\na,1,\nb\nc,\"2\"x,\nd, 3,\ne,4,soon\nf,5,100\n", "");
    assert_eq!(lines, [3, 4, 5, 6], "{reasons}");
    for reason in ["column 2", "closing quote", "--trim", "ttl_ms"] {
        assert!(reasons.contains(reason), "{reasons}");
    }
    assert_eq!(pairs(b"key, value\na, 1\nb, \"x, y\"\n", "--trim")[1].1, "x, y");
    let (lines, reasons) = rejections("key,value\n,total\n\"\",intended\n", "");
    assert!(lines == [2] && reasons.contains("the key is empty"), "{lines:?}: {reasons}");
    let objects = "{\"key\":\"a\",\"value\":\"1\"}\n{\"key\":\"b\"}\n{\"key\":\"c\",\"value\":null}\nnothing\n";
    let (lines, reasons) = rejections(objects, "");
    assert_eq!(lines, [2, 3, 4], "{reasons}");
    assert!(reasons.contains("missing field `value`") && !reasons.contains("at line 1"), "{reasons}");
    let copied = "```json\n{\"key\":\"a\",\"value\":\"1\"},\n{\"key\":\"b\",\"value\":\"2\"}\n```\n";
    assert_eq!(rejections(copied, "").0, [1, 2, 4]);
}

#[test]
fn value_with_a_separator_is_not_cut() {
    let (lines, reasons) = rejections("key,value\na,Berlin, Germany\nb,1,,\nc,\"x, y\"\n", "");
    assert!(lines == [2] && reasons.contains("in quotes"), "{lines:?}: {reasons}");
    // Without names, further columns are as usual as in a table with names.
    assert_eq!(pairs(b"a,1,x\n", "--columns 1,2")[0].1, "1");
}

#[test]
fn open_quote_costs_only_the_lines_up_to_the_next_quote() {
    let file = "key,value\na,\"1\nb,2\nc,\"3\"\nd,4\n";
    let (lines, reasons) = rejections(file, "");
    assert!(lines == [2] && reasons.ends_with("lines 2 to 4 were skipped"), "{lines:?}: {reasons}");
    let last = read(file.as_bytes(), "").unwrap().pop().unwrap();
    assert_eq!((last.0, last.1.unwrap().key), (5, Bytes::from("d")));
}

#[test]
fn time_to_live_may_have_its_name_in_words() {
    for name in ["ttl_ms", "TTL ms", "Ttl-Ms "] {
        let lines = read(format!("key,value,{name}\na,1,5\n").as_bytes(), "").unwrap();
        assert_eq!(lines[0].1.as_ref().unwrap().ttl, Some(Duration::from_millis(5)), "{name}");
    }
}

#[test]
fn unknown_ttl_is_rejected_unless_the_columns_are_chosen() {
    for name in ["ttl", "ttl_seconds", "ttl (ms)", "cache-ttl", "pttl", "expires_at", "exp", "time to live"] {
        let object = format!(r#"{{"key":"a","value":"1","{name}":30}}"#);
        for file in [object, format!("key,value,{name}\na,1,30\n")] {
            assert!(rejections(&file, "").1.starts_with(&format!("\"{name}\" has an unknown unit")), "{file}");
            assert_eq!(pairs(file.as_bytes(), "--columns key,value").len(), 1, "{file}");
            assert!(warnings_with(&file, "--columns key,value").contains("never expire"), "{file}");
        }
    }
    assert_eq!(rejections(r#"{"key":"a","value":"1","sessionExpiresAt":30}"#, "").0, [1]);
    for file in [
        r#"{"key":"a","value":"1","ttl":null,"ttl_ms":null,"bottle":1}"#,
        r#"{"key":"a","value":"1","ttl":30,"ttl_ms":30000}"#,
        "key,value,ttl,ttl_ms,bottle,export\na,1,,,1,1\nb,2,30,30000,1,1\n",
    ] {
        assert_eq!((rejections(file, "").1, warnings(file)), Default::default(), "{file}");
    }
}

#[test]
fn windows_path_is_never_decoded_silently() {
    for path in [r"C:\build\x64", r"bin\x86\Debug", r"D:\x86", r"%PHP%\ext\xdebug.dll", r"\\server\share\x86"] {
        let table = format!("key,value\na,{path}\n");
        assert!(rejections(&table, "").1.contains("--literal"), "{path}");
        let object = serde_json::json!({ "key": "a", "value": path }).to_string();
        for file in [&object, &format!("{CSV_HEAD}a,{path},\n")] {
            let message = if path.contains("x64") { rejections(file, "").1 } else { warnings(file) };
            assert!(message.contains("--literal"), "{file}");
        }
        let record = Record { key: "a".into(), value: path.into(), ttl: None };
        for file in [&table, &object] {
            assert_eq!(read(file.as_bytes(), "--literal").unwrap()[0].1, Ok(record.clone()));
        }
        for (format, head) in [(Format::Ndjson, ""), (Format::Csv, CSV_HEAD)] {
            let dump = format!("{head}{}", line(format, &record));
            assert_eq!((pairs(dump.as_bytes(), "")[0].1.as_str(), warnings(&dump).as_str()), (path, ""));
        }
    }
    for binary in [r"\x86", r"A\x86", r"a\x86\xff", r"caf\xe9", r"a\b\x0a", r"\x41\x00"] {
        let dump = format!("{CSV_HEAD}a,{binary},\n");
        assert_eq!((rejections(&dump, "").1, warnings(&dump)), Default::default(), "{binary}");
    }
}

#[test]
fn escapes_in_csv_need_the_header_of_a_dump_or_an_option() {
    for header in ["key,value,ttl_ms\n", "\u{feff}key,value,ttl_ms\r\n"] {
        assert_eq!(pairs(format!("{header}a,\\x3d1,\n").as_bytes(), "")[0].1, "=1");
    }
    for file in ["key;value;ttl_ms\na;\\x3d1;\n", "key,value,ttl_ms,note\na,\\x3d1,,\n", "key,value\na,\\x3d1\n"] {
        assert_eq!(rejections(file, "").0, [2], "{file}");
        assert_eq!(pairs(file.as_bytes(), "--escaped")[0].1, "=1");
    }
    assert_eq!(pairs(br"a,C:\xampp\x+1", "--columns 1,2")[0].1, r"C:\xampp\x+1");
}

#[test]
fn misplaced_header_causes_a_warning() {
    let sorted = "a,1\nkey,value\nz,2\n";
    assert!(warnings(sorted).contains("above the header"));
    assert_eq!(pairs(sorted.as_bytes(), ""), [("z".to_owned(), "2".to_owned())]);
    for header in ["key,value", "\u{feff}Key,Value", "\u{feff}\"key\",\"value\""] {
        assert!(warnings(&format!("key,value\na,1\n{header}\nb,2\n")).contains("repeats the header"), "{header}");
    }
    for file in ["My report,\n,\nkey,value\nkey,1\n", "sep=;\nkey;value\na;1\n", r#"{"key":"key","value":"value"}"#] {
        assert_eq!(warnings(file), "", "{file}");
    }
}

#[test]
fn total_row_is_stored_with_a_warning() {
    for label in ["Total", "TOTAL:", "Grand Total", "Total (EUR)", "Summe", "Итого"] {
        let file = format!("key,value\na,1\n{label},1\n");
        assert!(warnings(&file).contains("spreadsheet's total"), "{label}");
        assert_eq!(pairs(file.as_bytes(), "")[1].0, label);
    }
    for file in ["key,value\norders:total,1\ntotal/a,2\nsummer,3\na,Total\n", r#"{"key":"Total","value":"1"}"#] {
        assert_eq!(warnings(file), "", "{file}");
    }
}

#[test]
fn rejected_json_line_names_the_cause() {
    let object = r#"{"key":"a","value":"1"}"#;
    assert!(rejections(&format!("{object}\r{object}\r"), "").1.contains("carriage return"));
    assert!(rejections(&format!("# exported today\n{object}\n"), "").1.contains("not a JSON object"));
}

#[test]
fn ttl_is_accepted_in_any_unambiguous_number_format() {
    let file = |ttl: &str| format!("key;value;ttl_ms\na;1;{ttl}\n");
    for ttl in ["3600000.0", "3600000,00", "3.6E+06", "3,6E+06", "3,600,000", "3.600.000", "3\u{a0}600\u{a0}000"] {
        let lines = read(file(ttl).as_bytes(), "").unwrap();
        assert_eq!(lines[0].1.as_ref().unwrap().ttl, Some(Duration::from_secs(3600)), "{ttl}");
    }
    for ttl in ["5.000", "5,000", "3,600.000", "3 600,000", "1.5", "1,2,3", "30,0000", "-1", "nan", "5 s"] {
        let (lines, reasons) = rejections(&file(ttl), "");
        assert!(lines == [2] && reasons.contains(&format!("\"{ttl}\"")), "{ttl}: {reasons}");
    }
}

#[test]
fn dumped_records_are_restored_exactly() {
    let all: Bytes = (0..=u8::MAX).collect::<Vec<_>>().into();
    let values = [
        all,
        "=1+1".into(),
        "+49 30".into(),
        "-5".into(),
        "@SUM(1,2)".into(),
        r"\x3d".into(),
        r"\\x5cxff".into(),
        " padded ".into(),
        "two\r\nlines;\"quoted\"".into(),
        Bytes::new(),
    ];
    let ttl = |number: usize| (number % 2 == 1).then(|| Duration::from_millis(number as u64));
    let record = |(number, value): (usize, Bytes)| Record { key: value.clone(), value, ttl: ttl(number) };
    let records: Vec<Record> = values.into_iter().enumerate().map(record).collect();
    for (format, head) in [(Format::Ndjson, ""), (Format::Csv, CSV_HEAD)] {
        let lines: String = records.iter().map(|record| line(format, record)).collect();
        let restored = read(format!("{head}{lines}").as_bytes(), "").unwrap();
        let restored: Vec<Record> = restored.into_iter().map(|(_, record)| record.unwrap()).collect();
        assert_eq!(restored, records, "{format:?}");
        let has_formula = lines.contains("\n=") || lines.contains(",=");
        assert!(!has_formula || format == Format::Ndjson, "a spreadsheet would compute it: {lines}");
    }
    let literal = read(b"key,value\n\\x41,\\x42\n", "--literal").unwrap();
    assert_eq!(literal[0].1.as_ref().unwrap().value, r"\x42");
}

#[test]
fn large_value_is_restored_although_every_byte_is_escaped() {
    let record = Record { key: "zeros".into(), value: vec![0; 3 << 20].into(), ttl: None };
    let restored = read(line(Format::Ndjson, &record).as_bytes(), "").unwrap().remove(0).1.unwrap();
    assert!(restored == record);
}

/// Characters with a meaning in a format, a notation or a spreadsheet.
const SPECIAL: &[&str] = &[
    "\"", ",", ";", "\t", "\r", "\n", " ", "\u{a0}", "\u{feff}", "\0", "{", "[", "}", "=", "-", "@", "\\", "\\x", "3d",
    "é",
];

/// Returns random bytes, many of which have a special meaning.
fn bytes(pieces_max: usize) -> impl Strategy<Value = Bytes> {
    let piece = prop_oneof![
        any::<u8>().prop_map(|byte| vec![byte]),
        select(SPECIAL).prop_map(|text| text.as_bytes().to_vec()),
    ];
    vec(piece, 0..=pieces_max).prop_map(|pieces| Bytes::from(pieces.concat()))
}

/// Returns a runner of random tests with a fixed seed.
fn runner() -> TestRunner {
    let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &[7; 32]);
    TestRunner::new_with_rng(Config { cases: 500, failure_persistence: None, ..Config::default() }, rng)
}

#[test]
fn random_records_are_restored_exactly() {
    let record = (bytes(6), bytes(6), option::of(1..10_000_u64));
    let record = record.prop_map(|(key, value, ttl)| Record { key, value, ttl: ttl.map(Duration::from_millis) });
    let args = parse("");
    let check = |records: Vec<Record>| {
        for (format, head) in [(Format::Ndjson, ""), (Format::Csv, CSV_HEAD)] {
            let lines: String = records.iter().map(|record| line(format, record)).collect();
            let restored = read_with(format!("{head}{lines}").as_bytes(), &args).unwrap();
            let restored: Vec<Record> = restored.into_iter().map(|(_, record)| record.unwrap()).collect();
            prop_assert_eq!(&restored, &records);
        }
        Ok(())
    };
    runner().run(&vec(record, 1..5), check).unwrap();
}

#[test]
fn any_file_is_read_to_its_end() {
    let options = ["", "--trim", "--format ndjson", "--format csv --columns 1,2 --separator ,", "--encoding utf-16le"];
    let options = options.map(parse);
    let check = |file: Bytes| {
        for args in &options {
            // A file without a clear format or encoding is an error, and a panic is not.
            if let Ok(lines) = read_with(&file, args) {
                prop_assert!(lines.len() <= file.len());
            }
        }
        Ok(())
    };
    runner().run(&bytes(60), check).unwrap();
}

#[test]
fn columns_are_two_names_or_two_numbers() {
    let named = |key: &str, value: &str| Columns::Named { key: key.to_owned(), value: value.to_owned() };
    assert_eq!(parse_columns("ID, e-mail"), Ok(named("id", "e-mail")));
    assert_eq!(parse_columns("3,1"), Ok(Columns::Numbered { key: 2, value: 0 }));
    for text in ["id", "id,", "id,ID", "0,1", "1,email", "2,2"] {
        assert!(parse_columns(text).is_err(), "{text}");
    }
    assert_eq!((parse_separator("tab"), parse_separator(";")), (Ok(b'\t'), Ok(b';')));
    assert!(["", "ab", "a", "\"", "é"].iter().all(|text| parse_separator(text).is_err()));
}
