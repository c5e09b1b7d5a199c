"""One relay process: the capabilities of the node, and what belongs to the process: signals, the log, the collector of
garbage, the status at its end."""

from __future__ import annotations

import gc
import os
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from types import FrameType
from typing import TYPE_CHECKING, Any, Final

import msgspec
from twisted.application.service import MultiService
from twisted.internet.task import LoopingCall
from twisted.logger import ILogObserver, Logger

from relay.admin.dispatcher import Caller
from relay.config import Config
from relay.config.loader.error_messages import follows, sourced
from relay.config.loader.load import differences, load, review
from relay.config.types import Sent
from relay.errors import ConfigError
from relay.node.admin import AdminService
from relay.node.assembly import capabilities
from relay.node.checks.preflight import moved
from relay.node.checks.warnings import advise
from relay.node.core import CoreService
from relay.node.listeners import ListenersService
from relay.node.plugins import look_beside
from relay.node.process.banner import banner
from relay.node.process.fd_limit import take_all
from relay.node.process.logs import LogLevelFilter, LogWriter, observer
from relay.node.process.malloc_trim import share_heaps
from relay.node.process.privileges import DaemonStartupTerminal, hand_over, out_of_reach
from relay.node.process.signals import Signals
from relay.node.service import TICK_S, NodeServices
from relay.util.monotonic_clock import make_steady

if TYPE_CHECKING:
    from relay.node.workers.identity import WorkerIdentity

log = Logger(namespace="relay.tap")

GIVE_UP_S: Final = 5.0
"""A node that cannot start waits so long for what had begun."""
CONSOLE_LINK_S: Final = 3600.0
"""How long the link to the console works that a terminal shows at the start; it signs in once."""
GC_THRESHOLDS: Final = (50_000, 20, 100)
"""Objects of the hot path hold no cycles; what is left to find is rare, and looking for it makes a node pause."""


