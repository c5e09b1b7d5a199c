"""Starts, reconfigures, restarts and stops the secondary workers from worker 0.

A worker that exits is restarted immediately if it ran for at least ``STABLE_S`` seconds. Otherwise it is restarted
after a delay that starts at 1 second and doubles each time, up to 10 seconds. No worker is restarted once the node is
shutting down.
"""

from __future__ import annotations

import math
import os
import subprocess
import sys
from enum import IntEnum
from typing import Final

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IDelayedCall
from twisted.logger import Logger

from relay.config import Config
from relay.errors import ConfigError
from relay.interfaces.link_version import LINK_VERSION
from relay.node.service import NodeService, NodeServices
from relay.node.stop_deadline import StopStep
from relay.node.workers.control_channel import ControlChannel, ControlMessage, config_to_fd, create_socket_pair
from relay.node.workers.identity import WorkerIdentity
from relay.node.workers.shared_state import SharedStateService
from relay.util.backoff import Backoff

log = Logger()

STABLE_S: Final = 5.0
RESTART_S: Final = 1.0
RESTART_S_MAX: Final = 10.0
DRAIN_S: Final = 15.0
HANDED_OVER_S: Final = 5.0
"""Without ``timing.stop_max_s``, a worker counts as hung, and is killed, if it is still draining both ``DRAIN_S`` after
worker 0 has drained and ``HANDED_OVER_S`` after ``timing.handover_max_s``. ``_extra_drain_s`` extends both.
The limit begins again whenever a worker reports that it is waiting for its rooms."""
LONE_EXIT_S: Final = 5.0
"""How long a worker that has stopped by itself may take to exit, and thereby delay its replacement."""
POLL_S: Final = 0.02


class Progress(IntEnum):
    """How far a worker has come with stopping its services, which follows its drain."""

    NOT_BEGUN = 0
    STOPPING = 1
    STOPPED = 2


