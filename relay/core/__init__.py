"""The transport-independent messaging core: sessions, channels, RPC, queues and the router that connects them.

    transport ─▶ admission ─▶ connection ─▶ session ─▶ router ─┬─▶ channels ─▶ histories ─▶ store
                                  ▲                            ├─▶ rpc
                                  └───────── outbox ◀──────────┴─▶ queues ─▶ store

Packages:

    auth        authenticators, tokens and revocations
    sessions    connections, the session lifecycle, resumption and migration between nodes
    channels    publish/subscribe, history, last values (retained messages) and presence
    journal     MQTT's QoS 1 and 2 between nodes
    rpc         procedure registration, load balancing and pending calls
    queues      work queues
    rooms       game rooms
    internode   messages to and from other nodes
    wamp        WAMP's meta API
    fastpath    optional C implementations of the hottest code paths

Modules:

    hub, collaborators            state shared by the whole core, and message delivery
    stores                        the stores, and what the core may assume about them
    realm                         one tenant's users, channels and procedures
    router, frame_order           dispatch of incoming frames, in order
    identity, permissions         who a session is and what it may do
    authorization                 the one place that decides whether an action is allowed
    node_api                      the API for handlers and plugins
    observers, lifecycle_events   hooks for tracing and webhooks
    lifecycle_subjects            whether what a webhook has announced is still present
    outbox_store                  where undelivered events of webhooks and sinks are kept
    metrics, system_topics        counters, and MQTT's ``$SYS`` topics
    publication_counter           publication rates by channel, for operators
    idempotency, timestamps       validation helpers
"""
