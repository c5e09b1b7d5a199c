"""Lets a restart wait for the work that has begun, while the node still serves everybody.

Once the stop sequence runs, a node without successors keeps new clients waiting, and their locks expire meanwhile. So
the waiting is done beforehand. Work that begins later cannot prolong it, and is left to the stop sequence. Work that
outlasts this wait has had its time, and the stop sequence does not wait for it again.

Each kind of work gets the time that it has in a stop, except that jobs get as long as calls. ``relay run --reload``
skips this wait. So does a node with successors, which closes new connections at once after ``timing.unready_s``, so
that their clients try another node.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from twisted.internet.task import deferLater
from twisted.logger import Logger

from relay.core.sessions.call_drain import CallDrain
from relay.node.admission import AdmissionService
from relay.node.core import CoreService
from relay.node.nat.proxy.service import ProxyService
from relay.node.nat.tunnels.service import TunnelService
from relay.node.service import POLL_S, NodeService, NodeServices
from relay.node.stop_deadline import ANNOUNCE_AFTER_S, work_time_s

log = Logger()

BEGIN_QUESTION: Final = "note the work that has begun"
BUSY_QUESTION: Final = "has begun work"


class _Wait:
    """A wait for one kind of work. It calls ``give_up`` if the work outlasts ``deadline_s``."""

    def __init__(
        self, subject: str, is_busy: Callable[[], bool], deadline_s: float, give_up: Callable[[], None]
    ) -> None:
        self._subject = subject
        self._is_busy = is_busy
        self._deadline_s = deadline_s
        self._give_up = give_up

    def goes_on(self, now_s: float) -> bool:
        if not self._is_busy():
            return False
        if now_s < self._deadline_s:
            return True
        log.warn("restarting: no longer waiting for {subject}", subject=self._subject)
        self._give_up()
        return False


class RestartWaitService(NodeService):
    """Tracks the work, such as calls, jobs and matches, that was running when a restart was accepted."""

    def __init__(self, node: NodeServices) -> None:
        self._node = node
        self._waits: list[_Wait] = []
        node.process.on_question(node, BEGIN_QUESTION, self._note_work)
        node.process.on_question(node, BUSY_QUESTION, self._is_busy)

    async def wait(self) -> None:
        """Return when the work that is now running in any worker has ended or run out of time, or the node stops."""
        node = self._node
        announce_at_s = node.reactor.seconds() + ANNOUNCE_AFTER_S
        is_announced = False
        is_busy = self._note_work() | await self._ask_others(BEGIN_QUESTION)
        while is_busy and node.running and not node.is_draining:
            if not is_announced and node.reactor.seconds() >= announce_at_s:
                is_announced = True
                log.info("restarting: serving clients until the running work has ended")
            await deferLater(node.reactor, POLL_S)
            is_busy = self._is_busy() | await self._ask_others(BUSY_QUESTION)

    async def _ask_others(self, question: str) -> bool:
        """Return whether another worker is busy. One that does not answer is left to the stop sequence."""
        answers = self._node.process.ask_others(self._node, question)
        answers.addTimeout(self._node.config.timing.close_timeout_s, self._node.reactor, lambda *_: [])
        return any(await answers)

    def _note_work(self) -> bool:
        node = self._node
        admission = node[AdmissionService]
        config = node.config
        now_s = node.reactor.seconds()
        limit_s = work_time_s(config.timing.stop_max_s)
        deadline_s = now_s + min(config.timing.handover_max_s, limit_s)

        calls = CallDrain(admission.admission, is_streaming=node[CoreService].application.is_streaming)
        calls.await_running_calls()
        self._waits = [
            _Wait(
                "running calls",
                lambda: any(calls.unanswered_calls()),
                deadline_s,
                lambda: admission.overdue_calls.update(calls.unanswered_calls()),
            ),
        ]
        # Jobs are still delivered, because a running call may be waiting for one.
        jobs = node[CoreService].router.queues.sessions
        self._wait_for_present("running jobs", jobs.running_jobs, deadline_s, admission.overdue_jobs)

        tunnels = node[TunnelService].runtime
        if tunnels is not None and config.tunnels is not None:
            deadline_s = now_s + min(config.tunnels.drain_s, limit_s)
            self._wait_for_present("open tunnel streams", tunnels.open_streams, deadline_s, tunnels.overdue_streams)

        runtime = node[ProxyService].runtime
        if runtime is not None:
            proxy = runtime.proxy
            deadline_s = now_s + min(proxy.options.drain_s, limit_s)
            self._wait_for_present(
                "proxied requests", lambda: proxy.forwarded_requests, deadline_s, runtime.overdue_requests
            )

        if config.rooms.classes and config.rooms.drain_s:
            from relay.node.rooms import RoomService  # Optional services are imported only if they are configured.

            rooms = node[RoomService]
            deadline_s = now_s + min(config.rooms.drain_s, limit_s)
            self._wait_for_present("running matches", rooms.manager.host.running_matches, deadline_s, rooms.overdue)
        return self._is_busy()

    def _wait_for_present(
        self, subject: str, find_running: Callable[[], set[object]], deadline_s: float, overdue: set[object]
    ) -> None:
        """Wait for the items that are running now, and add them to ``overdue`` if they outlast ``deadline_s``."""
        begun = set(find_running())
        wait = _Wait(subject, lambda: not begun.isdisjoint(find_running()), deadline_s, lambda: overdue.update(begun))
        self._waits.append(wait)

    def _is_busy(self) -> bool:
        now_s = self._node.reactor.seconds()
        self._waits = [wait for wait in self._waits if wait.goes_on(now_s)]
        return bool(self._waits)
