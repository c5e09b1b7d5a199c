"""Finds queued or unacknowledged messages that are no longer worth sending.

Only messages that expect no response can be stale. Such a message is stale once its ``ttl_ms`` has passed. A message
with the ``latest`` flag is also stale once it is *superseded*: a newer message has that flag too, and the same name,
target and key (see ``outgoing_latest_key``). A message without the ``latest`` flag is never superseded, because the
channel may store every message in its history.
"""

from __future__ import annotations

from collections.abc import Reversible
from typing import Final

from relay.client.protocol.resume_buffer import UnackedFrame
from relay.wire import kinds
from relay.wire.message import Message, latest_key

INF: Final = float("inf")
_ONEWAY_KINDS: Final = (kinds.PUBLISH, kinds.PUSH)
_TARGET_FIELDS: Final = frozenset(
    (kinds.USER, kinds.DEVICE, kinds.SESSION, kinds.PROCEDURE, kinds.PROVIDER, kinds.ALL, kinds.QUEUE)
)


def outgoing_latest_key(message: Message) -> str | None:
    """Return the message's ``latest_key``, extended by its target.

    A client's connection carries pushes for many receivers, and a push to one must not supersede a push to another.
    """
    key = latest_key(message)
    fields = message.fields
    if key is None or fields is None or _TARGET_FIELDS.isdisjoint(fields):
        return key
    target = [fields.get(field) for field in _TARGET_FIELDS]
    return f"{target} {key}"


def worth_until(message: Message, now: float) -> float:
    """Return the time at which ``message``, sent at ``now``, expires."""
    if message.fields is None or kinds.TTL_MS not in message.fields or message.kind not in _ONEWAY_KINDS:
        return INF
    return now + float(message.fields[kinds.TTL_MS]) / 1000


def find_stale_frames(frames: Reversible[UnackedFrame], now: float) -> set[UnackedFrame]:
    """Return the stale frames among ``frames``, which must be ordered oldest first."""
    stale_frames: set[UnackedFrame] = set()
    newer_keys: set[str] = set()
    for outgoing in reversed(frames):
        message = outgoing.message
        if message.seq or message.kind not in _ONEWAY_KINDS or outgoing.dropped:
            continue
        key = outgoing_latest_key(message)
        if outgoing.until <= now or key in newer_keys:
            stale_frames.add(outgoing)
        if key is not None:
            newer_keys.add(key)
    return stale_frames
