//! One file per sentence about the cluster.

mod access;
mod addons;
mod api_port;
mod apps;
mod backup_locations;
mod batch;
mod by_hand;
mod chaos;
mod chaos_context;
mod chaos_data;
mod chaos_faults;
mod chaos_network;
mod chaos_reports;
mod check;
mod cli;
mod cni;
mod completion;
mod consul;
mod containers;
mod coredns;
mod csi;
mod custom_resources;
mod daemons;
mod dashboard;
mod debug;
mod devices;
mod disruption;
mod dns;
mod ecosystem;
mod evacuation;
mod fabric8;
mod faults;
mod flows;
mod from_k3s;
mod gateway;
mod grpc_clients;
mod guestbook;
mod host_ports;
mod hosts;
mod image_peers;
mod kubectl;
mod kubectl_verbs;
mod lab_lifecycle;
mod lab_snapshots;
mod lab_verbs;
mod logs;
mod manual;
mod members;
mod mesh;
mod monitoring;
mod namespace_restore;
mod nfs;
mod node_loss;
mod node_timing;
mod nodes;
mod objects;
mod oidc;
mod outside;
mod overload;
mod policy;
mod ports;
mod power_off;
mod pressure;
mod private_registry;
mod reachability;
mod reboot;
mod recovery;
mod registry;
mod rejoin;
mod renewal;
mod rotation;
mod salvage;
mod services;
mod shared_images;
mod simulated_node;
mod sites;
mod slice;
mod small_node;
mod spare_images;
mod storage;
mod streams;
mod support_bundle;
mod terminal;
mod trust;
mod tunnels;
pub mod upgrade;
mod user_namespaces;
mod virtual_ips;
mod volume_backup;
mod volume_binding;
mod volume_clones;
mod volume_transfer;
mod volume_trash;
mod webhooks;
mod why;
mod wires;
mod workloads;

use crate::harness::Scenario;

/// Selected by `--upgrade`, instead of [`all`].
pub use upgrade::SCENARIOS as UPGRADE;

/// The modules that list their own scenarios: those of `make test`, and those of `make test-long`.
const MODULES: &[(&[Scenario], &[Scenario])] = &[
    (&[], simulated_node::LONG),
    (&[], small_node::LONG),
    // Early, so that its group does not end with one lab running alone.
    (chaos_context::SCENARIOS, &[]),
    (addons::SCENARIOS, &[]),
    (mesh::SCENARIOS, mesh::LONG),
    (&[], consul::LONG),
    (lab_lifecycle::SCENARIOS, lab_lifecycle::LONG),
    (lab_snapshots::SCENARIOS, lab_snapshots::LONG),
    (volume_binding::SCENARIOS, volume_binding::LONG),
    (volume_transfer::SCENARIOS, volume_transfer::LONG),
    (volume_trash::SCENARIOS, volume_trash::LONG),
    (volume_clones::SCENARIOS, &[]),
    (volume_backup::SCENARIOS, volume_backup::LONG),
    (&[], namespace_restore::LONG),
    (dashboard::SCENARIOS, dashboard::LONG),
    (&[], backup_locations::LONG),
    (&[], oidc::LONG),
    (&[], why::table::LONG),
    (csi::SCENARIOS, csi::LONG),
    (nfs::SCENARIOS, &[]),
    (user_namespaces::SCENARIOS, &[]),
    (devices::SCENARIOS, devices::LONG),
    (shared_images::SCENARIOS, &[]),
    (image_peers::SCENARIOS, &[]),
    (&[], spare_images::LONG),
    (flows::SCENARIOS, flows::LONG),
    (host_ports::SCENARIOS, host_ports::LONG),
    (hosts::SCENARIOS, &[]),
    (support_bundle::SCENARIOS, &[]),
    (&[], grpc_clients::LONG),
    (&[], fabric8::LONG),
    (salvage::SCENARIOS, &[]),
    (pressure::SCENARIOS, pressure::LONG),
    (chaos_reports::SCENARIOS, chaos_reports::LONG),
    (chaos_faults::SCENARIOS, chaos_faults::LONG),
    (chaos_network::SCENARIOS, chaos_network::LONG),
    (chaos_data::SCENARIOS, chaos_data::LONG),
    (node_timing::SCENARIOS, node_timing::LONG),
    (rejoin::SCENARIOS, rejoin::LONG),
    (overload::SCENARIOS, overload::LONG),
    (&[], rotation::LONG),
    (&[], virtual_ips::LONG),
    (evacuation::SCENARIOS, evacuation::LONG),
    (power_off::SCENARIOS, &[]),
    (&[], cni::LONG),
    (&[], coredns::LONG),
    (&[], from_k3s::LONG),
    (&[], check::LONG),
    (&[], gateway::LONG),
    (&[], sites::LONG),
    (&[], crate::operations::LONG),
];

