"""The ``relay`` command line.

``main`` lists the commands and imports each on demand. Most commands are split into two modules: one declares the
options, and a ``*_run`` module contains the implementation. ``--help`` is fast because it does not import the
implementation.

Commands:
    server, reloader                    ``relay run``, and the supervisor of ``--reload``
    restart_run                         waits for a node that ``relay node restart`` has restarted
    bounded_exit                        ends a check whose imports have left threads running
    restart_check                       the program with which a running node checks that it could restart
    new, project_template/              ``relay new``
    init, raft_init, _config_generator  ``relay init`` and ``relay cluster init``
    _retired                            accepts or refuses ``--defaults``
    production                          ``relay production``
    config, config_check, config_docs   ``relay config``, and the configuration reference
    docs, manual                        ``relay docs``, and where its pages are
    openapi                             ``relay openapi``
    key, key_insertion, tokens          ``relay key`` and ``relay token``
    client, client_run                  the messaging commands, such as ``relay publish``
    client_status, attention            ``relay status``
    proxied_http                        its requests through an HTTP proxy
    queue, queue_run, queue_purge       ``relay queue``
    files, files_run                    ``relay send`` and ``relay receive``
    tunnels, tunnels_run, nat           ``relay expose``, ``relay forward`` and ``relay nat``
    tunnels_file, tunnels_plan          their file, and the checks of their entries
    tunnels_report                      their output
    tunnels_forever, token_file         ``relay expose --forever`` and ``--token-file``
    admin, admin_run                    the commands that are generated from the admin API's operations
    profile, profile_run                ``relay node profile``
    cluster, cluster_status             ``relay cluster status`` and ``relay cluster token``
    cluster_backup, cluster_backup_run  the ``relay cluster`` commands for disaster recovery
    raft, raft_run                      ``relay raft``
    raft_locks, raft_locks_run          ``relay raft lock`` and ``relay raft election``
    store, wal                          ``relay store`` and ``relay wal``
    bench, _demo                        ``relay bench`` and ``relay demo``

Helpers:
    terminal                            writes all output, and escapes it for terminals
    output, progress, exit_codes        what commands print, and their exit status
    aliases, param_types                alternative names for commands, and types of parameters
    confirmation                        makes a destructive command ask first
    restore_notes                       the warning after a restore
    node_names                          shows nodes by name instead of by number
    event_loop                          selects the event loop for transfers and tunnels
    trace_env                           reads and writes the trace context in environment variables
"""
