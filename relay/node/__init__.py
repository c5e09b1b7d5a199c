"""Builds a node from its configuration, as an ordered list of Twisted services.

``relay.tap`` calls ``process.main``, which creates the services that ``assembly`` lists. ``service`` defines the
services' base class and their container, and ``docs/internals/architecture.md`` describes their order.

Modules:
    deployment, single_process: Choose the services and stores that depend on how the node is deployed.
    sharing: Connects queues and sessions to other processes, for all deployments.
    storage, core, auth, handlers, rooms, admission, admin, listeners: Each defines one service.
    endpoints, grpc, listener_control: Listener addresses, the gRPC methods, and run-time listener changes.
    config_view, key_files, plugins: Settings for the admin API, key files, and plugin loading.

Packages:
    bridges: Brokers, registries, webhooks and OpenTelemetry.
    checks: Configuration and preflight checks.
    cluster: Cluster and mesh membership.
    nat: Peer-to-peer connections, tunnels, the reverse proxy and file transfer.
    process: The reactor, logging, signals and resource limits.
    redis: Messages and state in Redis.
    workers: Running one node as several processes.
"""
