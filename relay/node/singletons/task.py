"""Runs one ``@singleton`` method whenever this process leads its election.

waiting ──elected──▶ running ──raises──▶ restarting ──back-off──▶ running
   ▲                    └─────returns──▶ finished
   └── the election is lost, in any of these three phases
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final

import attrs
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay.app.tasks import SingletonMethod
from relay.client.coordination.cancel_scope import REPEAT_S
from relay.client.coordination.elections import FencingToken
from relay.client.coordination.leases import LeaseLost
from relay.client.options import ClientOptions
from relay.client.runtime import OneShotEvent
from relay.client.tx import TwistedRuntime
from relay.errors import RelayError
from relay.hosting.entry import Entry
from relay.hosting.error_log import ErrorKind, describe_exception
from relay.hosting.host import CLEANUP_S_MAX, Host
from relay.node.singletons.elections import Elections
from relay.util.backoff import Backoff
from relay.util.reactor_interface import IReactor
from relay.wire.names import to_segment

RESTART_S_MIN: Final = 1.0
RESTART_S_MAX: Final = 60.0
"""The longest delay before a restart. A run that lasts this long also resets the delay."""
POLL_S: Final = 0.02

log = Logger(namespace="relay.singletons")


class Phase(StrEnum):
    """What a task is doing in this process."""

    WAITING = "waiting"
    RUNNING = "running"
    RESTARTING = "restarting"
    FINISHED = "finished"
    STOPPED = "stopped"


@attrs.frozen
class SingletonState:
    """What one process knows about a task.

    Attributes:
        name: The names of the plugin and of the method, joined by a dot.
        leader: The ID of the node that runs the task, or "" if that is unknown.
        failures: How often the task, or its election, has failed in this process.
        last_error: The most recent of those errors, or "".
    """

    name: str
    is_light: bool
    phase: Phase
    leader: str
    failures: int
    last_error: str


class SingletonTask:
    """Campaigns for one method, and runs it while this process leads."""

    def __init__(
        self,
        name: str,
        plugin: object,
        method: SingletonMethod,
        elections: Elections,
        reactor: IReactor,
        host: Host | None = None,
    ) -> None:
        host = host or Host(reactor)
        self._name = name
        self._election = "singleton." + ".".join(to_segment(part.replace("/", "_")) for part in name.split("."))
        self._plugin = plugin
        self._method = method
        self._elections = elections
        self._reactor = reactor
        self._runtime = TwistedRuntime(reactor, ClientOptions())
        owner, _, source = name.partition(".")
        text = f"the task {name} failed"
        self._entry = Entry(host, owner, ErrorKind.TASK, source, loop=host.loop_of(plugin), failure_text=text, log=log)
        self._phase = Phase.WAITING
        self._failures = 0
        self._last_error = ""
        self._campaigning: Deferred[None] | None = None
        self._is_stopping = False

    @property
    def state(self) -> SingletonState:
        """The task's current state."""
        leader = self._elections.leader(self._election)
        return SingletonState(self._name, self._method.is_light, self._phase, leader, self._failures, self._last_error)

    def start(self) -> None:
        """Join the election."""
        self._campaigning = Deferred.fromCoroutine(self._campaign())
        self._campaigning.addErrback(self._campaign_ended)

    async def stop(self) -> None:
        """Cancel the method, and wait until it has ended and this process has resigned, or for ``CLEANUP_S_MAX``."""
        if self._is_stopping or self._campaigning is None:
            return
        self._is_stopping = True
        started_at = cancelled_at = self._reactor.seconds()
        self._campaigning.cancel()

        while self._phase != Phase.STOPPED:
            now = self._reactor.seconds()
            if now - started_at >= CLEANUP_S_MAX:
                log.warn("the task {name} has not stopped within {s:g} s", name=self._name, s=CLEANUP_S_MAX)
                return
            if self._phase == Phase.RUNNING and now - cancelled_at >= REPEAT_S:
                cancelled_at = now
                self._campaigning.cancel()
            await deferLater(self._reactor, POLL_S)

    def _campaign_ended(self, failure: Failure) -> None:
        if not failure.check(CancelledError):
            log.failure("the election of the task {name} has stopped", failure, name=self._name)

    async def _campaign(self) -> None:
        backoff = Backoff(RESTART_S_MIN, RESTART_S_MAX)
        try:
            while not self._is_stopping:
                try:
                    async with self._elections.lead(self._election) as token:
                        backoff.reset()
                        await self._run_while_leading(token)
                except LeaseLost as error:
                    log.warn("the task {name} was cancelled: {error}", name=self._name, error=str(error))
                except RelayError as error:
                    self._count_failure(Failure(error))
                    self._entry.report(error, self._entry.new_context(), failure_text="")
                    log.error("the task {name} cannot join its election: {error}", name=self._name, error=str(error))
                    if not self._is_stopping:
                        await deferLater(self._reactor, backoff.next_s())
        finally:
            self._phase = Phase.STOPPED

    async def _run_while_leading(self, token: FencingToken | None) -> None:
        """Run the method until it succeeds, and then keep the leadership. This ends only by being cancelled."""
        log.info("this node now runs the task {name}", name=self._name)
        backoff = Backoff(RESTART_S_MIN, RESTART_S_MAX)
        try:
            while not self._is_stopping:
                self._phase = Phase.RUNNING
                started_at = self._reactor.seconds()
                if await self._run_once(token):
                    self._phase = Phase.FINISHED
                    await Deferred()

                self._phase = Phase.RESTARTING
                if self._reactor.seconds() - started_at >= RESTART_S_MAX:
                    backoff.reset()
                await deferLater(self._reactor, backoff.next_s())
        finally:
            self._phase = Phase.WAITING

    async def _run_once(self, token: FencingToken | None) -> bool:
        """Call the method, and return whether it has succeeded. If this is cancelled, wait for the method to end."""
        arguments = (self._plugin, token) if self._method.takes_token else (self._plugin,)
        running = self._entry.start(self._method.function, *arguments)

        ended = OneShotEvent(self._runtime)
        failures: list[Failure] = []
        running.addErrback(failures.append)
        running.addCallback(lambda _: ended.happen())

        # A method may swallow its cancellation, or fail with the CancelledError of something else. Its outcome
        # therefore does not say whether it was cancelled from here.
        was_cancelled = False
        while True:
            try:
                await ended.wait()
                break
            except CancelledError:
                was_cancelled = True
                running.cancel()

        for failure in failures:
            if not (was_cancelled and failure.check(CancelledError)):
                self._count_failure(failure)
        if was_cancelled:
            raise CancelledError
        return not failures

    def _count_failure(self, failure: Failure) -> None:
        assert failure.value is not None
        self._failures += 1
        self._last_error = describe_exception(failure.value)
