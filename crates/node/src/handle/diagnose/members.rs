//! Describes the problems of a cluster's members.

use std::time::Duration;

use coracle_core::NodeId;

use super::checks::MemberCheck;
use crate::{
    cluster::member_report::Lag,
    handle::ping::Ping,
    observe::diagnosis::{Problem, ProblemKind},
};

/// Above this round-trip time, elections with the default timeouts often need several attempts.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(500);
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(1);

/// Returns the reason why another member does not count as healthy. `lag` is the leader's view of it.
pub(super) fn fault(member: NodeId, check: Option<&MemberCheck>, lag: Option<Lag>) -> Option<Problem> {
    let reported = check.and_then(|check| check.report.as_ref()?.fault.as_ref());
    let problem = if check.is_some_and(MemberCheck::is_unreachable) {
        let step = format!(
            "Check the network, and restart that node if it is down. If its data is lost and the others have a quorum, run `coracle leave {member}` and start an empty node with `--join`."
        );
        Problem::warning(ProblemKind::MemberUnreachable, format!("{member} is unreachable"), step)
    } else if let Some(cause) = reported {
        let step = "Follow the advice in that node's diagnosis, and keep the other nodes running.";
        Problem::warning(ProblemKind::MemberImpaired, format!("{member} reports: {cause}"), step)
    } else {
        lagging(&member.to_string(), lag?)
    };
    Some(problem.about(member))
}

/// Describes a member that is refused for its version.
pub(super) fn too_old(member: NodeId) -> Problem {
    let cause = format!("{member} is refused, because its version is too old for the cluster format");
    Problem::warning(ProblemKind::MemberUnreachable, cause, "Restart it with this version.").about(member)
}

/// Describes a follower, which may be "this node", that does not keep up with the leader.
pub(super) fn lagging(subject: &str, lag: Lag) -> Problem {
    let (cause, step) = match lag {
        Lag::Silent => {
            let step = "Check that it is running, and the network, firewall and certificates between the two.";
            let cause = format!("{subject} is cut off from the leader");
            return Problem::warning(ProblemKind::MemberUnreachable, cause, step);
        }
        Lag::Abandoned { is_disk_low: true } => (
            format!("{subject} cannot catch up: the log that it needs does not fit on the leader's disk"),
            "Add disk space to the leader, or pause writes.",
        ),
        Lag::Abandoned { is_disk_low: false } => (
            format!("{subject} cannot catch up: the log grows faster than it arrives"),
            "Use a faster link, or pause writes.",
        ),
        Lag::Installing => {
            (format!("{subject} is installing a snapshot"), "Wait for it to catch up before you restart another node.")
        }
        Lag::Behind { seconds } => (
            format!("{subject} is over {seconds} s behind the leader"),
            "If this lasts, check its disk, the speed of its link, and that the link carries packets of full size (MTU).",
        ),
    };
    Problem::warning(ProblemKind::MemberBehind, cause, step)
}

/// Returns the warnings about a member's distance and clock.
pub(super) fn timing(member: NodeId, ping: Ping) -> impl Iterator<Item = Problem> {
    let link = (ping.round_trip > ROUND_TRIP_MAX).then(|| {
        let cause = format!("slow link: a round trip to {member} takes {} ms", ping.round_trip.as_millis());
        Problem::warning(ProblemKind::SlowLink, cause, "Check the network.")
    });
    // The remote clock may have been read at any point during the round trip.
    let is_skewed = |skew: &i64| Duration::from_micros(skew.unsigned_abs()) > CLOCK_SKEW_MAX + ping.round_trip / 2;
    let clock = ping.clock_skew_us.filter(is_skewed).map(|skew| {
        let seconds = skew.unsigned_abs() as f64 / 1e6;
        let side = if skew > 0 { "ahead" } else { "behind" };
        let cause = format!("clock skew: the clock of {member} is {seconds:.1} s {side}");
        Problem::warning(ProblemKind::ClockSkew, cause, "Check NTP.")
    });
    link.into_iter().chain(clock).map(move |problem| problem.about(member))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn causes(round_trip_ms: u64, skew_us: i64) -> Vec<String> {
        let ping = Ping { round_trip: Duration::from_millis(round_trip_ms), clock_skew_us: Some(skew_us) };
        timing(NodeId(2), ping).map(|problem| problem.cause).collect()
    }

    #[test]
    fn three_continents_cause_no_warning() {
        assert_eq!(causes(300, -1_100_000), [""; 0]);
    }

    #[test]
    fn slow_link_and_skewed_clock_are_named() {
        let link = "slow link: a round trip to 0000000000000002 takes 800 ms";
        assert_eq!(causes(800, -2_500_000), [link, "clock skew: the clock of 0000000000000002 is 2.5 s behind"]);
    }
}
