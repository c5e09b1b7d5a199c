"""Handles requests from other Majula nodes to open a stream.

In Majula, every node has a built-in provider called ``init``. A node opens a stream by calling one of that provider's
functions. The names of these stream functions start with ``_``.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Annotated, Any, Final

import msgspec
from twisted.internet.defer import Deferred
from twisted.logger import Logger

from relay import errors
from relay.compat.majula.files import SharedFolder
from relay.compat.majula.protocol.builtin_functions import decode_parameters
from relay.compat.majula.protocol.network import Network
from relay.compat.majula.protocol.remote_node import NOT_FOUND
from relay.compat.majula.protocol.streams import Stub, StubId
from relay.compat.majula.tunnels import CONNECT, CONNECT_TO, TargetConnector

log = Logger()

OPEN_FILE: Final = "_open_file_dynamic"
CLOSE_FILE: Final = "_close_file"

_Text = Annotated[str, msgspec.Meta(max_length=4096)]
"""A string limited to the length of a path, because it may be logged."""


class _StreamParams(msgspec.Struct):
    """The parameters of all stream functions."""

    stub_id: StubId
    code: _Text = ""
    tcp_target: _Text = ""
    filename: _Text = ""
    mode: str = ""


class InboundStreams:
    """Opens tunnel and file streams for other nodes. ``shared_folder`` is None unless ``majula.files`` is set."""

    def __init__(self, network: Network, targets: TargetConnector, shared_folder: SharedFolder | None) -> None:
        self._network = network
        self._targets = targets
        self._folder = shared_folder
        self.running: set[Deferred[None]] = set()

    def handle_call(self, node: str, function: str, params: bytes, answer: Callable[[bytes], None]) -> None:
        """Run a stream function and call ``answer`` once with its result.

        On failure, the result has an ``error`` key.
        """
        self.track(self._respond(node, function, params, answer), function)

    def track(self, work: Coroutine[Any, Any, None], function: str) -> None:
        """Start ``work`` and track it in ``running`` until it finishes. ``function`` names it in the log."""
        task = Deferred.fromCoroutine(work)
        self.running.add(task)
        task.addErrback(lambda failure: log.failure("majula: {function} failed", failure, function=function))
        task.addCallback(lambda _: self.running.discard(task))

    async def _respond(self, node: str, function: str, params: bytes, answer: Callable[[bytes], None]) -> None:
        opened: list[Stub] = []

        def on_open(stub: Stub) -> None:
            opened.append(stub)
            answer(msgspec.json.encode({"ok": True, "peer_stub_id": stub.id}))

        try:
            await self._open(node, function, params, on_open)
            if not opened:
                raise errors.Unavailable("the stream was closed before it was open")
        except errors.RelayError as error:
            self._network.host.setting.warn(error.label, f"majula: {function[:40]!r} of {node!r} has failed: {error}")
            if not opened:
                answer(msgspec.json.encode({"error": str(error)}))

    async def _open(self, node: str, function: str, params: bytes, on_open: Callable[[Stub], None]) -> None:
        if function not in (CONNECT, CONNECT_TO, OPEN_FILE, CLOSE_FILE):
            raise errors.NotFound(NOT_FOUND)
        request = decode_parameters(params, _StreamParams)
        limit = self._network.options.streams_max
        if not request.stub_id:
            raise errors.BadBody("Params: stub_id is empty")

        if function == CLOSE_FILE:
            stub = self._network.streams.find(node, request.stub_id)
            if stub is None:
                raise errors.NotFound("there is no such stub")
            stub.peer_closed()
            on_open(stub)
        elif len(self.running) >= limit:
            # Count tasks, not stubs: a stream closed while it dials or waits for the disk has no stub.
            raise errors.Full(f"the limit of {limit} tunnel connections and files is reached (majula.streams_max)")
        elif function == CONNECT:
            await self._targets.open(node, request.stub_id, address="", code=request.code, on_open=on_open)
        elif function == CONNECT_TO:
            await self._targets.open(node, request.stub_id, address=request.tcp_target, code="", on_open=on_open)
        elif self._folder is None:
            raise errors.Denied("this node does not share files (majula.files)")
        else:
            await self._folder.serve(node, request.stub_id, request.filename, request.mode, on_open)