/// It removes the lab.
const LAST: &Scenario = &Scenario { name: "down_leaves_nothing", body: slice::down_leaves_nothing };

/// Every scenario except the upgrades, in running order.
pub fn all() -> Vec<&'static Scenario> {
    let of_modules = MODULES.iter().flat_map(|(short, long)| short.iter().chain(*long));
    GENERAL.iter().chain(of_modules).chain([LAST]).collect()
}

/// Whether `make test` leaves the scenario to `make test-long`, to keep CI short.
pub fn is_long(name: &str) -> bool {
    LONG_IN_OTHER_GROUPS.contains(&name) || is_in_long_group(name)
}

/// Whether it can run beside the other long scenarios, unless `groups.rs` lists it as quiet.
pub fn is_in_long_group(name: &str) -> bool {
    let mut of_modules = MODULES.iter().flat_map(|(_, long)| *long);
    LONG.contains(&name) || of_modules.any(|scenario| scenario.name == name)
}

/// The long scenarios that are not in a module's own list.
const LONG: &[&str] = &[
    "real_client_traefik_routes_an_ingress",
    "real_client_k9s_lists_pods_and_shows_logs",
    "why_finds_mistakes_between_objects",
    "addon_sidecar_receives_redirected_traffic",
    "lossy_wires_are_no_death",
    "a_node_that_stood_still_declares_nobody_dead",
    "logs_since_and_follow_over_rotation",
    "the_tutorial_runs_as_written",
    "the_counter_example_fails_and_then_passes",
    "the_examples_do_what_their_comments_say",
    "the_pytest_example_passes",
    "dns_resolves_with_glibc_musl_and_dig",
    "real_images_are_pulled_from_a_real_registry",
    "a_kopf_operator_admits_pods_across_a_leader_kill",
    "addon_vault_logs_a_pod_in",
    "an_autoscaler_follows_real_load",
    "postgres_keeps_its_rows_and_a_cron_job_dumps_them",
    "real_client_kubectl_runs_the_tutorial",
    "a_removed_member_is_told_so_and_its_wiped_machine_joins_anew",
    "certificates_that_live_for_seconds_are_renewed",
];

/// Long scenarios that need the timeouts and the number of labs of their group in `groups.rs`.
/// This list overrides a module's `SCENARIOS`.
pub const LONG_IN_OTHER_GROUPS: &[&str] = &[
    "a_csi_driver_takes_the_volumes_of_terminating_pods_from_a_dead_node",
    "a_daemon_set_follows_a_node_that_joins",
    "a_followed_log_outlives_the_member_it_came_through",
    "a_node_cut_off_one_way_does_not_flap",
    "a_paused_node_keeps_its_pods_and_their_data",
    "a_policy_admits_whom_it_names_and_nobody_else",
    "a_slow_pull_of_zstd_layers_tells_its_progress",
    "a_vxlan_tunnel_carries_pods_and_admits_only_nodes",
    "a_waiting_connection_to_a_lost_pod_ends",
    "access_from_a_pod_follows_its_service_account",
    "addon_prometheus_has_every_target_up",
    "an_exposed_service_survives_node_failures",
    "chaos_context_touches_only_what_is_allowed_and_leaves_nothing",
    "chaos_passes_three_replicas",
    "chaos_refuses_bad_scenarios_and_heals_when_interrupted",
    "chaos_report_has_checks_output_and_logs",
    "dashboard_kills_a_node_and_shows_html_logs_as_text",
    "hosts_with_the_documented_ufw_rules_work_and_node_check_names_a_missing_one",
    "lifecycle_members_and_workers_are_added_and_removed",
    "node_agents_and_no_pods_pull_through_the_relay",
    "nodes_copy_images_from_each_other_and_private_ones_stay_private",
    "pods_and_network_work_without_a_control_plane",
    "real_client_helm_installs_upgrades_and_rolls_back",
    "rejoin_after_certificates_expired_while_switched_off",
    "scheduled_backups_are_pruned_and_reported_by_every_member",
    "shared_images_are_downloaded_once_and_private_ones_stay_private",
    "snapshot_of_a_stopped_lab_without_disks_is_restored",
    "snapshot_restores_objects_volumes_images_and_nodes",
    "why_names_the_cause_of_planted_faults",
];

