"""Queues that a session consumes, when it goes on at another node: it keeps what it holds."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from relay.core.queues.cluster.requests import RemoteConsumer
from relay.wire.binary import decode_frame, encode_frame

if TYPE_CHECKING:
    from collections.abc import Iterable

    from relay.core.queues.cluster.proxy import QueueProxy
    from relay.core.sessions.session import Session


class ConsumerRecord(msgspec.Struct, frozen=True):
    """A queue by its stored name, with the client's request and the messages that it holds."""

    queue: str
    request: bytes
    held: tuple[int, ...]
    stopped: bool


def hand_over(clients: QueueProxy, session: Session) -> tuple[ConsumerRecord, ...]:
    """It consumes here no more; the nodes that lead its queues hear of it from its new one."""
    found = clients.sessions.pop(session, {}).values()
    for each in found:
        each.moved = True
        clients.requests.send_waiting(each)
    return tuple(
        ConsumerRecord(each.queue, encode_frame(each.consume), tuple(each.held), each.stopped) for each in found
    )


def take_over(clients: QueueProxy, session: Session, consumed: Iterable[ConsumerRecord]) -> None:
    """It consumes from here on."""
    for each in consumed:
        request = decode_frame(each.request)
        consuming = RemoteConsumer(session, each.queue, request)
        consuming.held = dict.fromkeys(each.held, 0)
        consuming.stopped = each.stopped
        consuming.known = True
        clients.sessions.setdefault(session, {})[request.name] = consuming
        clients.join(consuming)
