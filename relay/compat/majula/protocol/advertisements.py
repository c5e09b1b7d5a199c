"""Announces the local node's topics and functions to the Majula network.

Announcements are *flooded*: each node passes them on to all its neighbours. The topics are announced every second. The
functions are announced every ten seconds, and whenever they change.

Of several providers' functions with the same name, such as ``calc.add`` and ``cart.add``, only one is announced.
Majula's nodes can still call both, and list them with the function ``allrpcs``.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Final

import msgspec

from relay.compat.majula.protocol import frames
from relay.compat.majula.protocol.frames import Frame

SERVICES_INTERVAL_S: Final = 10
"""The interval between announcements of functions, in seconds."""


class Topics(msgspec.Struct):
    """The ``Data`` of a topic announcement."""

    node_id: str = ""
    topics: list[str] | None = None


class Services(msgspec.Struct):
    """The ``Data`` of a function announcement. It can name only one provider per function."""

    node_id: str = ""
    functions: dict[str, str] | None = None


class RaftGroups(msgspec.Struct):
    """The ``Data`` of an announcement of the Raft groups in which a node votes."""

    raft_groups: list[str] | None = None


class Advertisements:
    """Tracks what the node ``node_id`` has announced, and decides which announcements are due."""

    def __init__(self, node_id: str) -> None:
        self._node_id = node_id
        self._topics: set[str] = set()
        self._functions: dict[str, str] = {}
        self._services_due_in_s = 0

    def repeat(self) -> None:
        """Announce the functions again at the next opportunity, for a node that has just joined."""
        self._services_due_in_s = 0

    def due_announcements(self, topics: Collection[str], services: Collection[tuple[str, str]]) -> Iterator[Frame]:
        """Yield the announcements to flood in this second."""
        old_topics = self._topics
        self._topics = set(topics)
        yield from (Frame(frames.TOPIC_EXIT, topic) for topic in sorted(old_topics - self._topics))
        yield from (Frame(frames.TOPIC_INIT, topic) for topic in sorted(self._topics - old_topics))
        if topics:
            yield frames.json_frame(frames.TOPICS, Topics(self._node_id, sorted(topics)))

        functions = {function: provider for provider, function in sorted(services, reverse=True)}
        self._services_due_in_s -= 1
        if self._services_due_in_s <= 0 or functions != self._functions:
            self._services_due_in_s = SERVICES_INTERVAL_S
            self._functions = functions
            yield frames.json_frame(frames.SERVICES, Services(self._node_id, functions))
