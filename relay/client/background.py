"""Runs asyncio clients in one background thread, for the Celery broker and the channel layer.

A client belongs to one event loop, but those adapters are called from blocking code and from short-lived loops. Each
process therefore has one ``BackgroundLoop``, which starts on first use. A forked child gets a new one, and must not use
its parent's clients: whoever keeps a client also keeps its loop, and checks ``is_inherited``. That compares process
IDs, because some servers, such as uWSGI, fork without running Python's hooks.
"""

from __future__ import annotations

import asyncio
import atexit
import contextvars
import importlib
import os
import selectors
import sys
import weakref
from collections.abc import Callable, Coroutine, Mapping, Sequence
from concurrent import futures
from contextlib import suppress
from typing import Any, Final, Unpack

import msgspec

from relay.client.aio import connect
from relay.client.api import Client, Settings
from relay.client.options import ClientOptions, TlsFiles
from relay.errors import ConfigError
from relay.util import platforms

EXIT_WAIT_S: Final = 2.0
"""How long an exiting process waits for its clients to close."""
_THREAD_ENDED: Final = "relay's background thread has ended; see its traceback, and restart this process"


class _EventLoop(asyncio.SelectorEventLoop):
    """Looks up each name in a native thread. Under gevent, the executor's threads are greenlets, which can stall."""

    async def getaddrinfo(self, *args: Any, **options: Any) -> Any:
        outcomes: asyncio.Queue[Any] = asyncio.Queue()

        def look_up() -> None:
            try:
                outcome = _native("socket", "getaddrinfo")(*args, **options)
            except (OSError, UnicodeError) as error:
                outcome = error
            self.call_soon_threadsafe(outcomes.put_nowait, outcome)

        _native("_thread", "start_new_thread")(look_up, ())
        outcome = await outcomes.get()
        if isinstance(outcome, Exception):
            raise outcome
        return outcome


