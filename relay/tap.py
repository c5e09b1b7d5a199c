"""The ``twistd relay`` command: parses its options, chooses the reactor and creates the node's service.

twistd calls ``makeService`` before it imports a reactor, so the configuration can choose one here. Everything that
needs the reactor is created when the service starts (``relay.node.process.main``).
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from typing import Any, Final

from twisted.python import usage

from relay.config import Config
from relay.config.loader.load import load, remote_config_source
from relay.config.loader.paths import expand_all_paths
from relay.errors import ConfigError
from relay.node.checks.config import check
from relay.node.checks.preflight import check_ports, unwritable_directories
from relay.node.command_line import CommandLineOverrides
from relay.node.process.directories import Directories, anchor_paths, refuse_paths_in_releases
from relay.node.process.kept_sockets import KeptListener, claim, close_unclaimed, without_listeners
from relay.node.process.main import Node
from relay.node.process.reactor import choose_reactor, track_application_threads
from relay.node.process.restart import Launch, take_restart_state
from relay.util import platforms
from relay.util.escaping import escape

TWISTD_LOG: Final = "twistd.log"
"""twistd's default log file."""


class Options(usage.Options):
    """The command line of ``twistd relay``."""

    synopsis = "[--config=relay.yaml]"
    optParameters = [["config", "c", "", "configuration file (YAML, JSON, TOML or XML); default: none"]]
    optFlags = [
        ["banner", "b", "print the node's URLs once it is running; the default on a terminal"],
        ["no-banner", None, "do not print them"],
    ]

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]  # twisted's is untyped
        self.ports: list[str] = []
        self.origins: list[str] = []
        self.restart_state = take_restart_state()
        self.own_pidfile = ""
        """After a restart, the PID file that twistd has already written for this process."""
        self.kept: dict[str, KeptListener] = {}
        """After a restart, the sockets that have stayed open, by the label of their listener."""

    def opt_port(self, port: str) -> None:
        """override the HTTP listener's port, or use NAME=PORT for the listener NAME; may be repeated"""
        self.ports.append(port)

    def opt_allow_origin(self, origin: str) -> None:
        """also let pages from this origin connect, such as http://localhost:5173; may be repeated"""
        self.origins.append(origin)

    def parseArgs(self, *words: str) -> None:  # noqa: N802 - twisted's name
        """Reject positional arguments."""
        if words:
            raise usage.UsageError(f"{words[0]}: expected an option; for a configuration file, use --config={words[0]}")

    def parseOptions(self, options: Sequence[str] | None = None) -> None:  # noqa: N802 - twisted's name
        """Parse the command line. On an error, exit with a one-line message instead of twistd's full help."""
        try:
            super().parseOptions(options)  # type: ignore[no-untyped-call]  # as above
        except usage.UsageError as error:
            if self.parent is None:
                raise
            raise SystemExit(f"relay: {error}") from None

    def postOptions(self) -> None:
        """Load the configuration and run the preflight checks. Raise ``UsageError`` for the first problem."""
        if self.restart_state is not None and self.restart_state.is_directory_lost and self.parent is not None:
            self.parent["rundir"] = os.curdir  # It has been applied, and may be relative to the lost directory.
        self.launch = Launch.record(self.parent, self["config"], self.restart_state)
        self._present_directories = Directories.find(self.parent)
        self._first_directories = self.launch.first_directories or self._present_directories
        if self.restart_state is not None:
            self["config"] = self.restart_state.path  # Only this file has been checked.
        if self["config"]:
            # Make the path absolute, so that a reload finds it after twistd changes directory.
            self["config"] = os.path.abspath(os.path.expanduser(self["config"]))
        try:
            remote_source = remote_config_source(self["config"] or None, os.environ)
            if remote_source is not None:
                from relay.node.bridges.remote_config import (
                    fetch_at_start,  # imported lazily: it loads the HTTP client
                )

                failure = fetch_at_start(*remote_source, self._load)
                if failure:
                    print(escape(f"relay: starting with the last fetched configuration: {failure}"), file=sys.stderr)
            self._load()
            if self.restart_state is not None:
                self.kept = claim(self.restart_state.listeners, self.loaded)
                close_unclaimed(self.restart_state.listeners, self.kept.values())
            if self.parent is not None:
                self._run_preflight_checks(self.parent)
        except ConfigError as error:
            raise usage.UsageError(str(error)) from None

        if self.parent is not None:
            self._anchor_files_of_twistd(self.parent)
        if self.restart_state is not None and self.parent is not None:
            # twistd would take the PID file for that of another node.
            self.own_pidfile = self.parent["pidfile"] and os.path.abspath(self.parent["pidfile"])
            self.parent["pidfile"] = ""

    def _anchor_files_of_twistd(self, twistd: Any) -> None:
        """Keep the PID file and the log where they were first, if the working directory has changed or will."""
        first = self._first_directories
        if first == self._present_directories and not self.loaded.handlers.working_directory:
            return
        if twistd.get("pidfile"):
            twistd["pidfile"] = os.path.join(first.run, twistd["pidfile"])
        is_daemon = platforms.IS_POSIX and not twistd.get("nodaemon")
        logfile = twistd.get("logfile") or (TWISTD_LOG if is_daemon else "-")
        if logfile != "-":
            twistd["logfile"] = os.path.join(first.start, logfile)

    def _load(self) -> None:
        config = load(self["config"] or None, os.environ)
        present = self._present_directories
        if self.restart_state is None:  # A restart has passed the same check.
            refuse_paths_in_releases(config, present, present, self.launch.rundir)
        if config.handlers.working_directory or self.launch.return_directory:
            anchor_paths(present)
            config = expand_all_paths(config, os.environ)
        self.loaded = CommandLineOverrides(self.ports, self.origins).apply_to(config)
        check(self.loaded)

    def _run_preflight_checks(self, twistd: Any) -> None:
        """Check that the configured ports and directories are usable. May raise ``ConfigError``.

        This runs before twistd becomes a daemon, so that errors are still shown on the terminal.
        """
        if twistd.get("nodaemon") and not any(argument.startswith("--pi") for argument in sys.argv):
            # A foreground process needs no PID file, and in a container a stale one would block the next start.
            twistd["pidfile"] = ""

        problems = [message for message, _ in unwritable_directories(self.loaded)]
        problems += check_ports(without_listeners(self.loaded, self.kept))
        if problems:
            raise ConfigError(problems[0])


