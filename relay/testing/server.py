"""``RelayServer``, which runs a node in another process for the duration of a test."""

from __future__ import annotations

import os
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Final, Self

from relay.backend import AsyncBackend, Backend
from relay.config.loader.parsers import read_file
from relay.testing import _fork_pool, _process, watchdog
from relay.testing.settings import environment, for_test, stop_deadline_s, with_known_key
from relay.util import platforms
from relay.util.ports import free_port

STOP_TIMEOUT_S: Final = 10.0
"""How long the node may take to stop, beyond any ``timing.stop_max_s``, before it is killed."""
LOG_TAIL_BYTES: Final = 16_384
"""The number of bytes from the end of the node's log that are shown when a test fails."""


class StartupError(RuntimeError):
    """The node exited or did not become ready. The message includes its log."""


class RelayServer:
    """A node on free loopback ports, with a temporary data directory.

    Use it as a context manager, or call ``start`` and ``close``. If an exception leaves the ``with`` block, the last
    part of the node's log is added to it as a note. The node stops when the test process ends, even if the test process
    is killed.

    Args:
        settings: Settings in the structure of the configuration file. They override the settings in ``config``.
            The value ``FROM_FILE`` stands for the file's own, as in ``{"bridges": FROM_FILE}``.
        config: The application's configuration file. Its listeners, data directory and log file are replaced. If the
            first ``auth.jwt`` entry has a secret in plain text, that secret is kept. Otherwise the entry's key is
            replaced with a random secret, so that tests can sign tokens. Sections that reach other servers, such as
            ``bridges``, ``webhooks``, ``cluster`` and ``redis``, apply only if ``settings`` names them. Those that
            decide about access, ``auth`` and ``http_hooks``, always apply.
        key_name: The name of the entry of ``api.keys`` that your back end uses in production. ``api_key`` and the
            back ends then have exactly that entry's rights. Its hash is replaced, so tests need no production key.
        env: Extra environment variables for the node, such as secrets that the file refers to.
        start_timeout_s: How long to wait until the node is ready.
        wait_for_plugins: Whether ``start`` also waits until the plugins have started and the components have joined.
            Pass False to test what happens during their start.

    Attributes:
        url: The WebSocket URL, for clients.
        tcp_url: The URL of the TCP listener.
        http_url: The base URL of the HTTP API and the browser client, without a final slash.
        api_key: An API key with the rights of ``key_name``, or without that with the ``admin`` role.
        secret: The HS256 secret with which the node verifies tokens.
        backend: A ``Backend`` that has this node's URL, API key and secret.
        admin_backend: A ``Backend`` with the ``admin`` role, with which a test can prepare and inspect the node.
        directory: The temporary directory, which holds the log and the data. ``close`` deletes it.
    """

    def __init__(
        self,
        settings: Mapping[str, Any] | None = None,
        *,
        config: str | os.PathLike[str] | None = None,
        key_name: str = "",
        env: Mapping[str, str] | None = None,
        start_timeout_s: float = 60.0,
        wait_for_plugins: bool = True,
    ) -> None:
        self._config = os.path.abspath(config) if config else ""
        file = read_file(self._config)[0] if config else {}
        self._port = free_port()
        tcp_port = free_port()
        self.directory = Path(tempfile.gettempdir(), f"relay-test-{secrets.token_hex(8)}")
        self.api_key = f"relay_{secrets.token_urlsafe(32)}"
        tree = for_test(file, settings or {}, self.directory / "data", (self._port, tcp_port), self.api_key)
        admin_key = self.api_key
        if key_name:
            self.api_key = f"relay_{secrets.token_urlsafe(32)}"
            tree = with_known_key(tree, key_name, self.api_key)

        issuer = tree["auth"]["jwt"][0]
        self.secret: str = issuer["secret"]
        self.url = f"ws://127.0.0.1:{self._port}{tree['listeners'][0]['websocket'].get('path', '/ws')}"
        self.tcp_url = f"tcp://127.0.0.1:{tcp_port}"
        self.http_url = f"http://127.0.0.1:{self._port}"
        self.__backend_options = {
            "secret": self.secret,
            "audience": issuer.get("audience", ""),
            "issuer": issuer.get("issuer", ""),
            "timeout_s": 30.0,
        }
        self.backend = Backend(self.http_url, api_key=self.api_key, **self.__backend_options)
        self.admin_backend = self.backend
        if key_name:
            self.admin_backend = Backend(self.http_url, api_key=admin_key, **self.__backend_options)
        self._user_claim: str = issuer.get("user_claim", "sub")

        # The node can import whatever the test can, such as a plugin in the application's source tree.
        self._environment = {**environment(file, tree), "PYTHONPATH": os.pathsep.join(sys.path), **(env or {})}
        self._start_timeout_s = start_timeout_s
        self._stop_timeout_s = STOP_TIMEOUT_S + stop_deadline_s(tree, self._environment)
        self._ready_path = "/readyz" if wait_for_plugins else "/readyz?exclude=application"
        self._owner_pid = os.getpid()
        self._watchdog: subprocess.Popen[bytes] | None = None
        self._node: _process.Process | None = None
        self._final_log = ""

    @cached_property
    def async_backend(self) -> AsyncBackend:
        """The asynchronous counterpart of ``backend``. It needs the extra ``async-backend``."""
        return AsyncBackend(self.http_url, api_key=self.api_key, **self.__backend_options)

    def token(self, user: str, **options: Any) -> str:
        """Sign a connection token for ``user``. The options are those of ``Backend.token``."""
        claims = {} if self._user_claim == "sub" else {self._user_claim: user}
        claims.update(options.pop("claims", None) or {})
        return self.backend.token(user, claims=claims, **options)

    def migrate_room(self, room: str) -> list[str]:
        """Save a game room and restore it as a new instance, as a rolling restart does. Its players stay in it.

        Returns:
            The problems, such as ``self.deck is lost``. The list is empty if the room has survived unchanged.

        Raises:
            NotFound: If there is no such room.
        """
        return list(self.admin_backend.request("room.reload", room=room)["problems"])

    @property
    def log(self) -> str:
        """Everything that the node has printed. It remains available after ``close``."""
        if self._watchdog is None:
            return self._final_log
        return (self.directory / "log").read_text("utf-8", "replace")

    @property
    def log_tail(self) -> str:
        """The end of ``log``, for failure reports."""
        return self.log[-LOG_TAIL_BYTES:]

    @property
    def pid(self) -> int | None:
        """The node's process ID, or None if it is not running."""
        return self._node.pid if self._node is not None and self._node.poll() is None else None

    def start(self) -> Self:
        """Start the node, and wait until it is ready. After ``stop``, it has the same ports and data as before.

        Raises:
            StartupError: If the node exits or is not ready in time.
        """
        if not platforms.IS_POSIX:
            raise StartupError(platforms.not_on_windows("RelayServer"))
        if self.pid is not None:
            raise RuntimeError("the node is already running")
        try:
            self._spawn()
            self._wait_until_ready()
        except BaseException:
            self.close()
            raise
        return self

    def stop(self) -> None:
        """Stop the node gracefully but keep its data, for example to test how an application handles an outage."""
        self.backend.close()
        self.admin_backend.close()
        if self._node is not None:
            _process.terminate(self._node, self._stop_timeout_s)

    def close(self) -> None:
        """Stop the node and all processes that it started, and delete its files."""
        if self._watchdog is None or os.getpid() != self._owner_pid:  # A forked child must not stop its parent's node.
            return
        try:
            self.stop()
            self._final_log = self.log
        finally:
            os.killpg(self._watchdog.pid, signal.SIGKILL)
            self._watchdog.wait()
            _fork_pool.current_pool().release(self._watchdog.pid)
            self._watchdog = None
            self._node = None  # A forked process holds a descriptor, and test runners keep their tests' objects.
            shutil.rmtree(self.directory, ignore_errors=True)

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self.close()
        if error is not None and not isinstance(error, StartupError):
            error.add_note(f"relay's log:\n{self.log_tail}")

    def _spawn(self) -> None:
        if self._watchdog is None:
            self.directory.mkdir(mode=0o700)
            self._owner_pid = os.getpid()
            self._watchdog = subprocess.Popen(
                [sys.executable, "-I", "-S", watchdog.__file__, str(self._owner_pid), self.directory],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                process_group=0,
            )

        command = [sys.executable, "-P", "-m", "relay", "run", "--no-banner", "--config", self._config]
        group = self._watchdog.pid
        with (self.directory / "log").open("ab") as log:
            try:
                forked = _fork_pool.current_pool().fork(command, log, self._environment, group, self._start_timeout_s)
            except TimeoutError:
                raise StartupError(f"relay was not ready within {self._start_timeout_s:g} s") from None
            self._node = forked or _process.spawn(command, log, env=self._environment, process_group=group)

    def _wait_until_ready(self) -> None:
        assert self._node is not None
        is_ready = partial(_process.responds_ok, self._port, self._ready_path)
        failure = _process.wait_for_startup(self._node, is_ready, self._start_timeout_s)
        if failure is not None:
            raise StartupError(f"relay {failure}:\n{self.log_tail}")
