"""Declares the admin operations, one module per subject. ``relay.admin.schema.catalog`` collects them.

The docstrings and field descriptions of requests and replies are published in OpenAPI, gRPC and ``--help``.

base, catalog                   how an operation is declared, and the list of all
messages                        publish, push, call, broadcast and batch
sessions, users, tokens         clients and their credentials
channels, _retained             channels, their histories and last values
queues, _jobs, _schedules       queues, single jobs and recurring jobs
keys                            keys, leases, elections and documents
procedures, rooms, application  providers, game rooms, and plugins
node, charts, _problems         a node's state and configuration, and its past
loggers, profiles, traces       diagnosis
listeners, drain                opening ports, and moving clients away
cluster, status                 membership, and the comparison of the nodes' views
proxy, tunnels, _network        the reverse proxy, tunnels, direct paths and TURN
_bridges, webhooks              deliveries to other systems
"""
