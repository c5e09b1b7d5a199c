"""The operations of a node: what its operators, and programs that are no clients, may ask and tell it.

One declaration each, and nothing of it anywhere else: ``relay.admin.dispatcher`` carries operations out, and every face
is made from this table. It knows neither, so that a document or a client can be made from it without a node.

==================  ==================================================================================================
of an operation     what follows from it
==================  ==================================================================================================
``name``            words parted by ``.``, the last is what is done: ``session.list`` is the procedure
                    ``$admin.session.list`` and the command ``relay session list``
``about``           one sentence, for help and documents
``request``         its fields are options and parameters; one that is not known is refused
``reply``           what comes back; later versions may add fields
``permission``      the role that a caller needs; ``read`` also says that nothing is changed
``repeatable``      to ask again, not knowing whether the first time was heard, does no harm
``follows``         the reply is one of many: over HTTP they are server-sent events, for clients progressive replies
==================  ==================================================================================================

Each field has a number, by which Protocol Buffers know it: it never changes, and no other field ever gets it.
"""

from __future__ import annotations

from typing import Any, Final

from relay.admin.schema import (
    channels,
    cluster,
    drain,
    listeners,
    loggers,
    messages,
    node,
    procedures,
    proxy,
    queues,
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
"""What the names of their procedures begin with."""

SUBJECTS: Final = (
    messages, channels, queues, sessions, tokens, users, procedures, webhooks, cluster, status, node, traces,
    listeners, loggers, drain, proxy, tunnels,
)  # fmt: skip

OPERATIONS: Final[dict[str, Operation[Any, Any]]] = {
    each.name: each for subject in SUBJECTS for each in vars(subject).values() if isinstance(each, Operation)
}
"""All of them, by name."""
