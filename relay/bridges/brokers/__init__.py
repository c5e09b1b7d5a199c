"""Bridges to message brokers, which can act as sources, as sinks, or as the bus between nodes.

::

    broker ─▶ IReader ─▶ Source ─▶ RecordImporter ─▶ channel, queue, user      source, from_broker
    channel, event ─▶ outbox ─┬─▶ Sink ─▶ IWriter ─▶ broker                    to_broker, feeds, sink
    queue ────────────────────┘
    node ─▶ BusTransport ─▶ IBus ─▶ broker ─▶ IBus ─▶ BusTransport ─▶ node     bus_transport, bus

Each broker has a module (``kafka``, ``nats``, ``rabbitmq``, ``mqtt``, ``redis``) with whichever of ``Reader``,
``Writer`` and ``Bus`` it supports; see ``interfaces``. Each of those objects is one connection and never retries.
Timeouts, backoff and reconnection are in ``reconnect``, and the search for the record at fault in ``batches``.
"""
