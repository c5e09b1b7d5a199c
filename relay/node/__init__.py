"""Builds a node from its configuration, as an ordered list of Twisted services.

``embedded`` creates the services that ``assembly`` lists, and ``process.main`` extends it for ``relay run`` and twistd.
``service`` defines the services' base class and their container, and ``docs/internals/architecture.md`` describes their
order.

Modules:
    deployment, single_process: Choose the services and stores that depend on how the node is deployed.
    stop_sequence, stop_deadline: The steps in which the services stop, and their time limits.
    data_layout: Says which data a node shares, and checks its data directory.
    file_modes: Closes old data files to other users.
    exchange, shared_tables: Connect the core to other processes, and to the tables that they share.
    sharing: Connects queues and sessions to other processes, for all deployments.
    storage, core, auth, hooks, handlers, rooms, admission, health, admin, listeners: Each defines one service.
    room_checkpoints: Stores the checkpoints of game rooms in the keys.
    capacity: The service that reports shared limits that are nearly reached.
    endpoints, grpc, listener_control: Listener addresses, the gRPC methods, and run-time listener changes.
    command_line: Applies the options that override the configuration.
    threads: The service that looks after relay's own thread pools.
    application_start: The service that tells ``health`` whether the plugins and components have started.
    restart_wait: The service with which a restart waits for running work before the node stops.
    charts: The service that keeps the past of the console's charts.
    _outages: Finds unreachable Raft members and interrupted bridges, for ``health``.
    portal: Authenticates clients with a ``twisted.cred`` portal.
    config_view, key_files, plugins: Settings for the admin API, key files, and plugin loading.
    application_metrics: Collects the application's own Prometheus metrics.
    plugin_settings: Gives the plugins their settings.
    offline_handlers: Loads the plugins' handlers without a node, for ``relay openapi``.
    application_view, application_secrets, start_errors: What operators see of plugins, components and their errors.
    hook_formats, reloading: The formats of HTTP hooks, and the parts of a reload that depend on the running node.

Packages:
    bridges: Brokers, registries, webhooks and OpenTelemetry.
    checks: Configuration and preflight checks.
    cluster: A cluster or mesh.
    config_sources: The ``$config`` procedures, and the directories and registry prefixes that they mirror.
    in_process: Clients that run inside the node.
    local_keys: Keys and elections without a cluster or the Redis store.
    nat: Peer-to-peer connections, tunnels, the reverse proxy and file transfer.
    process: The reactor, logging, signals and resource limits.
    redis: Messages and state in Redis.
    singletons: The plugins' tasks that run in exactly one process.
    workers: Running one node as several processes.
"""
