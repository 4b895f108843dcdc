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
mod chaos_inputs;
mod chaos_network;
mod chaos_reports;
mod chaos_wipe;
mod chaos_writes;
mod check;
mod cli;
mod cli_writes;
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
mod dual_stack;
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
mod ipv6_under_traffic;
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
mod network_disks;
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
mod restic;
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

/// The modules that list their own scenarios.
const MODULES: &[&[Scenario]] = &[
    simulated_node::SCENARIOS,
    small_node::SCENARIOS,
    // Early, so that its group does not end with one lab running alone.
    chaos_context::SCENARIOS,
    addons::SCENARIOS,
    mesh::SCENARIOS,
    consul::SCENARIOS,
    lab_lifecycle::SCENARIOS,
    lab_snapshots::SCENARIOS,
    volume_binding::SCENARIOS,
    volume_transfer::SCENARIOS,
    volume_trash::SCENARIOS,
    volume_clones::SCENARIOS,
    volume_backup::SCENARIOS,
    namespace_restore::SCENARIOS,
    dashboard::SCENARIOS,
    backup_locations::SCENARIOS,
    restic::SCENARIOS,
    oidc::SCENARIOS,
    why::table::SCENARIOS,
    csi::SCENARIOS,
    network_disks::SCENARIOS,
    nfs::SCENARIOS,
    user_namespaces::SCENARIOS,
    devices::SCENARIOS,
    shared_images::SCENARIOS,
    image_peers::SCENARIOS,
    spare_images::SCENARIOS,
    flows::SCENARIOS,
    dual_stack::SCENARIOS,
    ipv6_under_traffic::SCENARIOS,
    host_ports::SCENARIOS,
    hosts::SCENARIOS,
    support_bundle::SCENARIOS,
    grpc_clients::SCENARIOS,
    fabric8::SCENARIOS,
    salvage::SCENARIOS,
    pressure::SCENARIOS,
    chaos_reports::SCENARIOS,
    chaos_wipe::SCENARIOS,
    chaos_faults::SCENARIOS,
    chaos_network::SCENARIOS,
    chaos_data::SCENARIOS,
    chaos_inputs::SCENARIOS,
    chaos_writes::SCENARIOS,
    node_timing::SCENARIOS,
    rejoin::SCENARIOS,
    overload::SCENARIOS,
    rotation::SCENARIOS,
    virtual_ips::SCENARIOS,
    evacuation::SCENARIOS,
    power_off::SCENARIOS,
    cni::SCENARIOS,
    coredns::SCENARIOS,
    from_k3s::SCENARIOS,
    check::SCENARIOS,
    gateway::SCENARIOS,
    sites::SCENARIOS,
    crate::operations::SCENARIOS,
];

/// It removes the lab.
const LAST: &Scenario = &Scenario::new("down_leaves_nothing", slice::down_leaves_nothing).quiet();

/// Every scenario except the upgrades, in running order.
pub fn all() -> Vec<&'static Scenario> {
    let of_modules = MODULES.iter().copied().flatten();
    GENERAL.iter().chain(of_modules).chain([LAST]).collect()
}

