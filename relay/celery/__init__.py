"""Makes relay a broker for Celery. Importing this package registers its URL schemes.

::

    import relay.celery

    app = Celery(broker="relay://USER:PASSWORD@127.0.0.1:8000/shop.celery")

``relay`` is TCP and ``relays`` is TLS. ``relay-ws`` and ``relay-wss`` are WebSocket, for nodes behind a web proxy.

It has no public names. ``docs/guides/celery-and-channels.md`` describes its use.

=========  ===============================================================
transport  the connection, as Celery's messaging library kombu sees it
channel    kombu's operations on exchanges, queues and messages
session    the relay client behind a connection, and its errors
routing    the names on the node, and the bindings of queues to exchanges
jobs       turns a message into a job of a relay queue
receivers  passes messages from the client's thread to Celery's
prefetch   gives back the jobs that have not started when a node stops
pool_gate  keeps a worker from starting the tasks that it has given back
worker     adapts a Celery worker to relay when it starts
=========  ===============================================================
"""

from typing import Any

from celery.signals import worker_init
from kombu.transport import TRANSPORT_ALIASES

__all__: list[str] = []


def _on_worker_init(sender: Any, **_: object) -> None:
    from relay.celery.worker import adapt_worker  # Imported lazily, because only workers need it.

    adapt_worker(sender)


TRANSPORT_ALIASES["relay"] = "relay.celery.transport:Transport"
TRANSPORT_ALIASES["relays"] = "relay.celery.transport:Transport"
TRANSPORT_ALIASES["relay-ws"] = "relay.celery.transport:WebSocketTransport"
TRANSPORT_ALIASES["relay-wss"] = "relay.celery.transport:SecureWebSocketTransport"
worker_init.connect(_on_worker_init)
