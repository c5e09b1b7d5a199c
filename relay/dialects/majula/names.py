"""Majula's topics, services and clients as names of relay, and back.

=============================================  ======================================
Majula                                         relay
=============================================  ======================================
the topic ``news.eu``                          the channel ``news.eu``
the function ``add`` of the provider ``calc``  the procedure ``calc.add``
the function ``add`` of the provider ``init``  the procedure ``add``
the client ``ann``                             the user ``ann``
the node ``n1``                                the user ``majula:n1``
=============================================  ======================================

What a name cannot hold is escaped as in ``relay.wire.names``. From Majula to relay no two things have the same name,
and the way back is exact. It gives None for the names that nothing of Majula has, such as ``a|b`` and ``init.x``.
What comes of a text may be empty or too long: the core refuses that.
"""

from __future__ import annotations

from typing import Final
from urllib.parse import unquote

from relay.wire.names import to_name, to_text

INIT: Final = "init"
"""The provider of a node's own functions."""
NODE_PREFIX: Final = "majula:"
PRIVATE: Final = "majula.private"
"""The name of the push that a P2P message is for a user."""


def channel_of(topic: str) -> str:
    """The channel that ``topic`` is."""
    return to_name(topic)


def topic_of(channel: str) -> str | None:
    """The topic that ``channel`` is. A topic has no ``|``: it ends there in a publication."""
    topic = to_text(channel)
    return topic if "|" not in topic and to_name(topic) == channel else None


def procedure_of(provider: str, function: str) -> str:
    """The procedure that this function of ``provider`` is."""
    return _first(function) if provider == INIT else f"{_first(provider)}.{to_name(f'.{function}')[1:]}"


def service_of(procedure: str) -> tuple[str, str] | None:
    """Provider and function that ``procedure`` is."""
    first, dot, rest = procedure.partition(".")
    found = (unquote(first), unquote(rest)) if dot else (INIT, unquote(first))
    return found if procedure_of(*found) == procedure else None


def user_of(node: str) -> str:
    """The user whose session stands for ``node``."""
    return NODE_PREFIX + node


def node_of(user: str) -> str | None:
    """The node that ``user`` stands for."""
    return user.removeprefix(NODE_PREFIX) if user.startswith(NODE_PREFIX) else None


def push_of(client: str) -> str:
    """The name of a push to a node's user that is a P2P message for ``client`` of that node."""
    return to_name(client)


def client_of(push: str) -> str:
    """The client that a push of this name is for."""
    return to_text(push)


def _first(text: str) -> str:
    """``text`` as the first segment of a name."""
    return to_name(text).replace(".", "%2E")
