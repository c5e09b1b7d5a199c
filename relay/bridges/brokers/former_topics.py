"""Remembers the topics from which each source used to read, so that the old subscriptions can be removed.

A source forwards messages from an external broker into relay. An MQTT broker stores a source's subscriptions, and
RabbitMQ stores its bindings, even after the source's configuration has changed. Neither protocol offers a way to list
them, so relay keeps its own record. It is in the data directory, so the old ones stay if no node keeps that.

A binding also stays if its source no longer has an ``exchange``. Another program may still read that queue by name, and
unbinding it would lose their messages.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec
from twisted.logger import Logger

from relay.bridges.brokers.interfaces import Binding
from relay.config.bridges import Source
from relay.util.atomic_write import atomic_write

log = Logger()

FILE: Final = "source-topics.json"
"""The file that maps the name of each source to its recent ``[exchange, topic]`` pairs, oldest first."""
TOPICS_MAX: Final = 16
SHARING_MARKER: Final = "source-sessions.shared"
"""An empty file that exists once the node's sources have shared their MQTT sessions with other nodes."""


def record_topics(data: Path, sources: Sequence[Source]) -> dict[str, tuple[Binding, ...]]:
    """Record the topics of ``sources`` in the data directory, and return their former topics by source name.

    If the file cannot be read or written, the error is logged and the node still starts.
    """
    file = data / FILE
    saved: dict[str, list[Binding]] = {}
    try:
        if sources and file.exists():
            saved = msgspec.json.decode(file.read_bytes(), type=dict[str, list[Binding]])
    except (OSError, msgspec.DecodeError, UnicodeDecodeError) as error:
        log.warn("cannot read {file}, so former subscriptions stay in the broker: {error}", file=file, error=error)

    former = {}
    updated = dict(saved)
    for source in sources:
        current = (source.exchange, source.topic)
        others = tuple(binding for binding in saved.get(source.name, ()) if binding != current)
        former[source.name] = others[-TOPICS_MAX:]
        updated[source.name] = [*former[source.name], current]

    try:
        if updated != saved:
            atomic_write(file, msgspec.json.encode(updated))
    except OSError as error:
        log.warn("cannot write {file}: {error}", file=file, error=error)
    return former


def uses_shared_sessions(data: Path, is_multi_node: bool) -> bool:
    """Return whether the node's MQTT sources use the sessions that nodes share, and record that.

    A node that has been reconfigured to run alone keeps them, because they hold its unread messages. If other nodes
    still use them too, each takes the sessions from the others, which at worst duplicates messages.
    """
    marker = data / SHARING_MARKER
    if not is_multi_node:
        return marker.exists()
    try:
        marker.touch(mode=0o600)
    except OSError as error:
        log.warn("cannot write {file}: {error}", file=marker, error=error)
    return True
