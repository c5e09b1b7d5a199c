"""Tells clients, on every node, when the rows of a PostgreSQL outbox are known to wait.

    the source that reads the table ── a report each second ─▶ every process ── ``$outbox`` events ─▶ live queries

A source reports only after it has read to the end of its table. Silence therefore covers every reason for which rows
can go unread: the database is out of reach, the reader hangs or is cut off, or it has a backlog.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Collection, Mapping
from functools import cache
from typing import TYPE_CHECKING, Final

import attrs
import msgspec

from relay.util.timer_wheel import TimerCall
from relay.wire import kinds
from relay.wire.message import Message
from relay.wire.names import EVERY_REALM

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.internode.interfaces import PeerRequests
    from relay.core.sessions.session import Session

CHANNEL: Final = "$outbox"
REPORT_S: Final = 1.0
SILENCE_S_MAX: Final = 5.0
"""After this long without a report, a source's rows count as waiting."""
FORGET_S: Final = 600.0
"""After this long without a report, a source that only other nodes have configured counts as removed."""
SWEEP_S: Final = 30.0
"""How often a node without sources drops the subscriptions of sessions that have ended."""
CHANNELS_MAX: Final = 1000
"""The most channels that a report names. A realm with more than its share of them is reported for all its channels."""
CONFIRM_S: Final = 2.0
"""The time limit for confirming that a table has no row for a job."""

_REPORT: Final = "outbox.report"
_CONFIRM: Final = "outbox.confirm_no_row"

type NoRowCheck = Callable[[tuple[str, str]], Awaitable[bool]]
"""Takes a job's realm and the digest of its handle, and returns whether a source is sure that it has no such row."""


class Delays(msgspec.Struct, frozen=True):
    """The channels whose publications wait in an outbox. This is also the body of an event on ``$outbox``."""

    all: bool = False
    channels: frozenset[str] = frozenset()


Report = dict[str, Delays]
"""The delays of one source in each realm that has any, or in ``EVERY_REALM``."""

_NO_DELAYS: Final = Delays()
_ALL_DELAYED: Final = Delays(all=True)


def summarize_delays(channels_by_realm: Mapping[str, Collection[str]]) -> Report:
    """Return a report of bounded size about the channels whose publications wait."""
    if len(channels_by_realm) > CHANNELS_MAX:
        return {EVERY_REALM: _ALL_DELAYED}
    return {
        realm: _ALL_DELAYED
        if len(channels) * len(channels_by_realm) > CHANNELS_MAX
        else Delays(channels=frozenset(channels))
        for realm, channels in channels_by_realm.items()
    }


@attrs.define
class _Source:
    reported_at_s: float = -math.inf
    delays: Report = attrs.Factory(dict)
    is_configured: bool = False
    has_no_row: NoRowCheck | None = None


