"""Divides the test modules between ``bin/test``, ``bin/test-extended`` and ``bin/test-weekly``.

The extended suite is defined as everything else, so no module can be missed by all. The weekly suite also takes the
``WEEKLY_PARTS`` out of the other suites' modules.
"""

from relay.test.support.paths import TESTS
from relay.test.tools.discovery import find_test_files, module_name, qualified, short_name, split_name

QUICK_DIRECTORIES = ("unit", "integration", "project")
EXTENDED_MODULES = frozenset(
    (
        "test_access_model",
        "test_admin_listener",
        "test_allow_origin",
        "test_application_endpoints",
        "test_authentication_samples",
        "test_backend_application",
        "test_backend_doubts",
        "test_cli_client",
        "test_cli_config",
        "test_cli_demo",
        "test_cli_key",
        "test_cli_operate",
        "test_cli_queue",
        "test_cli_raft",
        "test_cli_run",
        "test_cli_signals",
        "test_client_aio",
        "test_client_dialing",
        "test_client_tx",
        "test_cluster_cycles",
        "test_cluster_readiness",
        "test_compiling",
        "test_config_sources",
        "test_crossbar_node",
        "test_crossbar_topologies",
        "test_data_formats",
        "test_defaults_in_workers",
        "test_deploy",
        "test_direct_client",
        "test_doc_samples",
        "test_doubts",
        "test_dynamic_members",
        "test_endings",
        "test_entry_points",
        "test_expose_forever",
        "test_failed_starts",
        "test_file_transfers",
        "test_finding_services",
        "test_forking",
        "test_generated_results",
        "test_graceful_restart",
        "test_graceful_stop",
        "test_guarded_channels",
        "test_last_release",
        "test_library_internals",
        "test_linters",
        "test_listener_control",
        "test_majula_node",
        "test_migration_nodes",
        "test_mqtt_garbage",
        "test_mutation_tool",
        "test_neighbours",
        "test_packaging",
        "test_platforms",
        "test_plugin_metrics",
        "test_power_cut",
        "test_production",
        "test_protocol_integration",
        "test_pydantic_large_bodies",
        "test_queue_node",
        "test_queue_purge",
        "test_raft_processes",
        "test_recovery_model",
        "test_reload_connections",
        "test_reload_settings",
        "test_repetitions",
        "test_restart_application",
        "test_restart_directories",
        "test_restart_running_work",
        "test_room_checkpoints",
        "test_room_states",
        "test_runner",
        "test_secret_change",
        "test_sent_traces",
        "test_service_manager",
        "test_set_address",
        "test_shipped_deployments",
        "test_shipped_examples",
        "test_shipped_sites",
        "test_site_access_model",
        "test_skipped_runs",
        "test_slot_nodes",
        "test_stale_facts",
        "test_start",
        "test_stored_operations",
        "test_streamed_answers",
        "test_subscription_tokens",
        "test_testing",
        "test_testing_forks",
        "test_tracing_process",
        "test_tunnels",
        "test_undecodable_replicas",
        "test_vectors",
        "test_wal_crash",
        "test_wamp_garbage",
        "test_webhooks_process",
        "test_workers",
        "test_workers_cluster",
    )
)
"""The modules in those directories that need other programs, start many nodes, or try many crashes or random inputs."""
QUICK_REDIS_MODULES = frozenset(("test_redis_expiry", "test_redis_history", "test_redis_queues", "test_redis_state"))
"""The quick suite has these too. They need only ``redis-server``, and are skipped without it."""
QUICK_ADAPTER_MODULES = frozenset(("test_celery_broker", "test_channel_layer"))
"""The quick suite's only tests of ``relay.celery`` and ``relay.channels``."""
WEEKLY_MODULES = {
    "test_bench": "builds a load generator with Go, and keeps the processors busy for minutes",
    "test_bench_compare": "builds and runs the servers that relay is compared with",
    "test_bench_raft": "builds a load generator with Go, and runs a cluster of etcd",
    "test_bridge_faults": "is a sample of a campaign that pauses and kills brokers",
    "test_brokers": "downloads and runs Kafka, NATS and RabbitMQ",
    "test_campaigns": "soaks and overloads nodes for minutes",
    "test_celery_kills": "is a sample of a campaign that kills nodes and Celery's workers",
    "test_client_generators": "installs openapi-python-client and openapi-typescript",
    "test_cloud_logs_example": "installs the SDKs of two cloud vendors",
    "test_cluster_backup": "is a sample of a campaign; test_moves also backs up and restores a cluster",
    "test_compiled_installation": "compiles relay twice more, which takes minutes",
    "test_console_exactness": "drives both Firefox and Chromium through generated inputs",
    "test_dialed_settings": "waits for real timeouts for more than ten minutes",
    "test_django_example": "runs Django, its workers and Chromium",
    "test_fleet_example": "runs Chromium and a fleet of processes in every deployment, for minutes",
    "test_installers": "installs relay with pip, uv and pipx, for more than ten minutes",
    "test_log_soak": "keeps a cluster under load for more than a minute",
    "test_nextjs": "downloads Next.js and builds an application with it",
    "test_outbox_campaign": "is a sample of a campaign that kills nodes, Redis and PostgreSQL",
    "test_production_crowd": "opens 5,000 WebSockets through nginx, which keeps a processor busy for most of a minute",
    "test_real_hosts": "boots machines with systemd, and updates and replaces them for minutes",
    "test_replacing_founders": "copies a history to two nodes over slow links, for minutes",
    "test_restarts": "is a sample of a campaign; test_graceful_restart also keeps the sockets open",
    "test_stores_campaign": "is a sample of a campaign; test_store_machine and test_store_promises compare the stores",
    "test_streamed_answers_deployed": "waits through rolling restarts and an outage, for minutes",
    "test_turn_clients": "runs coturn's clients and libnice",
    "test_upgraded_sessions": "upgrades from 1.1 after a crash; test_upgraded_sites does so after a graceful stop",
    "test_windows": "downloads a Python for Windows and runs it under Wine, for more than ten minutes",
}
"""The modules that are too costly for every change, each with its reason. None may guard an everyday path."""
WEEKLY_PARTS = frozenset(
    (
        # Formats between the oldest and that of 1.1, from which sites upgrade. Those two stay in every run of CI.
        # `.github/workflows/formats.yml` runs all formats when a store changes.
        *(f"test_data_formats.Format{number}{kind}Tests" for number in range(2, 11) for kind in ("Node", "Cluster")),
        *(f"test_data_formats.Format{number}RedisTests" for number in range(3, 11)),
        *(f"test_data_formats.Format{number}RedisStoreTests" for number in range(4, 11)),
        # The format of 2.0, which no release has had to migrate yet. That workflow runs it too.
        *(f"test_data_formats.Format12{kind}Tests" for kind in ("Node", "Cluster", "Redis", "RedisStore")),
        # Triggers on the oldest and the newest PostgreSQL, from conda-forge:
        *(
            f"test_outbox_triggers.{version}{subject}Tests"
            for version in ("Oldest", "Newest")
            for subject in (
                *("Announcement", "Partition", "Migration", "PartitionedMigration", "Replication"),
                *("Unsupported", "EarlierRelease", "Value", "RowValue", "Permission"),
            )
        ),
        "test_outbox_triggers.NewestLocaleTests",
        # Samples of campaigns:
        "test_access_campaign.AccessCampaignTests.test_sites_on_redis_agree_with_the_model",
        "test_ageing.SampleTests",
        "test_faults.SampleTests.test_flood_of_a_clusters_small_volumes_stops_nobody_else_and_can_be_purged",
        "test_faults.SampleTests.test_lossy_failover_and_resharding_leave_no_unreported_gap",
        "test_faults.SampleTests.test_redis_store_survives_a_pause_and_the_loss_of_a_node_and_a_primary",
        "test_last_release_clients.PreviousClientModelTests",
        "test_nat_matrix.SpecialNetworkTests",
        "test_unattended.GuideTests.test_faults_and_a_revoked_key",
        # Further variants of a sweep:
        "test_console_sweeps.NodeTests",
        "test_console_sweeps.RedisTests",
        "test_console_sweeps.WorkerTests",
        "test_entry_points.PlainFunctionTests",
        "test_entry_points.TwistedCoroutineTests",
        "test_entry_points.WrappedTaskTests",
        "test_neighbours.AllAtOnceTests",
        "test_neighbours.NeighbourTests.test_checklist_leaves_a_share_for_the_neighbour",
        "test_neighbours.OneRealmTests.test_budget_holds_when_queues_and_services_are_on_other_nodes",
        "test_neighbours.OneRealmTests.test_each_holding_blocks_the_others_without_the_budget",
        "test_reload_settings.AllSettingsTests.test_applied_settings_take_effect",
        "test_repetitions.InProcessClientTests",
        "test_repetitions.PlainEntryPointTests",
        "test_repetitions.TwistedClientTests",
        "test_repetitions.TwistedEntryPointTests",
        # Stops and restarts with endless work or a blocked loop:
        "test_endings.BlockedLoopTests",
        "test_endings.FailedStartTests.test_endless_work_is_left_behind",
        "test_endings.ReloadTests.test_endless_work_is_left_behind",
        "test_endings.RestartTests.test_endless_work_is_left_behind",
        "test_endings.RestartWithWorkersTests.test_endless_work_is_left_behind",
        "test_endings.SlowReportTests",
        "test_endings.WithoutDeadlineTests",
        "test_restart_running_work.ProxyTests.test_endless_request_gets_its_time_only_once",
        "test_restart_running_work.RunningWorkTests.test_endless_call_gets_its_time_only_once",
        "test_restart_running_work.RunningWorkTests.test_endless_job_gets_its_time_only_once",
        "test_restart_running_work.TunnelTests",
        # Restarts in rare settings:
        "test_graceful_restart.SignalTests.test_reload_while_relay_is_imported_is_applied_afterwards",
        "test_graceful_restart.SocketTests.test_adopted_socket_stays_non_blocking_on_epoll",
        "test_graceful_restart.SocketTests.test_sockets_stay_open_on_epoll",
        "test_restart_application.CommandTests.test_check_may_take_longer_than_the_timeout",
        "test_restart_application.OtherNodeTests",
        "test_restart_directories.DirectoryTests.test_restart_needs_no_access_to_the_first_directory",
        "test_restart_directories.MovedLinkTests",
        # Rare operations and faults, of which a simpler case stays:
        "test_cli_raft.ClusterTests.test_membership_commands_survive_killed_leader",
        "test_cluster_readiness.ReplacedFounderTests",
        "test_compiling.BuildTests.test_demand_fails_if_mypyc_does",
        "test_compiling.BuildTests.test_one_failed_library_leaves_all_out",
        "test_failed_starts.FailedStartTests.test_cluster",
        "test_forked_children.OrphanTests.test_fork_during_a_restart_in_place",
        "test_forked_children.OrphanTests.test_workers_on_twisteds_reactor",
        "test_kcp_interop.PeerTests.test_kcptun_interoperates_both_ways",
        "test_key_group_nodes.ClusterTests.test_backup_restores_a_group_even_if_it_is_not_configured",
        "test_key_group_nodes.ClusterTests.test_survivor_recovers_the_groups",
        "test_majority_guard.MajorityGuardTests.test_raft_procedure_needs_force",
        "test_moves.MoveTests.test_empty_stores_repeat_no_revisions_or_fencing_tokens",
        "test_moves.MoveTests.test_fencing_tokens_keep_increasing_after_a_repair",
        "test_moves.UnfinishedImportTests",
        "test_outbox_outages.OutageTests.test_crashed_node_does_not_mark_stored_publications",
        "test_paused_workers.PausedWorkerTests.test_paused_secondary_worker_learns_what_it_has_missed",
        "test_production_hosts.HostTests.test_deleted_package_may_not_hide_a_new_module",
        "test_production_hosts.HostTests.test_host_of_a_cluster_stops_at_changes_that_would_split_it",
        "test_production_hosts.HostTests.test_script_of_the_user_replaces_the_clusters_secret",
        "test_raft_processes.ProcessTests.test_mismatched_configuration_aborts_startup",
        "test_redis_expiry_nodes.NodeTests.test_wrong_clock_does_no_harm_without_the_right_to_call_time",
        "test_redis_rejoin.RejoinTests.test_cluster_and_workers",
        "test_secret_change.SecretChangeTests",
        "test_skipped_runs.SkippedRunTests.test_workers",
        "test_store_space.VolumeTests.test_flood_of_many_channels_leaves_room_for_a_small_one",
        "test_testing_forks.ChangedCodeTests.test_changed_replacement_of_a_library",
        "test_testing_forks.ChangedCodeTests.test_new_sitecustomize_runs",
        "test_testing_forks.LifetimeTests.test_forked_child_of_the_test_process_has_its_own_fork_server",
        "test_testing_forks.LifetimeTests.test_killed_fork_server_is_replaced",
        "test_undecodable_replicas.UndecodableReplicaTests.test_damage_on_one_node_stops_no_other",
        "test_workers_cluster.WrongClockTests",
        # Rare ways in which an upgrade from 1.x goes wrong, or in which a node of 1.x is found:
        "test_incompatible_neighbours.MessageTests.test_kafka",
        "test_incompatible_neighbours.MessageTests.test_nats",
        "test_incompatible_neighbours.MessageTests.test_rabbitmq",
        "test_incompatible_neighbours.MessageTests.test_redis_cluster",
        "test_incompatible_neighbours.SearchTests",
        "test_incompatible_neighbours.StoreTests.test_frozen_node_cannot_rejoin",
        "test_incompatible_neighbours.StoreTests.test_node_that_started_without_redis_waits_for_the_old_one_to_end",
        "test_incompatible_neighbours.StoreTests.test_several_nodes_start_at_once_after_a_kill",
        "test_incompatible_nodes.ClusterTests.test_founder_finds_an_old_node_in_the_registry",
        "test_incompatible_nodes.ClusterTests.test_node_keeps_running_instead_of_restarting_beside_an_old_one",
        "test_incompatible_nodes.ClusterTests.test_node_that_was_left_behind_cannot_join_until_it_is_upgraded",
        "test_incompatible_nodes.ClusterTests.test_old_node_with_another_secret_does_not_block_a_start",
        "test_incompatible_nodes.MeshTests.test_old_node_is_found_by_multicast",
        "test_incompatible_nodes.MeshTests.test_old_node_that_dials_is_ignored_and_reported",
        "test_incompatible_nodes.MeshTests.test_old_node_that_is_discovered_later_is_ignored_and_reported",
        "test_incompatible_nodes.MeshTests.test_old_node_with_another_secret_raises_no_problem",
        "test_incompatible_nodes.ReplacedInstallationTests.test_node_on_a_bus_does_not_restart",
        "test_incompatible_nodes.ReplacedInstallationTests.test_worker_refuses_an_old_supervisor_until_the_node_restarts",
        "test_production_hosts.LastReleaseTests.test_its_script_goes_back_to_files_that_open_the_converted_data",
        "test_production_hosts.LastReleaseTests.test_new_files_are_refused_until_the_host_has_the_new_version",
        "test_production_hosts.LastReleaseTests.test_new_script_does_not_go_back_to_its_files",
        "test_production_hosts.LastReleaseTests.test_nodes_on_redis_start_together_once_all_have_stopped",
        "test_production_hosts.LastReleaseTests.test_script_of_the_user_cannot_upgrade_one_host_of_a_cluster",
        *(f"test_upgraded_sites.{site}Tests.test_after_a_kill" for site in ("Cluster", "Redis", "Workers")),
        # The same with the newest releases of libraries, instead of the pinned ones:
        "test_live_queries.GuideTests.test_recipes_with_the_newest_libraries",
        # The maintainers' tools that are seldom used:
        "test_mutation_tool.CommandTests",
        "test_set_address.SetAddressTests",
        # A further check of the chart, which downloads and runs Kubernetes' API server:
        "test_deploy.ApiServerTests",
        # Further uses of the installed wheel:
        "test_packaging.DemoTests",
        "test_packaging.TypeCheckingTests",
        "test_packaging.WheelTests.test_installed_tests_run_or_skip_with_the_reason",
        "test_packaging.ZopePluginTests",
    )
)
"""The classes and tests that are costly, and repeat what stays in their module or try a rare case.

None may guard an everyday path. An entry does not include the subclasses of its class.
"""
REAL_START_MODULES = frozenset(
    (
        # Starting, restarting and ending the process:
        "test_cli_run",
        "test_endings",
        "test_graceful_restart",
        "test_restart_application",
        "test_restart_directories",
        "test_restart_running_work",
        "test_service_manager",
        "test_start",
        # Imports and packaging:
        "test_packaging",
        "test_plugin_libraries",
        "test_protocol_integration",
        # The growth of a node's memory:
        "test_ageing",
        "test_dialect_garbage",
        "test_memory_budget_nodes",
        "test_neighbours",
    )
)
"""The modules whose nodes are never forked; see ``relay/util/fork_server.py``. Nor are the weekly suite's."""
COMPILED_DIRECTORIES = ("integration", "interop")
COMPILED_MODULES = frozenset(
    (
        # The manual's samples, today's and the last release's:
        "test_backend_doubts",
        "test_call_log_example",
        "test_doc_samples",
        "test_doubts",
        "test_examples",
        "test_guard_samples",
        "test_last_release",
        "test_node_doc",
        "test_operating_doc",
        "test_password_sample",
        "test_shipped_examples",
        "test_testing_isolation",
        # Compiled code can form reference cycles that the same source does not:
        "test_repetitions",
    )
)
FUZZER_SUFFIXES = ("_fuzz", "_garbage", "_spoofed")
"""With ``--partly-compiled``, those directories and modules run compiled, and so do the modules with these suffixes."""
NEVER_COMPILED = {
    "test_acknowledgements.AcknowledgementTests": "It patches a method.",
    "test_admin_fanout.MissingTests.test_exception_loses_only_one_nodes_reply": "It replaces a table with None.",
    "test_ageing.SampleTests": "It inspects the attributes of objects.",
    "test_backend_publisher.OrderTests.test_large_audience_ends_the_batch": "It patches a constant.",
    "test_backend_publisher.OrderTests.test_publications_that_follow_each_other_are_not_divided": (
        "It patches a constant."
    ),
    "test_backlog_budgets": "It patches a function, so that a fake peer takes streamed calls.",
    "test_core_history.OnDiskTests": "It patches constants and a method.",
    "test_last_release.InterfaceTests.test_python_names_and_signatures": "It inspects Python functions.",
    "test_journaled_histories.BatchTests.test_publication_does_not_overtake_a_rejected_one": ("It patches a method."),
    "test_own_events.OwnEventTests.test_waits_for_a_sink_if_a_shared_history_delivers_first": "It patches a method.",
    "test_pending.PendingCallTests.test_results_match_reference": "It replaces a class.",
    "test_reference.ReferenceTests.test_pages_are_current": "It reads the source of classes.",
    "test_transport_table.RowTests.test_http": "It patches a constructor.",
    "test_tunnel_time.OutageTests": "It has a fake session.",
    "test_turns.PortionSizeTests": "It patches a constant.",
    "test_upgrade.UpgradeTests": "It patches a method.",
}
"""The modules, classes and tests that run uncompiled even with ``--compiled``, each with its reason.

Compiled code refuses a mock for one of its classes, ignores a patch of its functions, and cannot be inspected. Nothing
else is a reason: any other difference is a bug. An entry does not include the subclasses of its class.
"""


