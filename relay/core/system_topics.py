"""The ``$SYS`` topics, which publish the node's metrics for MQTT dashboards and exporters.

A subscriber receives all values immediately and then every 10 seconds, as decimal text in events such as
``$SYS.broker.uptime``. Nothing is computed or sent while there are no subscribers.

A client needs a subscribe permission whose pattern starts with ``$SYS``.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Final

from relay.core.authorization import explicit_patterns
from relay.core.sessions.rights import notify_revoked
from relay.errors import Denied
from relay.wire import kinds
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.identity import Identity
    from relay.core.sessions.session import Session
    from relay.util.timer_wheel import TimerCall

NAME: Final = "$SYS"
INTERVAL_S: Final = 10.0
WINDOWS_S: Final = {"1min": 60.0, "5min": 300.0, "15min": 900.0}
LOADS: Final = {
    "connections": "connections/total",
    "sockets": "connections/total",
    "messages/received": "messages/received",
    "messages/sent": "messages/sent",
    "publish/received": "publish/messages/received",
    "publish/sent": "publish/messages/sent",
    "publish/dropped": "publish/messages/dropped",
    "bytes/received": "bytes/received",
    "bytes/sent": "bytes/sent",
}
"""Maps session per-minute load average to the counter it is computed from."""
UNPUBLISHED_COUNTER: Final = "connections/total"


class SystemTopics:
    """Publishes the ``$SYS`` topics. Its ``subscribe`` method is registered in ``Hub.system_channels``.

    Args:
        others: Functions that return statistics from outside the hub, by topic.
    """

    def __init__(self, hub: Hub, version: Callable[[], str], others: Mapping[str, Callable[[], int]]) -> None:
        self._hub = hub
        self._external_gauges = others
        self._version = version
        self._started_s = hub.clock.seconds()
        self._sessions: dict[Session, None] = {}
        self._timer: TimerCall | None = None
        self._previous_counters: dict[str, int] = {}
        self._loads: dict[tuple[str, str], float] = {}
        self._clients_max = 0
        hub.on_identity_changed.append(self._recheck)

    def subscribe(self, session: Session, enabled: bool) -> None:
        """Subscribe ``session``, or unsubscribe it if ``enabled`` is false. Raises ``Denied`` if not permitted."""
        if not enabled:
            self._sessions.pop(session, None)
            return

        _check_access(session)
        self._sessions[session] = None
        if self._timer is None:
            self._previous_counters = self.counters()
            self._timer = self._hub.wheel.call_later(INTERVAL_S, self._tick)
        # Deferred so that the values arrive after the reply to the subscribe request.
        self._hub.clock.callLater(0, self._send, (session,), is_initial=True)

    def _recheck(self, session: Session, before: Identity) -> None:
        if session in self._sessions:
            try:
                _check_access(session)
            except Denied as error:
                del self._sessions[session]
                notify_revoked(session, kinds.UNSUBSCRIBE, NAME, error)

    def counters(self) -> dict[str, int]:
        """Return the totals since start-up."""
        metrics = self._hub.metrics
        return {
            "messages/received": sum(metrics.frames_in),
            "messages/sent": sum(metrics.frames_out),
            "publish/messages/received": metrics.frames_in[kinds.PUBLISH],
            "publish/messages/sent": metrics.frames_out[kinds.EVENT],
            "publish/messages/dropped": metrics.drops,
            "publish/bytes/received": metrics.bytes_in[kinds.PUBLISH],
            "publish/bytes/sent": metrics.bytes_out[kinds.EVENT],
            "bytes/received": sum(metrics.bytes_in),
            "bytes/sent": sum(metrics.bytes_out),
            UNPUBLISHED_COUNTER: sum(metrics.accepted.values()),
        }

    def gauges(self) -> dict[str, int]:
        """Return the current numbers of clients, subscriptions and stored messages."""
        sessions = self._hub.sessions.values()
        connected = sum(session.peer is not None for session in sessions)
        self._clients_max = max(self._clients_max, connected)
        disconnected = len(sessions) - connected
        waiting = [session for session in sessions if session.peer is None and session.unacked is not None]
        messages = sum(len(session.unacked or ()) for session in waiting)

        return {
            "clients/connected": connected,
            "clients/active": connected,
            "clients/disconnected": disconnected,
            "clients/inactive": disconnected,
            "clients/total": len(sessions),
            "clients/maximum": self._clients_max,
            "subscriptions/count": sum(len(session.subscriptions) for session in sessions),
            "messages/stored": messages,
            "store/messages/count": messages,
            "store/messages/bytes": sum(session.unacked_bytes for session in waiting),
            **{name: gauge() for name, gauge in self._external_gauges.items()},
        }

    def values(self) -> Iterator[tuple[str, str]]:
        """Yield session topic, relative to ``$SYS/broker/``, with its value as text."""
        yield "version", f"relay version {self._version()}"
        yield "uptime", f"{int(self._hub.clock.seconds() - self._started_s)} seconds"
        for name, value in (self.gauges() | self.counters()).items():
            if name != UNPUBLISHED_COUNTER:
                yield name, str(value)
        for (name, window), load in self._loads.items():
            yield f"load/{name}/{window}", f"{load:.2f}"

    def _tick(self) -> None:
        self._timer = None
        for session in [session for session in self._sessions if session.ended]:
            del self._sessions[session]
        if not self._sessions:
            self._loads.clear()
            return

        self._timer = self._hub.wheel.call_later(INTERVAL_S, self._tick)
        counters = self.counters()
        for name, counter in LOADS.items():
            per_minute = (counters[counter] - self._previous_counters[counter]) * 60.0 / INTERVAL_S
            for window, window_s in WINDOWS_S.items():
                decay = math.exp(-INTERVAL_S / window_s)
                self._loads[name, window] = self._loads.get((name, window), 0.0) * decay + per_minute * (1.0 - decay)
        self._previous_counters = counters
        self._send(self._sessions, is_initial=False)

    def _send(self, sessions: Iterable[Session], is_initial: bool) -> None:
        """Send all values to those of ``sessions`` that are connected."""
        receivers = [session for session in sessions if session.peer is not None]
        if not receivers:
            return

        flags = kinds.UNRELIABLE | (kinds.RETAINED if is_initial else 0)
        for name, value in self.values():
            fields = {kinds.ASKED_BY: NAME} if is_initial else None
            channel = f"{NAME}.broker.{name.replace('/', '.')}"
            event = Message(kinds.EVENT, channel, value.encode(), kinds.TEXT, flags, fields=fields)
            self._hub.deliver(event, receivers)


def _check_access(session: Session) -> None:
    """Raise ``Denied`` unless the session may subscribe to the ``$SYS`` topics."""
    if not explicit_patterns(session.identity.permissions, "subscribe", NAME):
        raise Denied(f"{NAME} needs a permission `subscribe` that begins with {NAME}")
