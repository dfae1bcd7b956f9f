//! Runs test binaries in parallel.

use std::{
    collections::{BTreeSet, VecDeque},
    ffi::OsString,
    process::Stdio,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, bail};
use parking_lot::Mutex;

use super::{
    deadline::late_tests,
    output::{Counts, failed, panics},
    progress::Progress,
    skips::{Skip, by_requirement, skips},
    suite::Suite,
};

type Variables = [(&'static str, OsString)];

/// Result of one suite.
struct Outcome {
    succeeded: bool,
    status: String,
    output: String,
    duration: Duration,
}

/// Runs all suites, up to `jobs` at the same time, and prints the output of those that fail.
///
/// Tests that only missed a deadline run once more at the end, one suite at a time, because the machine may have been
/// too busy. If they pass then, they are reported as unstable. Any other failure fails the run.
///
/// With `allowed`, so does a skipped test whose requirement is not in that list.
pub(crate) fn run_all(
    suites: Vec<Suite>,
    variables: &Variables,
    jobs: usize,
    allowed: Option<&[String]>,
) -> Result<()> {
    let progress = Progress::default();
    progress.report_during(|| run_with(suites, jobs, allowed, |suite, only| run(suite, only, variables, &progress)))
}

fn run_with(
    suites: Vec<Suite>,
    jobs: usize,
    allowed: Option<&[String]>,
    run: impl Fn(&Suite, &[String]) -> Outcome + Sync,
) -> Result<()> {
    let skipped = Mutex::new(BTreeSet::new());
    let run = |suite: &Suite, only: &[String]| {
        let outcome = run(suite, only);
        skipped.lock().extend(skips(&outcome.output).into_iter().map(|skip| (suite.name.clone(), skip)));
        outcome
    };
    println!("== {} test binaries, {jobs} at a time", suites.len());
    let waiting = Mutex::new(VecDeque::from(suites));
    let finished = Mutex::new((Counts::default(), Vec::new()));
    thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(|| {
                while let Some(suite) = next(&waiting) {
                    let outcome = run(&suite, &[]);
                    let mut finished = finished.lock();
                    finished.0.add(report(&suite, &outcome));
                    if !outcome.succeeded {
                        finished.1.push((suite, outcome));
                    }
                }
            });
        }
    });
    let (mut counts, failures) = finished.into_inner();
    let mut broken = Vec::new();
    let mut unstable = Vec::new();
    for (suite, outcome) in failures {
        let tests = failed(&outcome.output);
        let name = format!("{}: {}", suite.name, if tests.is_empty() { outcome.status } else { tests.join(", ") });
        let passes_alone = late_tests(&outcome.output).is_some_and(|late| {
            println!("\n== rerunning alone after a missed deadline: {name}");
            let again = run(&suite, &late);
            report(&suite, &again).passed >= late.len() as u64 && again.succeeded
        });
        if passes_alone {
            counts.passed += tests.len() as u64;
            counts.failed -= counts.failed.min(tests.len() as u64);
            unstable.push(name);
        } else {
            broken.push(name + &panics(&outcome.output));
        }
    }
    for name in &unstable {
        println!("UNSTABLE  {name}: missed a deadline under load, passed alone");
    }
    let skipped = skipped.into_inner();
    for line in by_requirement(skipped.iter().map(|(_, skip)| skip)) {
        println!("SKIPPED  {line}");
    }
    for (suite, skip) in &skipped {
        if allowed.is_some_and(|allowed| !allowed.contains(&skip.requirement)) {
            broken.push(format!("{suite}: skip not allowed: {skip}"));
        }
    }
    println!("\n{}", summary(counts, skipped.iter().map(|(suite, skip)| (suite.as_str(), skip))));
    if !broken.is_empty() {
        bail!("{}", broken.join("\n"));
    }
    Ok(())
}

/// Formats the counts. The test harness counts a test that returns early as passed.
fn summary<'a>(counts: Counts, skips: impl Iterator<Item = (&'a str, &'a Skip)>) -> String {
    let skipped = skips.map(|(suite, skip)| (suite, &skip.test)).collect::<BTreeSet<_>>().len() as u64;
    let passed = (counts.passed + counts.ignored).saturating_sub(skipped);
    format!("{passed} passed, {} failed, {skipped} skipped", counts.failed)
}

