//! Which scenarios may run while others do. A lab runs one scenario at a time, so they share only the machine.

use crate::scenarios;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Group {
    /// Needs the default timeouts, and waits for whatever it expects. Every scenario that is not listed below.
    Faults,
    /// Waits for no failure to be detected, so its lab can have longer timeouts and the machine can be saturated.
    NoFaults,
    /// Part of `make test-long`. These mostly wait for a database or for a fault to end.
    Long,
    /// Asserts that something does not happen at the default timeouts. No other lab runs meanwhile.
    Quiet,
}

impl Group {
    /// In running order.
    pub const ALL: [Self; 4] = [Self::Faults, Self::NoFaults, Self::Long, Self::Quiet];

    pub fn of(scenario: &str) -> Self {
        if QUIET.contains(&scenario) {
            Self::Quiet
        } else if scenarios::is_in_long_group(scenario) {
            Self::Long
        } else if NO_FAULTS.contains(&scenario) {
            Self::NoFaults
        } else {
            Self::Faults
        }
    }

    /// How many labs run at once.
    pub fn labs(self, jobs: usize) -> usize {
        match self {
            Self::Faults => jobs.div_ceil(2),
            Self::NoFaults | Self::Long => jobs,
            Self::Quiet => 1,
        }
    }

    /// The least `TRELLIS_PATIENCE`.
    pub fn timeout_scale(self) -> u32 {
        if self == Self::NoFaults { 3 } else { 1 }
    }
}

/// Panics if a renamed scenario has silently left its group.
pub fn check_names() {
    let all = scenarios::all();
    for name in QUIET.iter().chain(NO_FAULTS).chain(scenarios::LONG_IN_OTHER_GROUPS) {
        assert!(all.iter().any(|scenario| scenario.name == *name), "{name} is listed, but is not a scenario");
    }
}

const QUIET: &[&str] = &[
    "the_readme_runs_as_written",
    "the_counter_example_fails_and_then_passes",
    "a_new_pods_first_syn_is_admitted_by_policy",
    "the_guestbook_survives_a_rolling_update_and_a_dead_node",
    "daemons_die_and_containers_run_on",
    "chaos_passes_three_replicas",
    "lossy_wires_are_no_death",
    "a_node_that_stood_still_declares_nobody_dead",
    "a_node_cut_off_one_way_does_not_flap",
    "a_saturated_api_changes_no_health_and_a_dead_node_is_detected",
    "a_saturated_api_still_starts_300_pods",
    "an_autoscaler_follows_real_load",
    "pid_pressure_evicts_a_fork_bomb_and_spares_the_daemons",
    "dashboard_shows_200_nodes_and_5000_pods",
    "chaos_faults_of_pressure_are_proven",
    "chaos_faults_of_overload_are_proven",
    "every_key_is_rotated_under_traffic",
    "virtual_ips_pass_a_chaos_test_from_outside",
    "down_leaves_nothing",
];

const NO_FAULTS: &[&str] = &[
    "chaos_context_touches_only_what_is_allowed_and_leaves_nothing",
    "addon_prometheus_has_every_target_up",
    "addon_log_collector_reads_var_log",
    "mesh_sidecars_carry_traffic_and_are_explained",
    "flows_overflow_in_a_port_scan_and_nothing_gets_through",
    "a_deployment_spreads_and_answers_across_nodes",
    "the_command_lines_codes_and_streams_are_as_documented",
    "logs_exec_and_port_forward_work_through_any_member",
    "an_exec_outlives_its_caller",
    "devices_reach_only_the_pods_that_hold_them",
    "snapshot_of_a_stopped_lab_without_disks_is_restored",
    "lifecycle_members_and_workers_are_added_and_removed",
    "lifecycle_a_node_has_its_limits_and_stays_reset",
    "snapshot_restores_objects_volumes_images_and_nodes",
    "snapshot_commands_survive_sigkill_and_refuse_damage",
    "logs_know_previous_tail_and_follow",
    "a_terminal_reaches_into_a_pod",
    "a_pod_is_tried_patched_and_given_files_by_hand",
    "kubectl_verbs_write_manifests_and_services",
    "kubectl_verbs_attach_to_containers",
    "real_client_kubectl_reaches_into_pods",
    "real_client_helm_installs_upgrades_and_rolls_back",
    "a_terminal_reaches_a_node_of_the_lab",
    "colour_is_for_terminals_alone",
    "what_does_not_run_says_why",
    "shells_complete_kinds_and_names",
    "containers_that_share_processes_see_each_other_and_no_way_out",
    "a_pod_on_the_nodes_network_has_its_address",
    "rollouts_scale_and_conditions_are_as_in_kubernetes",
    "batch_jobs_complete_or_fail_by_policy",
    "batch_cron_jobs_run_on_schedule",
    "a_gated_pod_with_an_image_volume_is_debugged",
    "a_claim_keeps_its_data_until_it_is_deleted",
    "a_restricted_namespace_refuses_a_privileged_pod",
    "anti_affine_replicas_with_a_budget_survive_a_drain",
    "a_running_pod_is_resized_and_its_disk_io_limited",
    "taints_keep_away_whom_nothing_excuses",
    "recreate_never_mixes_and_owners_take_along",
    "a_finalizer_holds_a_finished_pod",
    "who_takes_too_much_memory_is_told_so",
    "an_image_can_be_on_one_node_only",
    "a_policy_admits_whom_it_names_and_nobody_else",
    "a_policy_holds_from_a_new_pods_first_packet",
    "a_service_answers_on_every_kind_of_address",
    "can_reach_agrees_with_packets_under_each_random_policy",
    "can_reach_explains_a_service_and_blocked_dns",
    "access_of_a_user_follows_its_bindings",
    "dashboard_checks_token_host_and_origin_and_hides_secrets",
    "daemons_keys_open_only_their_own_doors",
    "every_port_is_documented_and_closed_to_strangers",
    "secrets_lie_on_no_disk_in_the_clear",
    "private_images_need_the_right_credentials",
    "an_index_gives_each_node_its_own_platform",
    "what_a_lying_registry_serves_is_refused",
    "a_slow_pull_of_zstd_layers_tells_its_progress",
    "node_agents_and_no_pods_pull_through_the_relay",
    "egress_reaches_the_network_but_not_the_hosts_loopback",
    "host_ports_are_reachable_only_on_request",
    "a_retained_volume_keeps_its_data_when_rebound_or_renamed",
    "nfs_is_shared_and_a_dead_server_stalls_only_its_pods",
    "volume_transfer_exports_imports_and_moves",
];