def is_compiled_in_ci(name):
    """Return whether ``--partly-compiled`` runs the test or module with this dotted name on the compiled copy."""
    stem = split_name(name)[0]
    directory = name.removeprefix("relay.test.").partition(".")[0]
    return directory in COMPILED_DIRECTORIES or stem in COMPILED_MODULES or stem.endswith(FUZZER_SUFFIXES)


def is_never_compiled(name):
    """Return whether an entry of ``NEVER_COMPILED`` includes the test, class or module with this dotted name."""
    return any(f"{short_name(name)}.".startswith(f"{entry}.") for entry in NEVER_COMPILED)


def never_compiled_parts(name):
    """Return the dotted names of the entries of ``NEVER_COMPILED`` that are parts of this module or class."""
    return [qualified(entry) for entry in NEVER_COMPILED if entry.startswith(f"{short_name(name)}.")]


def needs_real_starts(name):
    """Return whether the test or module with this dotted name starts each node in a new interpreter."""
    stem = split_name(name)[0]
    return stem in REAL_START_MODULES or stem in WEEKLY_MODULES


def suite_of(path):
    """Return the name of the suite that a test file belongs to."""
    if path.stem in WEEKLY_MODULES:
        return "weekly"
    directory = path.relative_to(TESTS).parts[0]
    is_quick = directory in QUICK_DIRECTORIES and path.stem not in EXTENDED_MODULES
    return "quick" if is_quick or path.stem in QUICK_REDIS_MODULES | QUICK_ADAPTER_MODULES else "extended"


def weekly_part_of(name):
    """Return the entry of ``WEEKLY_PARTS`` that includes the test or class with this dotted name, or None."""
    stem, rest = split_name(name)
    class_name = rest.partition(".")[0]
    return next((part for part in (f"{stem}.{class_name}", f"{stem}.{rest}") if part in WEEKLY_PARTS), None)


def suite_names(suite):
    """Return the dotted names of a suite's test modules, and for the weekly suite also those of its parts."""
    modules = [module_name(path) for path in find_test_files() if suite_of(path) == suite]
    parts = sorted(WEEKLY_PARTS) if suite == "weekly" else []
    return [*modules, *map(qualified, parts)]
