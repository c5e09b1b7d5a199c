"""What a node floods of itself: its topics every second, its functions every ten seconds and when they change."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Final

import msgspec

from relay.dialects.majula import frames
from relay.dialects.majula.frames import Frame

SERVICES_EVERY: Final = 10
"""In seconds."""


class Topics(msgspec.Struct):
    """``Data`` of a flood of topics."""

    node_id: str = ""
    topics: list[str] | None = None


class Services(msgspec.Struct):
    """``Data`` of a flood of functions, each with its provider; so it names one provider of a function only."""

    node_id: str = ""
    functions: dict[str, str] | None = None


class Advertisements:
    """Those of the node ``me``."""

    def __init__(self, me: str) -> None:
        self._me = me
        self._topics: set[str] = set()
        self._functions: dict[str, str] = {}
        self._wait = 0

    def repeat(self) -> None:
        """There is a new node, which has not heard of the functions."""
        self._wait = 0

    def due(self, topics: Collection[str], services: Collection[tuple[str, str]]) -> Iterator[Frame]:
        """The floods of this second."""
        before, self._topics = self._topics, set(topics)
        yield from (Frame(frames.TOPIC_EXIT, each) for each in sorted(before - self._topics))
        yield from (Frame(frames.TOPIC_INIT, each) for each in sorted(self._topics - before))
        if topics:
            yield frames.carrying(frames.TOPICS, Topics(self._me, sorted(topics)))
        functions = {function: provider for provider, function in sorted(services, reverse=True)}
        self._wait -= 1
        if self._wait <= 0 or functions != self._functions:
            self._wait, self._functions = SERVICES_EVERY, functions
            yield frames.carrying(frames.SERVICES, Services(self._me, functions))
