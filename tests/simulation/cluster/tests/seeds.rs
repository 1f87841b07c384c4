//! Runs the simulation with fixed seeds.

use std::process::Command;

fn is_full_run() -> bool {
    std::env::var_os("MAGNETAR_TEST_FULL").is_some()
}

/// Runs the program, and returns its output if it succeeded.
fn simulate(arguments: &[&str]) -> String {
    let output =
        Command::new(env!("CARGO_BIN_EXE_simulate")).args(arguments).output().expect("the program starts");
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{arguments:?}: {printed}{}", String::from_utf8_lossy(&output.stderr));
    printed
}

/// Returns the last line of a run, which includes a hash of every packet and its time.
fn summary(arguments: &[&str]) -> String {
    simulate(arguments).lines().last().expect("a run prints a summary").to_owned()
}

fn search(scenario: &str, seeds: u64, full_seeds: u64) -> String {
    let seeds = if is_full_run() { full_seeds } else { seeds }.to_string();
    let report =
        simulate(&["search", "--scenario", scenario, "--seeds", &seeds, "--minutes", "600", "--jobs", "1"]);
    assert!(report.starts_with(&format!("0 of {seeds} seeds failed")), "{report}");
    report
}

#[test]
fn a_seed_gives_the_same_trace_in_another_process_and_with_logging() {
    let mut summaries = Vec::new();
    let seeds: &[&str] = if is_full_run() { &["1", "2", "4", "10"] } else { &["1", "2"] };
    for &seed in seeds {
        let first = summary(&["run", seed]);
        assert_eq!(summary(&["run", seed, "--log", "debug"]), first, "seed {seed}");
        assert!(!summaries.contains(&first), "different seeds give different traces");
        summaries.push(first);
    }
}

#[test]
fn no_guarantee_is_violated_under_fixed_seeds() {
    let report = search("run", 8, 1_000);
    if is_full_run() {
        for path in ["LedgerReopened", "RunsMerged", "DeletionInBackground"] {
            assert!(report.contains(path), "no seed has taken the path {path}: {report}");
        }
    }
}

#[test]
fn every_guard_against_a_loss_is_reached_and_holds() {
    // Consecutive seeds have different cases.
    let report = search("aim", 28, 560);
    assert!(!report.contains("no seed has reached"), "{report}");
}

#[test]
fn the_removal_of_any_guard_is_found() {
    if is_full_run() {
        simulate(&["remove-guards"]);
    }
}

#[test]
fn a_damaged_record_loses_no_confirmed_message_and_spares_other_namespaces() {
    search("damage", 3, 200);
}

#[test]
fn readers_keep_their_places_while_topics_are_idle_grow_or_move() {
    search("lifecycle", 2, 100);
}

#[test]
fn topics_keep_what_readers_need_and_free_the_rest_in_time() {
    search("retention", 2, 100);
}

#[test]
fn the_options_of_queues_hold_across_moves_and_queues_in_memory_are_paged_out() {
    search("queues", 3, 200);
}

#[test]
fn failover_consumers_hold_no_message_together_and_a_standby_displaces_nobody() {
    search("failover", 2, 100);
}

#[test]
fn a_hung_key_shared_consumer_stops_only_its_own_keys() {
    search("hang", 2, 100);
}

#[test]
fn the_bookies_of_a_pool_end_up_with_only_the_data_of_its_tenants() {
    search("bookie-pools", 2, 100);
}

#[test]
fn the_controller_follows_the_load_within_its_limits_and_removes_no_needed_bookie() {
    search("sizing", 2, 100);
}

/// Requires that the first seed which fails without a guard violates this rule.
fn expect_violation_without(guard: &str, rule: &str) {
    let report = simulate(&["remove-guards", guard]);
    assert!(report.contains(&format!(" failed {rule}:")), "{report}");
}

#[test]
fn a_failover_consumer_that_starts_without_a_handover_is_found() {
    expect_violation_without("SUCCESSOR_WAITS_FOR_HANDOVER", "OneFailoverHolder");
}

#[test]
fn a_hung_key_shared_consumer_that_stops_other_keys_is_found() {
    expect_violation_without("HUNG_CONSUMER_IS_PASSED", "OtherKeysFlow");
}

#[test]
fn a_reload_at_any_step_changes_no_response() {
    search("reload", 2, 100);
}

#[test]
fn a_quiet_topic_keeps_small_records_across_unloads_moves_and_kills() {
    let report = search("quiet", 2, 100);
    assert!(report.contains("LedgerReopened"), "{report}");
}

#[test]
fn each_queue_of_a_fanout_keeps_its_bodies_when_the_others_are_emptied() {
    search("fanout", 3, 200);
}

#[test]
fn a_revocation_holds_during_a_fault_of_the_metadata_store() {
    search("access", 3, 100);
}

#[test]
fn a_larger_cluster_keeps_its_messages_and_rereplicates_them_after_it_loses_a_rack() {
    let last_phase = summary(&["scale", "--brokers", "8", "--topics", "4"]);
    assert!(last_phase.starts_with("| every topic is written and read |"), "{last_phase}");
}

#[test]
fn fifty_brokers_take_over_idle_bundles_and_then_double_within_five_simulated_minutes() {
    if is_full_run() {
        let last_phase = summary(&["scale", "--brokers", "100", "--topics", "22", "--double"]);
        assert!(last_phase.starts_with("| every topic is written and read |"), "{last_phase}");
    }
}

#[test]
fn clients_are_served_during_every_kind_of_lasting_fault() {
    // Consecutive seeds have different kinds of faults.
    search("progress", 12, 1_200);
}

fn run_scenario(scenario: &str, full_seeds: u64) {
    let seeds = if is_full_run() { full_seeds } else { 1 };
    for seed in 0..seeds {
        let result = summary(&[scenario, &seed.to_string()]);
        assert!(result.starts_with("passed ") && !result.contains("messages=0 "), "seed {seed}: {result}");
    }
}

#[test]
fn two_clusters_replicate_each_message_once_under_faults() {
    run_scenario("replicate", 200);
}

#[test]
fn a_kafka_mirror_keeps_the_offsets_of_records_and_groups_under_faults() {
    run_scenario("mirror", 200);
}

#[test]
fn a_backup_during_faults_has_whole_transactions_and_loses_no_message_of_a_pipeline() {
    // A seed takes five times as long as one of the other scenarios.
    run_scenario("recover", 40);
}
