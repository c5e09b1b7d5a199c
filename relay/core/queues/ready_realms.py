"""Tells the workers that serve a queue in all realms in which realm a job is ready.

    worker ── queue.turn ───────▶ any process ── "watch", each second ─▶ every leader ─▶ a scout on each queue with jobs
                                  ready realms ◀── the changes at once, and all of them after each "watch" ──┘

The worker then takes one job as an ordinary consumer in that realm. A realm leaves the line when it is handed out, and
joins its end when a job has been taken and another is ready, so the realms take turns. A realm without jobs has no
state here. All of this is only a hint: one that is lost returns within a second, and a wrong one costs an empty visit.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import batched
from typing import TYPE_CHECKING, Final

import attrs
from twisted.internet import defer

from relay import errors
from relay.core.queues.consumers import Consumer
from relay.util.timer_wheel import TimerCall
from relay.wire.internode import node_of
from relay.wire.names import refuse_own

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.internode.interfaces import PeerRequests
    from relay.core.queues.queue import Queue
    from relay.core.queues.registry import QueueRegistry

RENEW_S: Final = 1.0
FORGET_S: Final = 10.0
"""How long a line outlasts its last request, and the scouts the last "watch"."""
NAMES_MAX: Final = 1000
"""The most names of queues for which one process keeps a line."""
REALMS_PER_NOTICE: Final = 1000

_WATCH: Final = "queues.watch"
_READY: Final = "queues.ready"


class Scout(Consumer):
    """A consumer without credits. It keeps a queue's window loaded, so that the queue knows when a job is ready."""

    __slots__ = ("_leased_count", "is_ready")

    def __init__(self, queue: Queue) -> None:
        super().__init__(queue, 0, queue.rule.lease_s)
        self.is_ready = False
        self._leased_count = 0

    def look(self) -> None:
        """Announce what has changed, or leave a queue that is empty. The queue calls this whenever it has run."""
        queue = self.queue
        if not queue.waiting:
            queue.registry.ready_realms.recall(queue)
            queue.stop(self)
            return
        leased_count, _, ready_count = queue.window_counts()
        is_ready = ready_count > 0 and not (queue.paused or queue.is_awaiting_claims or queue.held_by)
        has_news = is_ready != self.is_ready or (is_ready and leased_count > self._leased_count)
        self.is_ready = is_ready
        self._leased_count = leased_count
        if has_news:
            queue.registry.ready_realms.announce(queue.name, [queue.realm], is_ready)


@attrs.define
class _Line:
    """The realms in which one queue has a ready job, and the requests that wait for one."""

    asked_at_s: float = 0.0
    realms: OrderedDict[str, None] = attrs.Factory(OrderedDict)
    requests: list[defer.Deferred[str]] = attrs.Factory(list)


@attrs.define
class Watch:
    """The scouts on the queues of one name that this process leads, by realm."""

    renewed_at_s: float = 0.0
    scouts: dict[str, Scout] = attrs.Factory(dict)


