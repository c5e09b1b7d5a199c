"""Looks up host names in relay's own threads, without changing the resolver that the application uses."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

from twisted.internet._resolver import GAIResolver
from twisted.internet.interfaces import IHostnameResolver
from twisted.python.threadpool import ThreadPool

from relay.util.reactor_interface import IReactor
from relay.util.threads import LOOKUPS

OnResult = Callable[[bool, Any], object]

_waiting_by_lookup: dict[tuple[object, ...], list[OnResult]] = {}


def resolver_for(reactor: IReactor) -> IHostnameResolver:
    """Return the resolver that the program has installed, or else an equivalent of Twisted's default.

    The default itself would wait for a thread of the reactor's pool.
    """
    installed = reactor.nameResolver
    if type(installed) is not GAIResolver or installed._getThreadPool != reactor.getThreadPool:
        return installed
    return GAIResolver(reactor, lambda: cast(ThreadPool, _SharedLookups(reactor)), installed._getaddrinfo)


class _SharedLookups:
    """Stands in for a thread pool. Equal lookups share a thread, so that one slow name cannot take them all."""

    def __init__(self, reactor: IReactor) -> None:
        self._reactor = reactor

    def callInThreadWithCallback(  # noqa: N802 - Twisted's name
        self, on_result: OnResult, getaddrinfo: Callable[..., Any], *arguments: object
    ) -> None:
        lookup = (self._reactor, getaddrinfo, *arguments)
        if lookup in _waiting_by_lookup:
            _waiting_by_lookup[lookup].append(on_result)
            return

        def report(has_succeeded: bool, result: Any) -> None:
            for waiting in _waiting_by_lookup.pop(lookup):
                waiting(has_succeeded, result)

        def report_from_thread(has_succeeded: bool, result: Any) -> None:
            self._reactor.callFromThread(report, has_succeeded, result)

        _waiting_by_lookup[lookup] = [on_result]
        # A thread that was started earlier would not survive the fork with which twistd becomes a daemon.
        self._reactor.callWhenRunning(LOOKUPS.callInThreadWithCallback, report_from_thread, getaddrinfo, *arguments)