class OutboxProgress:
    """What this process knows about the sources of all nodes. ``subscribe`` is in ``Hub.system_channels``."""

    def __init__(self, hub: Hub) -> None:
        self._hub = hub
        self._sources_by_realm: dict[str, dict[str, _Source]] = {}
        self._last_sent: dict[Session, Delays | None] = {}
        self._is_anybody_delayed = False
        self._updates = TimerCall(self._update_subscribers)

    def serve(self, requests: PeerRequests) -> None:
        """Handle the reports and requests of other processes."""
        requests.register(_REPORT, tuple[str, str, Report], lambda report: self._record(*report))
        requests.register(_CONFIRM, tuple[str, str], self._sources_without_row)

    # --- sources ------------------------------------------------------------------------------------------------------

    def expect(self, realm: str, name: str, has_no_row: NoRowCheck | None = None) -> None:
        """Add a source of ``realm``, which may be ``EVERY_REALM``. Pass ``has_no_row`` if it runs in this process."""
        self._sources_by_realm.setdefault(realm, {})[name] = _Source(is_configured=True, has_no_row=has_no_row)

    def report(self, realm: str, name: str, delays: Report) -> None:
        """Tell all processes that a source has read its whole table, and which publications still wait there."""
        self._record(realm, name, delays)
        if self._hub.peer_requests is not None:
            self._hub.peer_requests.notify_all(_REPORT, (realm, name, delays))

    def _record(self, realm: str, name: str, delays: Report) -> None:
        source = self._sources_by_realm.setdefault(realm, {}).setdefault(name, _Source())
        has_changed = delays != self._delays_of_source(source)
        source.reported_at_s = self._hub.clock.seconds()
        source.delays = delays
        if has_changed:
            self._update_subscribers()

    def _sources_of(self, realm: str) -> dict[str, _Source]:
        sources = self._sources_by_realm.get(EVERY_REALM, {}) | self._sources_by_realm.get(realm, {})
        oldest_s = self._hub.clock.seconds() - FORGET_S
        return {name: each for name, each in sources.items() if each.is_configured or each.reported_at_s > oldest_s}

    def _delays_of_source(self, source: _Source) -> Report:
        is_silent = self._hub.clock.seconds() - source.reported_at_s > SILENCE_S_MAX
        return {EVERY_REALM: _ALL_DELAYED} if is_silent else source.delays

    def _delays_of_realm(self, realm: str) -> Delays:
        reports = [self._delays_of_source(source) for source in self._sources_of(realm).values()]
        delays = [report.get(realm) or report.get(EVERY_REALM, _NO_DELAYS) for report in reports]
        if any(each.all for each in delays):
            return _ALL_DELAYED
        return Delays(channels=frozenset().union(*(each.channels for each in delays)))

    # --- jobs ---------------------------------------------------------------------------------------------------------

    async def confirm_no_row(self, realm: str, digest: str) -> bool:
        """Return whether no outbox of the realm has a committed row for the job whose handle has this digest."""
        requests = self._hub.peer_requests
        job = realm, digest
        if requests is None:
            results = [await self._sources_without_row(job)]
        else:
            processes = [requests.node, *requests.peers()]
            results = await requests.call_each(processes, _CONFIRM, job, list[str], 1.5 * CONFIRM_S)
        confirmed = {name for result in results if isinstance(result, list) for name in result}
        return bool(confirmed) and confirmed >= self._sources_of(realm).keys()

    async def _sources_without_row(self, job: tuple[str, str]) -> list[str]:
        realm, _ = job
        sources = self._sources_of(realm).items()
        return [name for name, source in sources if source.has_no_row is not None and await source.has_no_row(job)]

    # --- subscribers --------------------------------------------------------------------------------------------------

    def subscribe(self, session: Session, enabled: bool) -> None:
        """Subscribe ``session``, or unsubscribe it if ``enabled`` is false."""
        if not enabled:
            self._last_sent.pop(session, None)
            return
        self._last_sent[session] = None
        # Deferred so that the event arrives after the reply to the subscribe request.
        self._hub.clock.callLater(0, self._send_first_event, session)

    def _send_first_event(self, session: Session) -> None:
        if session in self._last_sent:
            self._send_if_changed(session, self._delays_of_realm(session.realm.name))
            if self._updates.bucket is None:
                self._schedule_update()

    def _schedule_update(self) -> None:
        if self._last_sent:
            self._hub.wheel.add(self._updates, REPORT_S if self._sources_by_realm else SWEEP_S)

    def _update_subscribers(self) -> None:
        """Send the changes. This is repeated, because a source can fall silent and a session can join a channel."""
        for session in [session for session in self._last_sent if session.ended]:
            del self._last_sent[session]
        self._schedule_update()

        sources = (source for realm in self._sources_by_realm for source in self._sources_of(realm).values())
        is_anything_delayed = any(map(self._delays_of_source, sources))
        if not is_anything_delayed and not self._is_anybody_delayed:
            return
        self._is_anybody_delayed = False
        delays_of_realm = cache(self._delays_of_realm)
        for session in list(self._last_sent):
            self._send_if_changed(session, delays_of_realm(session.realm.name))

    def _send_if_changed(self, session: Session, delays: Delays) -> None:
        if delays.channels:
            # The names of other channels may be secret.
            delays = Delays(channels=delays.channels.intersection(session.subscriptions))
        self._is_anybody_delayed |= delays != _NO_DELAYS
        if self._last_sent.get(session, delays) != delays:
            self._last_sent[session] = delays
            body = msgspec.json.encode(delays, order="deterministic")
            self._hub.deliver(Message(kinds.EVENT, CHANNEL, body, kinds.JSON), [session])