def keep_what_is() -> None:
    """What exists now lives as long as the node: the collector need not look at it again."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLDS)


class Node(MultiService):
    """``parts`` is there while it runs."""

    def __init__(
        self,
        config: Config,
        path: str | None,
        banner: bool = False,
        daemon: bool = False,
        logfile: str = "",
        ports: Sequence[str] = (),
    ) -> None:
        """``ports``: those of the command line, which a reload must not take back."""
        MultiService.__init__(self)
        self.config = config
        self.path = path
        self.parts: NodeServices | None = None
        self.user: int | None = None
        self.group: int | None = None
        """Whom the node works as after a start as root, where twistd is told."""
        self._banner = banner
        self._daemon = daemon
        self._logfile = logfile
        written = config.log.file or logfile
        self._written = os.path.abspath(written) if written else ""  # twistd changes its directory later
        self._ports = ports
        self._shell: DaemonStartupTerminal | None = None
        self._levels = LogLevelFilter(config.log)
        self._ticker: LoopingCall | None = None
        self._signals: Signals | None = None
        self._writer: LogWriter | None = None
        self._early = False
        """It was told to read its configuration again before it ran."""

    def setServiceParent(self, parent: Any) -> None:
        """Give twistd's application our way of writing logs, unless its command line names another."""
        MultiService.setServiceParent(self, parent)
        if hasattr(parent, "setComponent"):
            self._writer = observer(self.config.log, self._levels, self._logfile)
            parent.setComponent(ILogObserver, self._writer)
            # Whoever rotates logs, or has changed the configuration, may send these before the node runs, or while it
            # stops: they would end it.
            signal.signal(signal.SIGUSR1, signal.SIG_IGN)
            signal.signal(signal.SIGHUP, self._told_early)
            if self._daemon:
                self._shell = DaemonStartupTerminal()

    def _told_early(self, number: int, frame: FrameType | None) -> None:
        self._early = True

    # --- start ----------------------------------------------------------------------------------------------------

    def privilegedStartService(self) -> None:
        """Make the capabilities and listen, while low ports are still allowed."""
        from twisted.internet import reactor

        make_steady(reactor)
        share_heaps()
        take_all(self.config.limits.connections_max if self.path is not None else 0)
        look_beside(self.path)
        with self._mistakes():
            place = self._place()
            parts = NodeServices(
                self.config, reactor, capabilities(self.config, place), file=self, place=place, levels=self._levels
            )
            parts.setServiceParent(self)  # type: ignore[no-untyped-call]  # twisted's is untyped
            self.parts = parts
            MultiService.privilegedStartService(self)
            if self.user is not None and os.geteuid() == 0:
                hand_over(self.config, self._logfile, self.user, self.group)

    def _place(self) -> WorkerIdentity | None:
        """This process among those that the node has."""
        if self.config.workers == 1:
            return None
        from relay.node.workers.identity import first

        return first(self.config, self.path, self._written)

    def startService(self) -> None:
        """Begin to work."""
        if self.parts is None:
            self.privilegedStartService()
        parts = self.parts
        assert parts is not None
        with self._mistakes():
            MultiService.startService(self)
        reactor = parts.reactor
        ticker = self._ticker = LoopingCall(lambda: parts.tick(reactor.seconds()))
        ticker.clock = reactor
        ticker.start(TICK_S, now=False).addErrback(lambda failure: log.failure("the node's tick failed", failure))
        self._signals = Signals(reactor, self._drain, self._reload, self._reopen_log)
        reactor.callWhenRunning(self._signals.install)
        reactor.callWhenRunning(self._running)

    @contextmanager
    def _mistakes(self) -> Iterator[None]:
        """A mistake in the configuration ends the process with one sentence, and what had begun before."""
        try:
            yield
        except ConfigError as error:
            if self.parts is not None:
                self._give_up(self.parts)
            if self._shell is not None:
                log.critical("{error}", error=str(error))
                self._shell.tell(f"relay: {error}")
                raise  # twistd ends, and so does the command that the shell waits for
            if self._logfile or self.config.log.file:
                log.critical("{error}", error=str(error))
            # twistd has replaced sys.stderr by its log; this is for the person at the terminal.
            print(f"relay: {error}", file=sys.__stderr__, flush=True)
            raise SystemExit(1) from None

    def _give_up(self, parts: NodeServices) -> None:
        """Stop all of them. The reactor does not run yet and never will: it is turned by hand."""
        reactor = parts.reactor
        ended = parts.stopService()
        until = reactor.seconds() + GIVE_UP_S
        while not ended.called and reactor.seconds() < until:
            reactor.iterate(0.01)

    def _running(self) -> None:
        """The reactor runs: say where to go, and set what exists apart from what comes and goes."""
        assert self.parts is not None
        log.info("node {node} is running (pid {pid})", node=self.parts[CoreService].node_id, pid=os.getpid())
        advise(self.config)
        for file in out_of_reach(self.config):
            log.warn("{file}", file=file)
        if self._shell is not None:
            self._shell.release()
        if self._banner:
            # twistd has replaced sys.stdout by its log; this is for the person at the terminal.
            terminal = sys.__stdout__
            ticket = ""
            if terminal is not None and terminal.isatty():
                # Not into a file: whoever reads that later could sign in.
                keys = self.parts[AdminService].api.keys
                ticket = "#" + keys.issue(Caller(who="the terminal"), CONSOLE_LINK_S, once=True)
            print(banner(self.config, ticket, self.path or ""), file=terminal, flush=True)
        if self._early:
            self._reload()
        keep_what_is()

    # --- signals --------------------------------------------------------------------------------------------------

    def _drain(self) -> None:
        """Accept no more, say goodbye, then stop the reactor."""
        assert self.parts is not None and self._signals is not None
        signals = self._signals
        self.parts.drain().addBoth(lambda _: signals.stop())

    def _reopen_log(self) -> None:
        if self._writer is not None:
            self._writer.close()
        if self.parts is not None and self.parts.place is not None:
            from relay.node.workers.supervisor import WorkerSupervisor

            self.parts[WorkerSupervisor].reopen()
        log.info("reopened the log")

    def _reload(self) -> None:
        """Read the configuration again; what is wrong with it is logged, and nothing changes."""
        try:
            self.reload()
        except ConfigError as error:
            log.error("the configuration has an error; the node keeps the old one: {error}", error=str(error))

    # --- the configuration's file, for operators ----------------------------------------------------------------------

    def changes(self, sent: Sent | None = None) -> tuple[list[str], list[str]]:
        """What the file, or ``sent`` in its place, would change at once, and after a restart. Raises ``ConfigError``
        with all mistakes."""
        parts = self.parts
        assert parts is not None
        from relay.node.checks.config import problems  # imported lazily: it loads most of relay

        found, mistakes, places, source = review(self.path, os.environ, sent)
        config = parts[ListenersService].run_time.switched.over(moved(found, self._ports))
        mistakes += [
            sourced(each, source) for each in problems(config) if not any(follows(each, place) for place in places)
        ]
        if mistakes:
            raise ConfigError("\n".join(mistakes))
        return differences(parts.config, config)

    def reload(self) -> tuple[list[str], list[str]]:
        """Take it as it is now; as ``changes``. Raises ``ConfigError``; then nothing has changed."""
        parts = self.parts
        assert parts is not None
        whole, config = self._read(parts)
        before = parts.config
        live, restart = differences(before, config)
        # What needs a restart stays as it was until then.
        config = msgspec.structs.replace(config, data=before.data, reactor=before.reactor)
        parts.reconfigure(config)
        parts[ListenersService].run_time.switched.keep(whole)
        self.config = config
        log.info("applied the changed configuration: {live}", live=", ".join(live) or "no changes")
        if restart:
            log.warn("restart the node to apply: {restart}", restart=", ".join(restart))
        return live, restart

    def _read(self, parts: NodeServices) -> tuple[Config, Config]:
        """What the file says, and that with what operators have changed over it."""
        from relay.node.checks.config import check  # imported lazily: it loads most of relay

        whole = moved(load(self.path, os.environ), self._ports)
        config = parts[ListenersService].run_time.switched.over(whole)
        check(config)
        return whole, config

    # --- the end ------------------------------------------------------------------------------------------------------

    def stopService(self) -> Any:
        """Everything ends; called by the reactor's shutdown."""
        if self._signals is not None:
            self._signals.remove()
        if self._ticker is not None and self._ticker.running:
            self._ticker.stop()
        return MultiService.stopService(self)
