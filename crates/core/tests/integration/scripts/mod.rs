//! Scripted scenarios of whole clusters. The scripts are the `*.txt` files in this folder; `README.md` describes their
//! language.

mod expect;
mod invariants;
mod step;
mod world;

use std::{collections::BTreeSet, fmt::Write as _, fs, path::PathBuf, time::Duration};

use step::{Line, Step};
use world::World;

/// Number of steps before a failure that a report shows.
const STEPS_SHOWN: usize = 12;

fn folder() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/integration/scripts")
}

/// Parses the whole script, and then runs it.
///
/// # Errors
/// Returns the invalid line, or the failed expectation and the steps before it.
fn run(file: &str, text: &str) -> Result<(), String> {
    let lines = step::parse(text).map_err(|error| format!("{file}:{error}"))?;
    if !lines.iter().any(|line| matches!(line.step, Step::Expect(_) | Step::Within(..))) {
        return Err(format!("{file}: there is no expectation"));
    }
    let mut world = World::default();
    for (at, line) in lines.iter().enumerate() {
        world.act(&line.step).map_err(|why| report(file, &lines[..=at], &why))?;
    }
    Ok(())
}

fn report(file: &str, steps: &[Line], why: &str) -> String {
    let Some((line, before)) = steps.split_last() else { return why.to_owned() };
    let mut text = format!("{file}:{}: {}\n  {why}\n  previous steps:\n", line.number, line.text);
    for line in &before[before.len().saturating_sub(STEPS_SHOWN)..] {
        let _ = writeln!(text, "    {:4}  {}", line.number, line.text);
    }
    text
}

fn run_file(name: &str) {
    let file = format!("{name}.txt");
    let text = fs::read_to_string(folder().join(&file)).unwrap();
    if let Err(report) = run(&file, &text) {
        panic!("{report}");
    }
}

/// Creates a test for each script, and the list of all scripts.
macro_rules! scripts {
    ($($name:ident,)*) => {
        const SCRIPTS: &[&str] = &[$(stringify!($name)),*];
        $(
            #[test]
            fn $name() {
                run_file(stringify!($name));
            }
        )*
    };
}

scripts! {
    a_campaign_elects_a_leader_that_commits_a_noop,
    a_follower_behind_the_compacted_log_gets_a_snapshot,
    a_group_of_one_commits_alone,
    aborted_join_does_not_abort_other_requests,
    acknowledgement_does_not_cover_later_entries,
    c05_restarted_voter_does_not_vote_twice,
    c07_node_with_an_old_state_votes_and_does_not_lead,
    c12_follower_read_does_not_wait_for_a_commit_notice,
    c12_follower_read_does_not_wait_for_a_later_commit,
    c12_lost_read_request_is_repeated,
    c12_reads_continue_without_the_fastest_peer,
    c12_reads_need_only_the_fastest_peers,
    c12_the_next_round_of_reads_begins_when_one_ends,
    c12_too_many_reads_are_rejected,
    c14_leadership_moves_without_waiting_for_a_timeout,
    c14_transfer_to_an_unreachable_node_is_aborted,
    c16_a_group_of_one_grows_to_three,
    c16_one_voter_joins_a_group_of_two,
    c16_removal_just_after_a_crash_keeps_the_quorum,
    c16_second_request_needs_a_round_of_its_own,
    c16_two_voters_are_replaced_at_once,
    c20_follower_that_lost_acknowledged_entries_stops,
    change_is_aborted_if_its_learner_never_responds,
    change_is_aborted_if_its_learner_replicates_nothing,
    figure_7_every_follower_gets_the_leaders_log,
    figure_8_an_old_entry_is_safe_below_one_of_the_current_term,
    figure_8_an_old_entry_on_a_majority_can_still_be_overwritten,
    h02_no_change_before_a_leader_has_committed_in_its_term,
    h02_two_leaders_changes_add_and_add,
    h02_two_leaders_changes_add_and_remove,
    h02_two_leaders_changes_remove_and_remove,
    h03_lagging_removed_nodes_elect_no_leader,
    h04_truncated_changes_are_rolled_back_after_restarts,
    h05_a_snapshot_carries_the_membership_of_its_index,
    h06_learner_votes_before_it_knows_of_its_promotion,
    h07_removed_leader_transfers_leadership,
    h08_returning_removed_node_does_not_disturb_the_group,
    h09_new_leader_ends_an_inherited_joint_configuration,
    h10_a_joint_configuration_needs_both_halves,
    h10_leader_needs_responses_of_both_halves,
    h11_smaller_quorum_finishes_pending_requests,
    h12_a_later_term_with_an_older_log_does_not_block,
    h12_returning_node_does_not_disturb_the_group,
    h13_leader_without_responses_steps_down,
    h17_new_leader_answers_reads_only_after_its_first_commit,
    h18_late_read_response_answers_no_later_read,
    h18_late_responses_confirm_no_later_round,
    h19_pending_reads_fail_after_a_transfer,
    h21_late_responses_do_not_lower_the_match_index,
    h22_delayed_short_append_truncates_nothing,
    h25_late_vote_elects_no_second_leader,
    h28_uncommitted_proposals_of_a_deposed_leader_are_unknown,
    h29_former_leader_truncates_only_conflicting_entries,
    h31_write_of_an_old_entry_does_not_acknowledge_a_newer_one,
    h39_restart_applies_each_entry_once,
    h40_crash_before_the_log_start_is_durable_leaves_the_old_log,
    h40_snapshot_older_than_the_state_is_ignored,
    h40_snapshot_replaces_entries_that_wait_to_be_applied,
    h41_failed_snapshot_is_sent_again,
    h41_new_leader_repeats_an_interrupted_snapshot,
    h43_committed_entries_are_applied_after_the_local_write,
    h46_long_pause_fires_each_timer_once,
    h53_rejected_and_unknown_proposals_are_distinct,
    h62_late_snapshot_keeps_a_longer_log,
    h64_new_leader_continues_a_promotion,
    h67_paused_node_handles_messages_before_timers,
    half_of_an_even_group_neither_commits_nor_elects,
    invalid_membership_change_is_rejected_with_the_reason,
    later_commits_do_not_delay_a_commit_notice,
    lost_append_is_repeated,
    lost_commit_index_is_sent_again_with_a_heartbeat,
    lost_probe_is_repeated_after_a_heartbeat_response,
    lost_snapshot_response_does_not_block_replication,
    reads_succeed_on_all_nodes,
    removal_is_aborted_if_it_would_leave_no_majority,
    repeated_acknowledgement_counts_once,
    slow_disks_delay_only_acknowledgements,
    slow_follower_gets_a_limited_number_of_messages,
    smaller_quorum_commits_existing_entries_at_once,
    snapshot_at_the_start_of_the_log_is_sufficient,
    two_candidates_split_the_votes_and_one_wins_later,
    voter_without_a_leader_helps_to_elect_another_one,
    voters_reject_older_logs,
}

