"""Makes large output wait until the client has capacity for it.

One small request can produce a large amount of output, such as a presence list or the messages of a queue. If the
server sent it all at once, even a healthy client could be disconnected as a slow consumer. Code that produces such
output therefore waits until ``has_capacity`` is true, and then sends with ``ahead=True``. Frames that are sent in this
way do not count towards the slow-consumer limit. Histories and last values wait in the same way, through
``relay.core.channels.recovery.RecoveryLimiter``.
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
"""The longest interval between checks of a client's backlog. The interval starts at ``POLL_S_MIN`` and doubles."""


def has_capacity(session: Session, free: int = 0) -> bool:
    """Return whether the session's unsent output is small enough for more to be added.

    The limit is ``history.page_bytes_max`` or ``free`` bytes, whichever is larger.

    For a disconnected persistent session, the contents of the resume buffer count as unsent output. Adding output
    without a limit would overflow that buffer, and messages would be dropped.
    """
    limit = max(free, session.hub.config.history.page_bytes_max)
    if session.peer is not None:
        return session.peer.queued_bytes() <= limit
    return session.protocol_state is None or session.unacked_bytes <= limit


def when_ready(session: Session, send: Callable[[], object]) -> None:
    """Call ``send`` once the session has capacity or has ended. Calls for one session happen in order.

    A client that keeps asking for more without reading is disconnected as a slow consumer.
    """
    if session.paced_senders is not None:
        session.paced_senders.append(send)
        limits = session.hub.config.limits
        if len(session.paced_senders) > limits.subscriptions_max + limits.pending_pulls_max:
            session.close(kinds.SLOW_CONSUMER, "the client does not read the replies to its requests")
    elif session.ended or has_capacity(session):
        send()
    else:
        session.paced_senders = deque((send,))
        session.hub.clock.callLater(POLL_S_MIN, _poll, session, 0)


def _poll(session: Session, polls: int) -> None:
    waiting = session.paced_senders
    assert waiting is not None
    try:
        while waiting and (session.ended or has_capacity(session)):
            polls = 0
            send = waiting.popleft()
            send()
    finally:
        if waiting:
            session.hub.clock.callLater(backoff_s(POLL_S_MIN, POLL_S_MAX, polls), _poll, session, polls + 1)
        else:
            session.paced_senders = None
