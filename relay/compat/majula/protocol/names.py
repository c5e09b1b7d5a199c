"""Maps Majula's topics, services and clients to relay names, and back.

    Majula                                         relay
    the topic ``news.eu``                          the channel ``news.eu``
    the function ``add`` of the provider ``calc``  the procedure ``calc.add``
    the function ``add`` of the provider ``init``  the procedure ``add``
    the client ``ann``                             the user ``ann``
    the node ``n1``                                the user ``majula:n1``

Characters that are not allowed in a name are escaped by ``relay.wire.names``. The mapping is one-to-one and reversible.
The reverse functions return None for names that have no Majula equivalent, such as ``a|b`` and ``init.x``. A mapped
name may be empty or too long, in which case the core rejects it.

"The core" is ``relay.core``, the protocol-independent part of the server, which manages sessions and routes messages.
"""

from __future__ import annotations

from typing import Final
from urllib.parse import unquote

from relay.wire.names import to_name, to_text

INIT: Final = "init"
"""The provider of a node's built-in functions."""
NODE_PREFIX: Final = "majula:"
PRIVATE: Final = "majula.private"
"""The name of the push that delivers a P2P message to a user."""
TARGET_NODE: Final = "majula.node"
"""The metadata key of a call that names relay's own node. The sessions of other nodes decline such a call."""


def channel_of(topic: str) -> str:
    """Return the channel for a topic."""
    return to_name(topic)


def topic_of(channel: str) -> str | None:
    """Return the topic for a channel, or None if it has no Majula equivalent.

    A topic cannot contain ``|``, because Majula uses that character to mark the end of the topic in a publication.
    """
    topic = to_text(channel)
    return topic if "|" not in topic and to_name(topic) == channel else None


def procedure_of(provider: str, function: str) -> str:
    """Return the procedure name for a provider's function."""
    if provider == INIT:
        return _first_segment(function)
    # With the leading dot, the function is not escaped as if it were the start of a name.
    escaped_function = to_name(f".{function}")[1:]
    return f"{_first_segment(provider)}.{escaped_function}"


def service_of(procedure: str) -> tuple[str, str] | None:
    """Return the provider and function for a procedure name, or None."""
    first, dot, rest = procedure.partition(".")
    if dot:
        service = (unquote(first), unquote(rest))
    else:
        service = (INIT, unquote(first))
    return service if procedure_of(*service) == procedure else None


def user_of(node: str) -> str:
    """Return the user whose session represents ``node``."""
    return NODE_PREFIX + node


def node_of(user: str) -> str | None:
    """Return the node that ``user`` represents, or None for an ordinary user."""
    return user.removeprefix(NODE_PREFIX) if user.startswith(NODE_PREFIX) else None


def push_of(client: str) -> str:
    """Return the push name that addresses the Majula client ``client``.

    To send that client a P2P message, send a push with this name to the user that represents the client's node.
    """
    return to_name(client)


def client_of(push: str) -> str:
    """Return the client that a push with this name is addressed to."""
    return to_text(push)


def _first_segment(text: str) -> str:
    """Escape ``text`` for use as the first segment of a name."""
    return to_name(text).replace(".", "%2E")