#[test]
fn every_script_is_run() {
    let files = fs::read_dir(folder()).unwrap().map(|entry| entry.unwrap().path());
    let found: BTreeSet<String> = files
        .filter(|path| path.extension().is_some_and(|extension| extension == "txt"))
        .map(|path| path.file_stem().unwrap().to_str().unwrap().to_owned())
        .collect();
    let listed: BTreeSet<String> = SCRIPTS.iter().map(|name| (*name).to_owned()).collect();
    assert_eq!(found, listed, "the list in mod.rs has all scripts");
}

#[test]
fn failure_report_shows_the_expected_and_the_found_value() {
    let script = "# A story.\nnodes 1 2 3\nelect 1\n\nexpect 1 leader / term 7\n";
    let report = run("a.txt", script).unwrap_err();
    for part in ["a.txt:5: expect 1 leader / term 7", "expected node 1 term 7", "found 2", "   3  elect 1"] {
        assert!(report.contains(part), "no \"{part}\" in\n{report}");
    }
    let report = run("a.txt", "nodes 1 2 3\nelect 1\npropose 1 a\nexpect proposal a committed").unwrap_err();
    assert!(report.contains("expected proposal a committed, found open"), "{report}");
    let report = run("a.txt", "nodes 1 2 3\nwithin 1s expect nobody leads\nwithin 2s expect 1 stopped").unwrap_err();
    assert!(report.contains("a.txt:3:") && report.contains("within 2s"), "{report}");
}

#[test]
fn parse_error_names_the_line() {
    let wrong = [
        ("nodes 1 2 3\nfly 1\nexpect nobody leads", "a.txt:2: unknown step"),
        ("nodes 1 x\nexpect nobody leads", "a.txt:1: \"x\" is not a node"),
        ("nodes 1\nexpect 1 happy", "a.txt:2: \"happy\" is not a property of a node"),
        ("nodes 1\nexpect 1", "a.txt:2: there is no property of the nodes"),
        ("nodes 1\nrun 5 minutes\nexpect nobody leads", "a.txt:2: unknown step"),
        ("nodes 1\nrun 5m\nexpect nobody leads", "a.txt:2: \"5m\" is not a duration"),
        ("nodes 1\ndeliver 1->2 letters\nexpect nobody leads", "a.txt:2: \"letters\" is not a kind of message"),
        ("nodes 1\nexpect proposal a committed", "a.txt:2: expect proposal a committed\n  there is no proposal \"a\""),
        ("nodes 1\ncrash 2\nexpect nobody leads", "a.txt:2: crash 2\n  there is no node 2"),
        (
            "nodes 1\nelect 1\nread 1 r\nread 1 r\nexpect 1 leader",
            "a.txt:4: read 1 r\n  the name \"r\" is already used",
        ),
        ("nodes 1\nelect 1", "a.txt: there is no expectation"),
    ];
    for (script, expected) in wrong {
        let error = run("a.txt", script).unwrap_err();
        assert!(error.starts_with(expected), "expected {expected}\nfound {error}");
    }
}

/// The invariants are checked after each step, even if the script expects nothing.
#[test]
fn a_broken_invariant_is_a_failure() {
    let mut world = World::default();
    for line in step::parse("nodes 1 2 3\nelect 1\npropose 1 a\nrun 500ms").unwrap() {
        world.act(&line.step).unwrap();
    }
    let applied = &mut world.cluster.node(crate::common::id(2)).applied;
    applied.last_mut().unwrap().2 = "another".into();
    let error = world.act(&Step::Run(Duration::from_millis(10))).unwrap_err();
    assert!(error.contains("node 2 applied another entry at 3"), "{error}");
}

/// H42: the core's log in memory is compared with the disk.
#[test]
fn h42_difference_between_memory_and_disk_is_detected() {
    let mut world = World::default();
    for line in step::parse("nodes 1 2 3\nelect 1\npropose 1 a\nrun 500ms").unwrap() {
        world.act(&line.step).unwrap();
    }
    world.cluster.node(crate::common::id(2)).disk.runs.pop();
    let error = world.act(&Step::Run(Duration::from_millis(10))).unwrap_err();
    assert!(error.contains("node 2: the first or last index of the log differs from the disk"), "{error}");
}
