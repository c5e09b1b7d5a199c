"""Maps MQTT topics and topic filters to relay names and patterns.

    MQTT              relay
    ``a/b.c``         ``a.b%2Ec``        escaped reversibly by ``relay.wire.names``
    ``a/+/c``         ``a.*.c``
    ``a/#``           ``a.**``, ``a``    includes the parent level
    ``#``             ``**``
    ``$share/g/a/+``  ``$group.g.a.*``   a shared subscription to ``a.*``
    ``$answer/x``     ``%24answer.x``    one client's response topic
    ``$SYS/#``        ``$SYS``           the node's own channel, whose events are named ``$SYS.broker.…``

A filter that starts with a wildcard does not match topics that start with ``$``.

A client sees the channel ``a+b`` only through a wildcard, as ``a%2Bb``, and its publication to that topic goes to the
channel ``a%252Bb``.
"""

from __future__ import annotations

from typing import Final

import msgspec

from relay.errors import BadName, Denied
from relay.wire import names

WILDCARDS: Final = {"+": "*", "#": "**"}
FORBIDDEN_CHARACTERS: Final = "+#\0"
"""Characters that are not allowed in a topic level."""
RESERVED_PREFIX: Final = "$"
SYSTEM: Final = "$SYS"
HIDDEN: Final = ("%24", RESERVED_PREFIX)
"""The prefixes of the relay names of topics that start with ``$``."""
SHARE: Final = "$share/"
RESPONSE_PREFIX: Final = "$answer/"
"""The prefix of response topics. Each belongs to one client, and only that client may subscribe to it."""
RESULT_TOPIC: Final = "$result"
"""The response topic of the calls that a client answers."""
PROVIDED: Final = "$provide."
"""The prefix of a core name that stands for a registration of the procedure, instead of a subscription."""
TOPICS_KNOWN_MAX: Final = 10_000


@names.cached_by_name
def name_of(topic: str) -> str:
    """Convert a topic to a channel name. Raises ``BadName``, or ``Denied`` for a reserved topic."""
    if topic.startswith(RESERVED_PREFIX) and not topic.startswith(RESPONSE_PREFIX):
        raise Denied("topics that begin with $ are reserved for the server")
    name = names.to_name(topic, "/")
    names.check_name(name)
    return name


@names.cached_by_name
def topic_of(name: str) -> str:
    """Convert a channel name to a topic."""
    return names.to_text(name, "/", FORBIDDEN_CHARACTERS)


class TopicFilter(msgspec.Struct, frozen=True):
    """A parsed topic filter.

    Attributes:
        names: The filter translated to relay patterns. For example, ``a/#`` becomes ``a.**`` and ``a``.
        core_names: The names that relay subscribes to for this filter. Those of a shared subscription start with
            ``$group``, and that of a procedure with ``PROVIDED``.
        shared: Whether it is a shared subscription.
        narrowed: Whether ``core_names`` covers only the part of the filter that the client may read.
    """

    text: str
    names: tuple[str, ...]
    core_names: tuple[str, ...]
    shared: bool = False
    narrowed: bool = False

    def narrowed_to(self, core_names: tuple[str, ...]) -> TopicFilter:
        """Return a copy of this filter that subscribes to ``core_names``, or ``self`` if that is empty."""
        return msgspec.structs.replace(self, core_names=core_names, narrowed=True) if core_names else self

    @property
    def is_procedure(self) -> bool:
        """Whether the client gets calls through this filter, instead of publications."""
        return self.core_names[0].startswith(PROVIDED)

    @property
    def starts_with_wildcard(self) -> bool:
        """Whether the filter starts with a wildcard."""
        return self.names[0].startswith("*")


@names.cached_by_name
def filter_of(text: str) -> TopicFilter:
    """Parse a topic filter. Raises ``BadName``, or ``Denied`` for reserved topics."""
    group, topic_filter = _split_share_group(text)
    levels = topic_filter.split("/")
    is_system = levels[0] == SYSTEM and not group
    is_response = topic_filter.startswith(RESPONSE_PREFIX) and not group
    if topic_filter.startswith(RESERVED_PREFIX) and not is_system and not is_response:
        raise Denied("topics that begin with $ are reserved for the server")
    _check_wildcards(text, levels)

    filters = [topic_filter]
    parent = "/".join(levels[:-1])
    if levels[-1] == "#" and parent:
        filters.append(parent)

    unescaped = SYSTEM if is_system else ""
    patterns = tuple(unescaped + names.to_name(part.removeprefix(unescaped), "/", WILDCARDS) for part in filters)
    for pattern in patterns:
        names.check_pattern(pattern)

    if group:
        group = names.to_segment(group)
        core_names = tuple(f"$group.{group}.{pattern}" for pattern in patterns)
        return TopicFilter(text, patterns, core_names, shared=True)
    return TopicFilter(text, patterns, core_names=(SYSTEM,) if is_system else patterns)


def _split_share_group(text: str) -> tuple[str, str]:
    """Return the group of a shared subscription ("" for an ordinary one), and the filter without it."""
    if not text.startswith(SHARE):
        return "", text
    group, _, topic_filter = text.removeprefix(SHARE).partition("/")
    if not group or not topic_filter or "+" in group or "#" in group:
        raise BadName(f"{text!r}: $share/GROUP/FILTER expected")
    return group, topic_filter


def _check_wildcards(text: str, levels: list[str]) -> None:
    for position, level in enumerate(levels, 1):
        if len(level) > 1 and ("+" in level or "#" in level):
            raise BadName(f"{text!r}: a wildcard must be a whole level")
        if level == "#" and position < len(levels):
            raise BadName(f"{text!r}: # must be the last level")
