//! Texts whose words are counted.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail};

use crate::process::root;

/// Number of words in the default text, which the unoptimized build counts in about 20 s.
pub(super) const WORDS: usize = 15_000;
/// The same for a binary that may be optimized, whose leader must still be killed in time.
pub(super) const WORDS_FOR_ANY_BINARY: usize = 100_000;

/// Returns the given files, or a new file with the start of the project's guides.
pub(super) fn texts(given: &[PathBuf], words: usize, folder: &Path) -> Result<Vec<PathBuf>> {
    if given.is_empty() {
        let path = folder.join("words.txt");
        fs::write(&path, first_words(&guides()?, words)?)
            .with_context(|| format!("could not write {}", path.display()))?;
        return Ok(vec![path]);
    }
    for path in given {
        fs::File::open(path).with_context(|| format!("--input: could not read {}", path.display()))?;
    }
    given.iter().map(|path| std::path::absolute(path).context("--input")).collect()
}

fn guides() -> Result<String> {
    let folder = root().join("docs/guides");
    let entries = fs::read_dir(&folder).with_context(|| format!("could not read {}", folder.display()))?;
    let mut paths = entries.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "md"));
    paths.sort();
    let read = |path: &PathBuf| fs::read_to_string(path).with_context(|| format!("could not read {}", path.display()));
    Ok(paths.iter().map(read).collect::<Result<Vec<_>>>()?.join("\n"))
}

/// Returns the first `count` words, one per line. A shorter text is repeated.
fn first_words(text: &str, count: usize) -> Result<String> {
    let words = text.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty());
    let words: Vec<&str> = words.cycle().take(count).collect();
    if words.is_empty() {
        bail!("the project's guides contain no words; pass a text file with --input");
    }
    Ok(words.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_text_has_the_same_length_however_long_the_guides_are() {
        for text in ["one, two!\n".to_owned(), "three-four ".repeat(WORDS)] {
            assert_eq!(first_words(&text, WORDS).unwrap().lines().count(), WORDS);
        }
        assert!(first_words(" - \n", WORDS).is_err());
    }

    #[test]
    fn missing_input_file_is_named() {
        let error = texts(&[PathBuf::from("no/such/text")], WORDS, Path::new(".")).unwrap_err();
        assert!(error.to_string().contains("no/such/text"), "{error}");
    }
}
