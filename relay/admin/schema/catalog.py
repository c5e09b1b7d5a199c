"""The catalog of all admin operations, which operators and back-end services use to inspect and control a node.

Each operation is declared exactly once. ``relay.admin.dispatcher`` runs it, and every front end is generated from the
declaration. This module imports neither the dispatcher nor the front ends, so documentation and clients can be
generated without a node.

=====================  ===============================================================================================
attribute              meaning
=====================  ===============================================================================================
``name``               dot-separated words ending in the action: ``session.list`` becomes the procedure
                       ``$admin.session.list`` and the command ``relay session list``
``about``              a one-sentence summary for help and documentation
``request``            the request struct, whose fields become options and parameters; unknown fields are rejected
``reply``              the reply struct; later versions may add fields
``permission``         the role that a caller needs; ``read`` also marks the operation as read-only
``is_idempotent``      the operation is safe to retry when the outcome is unknown
``is_streaming``       the operation streams replies: server-sent events over HTTP, progressive replies for clients
``nodes``              which nodes run the operation (see ``Nodes`` in ``relay.admin.schema.base``)
``pages``              how a list is sorted and paginated, so that the pages of several nodes can be merged
``only_reads``         the operation is read-only although it needs a higher role, because it shows secrets
``has_secret_errors``  its errors can quote stored data or the masked part of its request, so the log shows only
                       their kind
``spans_realms``       the operation can act in all realms at once, or is about the node
=====================  ===============================================================================================

Every field has a Protocol Buffers number, which must never change or be reused.
"""

from __future__ import annotations

from typing import Any, Final

from relay.admin.schema import (
    _bridges,
    _jobs,
    _network,
    _problems,
    _retained,
    _schedules,
    application,
    channels,
    charts,
    cluster,
    drain,
    keys,
    listeners,
    loggers,
    messages,
    node,
    procedures,
    profiles,
    proxy,
    queues,
    realms,
    rooms,
    sessions,
    status,
    tokens,
    traces,
    tunnels,
    users,
    webhooks,
)
from relay.admin.schema.base import Operation

PREFIX: Final = "$admin"
"""The prefix of the operations' procedure names."""

SUBJECTS: Final = (
    messages,
    channels,
    _retained,
    queues,
    _jobs,
    _schedules,
    keys,
    sessions,
    tokens,
    users,
    realms,
    procedures,
    application,
    webhooks,
    _bridges,
    cluster,
    status,
    _problems,
    node,
    charts,
    profiles,
    traces,
    listeners,
    loggers,
    drain,
    proxy,
    tunnels,
    rooms,
    _network,
)

OPERATIONS: Final[dict[str, Operation[Any, Any]]] = {
    value.name: value for subject in SUBJECTS for value in vars(subject).values() if isinstance(value, Operation)
}
"""Every operation, by name."""