class Worker:
    """Supervises one secondary worker process."""

    def __init__(self, number: int, supervisor: WorkerSupervisor) -> None:
        self.number = number
        self.rooms_reported_at_s = -math.inf
        self.close_timeout_s = 0.0
        self.up = False
        self.process: subprocess.Popen[bytes] | None = None
        self._progress = Progress.NOT_BEGUN
        self._supervisor = supervisor
        self._channel: ControlChannel | None = None
        self._started_at_s = 0.0
        self._backoff = Backoff(RESTART_S, RESTART_S_MAX)
        self._restart_timer: IDelayedCall | None = None

    def start(self) -> None:
        """Spawn the process, retrying with backoff if that fails."""
        self._restart_timer = None
        try:
            self._spawn()
        except OSError as error:
            wait_s = self._backoff.next_s()
            log.error(
                "worker {number} cannot be started; retrying in {wait_s:g} s: {error}",
                number=self.number,
                wait_s=wait_s,
                error=str(error),
            )
            self._restart_timer = self._supervisor.reactor.callLater(wait_s, self.start)

    def _spawn(self) -> None:
        supervisor = self._supervisor
        self._started_at_s = supervisor.reactor.seconds()
        self._progress = Progress.NOT_BEGUN
        self.close_timeout_s = 0.0
        parent_end, child_end = create_socket_pair()
        # With -P, the worker imports what this process does, even if the working directory holds an earlier release.
        environment = os.environ | {"PYTHONPATH": os.pathsep.join(path or os.getcwd() for path in sys.path)}
        try:
            self.process = subprocess.Popen(
                [sys.executable, "-P", "-m", "relay.node.workers.main", str(child_end.fileno())],
                stdin=subprocess.DEVNULL,
                pass_fds=[child_end.fileno()],
                env=environment,
            )
        except OSError:
            parent_end.close()
            raise
        finally:
            child_end.close()

        self._channel = ControlChannel(parent_end, supervisor.reactor, self._message_received, self._channel_lost)
        self.configure(supervisor.config)

    def configure(self, config: Config) -> None:
        """Send the worker its configuration and sockets."""
        if self._channel is None:
            return
        supervisor = self._supervisor
        try:
            sockets = supervisor.identity.sockets.for_worker(self.number, config.listeners)
            file = config_to_fd(config, supervisor.own_files.paths)
        except (ConfigError, OSError) as error:
            log.error("worker {number} cannot listen: {error}", number=self.number, error=str(error))
            self._channel.close()  # it is started again later
            return

        identity = supervisor.identity
        message = ControlMessage(
            "configure",
            number=self.number,
            count=identity.count,
            folder=identity.socket_directory,
            start=identity.start,
            path=identity.path,
            logfile=identity.logfile,
            listeners=tuple(sockets),
            node=identity.node,
            link_version=LINK_VERSION,
        )
        try:
            self._channel.send(message, [file, *(sock.fileno() for sock in sockets.values())])
        finally:
            os.close(file)

    def send_control(self, kind: str) -> None:
        """Send a control message that has no arguments."""
        if self._channel is not None:
            self._channel.send(ControlMessage(kind))

    def cancel_restart(self) -> None:
        """Cancel a scheduled restart."""
        if self._restart_timer is not None:
            self._restart_timer.cancel()
            self._restart_timer = None

    def has_reached(self, progress: Progress) -> bool:
        """Return whether the worker has come this far, or has exited."""
        return self._progress >= progress or self.process is None or self.process.poll() is not None

    def _message_received(self, message: ControlMessage, files: list[int]) -> None:
        if message.what == "up":
            self.up = True
            self._supervisor.worker_started()
        elif message.what == "draining":
            self.close_timeout_s = message.close_timeout_s
        elif message.what == "draining rooms":
            self.rooms_reported_at_s = self._supervisor.reactor.seconds()
        elif message.what == "stopping":
            self._progress = Progress.STOPPING
        elif message.what == "stopped":
            self._progress = Progress.STOPPED
            self.up = False
            assert self._channel is not None
            self._supervisor.reactor.callLater(LONE_EXIT_S, self._channel.close)
        else:
            log.error("worker {number} cannot start: {error}", number=self.number, error=message.text)

    def _channel_lost(self) -> None:
        """Kill and restart the worker after its control channel has closed."""
        self._channel = None
        self.up = False
        process = self.process
        supervisor = self._supervisor
        if process is None or supervisor.stopping:
            return

        process.kill()
        status = process.wait()
        self.process = None
        supervisor.worker_exited(self.number)

        if supervisor.reactor.seconds() - self._started_at_s >= STABLE_S:
            self._backoff.reset()
            wait_s = 0.0
        else:
            wait_s = self._backoff.next_s()
            supervisor.identity.sockets.close_for_worker(self.number)
        log.error(
            "worker {number} ended ({how}); its clients reconnect, and it starts again{later}",
            number=self.number,
            how=f"signal {-status}" if status < 0 else f"status {status}",
            later=f" in {wait_s:g} s" if wait_s else "",
        )
        self._restart_timer = supervisor.reactor.callLater(wait_s, self.start)


