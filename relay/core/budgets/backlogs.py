"""Limits what one user adds to the send queue of a client that has fallen behind.

Half of the queue is free for all. Beyond that, each user has a small allowance, which returns with time. Refusing every
user there would keep the receiver connected too, but one user could then shut the others out by keeping it half full.

Only the receiver's process can see its queue, so the allowances are kept there. Other processes name the sender in
``Target.budget_name``.

A call counts even if its caller cancels it, and an empty send queue accepts a message of any size. A user can still
fill the receiver's socket buffers. On Linux, the receiver must then read a third of the send buffer within
``slow.stalled_s_max``, which is about 140 kB a second for 4 MiB. After a message that is nearly as large as the whole
send queue, it has only three seconds.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

from relay import errors
from relay.util.bounded_table import BoundedTable
from relay.util.token_bucket import TokenBucket

if TYPE_CHECKING:
    from relay.core.sessions.send_buffer import SendBuffer
    from relay.core.sessions.session import Session

FREE_FRACTION: Final = 1 / 2
ALLOWANCE_FRACTION: Final = 1 / 8
"""Both are fractions of ``slow.queue_bytes_max``."""
REFILL_S: Final = 8.0
ALLOWANCES_MAX: Final = 10_000
"""How many pairs of a user and a receiver a process remembers. Beyond it, the least recent one starts afresh."""


def paused_outbox(receiver: Session) -> SendBuffer | None:
    """Return the receiver's outbox if frames have to wait in it."""
    peer = receiver.peer
    return peer.outbox if peer is not None and peer.outbox.paused else None


class BacklogAllowances:
    """The allowances that have been used recently, by the budget's name and the receiver's session ID."""

    def __init__(self) -> None:
        # Each comes with the time of its last use. The least recent comes first.
        self._allowances: BoundedTable[tuple[str, str], tuple[TokenBucket, float]] = BoundedTable(ALLOWANCES_MAX)

    def charge(self, budget_name: str, receiver_id: str, outbox: SendBuffer, size: int, now_s: float) -> None:
        """Raise ``LimitExceeded`` unless the user may add ``size`` bytes to the receiver's ``outbox``."""
        limit = outbox.slow.queue_bytes_max
        # An empty queue takes any message, or a large one could never be sent to a busy receiver.
        if not outbox.live_bytes or outbox.live_bytes + size <= limit * FREE_FRACTION:
            return

        allowance = self._allowance_for((budget_name, receiver_id), limit * ALLOWANCE_FRACTION, now_s)
        wait_s = allowance.take(size, now_s)
        if wait_s:
            allowance.take(-size, now_s)
            when = "when it has caught up" if size > allowance.depth else f"in {math.ceil(wait_s)} s"
            raise errors.LimitExceeded(
                "the receiver has fallen behind, and this message exceeds one user's share of its send queue "
                f"(user_budget); try again {when}",
                temporary=True,
            )

    def _allowance_for(self, pair: tuple[str, str], depth: float, now_s: float) -> TokenBucket:
        if pair in self._allowances:
            allowance, _ = self._allowances.pop(pair)
        else:
            allowance = TokenBucket(depth / REFILL_S, depth, now_s)
        self._allowances[pair] = allowance, now_s
        return allowance

    def expire(self, now_s: float) -> None:
        """Forget the allowances that are whole again."""
        while self._allowances:
            _, used_at_s = next(iter(self._allowances.values()))
            if now_s - used_at_s < REFILL_S:
                break
            self._allowances.popitem(last=False)
