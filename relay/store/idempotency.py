"""Detects duplicate messages by their idempotency key.

::

    no key, or a new key           the message is stored
    known key, same content        it is a duplicate, and receives the original's result
    known key, different content   Conflict: the sender has reused the key

Content is compared by digest (``relay.core.idempotency``). A digest of 0 means that the content is unknown, and matches
any content. Stored by relay 0.2: keys without a digest.
"""

from __future__ import annotations

from relay.errors import Conflict
from relay.interfaces.last_runs import horizon_s
from relay.interfaces.records import HistoryAppend, QueuePut


def resolve_duplicate(item: HistoryAppend | QueuePut, original: tuple[int, int] | None) -> int:
    """Check whether the idempotency key of ``item`` has been used before.

    If it has, set ``item.repeated`` for a duplicate, or ``item.error`` if the content is different.

    Args:
        original: The position (offset or message number) and digest stored under the key, or None.

    Returns:
        The position of the original message, or 0 if the key is new.
    """
    if original is None:
        return 0

    position, digest = original
    if digest and item.digest and digest != item.digest:
        item.error = Conflict(f"the idempotency key was already used for a different message ({position})")
    else:
        item.repeated = True
    return position


def resolve_repeated_run(put: QueuePut, last_run: tuple[int, int] | None) -> int:
    """Like ``resolve_duplicate``, for a schedule's job. ``last_run`` is the number and due time of its last one."""
    if last_run is None:
        return 0
    number, due_s = last_run
    put.repeated = put.digest <= due_s <= horizon_s(put)
    return number if put.repeated else 0