class WorkerSupervisor(NodeService):
    """Supervises all secondary workers. It runs in worker 0 only."""

    def __init__(self, node: NodeServices) -> None:
        assert node.worker is not None
        self.identity: WorkerIdentity = node.worker
        self.reactor = node.reactor
        self.config = node.config
        self.own_files = node.own_files
        self._node = node
        self.stopping = False
        self._handing_over_until_s = 0.0
        self.workers = [Worker(number, self) for number in range(1, self.identity.count)]

    def startService(self) -> None:
        """Start the workers."""
        super().startService()
        for worker in self.workers:
            worker.start()

    def worker_started(self) -> None:
        """Record that a worker has started. Once all workers are up, set ``WorkerIdentity.complete``."""
        if not self.identity.complete and all(worker.up for worker in self.workers):
            self.identity.complete = True
            log.info("{count} workers serve the clients", count=self.identity.count)

    def worker_exited(self, number: int) -> None:
        """Take over a crashed worker's wills, once the data that is still on its link has been read."""
        wills = self._node[SharedStateService].wills
        if wills is not None:
            self.reactor.callLater(POLL_S, wills.worker_exited, number)

    def reconfigure(self, config: Config) -> None:
        """Send the workers the new configuration, which this process has already applied."""
        self.config = config
        self.identity.sockets.retain(config.listeners)
        for worker in self.workers:
            worker.configure(config)

    def reopen(self) -> None:
        """Have the workers reopen the log file."""
        for worker in self.workers:
            worker.send_control("reopen")

    def wind_down(self) -> None:
        """Have the workers drain their clients while this process drains its own."""
        self.stopping = True
        self._handing_over_until_s = self.reactor.seconds() + self.config.timing.handover_max_s
        # Close the socket copies too, or the kernel would queue connections that no worker accepts.
        self.reactor.callLater(self.config.timing.unready_s, self.identity.sockets.retain, ())
        for worker in self.workers:
            worker.cancel_restart()
            worker.send_control("restart" if self._node.is_restarting else "drain")

    def stopService(self) -> Deferred[None]:
        """Wait for the workers to stop their services, because they depend on this process's until then."""
        super().stopService()
        if not self.stopping:
            self.wind_down()
        if self._node.stop_deadline.is_hurried or (self._node.is_draining and not self._node.has_drained):
            for worker in self.workers:
                worker.send_control("stop")
        self.identity.sockets.retain(())
        return Deferred.fromCoroutine(self._stop())

    async def _stop(self) -> None:
        deadline = self._node.stop_deadline
        if not deadline.is_set:
            timeout_s = max(DRAIN_S, self._handing_over_until_s + HANDED_OVER_S - self.reactor.seconds())
            await deadline.wait_while("", lambda: bool(self._behind(Progress.STOPPING)), timeout_s)
        if not deadline.is_set:  # The workers' reports may have arrived only during the first wait.
            await deadline.wait_while("", lambda: bool(self._behind(Progress.STOPPING)), self._extra_drain_s())
        if not deadline.is_set:
            await deadline.wait_while("", self._is_delayed_by_rooms, math.inf)
        if not deadline.is_set:  # A second signal may have ended that wait.
            for worker in self._behind(Progress.STOPPING):
                assert worker.process is not None
                log.warn("worker {number} has not drained in time; killing it", number=worker.number)
                worker.process.kill()

        # If time is short, this process stops its plugins alongside theirs, and waits again before the stores close.
        await deadline.wait_while("", lambda: bool(self._behind(Progress.STOPPED)), math.inf, StopStep.SESSION_HOOKS)

    async def wait_until_stopped(self) -> None:
        """Wait for the workers to stop their services, within the current step."""
        deadline = self._node.stop_deadline
        await deadline.wait_while("the other workers", lambda: bool(self._behind(Progress.STOPPED)), math.inf)

    def _is_delayed_by_rooms(self) -> bool:
        """Return whether a worker still has time to drain its clients, which it does only after its rooms."""
        limit_s = max(DRAIN_S, self.config.timing.handover_max_s + HANDED_OVER_S) + self._extra_drain_s()
        now = self.reactor.seconds()
        return any(now < worker.rooms_reported_at_s + limit_s for worker in self._behind(Progress.STOPPING))

    def _extra_drain_s(self) -> float:
        """Return how much longer a healthy worker may drain than with the default settings."""
        timing = self.config.timing
        turns_s = max(0.0, (timing.drain_s or 0.0) - timing.handover_max_s)
        close_timeout_s = max((worker.close_timeout_s for worker in self._behind(Progress.STOPPING)), default=0.0)
        return turns_s + close_timeout_s

    def _behind(self, progress: Progress) -> list[Worker]:
        return [worker for worker in self.workers if not worker.has_reached(progress)]
