"""Bridges to message brokers.

A source reads records from a broker into relay, and a sink writes relay's messages to a broker. A broker can also serve
as the bus that carries messages between relay nodes.

::

    broker ─▶ IReader ─▶ Source ─▶ RecordImporter ─▶ channel, queue, user      source, from_broker
    table ─▶ OutboxTable ─▶ PostgresSource ─▶ API operation                    postgres, postgres_*
    channel, event ─▶ outbox ─┬─▶ Sink ─▶ IWriter ─▶ broker                    to_broker, feeds, sink
    queue ────────────────────┘
    node ─▶ BusTransport ─▶ IBus ─▶ broker ─▶ IBus ─▶ BusTransport ─▶ node     bus_transport, bus

Each broker has its own module: ``kafka``, ``nats``, ``rabbitmq``, ``mqtt`` or ``redis``. The module defines the classes
``Reader``, ``Writer`` and ``Bus``, or as many of them as the broker supports (see ``interfaces``). An instance of these
classes represents one connection, and never retries. The module ``reconnect`` adds timeouts, backoff and reconnection.
When a broker rejects a whole batch, ``batches`` finds the record that caused the rejection.

Other modules:
    dead_letters                     keeps undeliverable messages in a queue
    endpoints                        connection helpers, and a thread for blocking libraries
    exclusive                        runs a source on only one node at a time
    former_topics                    remembers what a source used to read, so that old subscriptions can be removed
    recorders                        puts publications and lifecycle events into outboxes
    templates                        builds names from a message, as in ``orders.{key}``
    nats_protocol, nats_credentials  a minimal NATS client, and its logins
    postgres_source                  executes the requests in an outbox table
    postgres_waiting                 remembers which of its rows wait, and for what
    postgres_session                 the connection to its database
    postgres_check                   checks that database's version, tables and privileges
    postgres_dsn, postgres_trust     connection strings, and verifying the server
"""
