"""Runs one ``@singleton`` method whenever this process leads its election.

waiting ──elected──▶ running ──raises──▶ restarting ──back-off──▶ running
   ▲                    └─────returns──▶ finished
   └── the election is lost, in any of these three phases

The leader's block is left, which resigns, only when the method and its threads have ended. The first cancellation of
the block is passed on to the method. Any further one means that the lease is lost or the stop is out of time, and
raises ``Aborted`` in the method.

The back-off starts again once the method has run for a minute. If the method or one of its threads keeps running
despite the cancellations, the node logs its stack, reports a problem, and does not stand for election until that work
has ended.
"""

from __future__ import annotations

from collections.abc import Iterator
from enum import StrEnum
from typing import Final

import attrs
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay.app.tasks import SingletonMethod
from relay.client.coordination.cancel_scope import Aborted, is_cancellation
from relay.client.coordination.elections import FencingToken
from relay.client.coordination.leases import LeaseLost
from relay.errors import RelayError
from relay.hosting.entry import Entry
from relay.hosting.error_log import ErrorKind, describe_exception
from relay.hosting.host import Host
from relay.hosting.invocation import Invocation
from relay.hosting.stacks import describe_wait
from relay.interfaces.problems import Problem
from relay.node.singletons.elections import Elections
from relay.node.stop_deadline import StopDeadline
from relay.util.backoff import Backoff
from relay.util.coroutines import start_coroutine
from relay.util.reactor_interface import IReactor
from relay.wire.names import to_segment

RESTART_S_MIN: Final = 1.0
RESTART_S_MAX: Final = 60.0
"""The longest delay before a restart. A run that lasts this long also resets the delay."""
ABORT_S: Final = 0.1
"""How long an aborted method may take to end before it is reported."""

log = Logger()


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
        owner, _, source = name.partition(".")
        text = f"the task {name} failed"
        self._entry = Entry(host, owner, ErrorKind.TASK, source, loop=host.loop_of(plugin), failure_text=text, log=log)
        self._phase = Phase.WAITING
        self._failures = 0
        self._last_error = ""
        self._campaigning: Deferred[None] | None = None
        self._is_stopping = False
        self._invocations: list[Invocation] = []
        """The runs that have not ended. There can be several, because the threads of a failed run may go on."""
        self._is_overrunning = False

    @property
    def state(self) -> SingletonState:
        """The task's current state."""
        leader = self._elections.leader(self._election)
        return SingletonState(self._name, self._method.is_light, self._phase, leader, self._failures, self._last_error)

    def problems(self) -> Iterator[Problem]:
        """Yield a problem while the task outlives its cancellation."""
        if self._is_overrunning:
            yield Problem("application", f"{self._describe_overrun()}; the node's log shows where it is")

    def _describe_overrun(self) -> str:
        subject = "the task" if any(each.is_waiting for each in self._invocations) else "a thread of the task"
        return f"{subject} {self._name} is still running after its cancellation, and another node may run the task too"

    def start(self) -> None:
        """Join the election."""
        self._campaigning = start_coroutine(self._campaign())
        self._campaigning.addErrback(self._campaign_ended)

    async def stop(self, deadline: StopDeadline) -> None:
        """Cancel the method, and wait until it and its threads have ended and this process has resigned.

        If time runs out, the method is aborted. While anything of it is left, the process does not resign: the lease is
        renewed until the node closes its clients, and then expires.
        """
        if self._is_stopping or self._campaigning is None:
            return
        self._is_stopping = True
        self._campaigning.cancel()
        has_stopped = await deadline.wait_while(f"the task {self._name}", lambda: self._phase != Phase.STOPPED)
        if not has_stopped and self._invocations:
            self._campaigning.cancel()

    def _campaign_ended(self, failure: Failure) -> None:
        if not (self._is_stopping and failure.check(CancelledError)):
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
                except Exception as error:
                    if self._is_stopping:
                        raise
                    # Neither a bug nor a stray cancellation may take this node out of the election for good.
                    self._count_failure(Failure(error))
                    log.failure("the election of the task {name} failed, and will be retried", name=self._name)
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
            await self._end_invocations()
            self._phase = Phase.WAITING

    def _run_once(self, token: FencingToken | None) -> Deferred[bool]:
        """Call the method, and report whether it has succeeded. Cancelling the result does not affect the method."""
        arguments = (self._plugin, token) if self._method.takes_token else (self._plugin,)
        invocation = self._entry.start(self._method.function, *arguments)
        self._invocations.append(invocation)
        invocation.when_ended().addCallback(lambda _: self._invocations.remove(invocation))

        def failed(failure: Failure) -> bool:
            # A method may also fail with the CancelledError of something else.
            if not (invocation.was_cancelled and is_cancellation(failure.value)):
                self._count_failure(failure)
            return False

        has_succeeded: Deferred[bool] = Deferred()
        invocation.addCallbacks(lambda _: True, failed).addCallback(has_succeeded.callback)
        return has_succeeded

    async def _end_invocations(self) -> None:
        """Cancel the method, and wait until it and its threads have ended. Each cancellation of this aborts it."""
        for invocation in list(self._invocations):
            invocation.cancel()

        alarm = None
        while self._invocations:
            try:
                await self._invocations[0].when_ended()
            except CancelledError, Aborted:
                alarm = alarm or self._reactor.callLater(ABORT_S, self._report_overrun)
                self._abort()

        if alarm is not None and alarm.active():
            alarm.cancel()
        if self._is_overrunning:
            self._is_overrunning = False
            log.info("the task {name} has ended", name=self._name)

    def _abort(self) -> None:
        for invocation in list(self._invocations):
            if invocation.is_waiting:
                if not self._is_overrunning:
                    log.warn("the task {name} has not ended after its cancellation; aborting it", name=self._name)
                invocation.interrupt(Aborted())

    def _report_overrun(self) -> None:
        self._is_overrunning = True
        stacks = "".join(map(describe_wait, self._invocations))
        log.error("{problem}", problem=self._describe_overrun(), log_traceback=stacks)

    def _count_failure(self, failure: Failure) -> None:
        assert failure.value is not None
        self._failures += 1
        self._last_error = describe_exception(failure.value)
