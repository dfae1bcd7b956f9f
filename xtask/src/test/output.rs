//! Reads the output of test binaries.

/// Panics of one suite that the final error repeats.
const PANICS_MAX: usize = 10;

/// Numbers of tests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    pub(crate) passed: u64,
    pub(crate) failed: u64,
    pub(crate) ignored: u64,
}

impl Counts {
    /// Sums the result lines of all test binaries in the output.
    pub(crate) fn read(output: &str) -> Counts {
        let mut counts = Counts::default();
        for line in output.lines().filter_map(|line| line.strip_prefix("test result: ")) {
            for part in line.split([';', '.']) {
                let mut words = part.split_whitespace();
                let number = words.next().and_then(|word| word.parse::<u64>().ok());
                let kind = words.next();
                match (number, kind) {
                    (Some(number), Some("passed")) => counts.passed += number,
                    (Some(number), Some("failed")) => counts.failed += number,
                    (Some(number), Some("ignored")) => counts.ignored += number,
                    _ => {}
                }
            }
        }
        counts
    }

    pub(crate) fn add(&mut self, other: Counts) {
        self.passed += other.passed;
        self.failed += other.failed;
        self.ignored += other.ignored;
    }
}

/// Returns the names of the tests that failed.
pub(crate) fn failed(output: &str) -> Vec<String> {
    let names = output.lines().filter_map(|line| line.strip_prefix("test ")?.strip_suffix(" ... FAILED"));
    // Tests that should panic have a note after their names.
    names.map(|name| name.trim_end_matches(" - should panic").to_owned()).collect()
}

/// Returns the place and the start of the message of each panic, one per line.
pub(super) fn panics(output: &str) -> String {
    let pairs = output.lines().zip(output.lines().skip(1)).filter(|(line, _)| line.contains(" panicked at "));
    pairs.take(PANICS_MAX).map(|(place, message)| format!("\n    {place:.250} {message:.300}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const OUTPUT: &str = "
running 3 tests
test cuts::a ... ok
test cuts::b ... FAILED
test c - should panic ... FAILED

test result: FAILED. 1 passed; 2 failed; 4 ignored; 0 measured; 0 filtered out; finished in 0.31s
test result: ok. 10 passed; 0 failed; 0 ignored; 0 measured; 0 filtered out; finished in 12.04s
";

    #[test]
    fn result_lines_are_summed() {
        assert_eq!(Counts::read(OUTPUT), Counts { passed: 11, failed: 2, ignored: 4 });
        assert_eq!(Counts::read("error: could not compile"), Counts::default());
    }

    #[test]
    fn panics_are_listed_with_their_messages() {
        let output = "log\nthread 'a' panicked at a.rs:1:2:\nwrong\nmore\nthread 'b' panicked at b.rs:3:4:\nlate\n";
        let expected = "\n    thread 'a' panicked at a.rs:1:2: wrong\n    thread 'b' panicked at b.rs:3:4: late";
        assert_eq!(panics(output), expected);
    }

    #[test]
    fn failed_tests_are_named() {
        assert_eq!(failed(OUTPUT), ["cuts::b", "c"]);
    }
}
