"""Makes large output wait until the client has capacity for it.

A sender that can produce much more than the client asked for in one frame (a presence list, the messages of a queue)
waits for ``has_capacity`` and then sends with ``ahead=True``. Such output is exempt from the slow-consumer limit, so
the server's own burst never disconnects a client that is reading. Histories and last values wait in the same way,
through ``relay.core.channels.recovery.RecoveryLimiter``.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from relay.util.backoff import backoff_s
from relay.wire import kinds

if TYPE_CHECKING:
    from relay.core.sessions.session import Session

POLL_S_MIN: Final = 0.002
POLL_S_MAX: Final = 0.128
"""The interval at which a waiting sender checks the client's backlog doubles from the minimum to the maximum."""


def has_capacity(session: Session, free: int = 0) -> bool:
    """Return whether the session's backlog is no larger than one page or ``free`` bytes, whichever is more.

    The backlog of a disconnected persistent session is its resume buffer, which would drop messages if it overflowed.
    """
    limit = max(free, session.hub.config.history.page_bytes_max)
    if session.peer is not None:
        return session.peer.queued_bytes() <= limit
    return session.memory is None or session.unacked_bytes <= limit


def when_ready(session: Session, send: Callable[[], object]) -> None:
    """Call ``send`` once the session has capacity or has ended. Calls for one session happen in order.

    A client that keeps asking for more without reading is disconnected as a slow consumer.
    """
    if session.paced is not None:
        session.paced.append(send)
        limits = session.hub.config.limits
        if len(session.paced) > limits.subscriptions_max + limits.pending_pulls_max:
            session.close(kinds.SLOW_CONSUMER, "the client does not read the replies to its requests")
    elif session.ended or has_capacity(session):
        send()
    else:
        session.paced = deque((send,))
        session.hub.clock.callLater(POLL_S_MIN, _poll, session, 0)


def _poll(session: Session, polls: int) -> None:
    waiting = session.paced
    assert waiting is not None
    try:
        while waiting and (session.ended or has_capacity(session)):
            polls = 0
            waiting.popleft()()
    finally:
        if waiting:
            session.hub.clock.callLater(backoff_s(POLL_S_MIN, POLL_S_MAX, polls), _poll, session, polls + 1)
        else:
            session.paced = None
