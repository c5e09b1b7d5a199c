"""The transport-independent messaging core: sessions, channels, RPC, queues and the router that connects them.

    transport ─▶ admission ─▶ connection ─▶ session ─▶ router ─┬─▶ channels ─▶ histories ─▶ store
                                  ▲                            ├─▶ rpc
                                  └────── send buffer ◀────────┴─▶ queues ─▶ store

Packages:

    auth         authenticators, tokens and revocations
    sessions     connections, the session lifecycle, resumption and migration between nodes
    channels     publish/subscribe and history
    last_values  the latest message of each channel, and views of them
    presence     the members of channels, and the status of users
    journal      MQTT's QoS 1 and 2 between nodes
    rpc          procedure registration, load balancing and pending calls
    queues       work queues
    budgets      what each user may store and hold
    rooms        game rooms
    http_hooks   decisions that the application makes over HTTP
    internode    messages to and from other nodes
    wamp         WAMP's meta API

Modules:

    hub, collaborators            state shared by the whole core, and message delivery
    stores                        the stores, and what the core may assume about them
    fan_out                       spreads the deliveries from links and stores over reactor iterations
    realm, realm_limits           one tenant's users, channels and procedures, and its limits
    router, frame_order           dispatch of incoming frames, in order
    run_policy                    which consecutive frames may be handled together
    turns                         ends a client's turn when its time is up
    identity, permissions         who a session is and what it may do
    authorization                 the one place that decides whether an action is allowed
    external_authorization        waits for an authorizer outside the node
    channel_access                what a session may learn about a channel
    read_approvals                asks plugins and HTTP hooks whether a session may read a channel
    node_api                      the API for handlers and plugins
    observers, lifecycle_events   hooks for tracing and webhooks
    lifecycle_subjects            whether what a webhook has announced is still present
    outbox_store                  where undelivered events of webhooks and sinks are kept
    outbox_confirmation           delays an acknowledgement until those outboxes have stored the message
    outbox_progress               tells clients when the rows of a PostgreSQL outbox wait
    metrics, system_topics        counters, and MQTT's ``$SYS`` topics
    losses                        reports the accepted messages that the node drops
    overload                      what the node has shed or refused, for operators
    publication_counter           publication rates by channel, for operators
    idempotency, timestamps       validation helpers
"""
