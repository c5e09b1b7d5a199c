"""The entry point of a secondary worker. Worker 0 runs it as ``python -m relay.node.workers.main DESCRIPTOR``.

The worker runs the same services as worker 0 and exits when worker 0 does. Reload and drain commands arrive on the
control channel. SIGTERM also starts a drain, because service managers send it to all processes at once.
"""

from __future__ import annotations

from relay.node.deployment import choose_deployment
from relay.node.process.garbage_collection import postpone_collections
from relay.util.fork_descriptors import mark_descriptor, mark_listener

if __name__ == "__main__":
    postpone_collections()  # This must precede the other imports, which create most of the objects.

import os
import signal
import socket
import sys
from typing import Any, Final

import msgspec
from twisted.internet.defer import Deferred
from twisted.internet.task import LoopingCall
from twisted.logger import Logger, globalLogBeginner, globalLogPublisher

from relay.config import Config
from relay.config.loader.protocol_plugins import register_protocols
from relay.errors import ConfigError
from relay.interfaces.link_version import is_compatible
from relay.node.admin import AdminService
from relay.node.assembly import service_classes
from relay.node.core import CoreService
from relay.node.in_process.service import InProcessService
from relay.node.listeners import ListenersService
from relay.node.plugins import add_config_directory_to_path
from relay.node.process.ending import ProcessEnding
from relay.node.process.fd_limit import raise_fd_limit
from relay.node.process.forks import prepare_for_forks
from relay.node.process.logs import LogLevelFilter, LogWriter, create_log_observer
from relay.node.process.reactor import choose_reactor, track_application_threads
from relay.node.process.standard_streams import complete_standard_streams
from relay.node.process.stdlib_logging import LoggingBridge
from relay.node.service import TICK_S, NodeServices
from relay.node.workers.control_channel import ControlChannel, ControlMessage, config_from_fd, receive, send
from relay.node.workers.identity import WorkerIdentity
from relay.node.workers.shared_state import SharedStateService
from relay.node.workers.sockets import SharedSockets
from relay.util.beat import start_aligned
from relay.util.gil import shorten_switch_interval
from relay.util.malloc_trim import tune_malloc
from relay.util.monotonic_clock import make_steady

log = Logger(namespace="relay.node.workers.main")  # the module runs as __main__

QUIET_LOGGERS: Final = ("relay.protocols.listener", "relay.node.process.fd_limit")
OTHER_RELEASE: Final = (
    "the installed release of relay cannot run beside the one that this node was started with; restart the node, or "
    "stop all nodes first if it is linked to others (see `relay docs deployment/upgrading`)"
)


class WorkerProcess:
    """Runs the node's services in a secondary worker, and handles commands from worker 0."""

    def __init__(
        self,
        worker: WorkerIdentity,
        config: Config,
        end: socket.socket,
        reactor: Any,
        levels: LogLevelFilter,
        writer: LogWriter,
    ) -> None:
        self._worker = worker
        self._reactor = reactor
        self._writer = writer
        self._draining = False
        self._ready = False
        self._config = config
        self._channel = ControlChannel(end, reactor, self._message_received, self._primary_lost)
        # Start without listeners. Connections wait in the kernel until this worker has the shared state.
        config = msgspec.structs.replace(config, listeners=())
        register_protocols(self._config)
        deployment = choose_deployment(config, worker)
        self.services = NodeServices(
            config,
            reactor,
            service_classes(config, deployment),
            deployment=deployment,
            levels=levels,
            plugin_failed=lambda: self._ending.fail(),
        )
        self._ending: ProcessEnding = ProcessEnding(self.services, writer)

    def start(self) -> None:
        """Start the services. May raise ``ConfigError``."""
        parts = self.services
        reactor = self._reactor
        globalLogPublisher.addObserver(parts[AdminService].log_buffer)
        parts.privilegedStartService()  # type: ignore[no-untyped-call]  # twisted's is untyped
        parts.startService()  # type: ignore[no-untyped-call]  # as above

        ticker = LoopingCall(self._tick)
        ticker.clock = reactor
        start_aligned(ticker, TICK_S).addErrback(lambda failure: log.failure("the worker's tick failed", failure))
        reactor.addSystemEventTrigger("before", "shutdown", self._stop_services)
        reactor.callWhenRunning(self._finish_startup)

    def _tick(self) -> None:
        services = self.services
        services.tick(self._reactor.seconds())
        if self._draining and services.config.rooms.classes:
            from relay.node.rooms import RoomService  # Lazy: many nodes have no rooms.

            # Each room's migration has a time limit, but their sum has none. A hung worker stops sending this.
            if services.has_service(RoomService) and services[RoomService].is_draining:
                self._channel.send(ControlMessage("draining rooms"))

    def _finish_startup(self) -> None:
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, self._signal_caught)
        self._ending.watch_signals()
        self.services[SharedStateService].ready.addCallback(self._serve)
        self.services[CoreService].schedule_garbage_collection()

    def _signal_caught(self, *_: object) -> None:
        self._ending.count_signal()
        self._reactor.callFromThread(self._drain)

    def _serve(self, _: None) -> None:
        if self._draining:
            return  # It would only turn away the connections that wait for its successor.
        self._ready = True
        self._configure()
        self._channel.send(ControlMessage("up"))

    def _configure(self) -> None:
        try:
            register_protocols(self._config)
            self.services.reconfigure(self._config)
        except ConfigError as error:
            log.error(
                "worker {number} keeps the old configuration: {error}", number=self._worker.number, error=str(error)
            )

    def _message_received(self, message: ControlMessage, files: list[int]) -> None:
        if message.what in ("drain", "restart"):
            self.services.is_restarting = message.what == "restart"
            self._drain()
        elif message.what == "stop":
            self._ending.stop_without_draining()
        elif message.what == "reopen":
            self._writer.close()
        elif not self._draining:
            self._config = unpack_config(message, files, self._worker.sockets)
            if self._ready:
                self._configure()

    def _drain(self) -> None:
        if self._draining:
            return
        self._draining = True
        # The listeners close only their own copies. These would keep the ports, and queue connections, until the exit.
        self._reactor.callLater(self._config.timing.unready_s, self._worker.sockets.replace, {})
        self._ending.stop()
        close_timeout_s = self.services[InProcessService].longest_close_timeout_s()
        if close_timeout_s:  # Worker 0 would otherwise take this wait for a hang.
            self._channel.send(ControlMessage("draining", close_timeout_s=close_timeout_s))

    def _primary_lost(self) -> None:
        """Stop, because worker 0 has exited and this worker depends on it."""
        self._draining = True
        # Free the ports first. A new node may need them long before the application's ``stop`` hooks have finished.
        self.services[ListenersService].stop_accepting()
        self._worker.sockets.replace({})
        self._ending.stop_without_draining()

    def _stop_services(self) -> Deferred[None]:
        def report_stopped(_: None) -> None:
            self._channel.send(ControlMessage("stopped"))
            self._ending.after_stopping_services()

        self._ending.before_stopping_services()
        self._channel.send(ControlMessage("stopping"))
        return self.services.stopService().addCallback(report_stopped)