const GENERAL: &[Scenario] = &[
    // First: seconds after the others joined through n1, they must do without it.
    Scenario::new("the_first_members_death_right_after_up_is_survived", slice::survives_the_first_member),
    Scenario::new("a_deployment_spreads_and_answers_across_nodes", slice::spreads_and_answers).no_faults(),
    Scenario::new("the_command_lines_codes_and_streams_are_as_documented", cli::table).no_faults(),
    Scenario::new("the_labs_verbs_work_through_its_program", lab_verbs::through_the_program),
    Scenario::new("the_demonstration_tells_its_timeline", lab_verbs::demo),
    Scenario::new("logs_exec_and_port_forward_work_through_any_member", streams::through_any_member).no_faults(),
    Scenario::new("the_kubeconfig_survives_the_loss_of_any_member", api_port::survives_any_member),
    Scenario::new("a_kube_rs_controller_reconciles_through_a_leader_kill", custom_resources::controller),
    Scenario::new("an_exec_outlives_its_caller", streams::caller_dies).no_faults(),
    Scenario::new("logs_know_previous_tail_and_follow", streams::logs_options).no_faults(),
    Scenario::new("logs_since_and_follow_over_rotation", logs::since_and_rotation).long(),
    Scenario::new("a_terminal_reaches_into_a_pod", terminal::exec).no_faults(),
    Scenario::new("a_pod_is_tried_patched_and_given_files_by_hand", by_hand::all).no_faults(),
    Scenario::new("kubectl_verbs_write_manifests_and_services", kubectl_verbs::manifests_and_services).no_faults(),
    Scenario::new("cli_writes_merge_and_record_their_managers", cli_writes::all).no_faults(),
    Scenario::new("kubectl_verbs_attach_to_containers", kubectl_verbs::attach).no_faults(),
    Scenario::new("real_client_kubectl_reaches_into_pods", kubectl::streams).no_faults(),
    Scenario::new("real_client_helm_installs_upgrades_and_rolls_back", ecosystem::helm).long().no_faults(),
    Scenario::new("real_client_k9s_lists_pods_and_shows_logs", ecosystem::k9s).long(),
    Scenario::new("real_client_traefik_routes_an_ingress", ecosystem::traefik).long(),
    Scenario::new("a_terminal_reaches_a_node_of_the_lab", terminal::lab_shell).no_faults(),
    Scenario::new("colour_is_for_terminals_alone", terminal::colour).no_faults(),
    Scenario::new("what_does_not_run_says_why", containers::reasons).no_faults(),
    Scenario::new("probes_start_serve_and_restart", containers::probes),
    Scenario::new("containers_that_share_processes_see_each_other_and_no_way_out", containers::shared_processes)
        .no_faults(),
    Scenario::new("a_pod_on_the_nodes_network_has_its_address", containers::host_network).no_faults(),
    Scenario::new("rollouts_scale_and_conditions_are_as_in_kubernetes", workloads::rollouts).no_faults(),
    Scenario::new("a_daemon_set_follows_a_node_that_joins", apps::daemon_set).long().faults(),
    Scenario::new("postgres_keeps_its_rows_and_a_cron_job_dumps_them", apps::postgres).long(),
    Scenario::new("batch_jobs_complete_or_fail_by_policy", batch::jobs).no_faults(),
    Scenario::new("batch_output_of_a_finished_container_survives_a_power_cut", batch::power_cut),
    Scenario::new("batch_cron_jobs_run_on_schedule", batch::cron_jobs).no_faults(),
    Scenario::new("an_autoscaler_follows_real_load", batch::autoscaling).long().quiet(),
    Scenario::new("a_gated_pod_with_an_image_volume_is_debugged", debug::gated_pod).no_faults(),
    Scenario::new("a_claim_keeps_its_data_until_it_is_deleted", storage::provisioned).no_faults(),
    Scenario::new("a_restricted_namespace_refuses_a_privileged_pod", storage::restricted).no_faults(),
    Scenario::new("anti_affine_replicas_with_a_budget_survive_a_drain", disruption::drain).no_faults(),
    Scenario::new("a_running_pod_is_resized_and_its_disk_io_limited", disruption::limits).no_faults(),
    Scenario::new("taints_keep_away_whom_nothing_excuses", objects::taints).no_faults(),
    Scenario::new("recreate_never_mixes_and_owners_take_along", objects::recreate_and_owners).no_faults(),
    Scenario::new("a_finalizer_holds_a_finished_pod", objects::finalizer).no_faults(),
    Scenario::new("who_takes_too_much_memory_is_told_so", objects::limits_and_host_path).no_faults(),
    Scenario::new("an_image_can_be_on_one_node_only", objects::image_of_one_node).no_faults(),
    Scenario::new("a_policy_admits_whom_it_names_and_nobody_else", policy::ingress).long().no_faults(),
    Scenario::new("a_policy_holds_from_a_new_pods_first_packet", policy::from_the_first_packet).no_faults(),
    Scenario::new("a_new_pods_first_syn_is_admitted_by_policy", policy::first_syn_is_admitted).quiet(),
    Scenario::new("dns_resolves_with_glibc_musl_and_dig", dns::resolvers).long(),
    Scenario::new(
        "the_guestbook_survives_a_rolling_update_and_a_dead_node",
        guestbook::survives_an_update_and_a_dead_node,
    )
    .quiet(),
    Scenario::new("a_service_answers_on_every_kind_of_address", services::every_address).no_faults(),
    Scenario::new("a_service_drops_dead_nodes_without_a_control_plane", services::dead_node_without_control_plane),
    Scenario::new("daemons_die_and_containers_run_on", daemons::die).quiet(),
    Scenario::new("a_silent_agent_is_not_ready_and_a_dead_node_unknown", nodes::not_ready_then_unknown),
    Scenario::new("deleted_routes_and_links_come_back", nodes::drift),
    Scenario::new("pods_and_network_work_without_a_control_plane", daemons::no_control_plane).long().faults(),
    Scenario::new("a_node_reboots_without_a_control_plane_and_its_pods_run", reboot::without_control_plane)
        .long()
        .faults(),
    Scenario::new("a_vxlan_tunnel_carries_pods_and_admits_only_nodes", tunnels::vxlan).long().faults(),
    Scenario::new("a_wireguard_tunnel_never_falls_back_to_plain_text", tunnels::wireguard),
    Scenario::new("can_reach_agrees_with_packets_under_each_random_policy", reachability::random_policies)
        .long()
        .no_faults(),
    Scenario::new("can_reach_explains_a_service_and_blocked_dns", reachability::services).no_faults(),
    Scenario::new("why_names_the_cause_of_planted_faults", why::planted_faults).long().faults(),
    Scenario::new("why_finds_mistakes_between_objects", why::mistakes).long(),
    Scenario::new("check_and_the_dry_run_name_what_a_manifest_lacks", check::with_and_without_a_cluster),
    Scenario::new("shells_complete_kinds_and_names", completion::shells).long().no_faults(),
    Scenario::new("a_kopf_operator_admits_pods_across_a_leader_kill", webhooks::kopf_operator).long(),
    Scenario::new("a_partitioned_node_is_replaced_and_returns_without_doubles", faults::partitioned),
    Scenario::new("a_paused_node_keeps_its_pods_and_their_data", node_loss::pause_keeps_pods).long().faults(),
    Scenario::new("a_waiting_connection_to_a_lost_pod_ends", node_loss::connections_end).long().faults(),
    Scenario::new("a_new_pod_waits_for_a_removed_one_with_its_claim", node_loss::reapplied_deployment_waits),
    Scenario::new("a_fenced_pod_stops_before_it_is_replaced", node_loss::fence_after),
    Scenario::new("cluster_settings_are_validated_and_applied", node_loss::settings),
    Scenario::new("prometheus_scrapes_every_daemon_and_sees_a_lost_quorum", monitoring::scraped).long().faults(),
    Scenario::new("when_most_nodes_are_lost_nothing_is_evicted", faults::most_are_lost),
    Scenario::new("chaos_passes_three_replicas", chaos::three_replicas).long().quiet(),
    Scenario::new("chaos_fails_a_pinned_pod_and_names_the_cause", chaos::pinned),
    Scenario::new("chaos_refuses_bad_scenarios_and_heals_when_interrupted", chaos::refused_and_interrupted)
        .long()
        .faults(),
    Scenario::new("lossy_wires_are_no_death", wires::loss_kills_nobody).long().quiet(),
    Scenario::new("a_node_that_stood_still_declares_nobody_dead", wires::stood_still).long().quiet(),
    Scenario::new("a_node_cut_off_one_way_does_not_flap", wires::one_way).long().quiet(),
    Scenario::new("a_wiped_member_joins_anew_and_catches_up", faults::wiped_member),
    Scenario::new("a_removed_member_is_told_so_and_its_wiped_machine_joins_anew", members::removed_and_back).long(),
    Scenario::new("a_member_with_an_emptied_log_learns_under_a_new_id", members::emptied_log),
    Scenario::new("leadership_is_handed_to_another_member_on_request", members::handed_over),
    Scenario::new("a_leader_without_its_majority_is_not_told_as_leader", members::cut_off_leader),
    Scenario::new("a_followed_log_outlives_the_member_it_came_through", members::followed_log).long().faults(),
    Scenario::new("access_from_a_pod_follows_its_service_account", access::from_a_pod).long().faults(),
    Scenario::new("access_of_a_user_follows_its_bindings", access::as_a_user).no_faults(),
    Scenario::new("daemons_keys_open_only_their_own_doors", trust::roles).no_faults(),
    Scenario::new("every_port_is_documented_and_closed_to_strangers", ports::no_anonymous_port).no_faults(),
    Scenario::new("secrets_lie_on_no_disk_in_the_clear", trust::secrets).no_faults(),
    Scenario::new("certificates_that_live_for_seconds_are_renewed", renewal::short_lived).long(),
    Scenario::new("real_images_are_pulled_from_a_real_registry", registry::real_software).long(),
    Scenario::new("private_images_need_the_right_credentials", private_registry::credentials).no_faults(),
    Scenario::new("an_index_gives_each_node_its_own_platform", private_registry::platforms).no_faults(),
    Scenario::new("what_a_lying_registry_serves_is_refused", private_registry::tampered).no_faults(),
    Scenario::new("a_slow_pull_of_zstd_layers_tells_its_progress", private_registry::slow_zstd).long().no_faults(),
    Scenario::new("node_agents_and_no_pods_pull_through_the_relay", outside::relay).long().no_faults(),
    Scenario::new("egress_reaches_the_network_but_not_the_hosts_loopback", outside::egress).no_faults(),
    Scenario::new("an_exposed_service_survives_node_failures", outside::expose).long().faults(),
    Scenario::new("the_readme_runs_as_written", manual::readme).quiet(),
    Scenario::new("the_tutorial_runs_as_written", manual::tutorial).long(),
    Scenario::new("the_counter_example_fails_and_then_passes", manual::counter_example).long().quiet(),
    Scenario::new("real_client_kubectl_runs_the_tutorial", manual::tutorial_with_kubectl).long(),
    Scenario::new("the_examples_do_what_their_comments_say", manual::examples).long(),
    Scenario::new("the_pytest_example_passes", manual::pytest_example).long(),
    Scenario::new("recovery_from_a_lost_certificate_is_by_revocation", recovery::revocation),
    Scenario::new("recovery_from_a_damaged_log_waits_for_quorum", recovery::damaged_log),
    Scenario::new("recovery_from_a_full_disk_needs_only_space", recovery::full_disk),
    Scenario::new("recovery_from_a_lost_majority_keeps_pods_running", recovery::lost_majority),
    Scenario::new("recovery_from_a_backup_brings_back_every_object", recovery::backup_and_restore).long().faults(),
];
