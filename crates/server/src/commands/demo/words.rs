//! Splits texts into words, and compares counts.

use std::{collections::BTreeMap, io::Read, path::PathBuf};

use encoding_rs::Encoding;

use crate::{
    commands::encoding::read_text,
    common::{
        exit::{Code, Failure, Outcome},
        input,
    },
};

/// The default input text.
const TEXT: &str = include_str!("text.txt");
/// Number of repetitions of this text, so that a run takes several seconds.
const TEXT_REPEATED: usize = 40;
/// Maximum word length in bytes. Longer words are truncated, so that any text yields valid keys.
const WORD_BYTES_MAX: usize = 256;
/// Maximum total input size.
const INPUT_BYTES_MAX: u64 = 256 << 20;

/// Returns the words in the files, or in the built-in text if there are no files.
pub(crate) fn read(files: &[PathBuf], encoding: Option<&'static Encoding>) -> Outcome<Vec<String>> {
    if files.is_empty() {
        return Ok(words(&TEXT.repeat(TEXT_REPEATED)));
    }
    let mut all = Vec::new();
    let mut left = INPUT_BYTES_MAX;
    for file in files {
        let name = file.display().to_string();
        let mut limited = input::open(file)?.take(left + 1);
        let text = read_text(&mut limited, &name, encoding);
        left = limited.limit().checked_sub(1).ok_or_else(|| {
            let text = format!("input too large: {name} takes the total above {INPUT_BYTES_MAX} bytes");
            Failure::new(Code::Usage, text)
        })?;
        all.extend(words(&text?));
    }
    Ok(all)
}

/// Splits a text into words: consecutive letters and digits, in lower case.
pub(crate) fn words(text: &str) -> Vec<String> {
    text.split(|c: char| !c.is_alphanumeric())
        .filter(|word| !word.is_empty())
        .map(|word| shorten(word.to_lowercase()))
        .collect()
}

/// Counts how often each word occurs.
pub(crate) fn count(words: &[String]) -> BTreeMap<String, i64> {
    let mut counts = BTreeMap::new();
    for word in words {
        *counts.entry(word.clone()).or_insert(0) += 1;
    }
    counts
}

fn shorten(mut word: String) -> String {
    if word.len() > WORD_BYTES_MAX {
        let end = (0..=WORD_BYTES_MAX).rev().find(|at| word.is_char_boundary(*at)).unwrap_or(0);
        word.truncate(end);
    }
    word
}

/// Word with a wrong count.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Difference {
    pub(crate) word: String,
    pub(crate) expected: i64,
    pub(crate) found: Option<String>,
}

/// Returns all words whose count in the cluster is missing, wrong or unexpected.
pub(crate) fn differences(expected: &BTreeMap<String, i64>, found: &BTreeMap<String, String>) -> Vec<Difference> {
    let missing_or_wrong = expected.iter().filter_map(|(word, count)| {
        let value = found.get(word);
        (value.map(String::as_str) != Some(count.to_string().as_str())).then(|| Difference {
            word: word.clone(),
            expected: *count,
            found: value.cloned(),
        })
    });
    let unexpected = found.iter().filter(|(word, _)| !expected.contains_key(*word)).map(|(word, value)| Difference {
        word: word.clone(),
        expected: 0,
        found: Some(value.clone()),
    });
    missing_or_wrong.chain(unexpected).collect()
}

/// Returns the `count_max` most frequent words. Words with equal counts are in alphabetical order.
pub(crate) fn top(counts: &BTreeMap<String, i64>, count_max: usize) -> Vec<(String, i64)> {
    let mut sorted: Vec<(String, i64)> = counts.iter().map(|(word, count)| (word.clone(), *count)).collect();
    sorted.sort_by(|a, b| b.1.cmp(&a.1).then_with(|| a.0.cmp(&b.0)));
    sorted.truncate(count_max);
    sorted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_split_into_lower_case_words() {
        assert_eq!(words("The Häuser, the 3 boats--\n!"), ["the", "häuser", "the", "3", "boats"]);
        assert_eq!(words(&"é".repeat(1000))[0].len(), WORD_BYTES_MAX);
        assert!(words(" \t,.").is_empty());
    }

    #[test]
    fn most_frequent_words_come_first() {
        let counts = count(&words("b a b c a b"));
        assert_eq!(top(&counts, 2), [("b".to_owned(), 3), ("a".to_owned(), 2)]);
    }

    #[test]
    fn wrong_missing_and_unexpected_counts_are_differences() {
        let expected = count(&words("a a b c"));
        let found = |pairs: &[(&str, &str)]| pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
        assert_eq!(differences(&expected, &found(&[("a", "2"), ("b", "1"), ("c", "1")])), []);
        let different = differences(&expected, &found(&[("a", "3"), ("c", "1"), ("d", "1")]));
        let words: Vec<_> = different.iter().map(|d| (d.word.as_str(), d.expected, d.found.as_deref())).collect();
        assert_eq!(words, [("a", 2, Some("3")), ("b", 1, None), ("d", 0, Some("1"))]);
    }

    #[test]
    fn files_may_have_other_encodings_than_utf8() {
        let folder = tempfile::tempdir().unwrap();
        let file = |name: &str, bytes: &[u8]| {
            let path = folder.path().join(name);
            std::fs::write(&path, bytes).unwrap();
            path
        };
        let utf16: Vec<u8> = "\u{feff}Été\r\nà".encode_utf16().flat_map(u16::to_le_bytes).collect();
        let files = [file("utf-16", &utf16), file("utf-8", "\u{feff}été".as_bytes())];
        assert_eq!(read(&files, None).unwrap(), ["été", "à", "été"]);
        let latin = file("windows-1252", b"\xe9t\xe9");
        assert_eq!(read(&[latin], Some(encoding_rs::WINDOWS_1252)).unwrap(), ["été"]);
        let russian = file("windows-1251", b"\xdd\xf2\xee \xf2\xe5\xf1\xf2 \xea\xee\xe4\xe8\xf0\xee\xe2\xea\xe8");
        assert!(read(&[russian], None).unwrap_err().to_string().contains("--encoding"));
    }

    #[test]
    fn built_in_text_is_used_without_files() {
        assert!(read(&[], None).unwrap().len() > 5_000);
        let failure = read(&[PathBuf::from("/nonexistent/text")], None).unwrap_err();
        assert!(failure.to_string().contains("/nonexistent/text"), "{failure}");
    }
}
