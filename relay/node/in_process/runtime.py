"""Runs the ordinary client on the node's reactor, with an in-memory pipe instead of a socket."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any, Final

import msgspec
from twisted.internet.defer import CancelledError, Deferred, succeed

from relay.client.api import Client, open_client
from relay.client.options import ClientOptions
from relay.client.protocol.reconnect import Address
from relay.client.runtime import Task
from relay.client.transports.adapter import TransportAdapter
from relay.client.tx import TwistedRuntime, _StreamProtocol
from relay.core.sessions.in_process import IN_PROCESS
from relay.dialects.relay_v1 import BinaryStream
from relay.hosting.error_log import ErrorKind, ErrorLog, describe_exception
from relay.protocols.in_process import connect_in_process

if TYPE_CHECKING:
    from relay.core.identity import Identity
    from relay.core.sessions.admission import ConnectionAdmission
    from relay.hosting.plugin_runner import PluginRunner
    from relay.util.reactor_interface import IReactor

ADDRESS: Final = Address(IN_PROCESS, "", 0, "")
CANCELLATIONS: Final = (CancelledError, asyncio.CancelledError, GeneratorExit)


class ClientErrors:
    """Records the errors of one client under the name of its ``owner``, which is usually a plugin."""

    def __init__(self, errors: ErrorLog, owner: str) -> None:
        self._errors = errors
        self.owner = owner

    def callback_failed(self, what: str, error: BaseException) -> None:
        """Record the error of a provider or a callback."""
        self._errors.record(self.owner, ErrorKind.CALLBACK, what, error)

    def job_failed(self, queue: str, error: BaseException) -> str:
        """Record the error of a consumer. Return it masked, because whoever manages the queue can read the reason."""
        if not isinstance(error, CANCELLATIONS):
            self._errors.record(self.owner, ErrorKind.CONSUMER, queue, error)
        return self._errors.clean(describe_exception(error))


class InProcessRuntime(TwistedRuntime):
    """The event loop adapter of one in-process client, all of whose sessions have ``identity``.

    Args:
        runner: Runs the application's coroutines, as Deferreds or as asyncio tasks.
        observer: Records the errors of the application's code. It is None for the node's own clients.
    """

    def __init__(
        self,
        reactor: IReactor,
        admission: ConnectionAdmission,
        identity: Identity,
        options: ClientOptions | None,
        runner: PluginRunner,
        observer: ClientErrors | None = None,
    ) -> None:
        self.observer = observer
        options = options or ClientOptions()
        frame_bytes_max = max(options.frame_bytes_max, 2 * admission.hub.config.limits.frame_bytes_max)
        options = msgspec.structs.replace(options, resume=False, frame_bytes_max=frame_bytes_max)
        super().__init__(reactor, options, _keeps_clock=True)  # An embedded node must not change the reactor.
        self._admission = admission
        self._identity = identity
        self._runner = runner
        self._tasks: set[Deferred[None]] = set()

    async def connect(self, **callbacks: Any) -> Client:
        """Return the client once it has a session."""
        client = await open_client(self, random.random, (ADDRESS,), options=self._options, **callbacks)
        # Otherwise a plugin that consumes in ``start`` would stop a node that has started before its peers or Redis.
        client._core.consumers._outlasts_outages = True
        client._driver.callbacks.observer = self.observer
        return client

    def open(self, address: Address, line: TransportAdapter) -> Task:
        connect_in_process(self._admission, self._identity, lambda _: BinaryStream(preface=True), _StreamProtocol(line))
        return succeed(None)

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> Task:
        task = self._runner.call(lambda: coroutine)
        self._tasks.add(task)
        task.addErrback(self._log_failure)
        task.addCallback(lambda _: self._tasks.discard(task))
        return task

    async def cancel_tasks(self) -> None:
        """Cancel the callbacks and handlers that are still running."""
        for task in list(self._tasks):
            task.cancel()
        await self._runner.wait_for_cancelled()
