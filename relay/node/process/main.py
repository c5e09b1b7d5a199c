"""The top-level service of a relay process.

It adds the process-wide parts to ``RelayService``: signals, logging, workers, garbage collector tuning and the exit
status.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final, cast

from twisted.application.service import MultiService
from twisted.internet.defer import Deferred
from twisted.logger import ILogObserver, Logger, globalLogPublisher
from twisted.python.failure import Failure

from relay.admin.dispatcher import Caller
from relay.compiled import describe_build, register_sources
from relay.config import Config
from relay.config.listener import EXTERNAL
from relay.config.loader.load import load
from relay.config.loader.own_paths import record_private_paths
from relay.config.loader.parsers import read_file
from relay.errors import ConfigError, Conflict, RelayError, Unsupported
from relay.interfaces.link_version import LINK_VERSION
from relay.node.admin import AdminService
from relay.node.application_start import ApplicationStartService
from relay.node.checks.warnings import log_config_notes
from relay.node.command_line import CommandLineOverrides
from relay.node.core import CoreService
from relay.node.deployment import Deployment
from relay.node.embedded import RelayService
from relay.node.health import HealthService
from relay.node.listeners import ListenersService
from relay.node.plugins import add_config_directory_to_path
from relay.node.process import systemd_notify
from relay.node.process.banner import banner
from relay.node.process.directories import enter_working_directory
from relay.node.process.early_signals import defer_signals
from relay.node.process.ending import ProcessEnding
from relay.node.process.fd_limit import raise_fd_limit
from relay.node.process.forks import prepare_for_forks
from relay.node.process.kept_sockets import KeptListener, close_kept
from relay.node.process.logs import LogWriter, create_log_observer
from relay.node.process.privileges import DaemonStartupTerminal, chown_files, unreadable_certificates
from relay.node.process.reload_answer import APPLIED, answering_reload
from relay.node.process.reload_supervisor import announce_stop_deadline
from relay.node.process.restart import Launch, RestartState
from relay.node.process.signals import STOPPING, Signals
from relay.node.process.standard_streams import complete_standard_streams
from relay.node.process.stdlib_logging import LoggingBridge
from relay.node.reloading import reject_emptied_file
from relay.node.restart_wait import RestartWaitService
from relay.node.service import POLL_S, NodeServices
from relay.util.gil import shorten_switch_interval
from relay.util.malloc_trim import tune_malloc
from relay.util.monotonic_clock import make_steady
from relay.util.own_files import PrivatePath
from relay.util.redaction import redact
from relay.util.version import installed_version

if TYPE_CHECKING:
    from relay.node.workers.identity import WorkerIdentity

log = Logger()

ABORT_TIMEOUT_S: Final = 5.0
"""How long a node that failed to start waits for its services to stop."""
CONSOLE_LINK_S: Final = 3600.0
"""The lifetime of the single-use console sign-in link that is printed at start-up."""


def _reject_external(config: Config) -> None:
    for index, listener in enumerate(config.listeners):
        if listener.address == EXTERNAL:
            raise ConfigError(
                f"listeners[{index}].address: only an application that embeds the node can open an external listener; "
                "give it an address such as tcp:8000"
            )


class Node(RelayService):
    """The service that twistd runs: a node that owns its process."""

    def __init__(
        self,
        config: Config,
        path: str | None,
        banner: bool = False,
        daemon: bool = False,
        logfile: str = "",
        ports: Sequence[str] = (),
        launch: Launch | None = None,
        kept: Mapping[str, KeptListener] | None = None,
        origins: Sequence[str] = (),
    ) -> None:
        """Create the node.

        Args:
            ports: The ``--port`` options, which are applied again on each reload.
            launch: How to start the process again.
            kept: After a restart, the sockets that have stayed open, by the label of their listener.
            origins: The ``--allow-origin`` options, which are applied again on each reload.
        """
        super().__init__(config)
        self.path = path
        self._open_connections = None  # They end with the process, so tracking them would waste memory.
        self.user: int | None = None
        self.group: int | None = None
        """The user and group that twistd switches to after starting as root."""
        self.twistd: Any = None
        """twistd's options, if it runs the node."""
        self._shows_banner = banner
        self._is_daemon = daemon
        self._logfile = logfile
        log_path = config.log.file or logfile
        self._log_path = os.path.abspath(log_path) if log_path else ""  # twistd changes its directory later
        if self._log_path:
            record_private_paths([PrivatePath("the log file", self._log_path, is_input=False)])
        self._command_line = CommandLineOverrides(ports, origins)
        self._terminal: DaemonStartupTerminal | None = None
        self._signals: Signals | None = None
        self._writer: LogWriter | None = None
        self._launch = launch or Launch.record(None)
        self._kept = kept or {}
        self._is_checking_restart = False
        self._restart_state: RestartState | None = None
        """Set while the node drains and stops in order to restart."""

    def setServiceParent(self, parent: Any) -> None:
        """Install relay's log observer on twistd's application. A logger named on the command line overrides it."""
        MultiService.setServiceParent(self, parent)
        if hasattr(parent, "setComponent"):
            self._writer = create_log_observer(self.config.log, self._levels, self._logfile)
            parent.setComponent(ILogObserver, self._writer)
            defer_signals()
            if self._is_daemon:
                self._terminal = DaemonStartupTerminal()

    # --- start ----------------------------------------------------------------------------------------------------

    def privilegedStartService(self) -> None:
        """Create the services and open the ports, before twistd drops root privileges."""
        globalLogPublisher.addObserver(cast(ILogObserver, self.observe_log))
        complete_standard_streams(None if self._writer is None else self._writer.file)
        register_sources()
        LoggingBridge(self._levels).install(self.reactor)
        make_steady(self.reactor)
        tune_malloc()
        shorten_switch_interval()
        prepare_for_forks()
        raise_fd_limit(self.config.limits.connections_max if self.path is not None else 0)
        add_config_directory_to_path(self.path)

        with self._exit_on_config_error():
            _reject_external(self.config)
            enter_working_directory(self.config.handlers.working_directory or self._launch.return_directory)
            self._adopt_kept_sockets()
            super().privilegedStartService()
            if self.user is not None and os.geteuid() == 0:
                chown_files(self.config, self._log_path, self.user, self.group)

    def _adopt_kept_sockets(self) -> None:
        for label, kept in self._kept.items():
            self._build()[ListenersService].adopt_sockets(label, kept.copy_sockets())
        close_kept(set(self._kept.values()), remove_files=False)
        self._kept = {}

    def _checked(self, config: Config) -> Config:
        return config  # the command line has checked it

    def _read(self, parts: NodeServices) -> tuple[Config, Config]:
        full_config, config = super()._read(parts)
        _reject_external(full_config)
        return full_config, config

    def _reject_incompatible_nodes(self, deployment: Deployment) -> None:
        if not self._launch.was_checked:  # That check has looked for them, and by now clients are waiting.
            super()._reject_incompatible_nodes(deployment)

    def _has_defaults_only(self) -> bool:
        return self.path is None

    def _plugin_failed(self) -> None:
        self._ending.fail()

    @cached_property
    def _ending(self) -> ProcessEnding:
        return ProcessEnding(self._build(), self._writer, self.twistd)

    @cached_property
    def _watchdog_feeder(self) -> systemd_notify.WatchdogFeeder:
        return systemd_notify.WatchdogFeeder(self.reactor, os.environ)

    def _worker_identity(self) -> WorkerIdentity | None:
        """Return the identity of the primary worker, or None if the node has a single process."""
        if self.config.workers == 1:
            return None
        from relay.node.workers.identity import primary_identity

        return primary_identity(self.config, self.path, self._log_path)

    def startService(self) -> None:
        """Start the services, the periodic tick and signal handling."""
        if self.parts is None:
            self.privilegedStartService()
        with self._exit_on_config_error():
            super().startService()

        announce_stop_deadline(self.config.timing.stop_max_s)
        self.reactor.addSystemEventTrigger("before", "shutdown", self._ending.before_stopping_services)
        self.reactor.addSystemEventTrigger("before", "shutdown", self._watchdog_feeder.lengthen_period)
        self.reactor.callWhenRunning(self._install_signal_handlers)
        self.reactor.callWhenRunning(self._finish_startup)

    def _install_signal_handlers(self) -> None:
        ending = self._ending
        self._signals = Signals(
            self.reactor,
            self._drain,
            self._reload_on_signal,
            self._reopen_log,
            self._restart_on_signal,
            ending.count_signal,
        )
        self._signals.install()
        ending.watch_signals()

    @contextmanager
    def _exit_on_config_error(self) -> Iterator[None]:
        """Handle a ``ConfigError`` by stopping the services, printing a one-line message and exiting."""
        try:
            yield
        except ConfigError as error:
            if self.parts is not None:
                self._abort_startup(self.parts)
            if self._terminal is not None:
                log.critical("{error}", error=str(error))
                self._terminal.write_line(f"relay: {error}")
                raise  # twistd exits, along with the command that the shell is waiting for
            if self._logfile or self.config.log.file:
                log.critical("{error}", error=str(error))
            # twistd has redirected sys.stderr to the log, but this message is for the terminal.
            print(f"relay: {error}", file=sys.__stderr__, flush=True)
            raise SystemExit(1) from None

    def _abort_startup(self, parts: NodeServices) -> None:
        """Stop the services after a failed start. The reactor will never run, so this method iterates it manually."""
        reactor = parts.reactor
        if self.twistd is not None:  # Any other caller may catch the error, and go on.
            self._ending.before_stopping_services()
        stopped = parts.stopService()
        deadline = reactor.seconds() + ABORT_TIMEOUT_S
        while not stopped.called and reactor.seconds() < deadline:
            reactor.iterate(0.01)
        self._ending.after_stopping_services(status=1)

    def _log_startup_warnings(self) -> None:
        """Leave the warnings to ``_finish_startup``, which logs them with the other notes on the configuration."""

    def _finish_startup(self) -> None:
        """Finish start-up once the reactor runs: log warnings, print the banner and tune garbage collection."""
        assert self.parts is not None
        name = self.parts[HealthService].node_name
        if self.config.cluster is not None and self.config.cluster.node:
            name = f"{name} ({self.config.cluster.node})"  # as in the console
        node_id = self.parts[CoreService].node_id
        log.info("node {node} is running (pid {pid}) as {name}", node=node_id, pid=os.getpid(), name=name)
        log_config_notes(self.config, self.path)
        log.info("relay {version} is {build}", version=installed_version(), build=describe_build())
        for file in unreadable_certificates(self.config):
            log.warn("{file}", file=file)

        if self._shows_banner:
            self._print_banner(self.parts)
        if self._terminal is not None:
            self._terminal.release()
        self._notify_when_ready(self.parts)
        self.parts[CoreService].schedule_garbage_collection()

    def _notify_when_ready(self, parts: NodeServices) -> None:
        if parts.is_draining or not parts.running:
            return
        if parts[ApplicationStartService].is_starting:
            self.reactor.callLater(POLL_S, self._notify_when_ready, parts)
        else:
            systemd_notify.notify_service_manager(systemd_notify.READY)
            self._watchdog_feeder.start()

    def _print_banner(self, parts: NodeServices) -> None:
        output = self._terminal or sys.__stdout__  # twistd has redirected sys.stdout to the log
        ticket = ""
        if output is not None and output.isatty():
            # Never write the ticket to a file, where anyone who read it later could sign in.
            keys = parts[AdminService].api.keys
            ticket = "#" + keys.issue_key(Caller(name="the start-up link"), CONSOLE_LINK_S, once=True)

        text = banner(self.config, ticket, self.path or "")
        if isinstance(output, DaemonStartupTerminal):
            output.write_line(text)
        elif not ticket and self.config.log.format == "json" and not self._log_path:
            log.info("{banner}", banner=text)  # A log collector expects every line of the output to be JSON.
        else:
            print(text, file=output, flush=True)

    # --- signals --------------------------------------------------------------------------------------------------

    def _drain(self) -> None:
        """Stop accepting connections, disconnect the clients, then stop the reactor."""
        systemd_notify.notify_service_manager(systemd_notify.STOPPING)
        self._watchdog_feeder.lengthen_period()
        state = self._restart_state
        if state is None:
            parts = self._build()
            if parts.is_restarting and not parts.is_draining:
                log.info("the node stops instead of restarting")
                parts.is_restarting = False
            self._ending.stop()
            return
        self._cancel_restart(state)

    def _cancel_restart(self, state: RestartState) -> None:
        log.info("the node stops instead of restarting")
        self._restart_state = None
        self._ending.cancel_restart()
        close_kept(state.listeners, remove_files=True)

    def _reopen_log(self) -> None:
        if self._writer is not None:
            self._writer.close()
        if self.parts is not None:
            self.parts.process.reopen_other_logs(self.parts)
        log.info("reopened the log")

    def _reload_on_signal(self) -> None:
        with answering_reload() as send_answer:
            send_answer(self._try_reload())

    def _try_reload(self) -> str:
        """Reload the configuration, or log why the node keeps the current one. Return ``APPLIED`` or that reason."""
        parts = self._build()
        if self._restart_state is not None or (parts.is_restarting and not parts.is_draining):
            log.info("SIGHUP ignored: the node is restarting, and will read the configuration then")
            return "the node is restarting, and will read the configuration then"
        if parts.stop_deadline.has_started:
            log.info("SIGHUP ignored: the node is stopping")
            return "the node is stopping"
        try:
            self.reload()
        except ConfigError as error:
            log.error("the configuration has an error; the node keeps the old one: {error}", error=str(error))
            return f"the node keeps its old configuration: {redact(str(error))}"
        return APPLIED

    def reload(self) -> tuple[list[str], list[str]]:
        """Apply the configuration file, as ``RelayService.reload`` does."""
        changes = super().reload()
        announce_stop_deadline(self.config.timing.stop_max_s)
        return changes

    # --- restarting -----------------------------------------------------------------------------------------------

    def _restart_on_signal(self) -> None:
        def log_refusal(failure: Failure) -> None:
            failure.trap(RelayError)
            log.error("the node does not restart: {error}", error=failure.getErrorMessage())

        Deferred.fromCoroutine(self._restart()).addErrback(log_refusal)

    async def _restart(self) -> None:
        """Check the configuration, and then begin to restart. If this raises ``RelayError``, nothing has changed."""
        parts = self._build()
        listeners = parts[ListenersService]
        if self._launch.obstacle:
            raise Unsupported(f"this node cannot restart itself, because {self._launch.obstacle}; stop and start it")
        if self._is_checking_restart or parts.is_restarting or parts.is_draining:
            raise Conflict("the node is already restarting or stopping")
        launch, path = self._launch.plan(self.path or "")
        self._reject_emptied_file(path)

        self._is_checking_restart = True
        try:
            await launch.check(self.reactor, self._describe_state(launch, path, listeners.describe_sockets()))
        finally:
            self._is_checking_restart = False
        if parts.is_draining or not parts.running:
            raise Conflict("the node is stopping")

        log.info("restarting: draining")
        parts.is_restarting = True
        restarted = Deferred.fromCoroutine(self._stop_for_restart(parts, launch, path))
        restarted.addErrback(lambda failure: log.failure("the restart has failed", failure))

    async def _stop_for_restart(self, parts: NodeServices, launch: Launch, path: str) -> None:
        listeners = parts[ListenersService]
        # With --reload, new clients must wait for the new code.
        if not listeners.has_successors() and not launch.is_for_reloader:
            await parts[RestartWaitService].wait()
        if parts.is_draining or not parts.running:
            return

        self._restart_state = self._describe_state(launch, path, listeners.keep_sockets())
        systemd_notify.notify_service_manager(systemd_notify.RESTARTING)
        self._watchdog_feeder.lengthen_period()
        self._launch = launch
        self._ending.restart(self._start_again)

    def _describe_state(self, launch: Launch, path: str, listeners: Iterable[KeptListener]) -> RestartState:
        return RestartState(
            path,
            tuple(self._command_line.ports),
            tuple(listeners),
            tuple(self._command_line.origins),
            launch.first_directories,
            launch.is_directory_lost,
            self._log_path,
            LINK_VERSION,
            launch.rundir,
        )

    def _reject_emptied_file(self, path: str) -> None:
        """Refuse a file without settings, as a reload does. It is valid, but requires no authentication."""
        if path and not read_file(path)[0]:
            reject_emptied_file(path, self.config, self._command_line.apply_to(load(path, os.environ)))

    def _start_again(self) -> None:
        if threading.current_thread() is threading.main_thread():
            # From here on, a signal to stop ends the process at once. A handler's note would be lost in ``exec``.
            for number in STOPPING:
                signal.signal(number, signal.SIG_DFL)
        state = self._restart_state
        if state is not None and self._ending.is_stop_requested:
            self._cancel_restart(state)
        elif state is not None:
            log.info("restarting: starting the installed code")
            self._launch.execute(state)

    # --- the end ------------------------------------------------------------------------------------------------------

    def stopService(self) -> Any:
        """Stop all services. The reactor calls this at shutdown."""
        globalLogPublisher.removeObserver(cast(ILogObserver, self.observe_log))
        if self._signals is not None and not self._ending.is_ending:  # The process outlives the node.
            self._signals.remove()
        return self._stop().addCallback(lambda _: self._ending.after_stopping_services())
