"""Connection helpers for brokers: Twisted endpoints with optional TLS, and a thread for blocking libraries."""

from __future__ import annotations

import threading
from collections.abc import Callable
from queue import SimpleQueue
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.endpoints import connectProtocol
from twisted.internet.error import ConnectError, ConnectingCancelledError, DNSLookupError
from twisted.python.failure import Failure

from relay.bridges.brokers.interfaces import BrokerError, ConnectionParams
from relay.config._server_address import ServerAddress, TlsParameters
from relay.util.client_tls import TlsContext
from relay.util.dialer import dialer_for
from relay.util.reactor_interface import IReactor


def tls_options(params: ConnectionParams) -> Any:
    """Build the argument of ``startTLS`` for the current server. Raises ``BrokerError``."""
    host, _ = params.server
    try:
        return _tls_context(params).creator_for(host)
    except ValueError as error:
        raise BrokerError(str(error)) from None


def _tls_context(params: ConnectionParams) -> TlsContext:
    tls = params.broker.tls
    assert tls is not None
    try:
        return TlsContext(TlsParameters(ca=tls.ca, certificate=tls.certificate, key=tls.key))
    except (OSError, ValueError) as error:
        raise BrokerError(f"cannot load the files in the `tls` section: {error}") from None


def endpoint_of(params: ConnectionParams, tls: bool = True) -> Any:
    """Return an endpoint for the current server. Pass ``tls=False`` if the protocol starts TLS itself."""
    context = _tls_context(params) if tls and params.broker.tls is not None else None
    try:
        return dialer_for(params.reactor, ServerAddress(*params.server), context)
    except ValueError as error:
        raise BrokerError(str(error)) from None


async def connect(params: ConnectionParams, protocol: Any, tls: bool = True) -> None:
    """Connect ``protocol``. Raises ``BrokerError``."""
    try:
        await connectProtocol(endpoint_of(params, tls), protocol)
    except (ConnectError, ConnectingCancelledError, DNSLookupError) as error:
        raise BrokerError(str(error).rstrip(".")) from None


class WorkerThread:
    """Runs blocking functions one at a time in a dedicated thread.

    It is a daemon thread, so that a library that is blocked on a broker cannot delay shutdown.
    """

    def __init__(self, reactor: IReactor, name: str) -> None:
        self._reactor = reactor
        self._work: SimpleQueue[tuple[Callable[[], Any], Deferred[Any], bool]] = SimpleQueue()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    def call[T](self, function: Callable[[], T], last: bool = False) -> Deferred[T]:
        """Run ``function`` in the thread. If ``last`` is true, the thread exits afterwards.

        Cancelling the returned Deferred stops the wait for the result, but does not interrupt the function.
        """
        result: Deferred[T] = Deferred()
        self._work.put((function, result, last))
        if self._thread.ident is None:
            self._thread.start()
        return result

    def _run(self) -> None:
        last = False
        while not last:
            function, result, last = self._work.get()
            try:
                outcome = function()
            except Exception:  # noqa: BLE001 - passed to the caller as a Failure
                outcome = Failure()
            self._reactor.callFromThread(result.callback, outcome)