def unpack_config(message: ControlMessage, files: list[int], sockets: SharedSockets) -> Config:
    """Unpack a ``configure`` message: pass its sockets to ``sockets`` and return this worker's configuration."""
    inherited = {key: socket.socket(fileno=file) for key, file in zip(message.listeners, files[1:], strict=True)}
    for sock in inherited.values():
        sock.setblocking(False)  # Otherwise ``dup`` would make the socket block, in every process that shares it.
        mark_listener(sock.fileno())
    sockets.replace(inherited)
    config = config_from_fd(files[0])
    sockets.listeners = config.listeners
    # Suppress the informational messages that worker 0 has already logged.
    levels = dict.fromkeys(QUIET_LOGGERS, "warn") | config.log.levels
    return msgspec.structs.replace(
        config,
        log=msgspec.structs.replace(config.log, levels=levels, file=message.logfile),
        # Listeners without a socket here are served by worker 0 only.
        listeners=tuple(
            listener for listener in config.listeners if (listener.label, listener.address) in message.listeners
        ),
    )


def main() -> None:
    """Run a secondary worker until worker 0 stops it."""
    end = socket.socket(fileno=int(sys.argv[1]))
    os.dup(end.fileno())  # Worker 0 kills a worker whose channel has closed, so it must stay open until the exit.
    mark_descriptor(end.fileno())  # A plugin may fork as soon as it is imported.
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    signal.signal(signal.SIGUSR1, signal.SIG_IGN)
    signal.signal(signal.SIGUSR2, signal.SIG_IGN)
    received = receive(end)
    if received is None:
        return

    message, files = received
    if not is_compatible(message.link_version, message.link_version):
        send(end, ControlMessage("failed", text=OTHER_RELEASE))
        raise SystemExit(1)

    sockets = SharedSockets()
    config = unpack_config(message, files, sockets)
    choose_reactor(config.reactor)
    track_application_threads()
    from twisted.internet import reactor

    levels = LogLevelFilter(config.log)
    writer = create_log_observer(config.log, levels)
    globalLogBeginner.beginLoggingTo([writer])
    complete_standard_streams(writer.file)
    LoggingBridge(levels).install(reactor)
    make_steady(reactor)
    raise_fd_limit(0)
    tune_malloc()
    shorten_switch_interval()
    prepare_for_forks()
    add_config_directory_to_path(message.path)

    worker = WorkerIdentity(
        message.number,
        message.count,
        sockets,
        message.path,
        message.logfile,
        message.folder,
        message.start,
        node=message.node,
    )
    try:
        WorkerProcess(worker, config, end, reactor, levels, writer).start()
    except ConfigError as error:
        send(end, ControlMessage("failed", text=str(error)))
        raise SystemExit(1) from None
    run: Any = reactor.run
    run(installSignalHandlers=False)


if __name__ == "__main__":
    main()
