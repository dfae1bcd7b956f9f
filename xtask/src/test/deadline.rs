//! Decides whether a failed test only missed a deadline, which an overloaded machine can cause.
//!
//! The decision rests on markers that only a timeout produces. Output that is not understood counts as a real failure.

use super::output::{Counts, failed};

/// Start of the panic message of every helper that waits with a deadline.
const MARKER: &str = "deadline missed: ";
/// End of the panic message of `unwrap` or `expect` on the result of `tokio::time::timeout`.
const TOKIO_ELAPSED: &str = ": Elapsed(())";
/// Beginning of the line with which a test reports a node that exited by itself.
const CRASHED: &str = "== crashed: ";

/// Returns the failed tests of a suite that ran to its end, if each of them only missed a deadline.
pub(super) fn late_tests(output: &str) -> Option<Vec<String>> {
    let tests = failed(output);
    let are_all_named = !tests.is_empty() && Counts::read(output).failed == tests.len() as u64;
    (are_all_named && tests.iter().all(|test| is_late(output, test))).then_some(tests)
}

/// Returns whether the test itself panicked, and every panic in its captured output is a missed deadline.
///
/// A failed assertion in a background task often makes the test time out, and must not hide behind that.
fn is_late(output: &str, test: &str) -> bool {
    let header = format!("---- {test} stdout ----");
    let is_header = |line: &str| line.starts_with("---- ") && line.ends_with(" stdout ----");
    let captured = output.lines().skip_while(|line| *line != header).skip(1);
    let mut lines = captured.take_while(|line| !is_header(line) && !line.starts_with("test result: "));
    let mut has_own_panic = false;
    while let Some(line) = lines.next() {
        if line.starts_with(CRASHED) {
            return false;
        }
        let Some((thread, _)) = line.split_once(" panicked at ") else { continue };
        if !lines.next().is_some_and(|message| message.starts_with(MARKER) || message.ends_with(TOKIO_ELAPSED)) {
            return false;
        }
        // With a single test thread, and in documentation tests, the test runs on the main thread.
        has_own_panic |= [test, "main"].iter().any(|name| thread.starts_with(&format!("thread '{name}'")));
    }
    has_own_panic
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::test) const LATE: &str = "deadline missed: the nodes agree on a leader";
    pub(in crate::test) const WRONG: &str = "assertion `left == right` failed\n  left: 1\n right: 2";

    pub(in crate::test) fn panic(thread: &str, message: &str) -> String {
        format!("\nthread '{thread}' (4711) panicked at tests/src/wait.rs:22:17:\n{message}\n")
    }

    /// Returns the output of a test binary with these failed tests, each with its captured output.
    pub(in crate::test) fn output(failures: &[(&str, String)]) -> String {
        let results: String = failures.iter().map(|(test, _)| format!("test {test} ... FAILED\n")).collect();
        let captured: String =
            failures.iter().map(|(test, text)| format!("---- {test} stdout ----\n{text}\n")).collect();
        format!("{results}\nfailures:\n\n{captured}\ntest result: FAILED. 3 passed; {} failed;\n", failures.len())
    }

    fn is_rerun(captured: String) -> bool {
        late_tests(&output(&[("a::b", captured)])).is_some()
    }

    #[test]
    fn marked_panics_and_tokio_timeouts_are_missed_deadlines() {
        let unwrap = "called `Result::unwrap()` on an `Err` value: Elapsed(())";
        for message in [LATE, "deadline missed: ready\nlast line of the log", unwrap, "the node starts: Elapsed(())"] {
            assert!(is_rerun(panic("a::b", message)), "{message}");
            assert!(is_rerun(panic("main", message)), "{message}");
        }
        assert!(is_rerun(panic("tokio-rt-worker", LATE) + &panic("a::b", unwrap)));
    }

    #[test]
    fn wrong_results_are_not_missed_deadlines_whatever_they_quote() {
        for message in [
            WRONG,
            "the history is not linearizable: a write timed out, deadline missed: get",
            "the history is not linearizable:\ndeadline missed: put\nget: Elapsed(())",
            "assertion `left == right` failed\n  left: Ok(1)\n right: Err(Elapsed(()))",
            "called `Result::unwrap()` on an `Err` value: Timeout",
            "",
        ] {
            assert!(!is_rerun(format!("{LATE}\n{}", panic("a::b", message))), "{message}");
        }
    }

    #[test]
    fn another_panic_does_not_hide_behind_a_missed_deadline() {
        assert!(!is_rerun(panic("tokio-rt-worker", WRONG) + &panic("a::b", LATE)));
        assert!(!is_rerun(panic("a::b", LATE) + &panic("a::b", WRONG)));
        let server_log = format!("{LATE}: {}", panic("main", "index out of bounds"));
        assert!(!is_rerun(panic("a::b", &server_log)));
        assert!(!is_rerun(panic("tokio-rt-worker", LATE) + "Error: a write was lost\n"));
        assert!(!is_rerun(panic("a::b", LATE) + "== crashed: n1 ended with signal: 11 (SIGSEGV)\n"));
    }

    #[test]
    fn each_failed_test_is_judged_by_its_own_output() {
        let late = |test| (test, panic(test, LATE));
        let wrong = |test| (test, panic(test, WRONG));
        assert_eq!(late_tests(&output(&[late("a"), late("b")])), Some(vec!["a".to_owned(), "b".to_owned()]));
        assert_eq!(late_tests(&output(&[late("a"), wrong("b")])), None);
        assert_eq!(late_tests(&output(&[("a", String::new()), ("b", panic("main", LATE))])), None);
    }

    #[test]
    fn suite_that_did_not_finish_has_failed() {
        let whole = output(&[("a", panic("a", LATE))]);
        assert_eq!(late_tests(whole.split("test result").next().unwrap()), None);
        assert_eq!(late_tests(&whole.replace("1 failed", "2 failed")), None);
        assert_eq!(late_tests("error: could not compile"), None);
    }
}
