"""Implements the admin operations. They are declared, by subject, in ``relay.admin.schema``.

Clients and their messages:
    messages                        publish, push, call, broadcast and batch
    sessions, users                 who is connected
    tokens, revocations             issuing, inspecting and revoking tokens
    channels, _retained             channels, their histories and last values
    queues, _jobs, _schedules       queues, single jobs and recurring jobs
    keys, documents                 the ``kv.*`` operations
    procedures, rooms, application  providers, game rooms, and plugins

The node:
    node, charts, _problems         its state, and its past
    loggers, profiles, traces       diagnosis
    config, listeners               changes at run time
    cluster, drain, restart         maintenance
    _bridges, webhooks              deliveries to other systems

Shared by the handlers:
    bodies                          converts message bodies for replies
    router_requests                 sends requests to the router for an admin caller
    session_filters                 compiles a request's filters into predicates
    stored_channels                 finds the channels that have a history
"""