def makeService(options: Options) -> Node:
    """Install the configured reactor and return the node's service."""
    config: Config = options.loaded
    parent: Any = options.parent
    if "twisted.internet.reactor" not in sys.modules:
        choose_reactor(config.reactor)
    track_application_threads()
    platforms.use_utf8_streams()

    daemon = platforms.IS_POSIX and parent is not None and not parent.get("nodaemon")
    logfile = TWISTD_LOG if daemon else "-"
    if parent is not None and parent.get("logfile"):
        logfile = parent.get("logfile")
    if options.restart_state is not None and parent is not None:
        _skip_process_setup(parent, options.own_pidfile)
        daemon = False
    is_on_terminal = sys.stdout is not None and sys.stdout.isatty()
    shows_banner = bool(options["banner"]) or (is_on_terminal and not options["no-banner"])

    node = Node(
        config,
        path=options["config"] or None,
        banner=shows_banner,
        daemon=daemon,
        logfile="" if logfile == "-" else logfile,
        ports=options.ports,
        launch=options.launch,
        kept=options.kept,
        origins=options.origins,
    )
    if parent is not None:
        node.twistd = parent
        node.user = parent.get("uid")
        node.group = parent.get("gid")
    return node


def _skip_process_setup(twistd: Any, pidfile: str) -> None:
    """Keep twistd from repeating, after a restart, what it has already done to this process."""
    from twisted.internet import reactor

    twistd.update(nodaemon=True, uid=None, gid=None)
    running_reactor: Any = reactor
    running_reactor.callWhenRunning(twistd.update, pidfile=pidfile)  # twistd must still remove it in the end.
