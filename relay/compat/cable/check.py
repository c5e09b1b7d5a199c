"""Checks the ``cable`` section of a listener."""

from __future__ import annotations

from collections.abc import Iterator

from relay.config import Listener
from relay.dialects.registry import CABLE
from relay.errors import BadName
from relay.node.checks.common import check_section_is_used, has_duplicates
from relay.wire.names import check_name


def check_listener(listener: Listener, path: str) -> Iterator[str]:
    """Yield a message for each problem."""
    yield from check_section_is_used(listener, path, CABLE)
    if has_duplicates([mapping.kind for mapping in listener.cable.kinds]):
        yield f"{path}.cable.kinds: a kind is given twice"
    if has_duplicates([copy.kind for copy in listener.cable.copies]):
        yield f"{path}.cable.copies: a kind is given twice"

    for index, copy in enumerate(listener.cable.copies):
        try:
            check_name(copy.channel)
        except BadName as error:
            yield f"{path}.cable.copies[{index}].channel: {error}"

    other_protocols = set(listener.protocols) - {CABLE}
    if not listener.websocket.native:
        other_protocols.discard("websocket")
    if listener.cable.shared_password and other_protocols:
        yield (
            f"{path}.cable.shared_password: clients could avoid it by using {min(other_protocols)}; "
            "allow only cable, or also websocket with websocket.native: false"
        )
