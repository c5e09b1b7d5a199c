"""Reports the messages that a node has accepted and then drops on purpose, when their senders can no longer be told.

    report ─┬─▶ the metric ``relay_messages_dropped_total``
            ├─▶ a problem, if the operator can do something about the reason
            └─▶ the event ``messages_dropped``, for webhooks and sinks

Drops come in floods, so those of one period are summed up, and a period has a bounded number of events.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final, NamedTuple

from relay.core.lifecycle_events import MESSAGES_DROPPED, LifecycleEvent
from relay.interfaces.problems import Problem
from relay.wire.loss_reasons import LossReason

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.sessions.session import Session

PERIOD_S: Final = 1.0
DETAILED_EVENTS_MAX: Final = 100
"""Beyond this many events in a period, an event names only the realm and the reason."""
PROBLEM_S: Final = 300.0

REMEDIES: Final[dict[LossReason, str]] = {
    "missed": "a stored session has missed messages; publish again what its device needs",
    "session_full": "a stored session was full, and lost its oldest messages; raise stored_sessions.session_bytes_max",
    "undeliverable": "a webhook or a bridge has given up on messages; the log says why",
    "unsuitable": "messages did not fit a subscriber's protocol, serializer or packet size; "
    "`relay node rejections` shows which",
}
"""The reasons that are problems. The others follow from what a client or the application has chosen."""


class Loss(NamedTuple):
    """What the dropped messages of one event have in common."""

    reason: LossReason
    realm: str
    name: str = ""
    user: str = ""
    device: str = ""


class LossReports:
    """Collects the losses of one process.

    Attributes:
        counts: The number of messages dropped so far, by reason.
    """

    def __init__(self, hub: Hub) -> None:
        self._hub = hub
        self.counts: Counter[LossReason] = Counter()
        self._unsent: Counter[Loss] = Counter()
        self._problem_until_s: dict[LossReason, float] = {}

    def report(
        self, reason: LossReason, realm: str, name: str = "", count: int = 1, *, user: str = "", device: str = ""
    ) -> None:
        """Report that ``count`` messages of the channel or queue ``name`` were dropped."""
        if count <= 0:
            return
        self.counts[reason] += count
        if reason in REMEDIES:
            self._problem_until_s[reason] = self._hub.clock.seconds() + PROBLEM_S

        if not self._unsent:
            self._hub.wheel.call_later(PERIOD_S, self.send_events)
        loss = Loss(reason, realm, name, user, device)
        if loss not in self._unsent and len(self._unsent) >= DETAILED_EVENTS_MAX:
            loss = Loss(reason, realm)
        self._unsent[loss] += count

    def report_for(self, session: Session, reason: LossReason, name: str = "", count: int = 1) -> None:
        """Report messages that were meant for ``session``."""
        self.report(reason, session.realm.name, name, count, user=session.user, device=session.device)

    def send_events(self) -> None:
        """Send the events for the losses so far. This is also called before the node stops."""
        unsent = self._unsent
        self._unsent = Counter()
        send = self._hub.on_lifecycle_event
        if send is None:
            return

        at_ms = int(self._hub.unix_time() * 1000)
        for loss, count in unsent.items():
            event = LifecycleEvent(
                MESSAGES_DROPPED,
                loss.realm,
                at_ms,
                user=loss.user,
                device=loss.device,
                reason=loss.reason,
                name=loss.name,
                count=count,
            )
            send(event)

    def problems(self) -> Iterator[Problem]:
        """Yield a problem for each of the ``REMEDIES`` that was needed in the last few minutes."""
        now_s = self._hub.clock.seconds()
        for reason, until_s in self._problem_until_s.items():
            if now_s < until_s:
                yield Problem("dropped", REMEDIES[reason])