class BackgroundLoop:
    """An event loop in a daemon thread. Get it from ``background_loop``."""

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._has_ended = False
        self._unfinished: set[futures.Future[Any]] = set()
        self._clients: weakref.WeakSet[Client] = weakref.WeakSet()
        self._selector: selectors.BaseSelector
        self._loop: asyncio.AbstractEventLoop
        self._start_error: OSError | None = None

        self._starting = _native("_thread", "allocate_lock")()
        self._starting.acquire()
        _native("_thread", "start_new_thread")(self._run, ())
        self._starting.acquire()
        if self._start_error is not None:
            raise self._start_error

    @property
    def is_inherited(self) -> bool:
        """Whether this is a forked child's copy, which has no thread."""
        return self._pid != os.getpid()

    @property
    def is_running(self) -> bool:
        """Whether the thread can do work. The interpreter stops daemon threads before it runs the last finalizers."""
        return not (self._has_ended or self.is_inherited or sys.is_finalizing())

    def submit[T](self, coroutine: Coroutine[Any, Any, T]) -> futures.Future[T]:
        """Start ``coroutine`` in the loop. Cancelling the result cancels it."""
        if not self.is_running:
            coroutine.close()
            raise RuntimeError(self._explain_missing_thread())

        # A connection would otherwise keep the context variables of the request that happened to open it.
        future = contextvars.Context().run(asyncio.run_coroutine_threadsafe, coroutine, self._loop)
        self._unfinished.add(future)
        future.add_done_callback(self._unfinished.discard)
        if self._has_ended:  # It has ended since the check above.
            self._fail_unfinished()
        return future

    def wait[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run ``coroutine``, which must have a timeout of its own, and block until it has finished."""
        future = self.submit(coroutine)
        try:
            if _is_patched_by_gevent():
                _wait_in_greenlet(future)
            return future.result()
        finally:
            future.cancel()  # A signal handler may have interrupted the wait.

    def call_soon(self, function: Callable[..., object], *args: object) -> None:
        """Call ``function`` in the loop, without waiting for it. A loop that is not running ignores the call."""
        if self.is_running:
            self._loop.call_soon_threadsafe(function, *args, context=contextvars.Context())

    async def connect(self, urls: Sequence[str], **settings: Unpack[Settings]) -> Client:
        """Open a client that is closed when the process exits. This must run in the loop."""
        client = await connect(*urls, **settings)
        self._clients.add(client)
        return client

    async def close_clients(self) -> None:
        """End all sessions, so that the node does not keep them for resumption."""
        closings = [asyncio.create_task(client.close()) for client in self._clients]
        if closings:
            await asyncio.wait(closings, timeout=EXIT_WAIT_S)

    def disown(self) -> None:
        """Release a forked child's copies of the sockets, which would hide the parent's death from the node."""
        # The numbers stay taken, because the socket objects still refer to them.
        with open(os.devnull, "rb") as null:
            for key in self._selector.get_map().values():
                os.dup2(null.fileno(), key.fd, inheritable=False)

    def _run(self) -> None:
        try:
            # gevent ties a selector to the thread that creates it.
            self._selector = selectors.DefaultSelector()
            self._loop = _EventLoop(self._selector)
        except OSError as error:
            self._start_error = error
            return
        finally:
            self._starting.release()
        try:
            self._loop.run_forever()
        finally:
            self._has_ended = True
            self._fail_unfinished()

    def _fail_unfinished(self) -> None:
        for future in list(self._unfinished):
            with suppress(futures.InvalidStateError):  # Its caller has just cancelled it.
                future.set_exception(RuntimeError(_THREAD_ENDED))

    def _explain_missing_thread(self) -> str:
        if self.is_inherited:
            return "this connection to relay belongs to the parent process; open another after fork()"
        if self._has_ended:
            return _THREAD_ENDED
        return "Python has stopped relay's background thread; use atexit for work at the end of the process"


def _is_patched_by_gevent() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and monkey.is_module_patched("threading")


def _native(module: str, name: str) -> Any:
    """Return a function of the standard library as it was before gevent replaced threads with greenlets.

    A loop in a greenlet would count as running in all the others, and Django would refuse their database queries.
    """
    if _is_patched_by_gevent():
        return sys.modules["gevent.monkey"].get_original(module, name)
    return getattr(importlib.import_module(module), name)


def _wait_in_greenlet(future: futures.Future[Any]) -> None:
    """Let other greenlets run until ``future`` is done. The watcher lets another thread wake gevent's hub."""
    hub = sys.modules["gevent"].get_hub()
    waiter = sys.modules["gevent.hub"].Waiter()
    with hub.loop.async_() as watcher:
        watcher.start(waiter.switch, None)
        future.add_done_callback(lambda _: watcher.send() if watcher.active else None)
        waiter.get()


_start_locks: Final[dict[int, Any]] = {}
"""A lock for each process ID, because another thread may have held the parent's during the fork."""
_current: BackgroundLoop | None = None
_inherited: Final[list[BackgroundLoop]] = []
"""These are never freed, because their finalizers would act on the parent's connections."""


def background_loop() -> BackgroundLoop:
    """Return this process's background loop, and start it if necessary."""
    global _current
    with _start_locks.setdefault(os.getpid(), _native("_thread", "allocate_lock")()):
        if _current is not None and _current.is_inherited:
            # The fork ran no hooks. It is too late to disown the sockets, whose numbers may have been reused.
            _inherited.append(_current)
            _current = None
        if _current is None:
            _current = BackgroundLoop()
        return _current


def client_options(tls: Mapping[str, str | os.PathLike[str]] | None = None, **options: Any) -> ClientOptions:
    """Return the options for an adapter's client, which soon notices that a node has failed or returned.

    Args:
        tls: The fields of ``TlsFiles``, from the application's settings.
        options: Further fields of ``ClientOptions``.
    """
    names = TlsFiles.__struct_fields__
    tls = tls or {}
    if not isinstance(tls, Mapping) or not tls.keys() <= set(names):
        raise ConfigError(f"tls: expected a dictionary with any of the keys {', '.join(names)}")
    files = TlsFiles(**{name: os.fspath(value) for name, value in tls.items()})
    return msgspec.structs.replace(ClientOptions(heartbeat_s=5, backoff_s_max=1, tls=files), **options)


def _reset_in_child() -> None:
    global _current
    parents_loop, _current = _current, None
    if parents_loop is not None:
        _inherited.append(parents_loop)
        parents_loop.disown()


@atexit.register
def _close_at_exit() -> None:
    if _current is not None and _current.is_running:
        _current.wait(_current.close_clients())


if platforms.IS_POSIX:
    os.register_at_fork(after_in_child=_reset_in_child)