class ReadyRealms:
    """Keeps the lines for this process's requests, and the ``watches`` on the queues that it leads."""

    def __init__(self, hub: Hub, registry: QueueRegistry) -> None:
        self._hub = hub
        self._registry = registry
        self._lines: dict[str, _Line] = {}
        self.watches: dict[str, Watch] = {}
        self._timer = TimerCall(self._renew_and_expire)

    def serve(self, requests: PeerRequests) -> None:
        """Handle the notices of other processes."""

        def shares_queues(sender: int) -> bool:
            return not self._hub.stores.has_separate_queues or node_of(sender) == node_of(requests.node)

        def on_watch(sender: int, name: str) -> None:
            if shares_queues(sender):
                for realms in batched(self._watch(name), REALMS_PER_NOTICE, strict=False):
                    requests.notify(sender, _READY, (name, realms, True))

        def on_ready(sender: int, notice: tuple[str, list[str], bool]) -> None:
            if shares_queues(sender):
                self._update_line(*notice)

        requests.register_with_sender(_WATCH, str, on_watch)
        requests.register_with_sender(_READY, tuple[str, list[str], bool], on_ready)

    # --- for workers --------------------------------------------------------------------------------------------------

    def keep_line(self, name: str) -> None:
        """Start or keep the line of a queue. A new one would not know whose turn it is. Raises ``RelayError``."""
        if name not in self._lines:
            refuse_own(name)
            if len(self._lines) >= NAMES_MAX:
                raise errors.LimitExceeded(f"at most {NAMES_MAX} queues can be served in all realms; use fewer")
            self._lines[name] = _Line()
            self._ask_leaders(name)
        self._lines[name].asked_at_s = self._hub.clock.seconds()

    async def take_next(self, name: str, wait_s: float) -> str:
        """Return the realm whose turn it is, or "" if no job of the queue becomes ready within ``wait_s``."""
        self.keep_line(name)
        line = self._lines[name]
        if line.realms:
            return line.realms.popitem(last=False)[0]
        request: defer.Deferred[str] = defer.Deferred(line.requests.remove)
        line.requests.append(request)
        with suppress(defer.TimeoutError):
            return await request.addTimeout(wait_s, self._hub.clock)
        return ""

    def _ask_leaders(self, name: str) -> None:
        self._update_line(name, self._watch(name), True)
        if self._hub.peer_requests is not None:
            self._hub.peer_requests.notify_all(_WATCH, name)

    def _update_line(self, name: str, realms: Iterable[str], is_ready: bool) -> None:
        line = self._lines.get(name)
        if line is None:
            return
        for realm in realms:
            if not is_ready:
                line.realms.pop(realm, None)
            elif line.requests:
                line.requests.pop(0).callback(realm)
            else:
                line.realms[realm] = None  # One that is in the line keeps its place.

    # --- for the queues that this process leads -----------------------------------------------------------------------

    def _watch(self, name: str) -> list[str]:
        """Start or renew a watch, and return the realms that have been announced as ready before."""
        is_new = name not in self.watches
        watch = self.watches.setdefault(name, Watch())
        watch.renewed_at_s = self._hub.clock.seconds()
        ready = [realm for realm, scout in watch.scouts.items() if scout.is_ready]
        if is_new:
            self.send_scouts([queue for queue in self._registry.queues.values() if queue.name == name])
        if self._timer.bucket is None:
            self._hub.wheel.add(self._timer, RENEW_S)
        return ready

    def send_scouts(self, queues: Iterable[Queue]) -> None:
        """Give a scout to those of ``queues`` that are watched and have messages."""
        for queue in queues:
            watch = self.watches.get(queue.name)
            is_led = self._registry.find(queue.realm, queue.name) is queue
            if watch is not None and is_led and queue.waiting and queue.scout is None:
                queue.scout = watch.scouts[queue.realm] = Scout(queue)
                queue.join(queue.scout)
                queue.run()

    def recall(self, queue: Queue) -> None:
        """Forget a queue's scout, if it has one, and take its realm out of the lines."""
        scout = queue.scout
        if scout is not None:
            queue.scout = None
            del self.watches[queue.name].scouts[queue.realm]
            if scout.is_ready:
                self.announce(queue.name, [queue.realm], False)

    def announce(self, name: str, realms: Sequence[str], is_ready: bool) -> None:
        """Tell all processes whether a queue has a ready job in ``realms``."""
        self._update_line(name, realms, is_ready)
        if self._hub.peer_requests is not None:
            self._hub.peer_requests.notify_all(_READY, (name, realms, is_ready))

    def _renew_and_expire(self) -> None:
        oldest_s = self._hub.clock.seconds() - FORGET_S
        self._lines = {name: line for name, line in self._lines.items() if line.asked_at_s > oldest_s}
        for name in list(self._lines):
            self._ask_leaders(name)

        for name in [name for name, watch in self.watches.items() if watch.renewed_at_s <= oldest_s]:
            for scout in list(self.watches[name].scouts.values()):
                self.recall(scout.queue)
                scout.queue.stop(scout)
            del self.watches[name]
        if self.watches:
            self._hub.wheel.add(self._timer, RENEW_S)
