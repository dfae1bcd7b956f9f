//! Prints the summary of a run.

use super::{scenario::ScenarioResult, view::View};

const DIFFERENCES_SHOWN: usize = 20;

/// Without `shows_speed`, this leaves out the figures that would mislead for an unoptimized build.
pub(super) fn print(result: &ScenarioResult, shows_speed: bool, view: &View) {
    for line in lines(result, shows_speed) {
        view.print(&line);
    }
}

fn lines(result: &ScenarioResult, shows_speed: bool) -> Vec<String> {
    let outcome = &result.outcome;
    let latency = &outcome.latency_ms;
    let top: Vec<String> = outcome.top.iter().map(|(word, count)| format!("{word} {count}")).collect();
    let mut lines = vec![String::new(), format!("top words: {}", top.join(", "))];
    if shows_speed {
        lines.push(format!("throughput: {:.0} words/s over {:.1} s", outcome.ops_per_second, outcome.seconds));
        lines.push(format!(
            "latency: p50 {:.1} ms, p90 {:.1} ms, p99 {:.1} ms, max {:.1} ms",
            latency.p50, latency.p90, latency.p99, latency.max
        ));
    } else {
        let seconds = outcome.seconds;
        lines.push(format!("the unoptimized build took {seconds:.1} s; `cargo xtask bench cluster` measures speed"));
    }
    lines.push(leader_change(result));
    lines.extend(restart(result));
    lines.extend(counts(result));
    lines
}

fn leader_change(result: &ScenarioResult) -> String {
    let Some((number, done)) = result.killed else {
        return "FAILED: no leader was killed, because the count finished too early; pass a longer text with --input"
            .to_owned();
    };
    let after = result.last_leader.map(|(leader, term)| format!("; node {leader} is the leader in term {term}"));
    format!(
        "node {number} was killed as the leader at word {done}; no write was acknowledged for {:.0} ms{}",
        result.outcome.interrupted_ms,
        after.unwrap_or_default()
    )
}

fn restart(result: &ScenarioResult) -> Option<String> {
    let (number, _) = result.killed?;
    Some(match &result.caught_up {
        None => format!("FAILED: node {number} was not restarted"),
        Some(Ok(applied)) if result.is_new => {
            format!("node {number} rejoined as a new voter and has caught up to index {applied}")
        }
        Some(Ok(applied)) => format!("node {number} was restarted and has caught up to index {applied}"),
        Some(Err(error)) => format!("FAILED: node {number} was restarted and did not catch up: {error:#}"),
    })
}

fn counts(result: &ScenarioResult) -> Vec<String> {
    let outcome = &result.outcome;
    if outcome.equal {
        return vec![format!("all counts are correct: {} words, {} of them distinct", outcome.words, outcome.distinct)];
    }
    let mut lines = vec![format!("FAILED: {} words have the wrong count:", outcome.differences.len())];
    lines.extend(outcome.differences.iter().take(DIFFERENCES_SHOWN).map(|difference| format!("  {difference}")));
    lines
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;
    use serde_json::json;

    use super::*;

    fn result(equal: bool) -> ScenarioResult {
        let outcome = json!({
            "equal": equal, "words": 10, "distinct": 3, "seconds": 1.5, "ops_per_second": 6.7,
            "latency_ms": {"p50": 1, "p90": 2, "p99": 3.5, "max": 4}, "interrupted_ms": 1200,
            "top": [["the", 5]], "differences": if equal { json!([]) } else { json!([{"word": "the", "found": 4}]) },
        });
        ScenarioResult {
            outcome: serde_json::from_value(outcome).unwrap(),
            killed: Some((2, 5)),
            is_new: false,
            caught_up: Some(Ok(14)),
            last_leader: Some((1, 3)),
        }
    }

    #[test]
    fn successful_run_ends_with_the_correct_counts() {
        let result = result(true);
        assert!(result.is_good());
        assert!(lines(&result, true).iter().any(|line| line.contains("7 words/s")));
        let lines = lines(&result, false);
        assert!(!lines.iter().any(|line| line.contains("words/s") || line.contains("p50")), "{lines:?}");
        assert_eq!(lines.last().unwrap(), "all counts are correct: 10 words, 3 of them distinct");
        assert!(lines.iter().any(|line| line.contains("acknowledged for 1200 ms; node 1 is the leader in term 3")));
    }

    #[test]
    fn wrong_counts_a_missing_kill_and_a_lagging_node_fail_the_run() {
        assert!(!result(false).is_good());
        assert!(lines(&result(false), true).iter().any(|line| line.contains(r#""word":"the""#)));
        let unkilled = ScenarioResult { killed: None, caught_up: None, ..result(true) };
        assert!(!unkilled.is_good());
        let renewed = lines(&ScenarioResult { is_new: true, ..result(true) }, true);
        assert!(renewed.iter().any(|line| line.contains("node 2 rejoined as a new voter")), "{renewed:?}");
        let behind = ScenarioResult { caught_up: Some(Err(anyhow!("too slow"))), ..result(true) };
        assert!(!behind.is_good());
    }
}
