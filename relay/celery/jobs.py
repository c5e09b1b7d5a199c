"""Turns a kombu message into the body and the options of a relay job."""

from __future__ import annotations

import base64
import os
from datetime import datetime
from typing import Any, Final

from kombu.exceptions import OperationalError
from kombu.utils.json import dumps
from msgspec import Raw

from relay.wire.names import to_name

Envelope = dict[str, Any]
"""A message as kombu prepares it, with the keys ``body``, ``headers`` and ``properties``, among others."""

MESSAGE_BYTES_MAX: Final = 16 * 2**20
"""The largest message that a worker accepts, whatever the node's limit."""

_IDEMPOTENCY_KEY: Final = "relay_idempotency_key"
_REPLY_TTL_MS: Final = 86_400_000
"""How long an unread result of the ``rpc://`` backend stays. Nobody deletes the queue of a caller that has exited."""


def is_task(message: Envelope) -> bool:
    return "task" in message["headers"]


def is_reply(properties: dict[str, Any]) -> bool:
    """Return whether a message with these properties is a result or a state of the ``rpc://`` backend."""
    return "correlation_id" in properties and "reply_to" not in properties


def encode(message: Envelope, exchange: str, routing_key: str) -> Raw:
    """Return the message as JSON. A text body stays readable, so that operators can search the jobs."""
    properties = dict(message["properties"])
    properties.pop(_IDEMPOTENCY_KEY, None)
    properties["delivery_info"] = {"exchange": exchange, "routing_key": routing_key}
    body = message["body"]
    if isinstance(body, str):
        properties["body_encoding"] = None
    else:
        properties["body_encoding"] = "base64"
        body = base64.b64encode(body).decode()
    text: str = dumps({**message, "body": body, "properties": properties})
    encoded = text.encode()
    if len(encoded) > MESSAGE_BYTES_MAX:
        raise OperationalError(
            f"relay: the message has {len(encoded)} bytes, and workers accept at most {MESSAGE_BYTES_MAX} (16 MiB); "
            "store the data elsewhere, and send a reference to it"
        )
    return Raw(encoded)


def job_options(message: Envelope) -> dict[str, Any]:
    """Return the keyword arguments for ``Client.enqueue``."""
    properties = message["properties"]
    headers = message["headers"]
    options: dict[str, Any] = {
        "codec": "json",
        # kombu passes the same properties when it retries, so a job whose confirmation was lost is stored once.
        "idempotency_key": properties.setdefault(_IDEMPOTENCY_KEY, os.urandom(16).hex()),
        "priority": _job_priority(int(properties["priority"])),
    }
    if headers.get("ordering_key") is not None:
        options["ordering_key"] = str(headers["ordering_key"])

    if is_task(message):
        # A task gets no time to live, because a worker must see that it has expired, and record it as revoked.
        options["name"] = to_name(headers["task"])
        options["deliver_at"] = _due_time(headers.get("eta"))
    elif properties.get("expiration"):
        options["ttl_ms"] = max(1, int(properties["expiration"]))
    elif is_reply(properties):
        options["ttl_ms"] = _REPLY_TTL_MS
    return options


def _job_priority(priority: int) -> int:
    """Map Celery's ten priorities to relay's three. As on Redis, 0 comes first, and there are steps at 3 and 6."""
    return min(max(priority // 3, 0), 2)


def _due_time(eta: str | None) -> datetime | None:
    """Return when the node should deliver a task. A time without a zone is left to the worker, which knows its zone."""
    if not eta:
        return None
    due = datetime.fromisoformat(eta)
    return due if due.tzinfo else None