fn next(waiting: &Mutex<VecDeque<Suite>>) -> Option<Suite> {
    waiting.lock().pop_front()
}

fn run(suite: &Suite, only: &[String], variables: &Variables, progress: &Progress) -> Outcome {
    let start = Instant::now();
    let mut command = suite.process(only);
    let output = progress.output_of(&suite.name, command.envs(variables.iter().cloned()).stdin(Stdio::null()));
    let duration = start.elapsed();
    match output {
        Ok(output) => {
            let text = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
            Outcome {
                succeeded: output.status.success(),
                status: output.status.to_string(),
                output: text.concat(),
                duration,
            }
        }
        Err(error) => Outcome { succeeded: false, status: error.to_string(), output: String::new(), duration },
    }
}

/// Prints one line for a suite that succeeded, and the whole output of one that failed.
fn report(suite: &Suite, outcome: &Outcome) -> Counts {
    let counts = Counts::read(&outcome.output);
    let seconds = outcome.duration.as_secs_f64();
    let name = &suite.name;
    if outcome.succeeded {
        let skipped = skips(&outcome.output);
        println!("{seconds:7.1} s  {name}: {}", summary(counts, skipped.iter().map(|skip| (name.as_str(), skip))));
    } else {
        println!("\n{seconds:7.1} s  FAILED  {name}: {}\n{}", outcome.status, outcome.output);
    }
    counts
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test::deadline::tests::{LATE, WRONG, output, panic};

    const PASSED: &str = "test result: ok. 1 passed; 0 failed;";

    fn failure(message: &str) -> String {
        output(&[("a", panic("a", message))])
    }

    /// Runs a suite with these outputs. Returns whether the run passed, and the tests that each attempt selected.
    fn attempts(outputs: [&str; 2]) -> (bool, Vec<Vec<String>>) {
        let selected = Mutex::new(Vec::new());
        let result = run_with(vec![Suite::command("suite", &[])], 1, None, |_, only| {
            let mut selected = selected.lock();
            let output = outputs[selected.len()].to_owned();
            selected.push(only.to_vec());
            let succeeded = output.starts_with("test result: ok");
            Outcome { succeeded, status: String::new(), output, duration: Duration::ZERO }
        });
        (result.is_ok(), selected.into_inner())
    }

    const SKIPPED: &str = "test c ... ignored\ntest result: ok. 5 passed; 0 failed; 1 ignored;\n\
        skipped: a needs mounts: not root\nskipped: a needs go: not installed\n";

    #[test]
    fn skipped_tests_are_not_counted_as_passed() {
        let skipped = skips(SKIPPED);
        let line = summary(Counts::read(SKIPPED), skipped.iter().map(|skip| ("suite", skip)));
        assert_eq!(line, "4 passed, 0 failed, 2 skipped");
    }

    #[test]
    fn skip_fails_the_run_unless_it_is_allowed() {
        let run = |allowed: Option<&[String]>| {
            run_with(vec![Suite::command("suite", &[])], 1, allowed, |_, _| Outcome {
                succeeded: true,
                status: String::new(),
                output: SKIPPED.to_owned(),
                duration: Duration::ZERO,
            })
        };
        let all = ["go", "--ignored", "mounts"].map(str::to_owned);
        run(None).unwrap();
        run(Some(&all)).unwrap();
        assert_eq!(run(Some(&all[..2])).unwrap_err().to_string(), "suite: skip not allowed: a needs mounts: not root");
    }

    #[test]
    fn wrong_result_or_crash_fails_the_run_without_a_rerun() {
        assert_eq!(attempts([&failure(WRONG), PASSED]), (false, vec![vec![]]));
        assert_eq!(attempts(["running 3 tests", PASSED]), (false, vec![vec![]]));
    }

    #[test]
    fn test_that_missed_a_deadline_has_to_pass_its_one_rerun() {
        let twice = vec![vec![], vec!["a".to_owned()]];
        assert_eq!(attempts([&failure(LATE), PASSED]), (true, twice.clone()));
        for again in [&failure(LATE), &failure(WRONG), "test result: ok. 0 passed; 0 failed;"] {
            assert_eq!(attempts([&failure(LATE), again]), (false, twice.clone()), "{again}");
        }
    }
}
