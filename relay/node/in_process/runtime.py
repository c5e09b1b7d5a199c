"""Runs the ordinary client on the node's reactor, with an in-memory pipe instead of a socket."""

from __future__ import annotations

import random
from collections.abc import Coroutine, Generator
from contextvars import copy_context
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec
from twisted.internet.defer import succeed

from relay.client.api import Client, open_client
from relay.client.options import ClientOptions
from relay.client.protocol.reconnect import Address
from relay.client.runtime import Task, Waiter
from relay.client.transports.adapter import TransportAdapter
from relay.client.tx import TwistedRuntime, _DeferredWaiter, _StreamProtocol, log
from relay.core.sessions.in_process import IN_PROCESS
from relay.dialects.relay_v1 import BinaryStream
from relay.hosting.entry import Entry
from relay.hosting.error_log import ErrorKind
from relay.hosting.error_records import without_forwarding
from relay.hosting.invocation import Invocation, current_loop, discard_reported
from relay.hosting.portable_deferred import wait_in_any_task
from relay.node.in_process.callback_host import NodeCallbackHost, is_cancellation
from relay.node.in_process.tracing import InvocationTracing
from relay.protocols.in_process import connect_in_process

if TYPE_CHECKING:
    from relay.core.identity import Identity
    from relay.core.sessions.admission import ConnectionAdmission
    from relay.node.stop_deadline import StopDeadline
    from relay.util.reactor_interface import IReactor

ADDRESS: Final = Address(IN_PROCESS, "", 0, "")


class _PortableWaiter(_DeferredWaiter):
    """A ``Waiter`` that any asyncio task can await too."""

    __slots__ = ()

    def __await__(self) -> Generator[Any, Any, Any]:
        return wait_in_any_task(self._deferred)


class InProcessRuntime(TwistedRuntime):
    """The event loop adapter of one in-process client, all of whose sessions have ``identity``.

    Args:
        owner: The name under which the client's work and errors are listed, or None for the node's own clients.

    Attributes:
        callback_host: Runs the application's callbacks. It is None for the node's own clients.
    """

    def __init__(
        self,
        reactor: IReactor,
        admission: ConnectionAdmission,
        identity: Identity,
        options: ClientOptions | None,
        owner: str | None,
        stop_deadline: StopDeadline,
    ) -> None:
        options = options or ClientOptions()
        frame_bytes_max = max(options.frame_bytes_max, 2 * admission.hub.config.limits.frame_bytes_max)
        tracing = options.tracing or InvocationTracing()
        options = msgspec.structs.replace(options, resume=False, frame_bytes_max=frame_bytes_max, tracing=tracing)
        super().__init__(reactor, options, _keeps_clock=True)  # An embedded node must not change the reactor.
        self._admission = admission
        self._identity = identity
        self._tasks: set[Invocation] = set()

        host = self._host = admission.hub.hooks.host
        loop = current_loop()
        self.callback_host = None
        if owner is not None and host.errors is not None:
            track = partial(_track, self._tasks)
            self.callback_host = NodeCallbackHost(host, host.errors, owner, loop, track, stop_deadline)
        text = "a background task failed"
        self._background = Entry(
            host,
            "",
            ErrorKind.CALLBACK,
            "client",
            loop=loop,
            context=copy_context(),
            is_expected=is_cancellation,
            failure_text=text,
            log=log,
        )

    async def connect(self, **callbacks: Any) -> Client:
        """Return the client once it has a session."""
        client = await open_client(self, random.random, (ADDRESS,), options=self._options, **callbacks)
        # Otherwise a plugin that consumes in ``start`` would stop a node that has started before its peers or Redis.
        client._core.consumers.outlasts_outages = True
        return client

    def open(self, address: Address, line: TransportAdapter) -> Task:
        connect_in_process(self._admission, self._identity, lambda _: BinaryStream(preface=True), _StreamProtocol(line))
        return succeed(None)

    def waiter(self) -> Waiter:
        return _PortableWaiter()

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> Task:
        task = self._background.start(lambda: coroutine)
        _track(self._tasks, task)
        return task

    def report(self, what: str, error: BaseException) -> None:
        with without_forwarding(error):
            super().report(what, error)

    async def cancel_tasks(self, unless_cancelled_since_s: float) -> None:
        """Cancel the callbacks and handlers that are still running, except those that have just begun to clean up."""
        tasks = list(self._tasks)
        for task in tasks:
            if not task.was_cancelled or task.cancelled_at < unless_cancelled_since_s:
                task.cancel()
        await self._host.wait_for_cancelled(tasks)


def _track(tasks: set[Invocation], task: Invocation) -> None:
    tasks.add(task)
    task.addErrback(discard_reported)
    task.addCallback(lambda _: tasks.discard(task))