const GENERAL: &[Scenario] = &[
    // First: seconds after the others joined through n1, they must do without it.
    Scenario { name: "the_first_members_death_right_after_up_is_survived", body: slice::survives_the_first_member },
    Scenario { name: "a_deployment_spreads_and_answers_across_nodes", body: slice::spreads_and_answers },
    Scenario { name: "the_command_lines_codes_and_streams_are_as_documented", body: cli::table },
    Scenario { name: "the_labs_verbs_work_through_its_program", body: lab_verbs::through_the_program },
    Scenario { name: "the_demonstration_tells_its_timeline", body: lab_verbs::demo },
    Scenario { name: "logs_exec_and_port_forward_work_through_any_member", body: streams::through_any_member },
    Scenario { name: "the_kubeconfig_survives_the_loss_of_any_member", body: api_port::survives_any_member },
    Scenario { name: "a_kube_rs_controller_reconciles_through_a_leader_kill", body: custom_resources::controller },
    Scenario { name: "an_exec_outlives_its_caller", body: streams::caller_dies },
    Scenario { name: "logs_know_previous_tail_and_follow", body: streams::logs_options },
    Scenario { name: "logs_since_and_follow_over_rotation", body: logs::since_and_rotation },
    Scenario { name: "a_terminal_reaches_into_a_pod", body: terminal::exec },
    Scenario { name: "a_pod_is_tried_patched_and_given_files_by_hand", body: by_hand::all },
    Scenario { name: "kubectl_verbs_write_manifests_and_services", body: kubectl_verbs::manifests_and_services },
    Scenario { name: "kubectl_verbs_attach_to_containers", body: kubectl_verbs::attach },
    Scenario { name: "real_client_kubectl_reaches_into_pods", body: kubectl::streams },
    Scenario { name: "real_client_helm_installs_upgrades_and_rolls_back", body: ecosystem::helm },
    Scenario { name: "real_client_k9s_lists_pods_and_shows_logs", body: ecosystem::k9s },
    Scenario { name: "real_client_traefik_routes_an_ingress", body: ecosystem::traefik },
    Scenario { name: "a_terminal_reaches_a_node_of_the_lab", body: terminal::lab_shell },
    Scenario { name: "colour_is_for_terminals_alone", body: terminal::colour },
    Scenario { name: "what_does_not_run_says_why", body: containers::reasons },
    Scenario { name: "probes_start_serve_and_restart", body: containers::probes },
    Scenario {
        name: "containers_that_share_processes_see_each_other_and_no_way_out",
        body: containers::shared_processes,
    },
    Scenario { name: "a_pod_on_the_nodes_network_has_its_address", body: containers::host_network },
    Scenario { name: "rollouts_scale_and_conditions_are_as_in_kubernetes", body: workloads::rollouts },
    Scenario { name: "a_daemon_set_follows_a_node_that_joins", body: apps::daemon_set },
    Scenario { name: "postgres_keeps_its_rows_and_a_cron_job_dumps_them", body: apps::postgres },
    Scenario { name: "batch_jobs_complete_or_fail_by_policy", body: batch::jobs },
    Scenario { name: "batch_cron_jobs_run_on_schedule", body: batch::cron_jobs },
    Scenario { name: "an_autoscaler_follows_real_load", body: batch::autoscaling },
    Scenario { name: "a_gated_pod_with_an_image_volume_is_debugged", body: debug::gated_pod },
    Scenario { name: "a_claim_keeps_its_data_until_it_is_deleted", body: storage::provisioned },
    Scenario { name: "a_restricted_namespace_refuses_a_privileged_pod", body: storage::restricted },
    Scenario { name: "anti_affine_replicas_with_a_budget_survive_a_drain", body: disruption::drain },
    Scenario { name: "a_running_pod_is_resized_and_its_disk_io_limited", body: disruption::limits },
    Scenario { name: "taints_keep_away_whom_nothing_excuses", body: objects::taints },
    Scenario { name: "recreate_never_mixes_and_owners_take_along", body: objects::recreate_and_owners },
    Scenario { name: "a_finalizer_holds_a_finished_pod", body: objects::finalizer },
    Scenario { name: "who_takes_too_much_memory_is_told_so", body: objects::limits_and_host_path },
    Scenario { name: "an_image_can_be_on_one_node_only", body: objects::image_of_one_node },
    Scenario { name: "a_policy_admits_whom_it_names_and_nobody_else", body: policy::ingress },
    Scenario { name: "a_policy_holds_from_a_new_pods_first_packet", body: policy::from_the_first_packet },
    Scenario { name: "a_new_pods_first_syn_is_admitted_by_policy", body: policy::first_syn_is_admitted },
    Scenario { name: "dns_resolves_with_glibc_musl_and_dig", body: dns::resolvers },
    Scenario {
        name: "the_guestbook_survives_a_rolling_update_and_a_dead_node",
        body: guestbook::survives_an_update_and_a_dead_node,
    },
    Scenario { name: "a_service_answers_on_every_kind_of_address", body: services::every_address },
    Scenario {
        name: "a_service_drops_dead_nodes_without_a_control_plane",
        body: services::dead_node_without_control_plane,
    },
    Scenario { name: "daemons_die_and_containers_run_on", body: daemons::die },
    Scenario { name: "a_silent_agent_is_not_ready_and_a_dead_node_unknown", body: nodes::not_ready_then_unknown },
    Scenario { name: "deleted_routes_and_links_come_back", body: nodes::drift },
    Scenario { name: "pods_and_network_work_without_a_control_plane", body: daemons::no_control_plane },
    Scenario { name: "a_node_reboots_without_a_control_plane_and_its_pods_run", body: reboot::without_control_plane },
    Scenario { name: "a_vxlan_tunnel_carries_pods_and_admits_only_nodes", body: tunnels::vxlan },
    Scenario { name: "a_wireguard_tunnel_never_falls_back_to_plain_text", body: tunnels::wireguard },
    Scenario { name: "can_reach_agrees_with_packets_under_each_random_policy", body: reachability::random_policies },
    Scenario { name: "can_reach_explains_a_service_and_blocked_dns", body: reachability::services },
    Scenario { name: "why_names_the_cause_of_planted_faults", body: why::planted_faults },
    Scenario { name: "why_finds_mistakes_between_objects", body: why::mistakes },
    Scenario { name: "check_and_the_dry_run_name_what_a_manifest_lacks", body: check::with_and_without_a_cluster },
    Scenario { name: "shells_complete_kinds_and_names", body: completion::shells },
    Scenario { name: "a_kopf_operator_admits_pods_across_a_leader_kill", body: webhooks::kopf_operator },
    Scenario { name: "a_partitioned_node_is_replaced_and_returns_without_doubles", body: faults::partitioned },
    Scenario { name: "a_paused_node_keeps_its_pods_and_their_data", body: node_loss::pause_keeps_pods },
    Scenario { name: "a_waiting_connection_to_a_lost_pod_ends", body: node_loss::connections_end },
    Scenario { name: "a_fenced_pod_stops_before_it_is_replaced", body: node_loss::fence_after },
    Scenario { name: "cluster_settings_are_validated_and_applied", body: node_loss::settings },
    Scenario { name: "prometheus_scrapes_every_daemon_and_sees_a_lost_quorum", body: monitoring::scraped },
    Scenario { name: "when_most_nodes_are_lost_nothing_is_evicted", body: faults::most_are_lost },
    Scenario { name: "chaos_passes_three_replicas", body: chaos::three_replicas },
    Scenario { name: "chaos_fails_a_pinned_pod_and_names_the_cause", body: chaos::pinned },
    Scenario { name: "chaos_refuses_bad_scenarios_and_heals_when_interrupted", body: chaos::refused_and_interrupted },
    Scenario { name: "lossy_wires_are_no_death", body: wires::loss_kills_nobody },
    Scenario { name: "a_node_that_stood_still_declares_nobody_dead", body: wires::stood_still },
    Scenario { name: "a_node_cut_off_one_way_does_not_flap", body: wires::one_way },
    Scenario { name: "a_wiped_member_joins_anew_and_catches_up", body: faults::wiped_member },
    Scenario { name: "a_removed_member_is_told_so_and_its_wiped_machine_joins_anew", body: members::removed_and_back },
    Scenario { name: "a_member_with_an_emptied_log_learns_under_a_new_id", body: members::emptied_log },
    Scenario { name: "leadership_is_handed_to_another_member_on_request", body: members::handed_over },
    Scenario { name: "a_leader_without_its_majority_is_not_told_as_leader", body: members::cut_off_leader },
    Scenario { name: "a_followed_log_outlives_the_member_it_came_through", body: members::followed_log },
    Scenario { name: "access_from_a_pod_follows_its_service_account", body: access::from_a_pod },
    Scenario { name: "access_of_a_user_follows_its_bindings", body: access::as_a_user },
    Scenario { name: "daemons_keys_open_only_their_own_doors", body: trust::roles },
    Scenario { name: "every_port_is_documented_and_closed_to_strangers", body: ports::no_anonymous_port },
    Scenario { name: "secrets_lie_on_no_disk_in_the_clear", body: trust::secrets },
    Scenario { name: "certificates_that_live_for_seconds_are_renewed", body: renewal::short_lived },
    Scenario { name: "real_images_are_pulled_from_a_real_registry", body: registry::real_software },
    Scenario { name: "private_images_need_the_right_credentials", body: private_registry::credentials },
    Scenario { name: "an_index_gives_each_node_its_own_platform", body: private_registry::platforms },
    Scenario { name: "what_a_lying_registry_serves_is_refused", body: private_registry::tampered },
    Scenario { name: "a_slow_pull_of_zstd_layers_tells_its_progress", body: private_registry::slow_zstd },
    Scenario { name: "node_agents_and_no_pods_pull_through_the_relay", body: outside::relay },
    Scenario { name: "egress_reaches_the_network_but_not_the_hosts_loopback", body: outside::egress },
    Scenario { name: "an_exposed_service_survives_node_failures", body: outside::expose },
    Scenario { name: "the_readme_runs_as_written", body: manual::readme },
    Scenario { name: "the_tutorial_runs_as_written", body: manual::tutorial },
    Scenario { name: "the_counter_example_fails_and_then_passes", body: manual::counter_example },
    Scenario { name: "real_client_kubectl_runs_the_tutorial", body: manual::tutorial_with_kubectl },
    Scenario { name: "the_examples_do_what_their_comments_say", body: manual::examples },
    Scenario { name: "the_pytest_example_passes", body: manual::pytest_example },
    Scenario { name: "recovery_from_a_lost_certificate_is_by_revocation", body: recovery::revocation },
    Scenario { name: "recovery_from_a_damaged_log_waits_for_quorum", body: recovery::damaged_log },
    Scenario { name: "recovery_from_a_full_disk_needs_only_space", body: recovery::full_disk },
    Scenario { name: "recovery_from_a_lost_majority_keeps_pods_running", body: recovery::lost_majority },
    Scenario { name: "recovery_from_a_backup_brings_back_every_object", body: recovery::backup_and_restore },
];
