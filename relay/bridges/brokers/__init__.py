"""Kafka, NATS, RabbitMQ and MQTT brokers: messages from them and to them, and as the bus between nodes.

    broker ─▶ IReader ─▶ Source ─▶ Intake ─▶ channel, queue, user                   source.py, intake.py
    channel, event ─▶ outbox ─┬─▶ Sink ─▶ IWriter ─▶ broker                         feeds.py, sink.py
    queue ────────────────────┘
    node ─▶ BusLinks ─▶ IBus ─▶ broker ─▶ IBus ─▶ BusLinks ─▶ node                  links.py, bus.py

A module for each broker (``kafka``, ``nats``, ``rabbitmq``, ``mqtt``, ``redis``) has its ``Reader``, ``Writer`` and
``Bus`` (``contracts.py``). Each stands for one connection and tries nothing twice: waits, time limits and the next
connection are ``staying.py``'s.
"""
