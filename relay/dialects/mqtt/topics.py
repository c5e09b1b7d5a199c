"""Topics and filters as names and patterns of relay.

=========================  =================  ====================================================================
MQTT                       relay
=========================  =================  ====================================================================
``a/b.c``                  ``a.b%2Ec``        as ``relay.wire.names`` has it, both ways exact
``a/+/c``                  ``a.*.c``
``a/#``                    ``a.**``, ``a``    the level above belongs to it
``#``                      ``**``
``$share/g/a/+``           ``$group.g.a.*``   the messages of ``a.*``, shared with others
``$answer/x``              ``%24answer.x``    what one client asked for
``$SYS/#``                 ``$SYS``           the node's own channel, whose events are named ``$SYS.broker.…``
=========================  =================  ====================================================================

A filter that begins with a wildcard takes no topic that begins with ``$``.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Final

import msgspec

from relay.errors import BadName, Denied
from relay.wire import names

WILDCARDS: Final = {"+": "*", "#": "**"}
NEVER: Final = "+#\0"
"""What no level of a topic can have."""
OWN: Final = "$"
SYSTEM: Final = "$SYS"
HIDDEN: Final = ("%24", OWN)
"""Begin the names of topics that begin with ``$``."""
SHARE: Final = "$share/"
ANSWERS: Final = "$answer/"
"""Begins the topics for answers to one client, who alone subscribes to them."""
TOPICS_KNOWN_MAX: Final = 10_000


@lru_cache(TOPICS_KNOWN_MAX)
def name_of(topic: str) -> str:
    """The channel that ``topic`` is. Raises ``BadName``, or ``Denied`` for one of the server's own."""
    if topic.startswith(OWN) and not topic.startswith(ANSWERS):
        raise Denied("topics that begin with $ are reserved for the server")
    name = names.to_name(topic, "/")
    names.check_name(name)
    return name


@lru_cache(TOPICS_KNOWN_MAX)
def topic_of(name: str) -> str:
    """The topic that a channel is."""
    return names.to_text(name, "/", NEVER)


class TopicFilter(msgspec.Struct, frozen=True):
    """``names``: the patterns of relay that it stands for. ``asks``: what the core is asked for. ``shared``: others get
    some of its messages."""

    text: str
    names: tuple[str, ...]
    asks: tuple[str, ...]
    shared: bool = False

    @property
    def wild(self) -> bool:
        """Whether it begins with a wildcard."""
        return self.names[0].startswith("*")


@lru_cache(TOPICS_KNOWN_MAX)
def filter_of(text: str) -> TopicFilter:
    """What ``text`` subscribes to. Raises ``BadName``, or ``Denied`` for topics of the server's own."""
    group, plain = "", text
    if text.startswith(SHARE):
        group, slash, plain = text.removeprefix(SHARE).partition("/")
        if not group or not slash or not plain or "+" in group or "#" in group:
            raise BadName(f"{text!r}: $share/GROUP/FILTER expected")
    levels = plain.split("/")
    own = SYSTEM if levels[0] == SYSTEM and not group else ""
    if plain.startswith(OWN) and not own and (group or not plain.startswith(ANSWERS)):
        raise Denied("topics that begin with $ are reserved for the server")
    for place, level in enumerate(levels, 1):
        if len(level) > 1 and ("+" in level or "#" in level):
            raise BadName(f"{text!r}: a wildcard must be a whole level")
        if level == "#" and place < len(levels):
            raise BadName(f"{text!r}: # must be the last level")
    above = "/".join(levels[:-1])
    found = [plain, above] if levels[-1] == "#" and above else [plain]
    found = [own + names.to_name(each.removeprefix(own), "/", WILDCARDS) for each in found]
    for name in found:
        names.check_pattern(name)
    if group:
        group = names.to_segment(group)
        return TopicFilter(text, tuple(found), tuple(f"$group.{group}.{name}" for name in found), True)
    return TopicFilter(text, tuple(found), (SYSTEM,) if own else tuple(found))
