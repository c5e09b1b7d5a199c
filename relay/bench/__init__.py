"""The benchmarks behind ``relay bench``.

Modules:
    workloads, load          the standard workloads, and the runner for load generators
    python_load, sdk_load    the fallback load generator, written in Python
    server,
    certificates, wrk        start and observe the servers under test
    measurement, plot        results and their performance targets, and SVG charts
    api, cluster, cluster_backends, dialects, durable, files, history, proxy, raft, recovery, rooms, tunnel, turn
                             one benchmark each
    api_grpc, echo_server, raft_node, rooms_game
                             helpers for individual benchmarks
"""
