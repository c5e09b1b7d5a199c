"""The service that decides which clients may connect, and disconnects them gradually at shutdown."""

from __future__ import annotations

import math
from collections.abc import Callable
from enum import IntEnum
from typing import TYPE_CHECKING, Final

from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater

from relay.compat.registry import plugins_for
from relay.config import Config
from relay.core.sessions.admission import ConnectionAdmission
from relay.core.sessions.call_drain import STOPPING, CallDrain
from relay.core.sessions.memory_budget import MemoryBudget
from relay.node.auth import AuthService
from relay.node.core import CoreService
from relay.node.data_layout import has_other_nodes
from relay.node.service import POLL_S, NodeService, NodeServices
from relay.protocols.http.server import HttpServer
from relay.util.process_limits import resident_bytes
from relay.wire import kinds
from relay.wire.handshake import STOP_NOTICE
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.rpc.pending_calls import PendingCall
    from relay.core.sessions.session import Session

STAGE_QUESTION: Final = "stop stage"
JOBS_QUESTION: Final = "running jobs"


class StopStage(IntEnum):
    """How far a worker has come with its shutdown."""

    AWAITING_CALLS = 0
    CLOSING = 1
    FINISHED = 2


class AdmissionService(NodeService):
    """Connects the listeners to the core through admission control.

    Attributes:
        admission: Tracks the connections of all listeners.
        protocol_state: State shared by the connections of each protocol, keyed by protocol name.
        protocol_settings: The current settings of the protocol plugins, keyed by protocol name.
        self_timed_sessions: The sessions whose jobs another service waits for at a stop, with a limit of its own.
        overdue_calls, overdue_jobs: The calls and jobs for which a restart has already waited in vain.
    """

    def __init__(self, node: NodeServices) -> None:
        self.protocol_state: dict[str, object] = {}
        self.protocol_settings: dict[str, object] = {}
        self._read_protocol_settings(node.config)
        core = node[CoreService]
        self.admission = ConnectionAdmission(core.hub, core.router, core.sessions, node[AuthService].identify)
        self.admission.set_listeners(node.config.listeners)
        self._node = node
        self._calls: CallDrain | None = None
        self._is_finished = False
        self._others_stage = StopStage.AWAITING_CALLS
        self._do_others_run_jobs = True
        self.self_timed_sessions: set[Session] = set()
        self.overdue_calls: set[PendingCall] = set()
        self.overdue_jobs: set[object] = set()
        node.process.on_question(node, STAGE_QUESTION, self._stop_stage)
        node.process.on_question(node, JOBS_QUESTION, self._has_own_jobs)

    def startService(self) -> None:
        """Start enforcing the memory budget on the admitted clients."""
        super().startService()
        MemoryBudget(self.admission, resident_bytes).start()

    def reconfigure(self, config: Config) -> None:
        """Apply the new allow and deny lists to future connections, and the new rate limits to all connections."""
        self._read_protocol_settings(config)
        self.admission.set_listeners(config.listeners)
        self.admission.apply_rate_limits()

    def _read_protocol_settings(self, config: Config) -> None:
        # The entry of a protocol that is no longer used stays, because its connections may still be open.
        settings = {protocol: plugin.read_settings(config) for protocol, plugin in plugins_for(config).items()}
        self.protocol_settings.update(settings)

    def disconnect_all(self, text: str) -> None:
        """Disconnect all clients at once, without migrating their sessions."""
        for connection in list(self.admission.connections):
            connection.close(kinds.UNAVAILABLE, text)

    # --- jobs ---------------------------------------------------------------------------------------------------------

    def wind_down(self) -> Deferred[None]:
        """Deliver no more jobs, and wait for the running ones."""
        self.admission.router.queues.sessions.stop_delivering()
        self._send_stop_notices()
        return Deferred.fromCoroutine(self._finish_jobs())

    def _send_stop_notices(self) -> None:
        config = self._node.config
        if config.store.kind == "memory" and config.cluster is None:
            return  # The queues end with this node, so a job that a consumer gave back would be lost.
        for session in list(self.admission.hub.sessions.values()):
            if session.wants_stop_notice and session.peer is not None:
                session.send(Message(kinds.PUSH, STOP_NOTICE))

    async def _finish_jobs(self) -> None:
        deadline = self._node.stop_deadline
        # A job that was on its way may arrive after the first look, so this lasts at least as long as the drain.
        while await deadline.wait_while("running jobs", self._poll_jobs) and deadline.is_draining:
            await deferLater(self._node.reactor, POLL_S)

    def _poll_jobs(self) -> bool:
        """Return whether the stop must still wait for jobs, and ask the other workers again."""
        timing = self._node.config.timing
        if self.overdue_jobs and self.admission.router.queues.sessions.running_jobs() <= self.overdue_jobs:
            return False
        if timing.stop_max_s is None and self._node.stop_deadline.elapsed_s >= timing.handover_max_s:
            return False
        self._node.process.ask_others(self._node, JOBS_QUESTION).addCallback(self._record_jobs)
        return self._are_jobs_running() or (self._calls is not None and self._calls.is_keeping)

    def _record_jobs(self, answers: list[int]) -> None:
        self._do_others_run_jobs = any(answers)

    def _are_jobs_running(self) -> bool:
        return self._do_others_run_jobs or self._has_own_jobs()

    def _has_own_jobs(self) -> bool:
        # A worker that keeps running is not waited for.
        sessions = self.admission.router.queues.sessions
        return self._node.is_draining and sessions.has_running_jobs(self.self_timed_sessions)

    # --- calls and connections ----------------------------------------------------------------------------------------

    def drain(self) -> Deferred[None]:
        """Answer the running calls, disconnect all clients and migrate their sessions to other nodes."""
        return Deferred.fromCoroutine(self._drain())

    async def finish_running_calls(self) -> None:
        """While the node drains, wait for the calls that are running now, within ``timing.handover_max_s``."""
        calls = self._calls
        if calls is not None:
            calls.await_running_calls()
            await self._wait_until(calls.deadline_s, "running calls", lambda: calls.has_awaited_calls)

    async def _wait_until(self, deadline_s: float, subject: str, is_busy: Callable[[], bool]) -> None:
        await self._node.stop_deadline.wait_while(subject, is_busy, deadline_s - self._node.reactor.seconds())

    async def _drain(self) -> None:
        node = self._node
        hub = self.admission.hub
        timing = hub.config.timing
        calls = self._calls = CallDrain(
            self.admission,
            is_streaming=node[CoreService].application.is_streaming,
            are_others_busy=lambda: self._others_stage == StopStage.AWAITING_CALLS,
            are_jobs_running=self._are_jobs_running,
            within_s=node.stop_deadline.remaining_s(),
            overdue_calls=self.overdue_calls,
        )
        Deferred.fromCoroutine(self._follow_other_workers(calls.deadline_s))

        closed = self.admission.drain(calls)
        # This only logs the calls. Those of HTTP clients must not delay the migration of sessions.
        Deferred.fromCoroutine(self._wait_until(calls.deadline_s, "running calls", lambda: calls.has_awaited_calls))
        if not await node.stop_deadline.wait_for("clients to disconnect", closed, math.inf):
            return
        if hub.migrations is not None:
            remaining_s = max(calls.deadline_s - hub.clock.seconds(), timing.handover_s)
            remaining_s = min(remaining_s, node.stop_deadline.remaining_s())
            migrated = hub.migrations.hand_over(timing.handover_s, remaining_s)
            await node.stop_deadline.wait_for("sessions to migrate", migrated, math.inf)
        await self._finish_http_requests(calls.deadline_s)
        self._is_finished = True

        # The other workers' clients may depend on this one's handlers, stores and connections.
        await self._wait_until(
            calls.deadline_s, "the other workers' clients", lambda: self._others_stage != StopStage.FINISHED
        )

    def end_sessions(self) -> Deferred[None]:
        """Close the connections whose work has not ended in time, and give their goodbye frames a moment."""
        remaining = self.admission.active_connections()
        if self._calls is not None:
            self._calls.close_all()
        for connection in remaining:
            self.admission.disconnect(connection, STOPPING)
        take_back = self.admission.router.queues.hosted.take_back_unfinished
        are_all_stopping = not has_other_nodes(self._node.config)
        return deferLater(self._node.reactor, POLL_S if remaining else 0, take_back, are_all_stopping)

    async def _finish_http_requests(self, deadline_s: float) -> None:
        """Start no more HTTP requests, and answer those that have begun. The reverse proxy has a drain of its own."""
        contexts = self._node[CoreService].listener_contexts.values()
        servers = [context.http for context in contexts if isinstance(context.http, HttpServer)]
        for server in servers:
            server.close()
        await self.finish_running_calls()

        reactor = self._node.reactor
        deadline_s = min(deadline_s, reactor.seconds() + self._node.config.timing.close_timeout_s)
        await self._wait_until(deadline_s, "HTTP responses", lambda: any(server.is_answering for server in servers))

    def _stop_stage(self) -> StopStage:
        if self._is_finished or not self._node.is_draining:  # A worker that keeps running is not waited for.
            return StopStage.FINISHED
        if self._calls is None or self._calls.has_awaited_calls:
            return StopStage.AWAITING_CALLS
        return StopStage.CLOSING

    async def _follow_other_workers(self, deadline_s: float) -> None:
        """Keep ``_others_stage`` up to date until all the other workers have finished."""
        while self._node.reactor.seconds() < deadline_s:
            # A worker may exit without answering. The next question then finds it unreachable.
            self._node.process.ask_others(self._node, STAGE_QUESTION).addCallback(self._record_stages)
            if self._others_stage == StopStage.FINISHED:
                return
            await deferLater(self._node.reactor, POLL_S)

    def _record_stages(self, stages: list[int]) -> None:
        if self._others_stage != StopStage.FINISHED:  # The answers to an earlier question may arrive late.
            self._others_stage = StopStage(min(stages, default=StopStage.FINISHED))
