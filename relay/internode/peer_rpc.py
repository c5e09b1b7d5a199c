"""Implements ``PeerRequests``, through which relay's own processes ask each other.

::

    call    ─▶ PEER_REQUEST ─▶ the handler ─▶ its result or exception ─▶ PEER_RESPONSE ─▶ the Deferred
    request ─▶ PEER_REQUEST ─▶ the handler ─▶ answer(result, error)   ─▶ PEER_RESPONSE ─▶ done(result, error)
    notify  ─▶ PEER_REQUEST ─▶ the handler, whose result is discarded

Each message exchange has one ``PeerRpc``. ``WorkerRpc`` is a view of it that reaches only the workers of one node.

``request`` and ``register_callback`` create neither Deferreds nor timers. They are for histories, which make a request
for every batch of publications, and are not part of ``PeerRequests``.
"""

from __future__ import annotations

import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from functools import cache, partial
from types import CoroutineType
from typing import TYPE_CHECKING, Any, Final

import msgspec
from twisted.internet.defer import Deferred, gatherResults
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay.core.internode.interfaces import NO_DEADLINE, PeerCallback
from relay.errors import InternalError, NotFound, Outcome, RelayError, Unavailable
from relay.internode.codec import (
    PEER_REQUEST,
    PEER_RESPONSE,
    EncodedError,
    decode_content,
    decode_error,
    encode_error,
    numbered_record,
)
from relay.util.coroutines import AcyclicDeferred, error_as_result, start_coroutine, unwrap_first_error
from relay.util.node_ids import NodeId, NodeMask
from relay.util.request_table import RequestTable, TrackedRequest
from relay.util.timer_wheel import TimerWheel

if TYPE_CHECKING:
    from relay.internode.exchange import MessageExchange

log = Logger()

BUFFERED_RECORDS_MAX: Final = 10_000
"""The most records that are buffered for one worker while there is no link to it."""
GRACE_S: Final = 0.5
"""A deadline that is noticed this late is extended by as much, once, because the response may be waiting to be read."""
WORKER_PREFIX: Final = "worker:"
"""Keeps the method names of ``WorkerRpc`` apart from those of ``PeerRpc``."""

Done = Callable[[Any, RelayError | None], object]
Answer = Callable[[Any, RelayError | None], None]
CallbackHandler = Callable[[int, Any, Answer], object]

_REQUEST: Final = msgspec.msgpack.Decoder(tuple[str, msgspec.Raw])
_RESPONSE: Final = msgspec.msgpack.Decoder(tuple[msgspec.Raw, EncodedError | None])


class _PendingRequest(TrackedRequest, msgspec.Struct, eq=False):
    """A request that awaits its response."""

    node: NodeId
    result_type: Any
    done: Done
    is_for_worker: bool


class BaseRpc(ABC):
    """Builds ``PeerRequests`` on callbacks. A subclass decides which processes it reaches, and how it numbers them."""

    node: int
    timeout_s: float

    def __init__(self, exchange: MessageExchange, wheel: TimerWheel, pending: RequestTable[_PendingRequest]) -> None:
        self._exchange = exchange
        self._peers = exchange.peers
        self._wheel = wheel
        self._pending = pending

    @abstractmethod
    def node_of(self, process: int) -> NodeId:
        """Return the number that a process has on the links."""

    @abstractmethod
    def process_id(self, node: NodeId) -> int:
        """Convert a number on the links to this object's numbering. Return -1 for a process that it does not reach."""

    @abstractmethod
    def register_callback(self, method: str, content_type: Any, handler: CallbackHandler) -> None:
        """Serve ``method`` with ``handler(sender, content, answer)``, which must call ``answer`` or raise."""

    @abstractmethod
    def request(self, process: int, method: str, content: object, result_type: Any, done: Done) -> int:
        """Send a request that has no deadline, and return its number. ``done`` gets the result or an error."""

    @abstractmethod
    def notify(self, process: int, method: str, content: object, /) -> None:
        """Run a handler in another process without a response."""

    def abandon(self, number: int) -> None:
        """Stop waiting for a response, and fail the request if it is still pending."""
        request = self._pending.pop(number, None)
        if request is not None:
            _fail_unanswered(request, "unknown")

    def register(self, method: str, content_type: Any, handler: Callable[[Any], object]) -> None:
        """Serve ``method`` with ``handler(content)``."""
        self.register_with_sender(method, content_type, lambda sender, content: handler(content))

    def register_with_sender(self, method: str, content_type: Any, handler: Callable[[int, Any], object]) -> None:
        """Serve ``method`` with ``handler(sender, content)``."""

        def handle(sender: int, content: Any, answer: Answer) -> None:
            result = handler(sender, content)
            if isinstance(result, CoroutineType):
                result = start_coroutine(result)
            if isinstance(result, Deferred):
                result.addCallback(answer, None)
                result.addErrback(_answer_failure, method, sender, answer)
            else:
                answer(result, None)

        self.register_callback(method, content_type, handle)

    def peers(self, node_mask: NodeMask = -1) -> list[int]:
        """Return the linked processes in ``node_mask`` that have introduced themselves."""
        linked = self._peers.in_mask(node_mask & self._peers.usable_mask)
        processes = [self.process_id(peer.node) for peer in linked if peer.info is not None]
        return [process for process in processes if process >= 0]

    def is_linked(self, process: int, /) -> bool:
        """Return whether a request to another process would be sent now, instead of failing or being buffered."""
        peer = self._peers.by_node.get(self.node_of(process))
        return peer is not None and bool(peer.interest.bit & self._peers.usable_mask)

    def observe_peers(self, *, on_ready: PeerCallback | None = None, on_lost: PeerCallback | None = None) -> None:
        """Call ``on_ready`` whenever a process appears or returns, and ``on_lost`` whenever one is lost."""

        def report(callback: PeerCallback | None, node: NodeId) -> None:
            process = self.process_id(node)
            if callback is not None and process >= 0:
                callback(process)

        self._exchange.add_peer_callbacks(partial(report, on_lost), partial(report, on_ready))

    def call(
        self, node: int, method: str, content: object, result_type: Any, timeout_s: float | None = None
    ) -> Deferred[Any]:
        """Send one request, and wait for up to ``timeout_s``."""

        def done(result: Any, error: RelayError | None) -> None:
            if timer is not None:
                timer.cancel()
            if error is None:
                response.callback(result)
            else:
                response.errback(error)

        def cancel(_: Deferred[Any]) -> None:
            self._pending.pop(number, None)
            if timer is not None:
                timer.cancel()

        def expire() -> None:
            if self._wheel.clock.seconds() < deadline_s + GRACE_S:
                self.abandon(number)
            else:
                self._wheel.call_later(GRACE_S, partial(self.abandon, number))

        response: Deferred[Any] = AcyclicDeferred(cancel)
        timeout_s = timeout_s or self.timeout_s
        deadline_s = self._wheel.clock.seconds() + timeout_s
        timer = None if timeout_s == NO_DEADLINE else self._wheel.call_later(timeout_s, expire)
        number = self.request(node, method, content, result_type, done)
        return response

    def call_each(
        self, nodes: Iterable[int], method: str, content: object, result_type: Any, timeout_s: float | None = None
    ) -> Deferred[list[Any]]:
        """Send a request to several processes, and return the result or the ``RelayError`` of each."""
        responses = [
            self.call(node, method, content, result_type, timeout_s).addErrback(error_as_result) for node in nodes
        ]
        return gatherResults(responses, consumeErrors=True).addErrback(unwrap_first_error)


class PeerRpc(BaseRpc):
    """Sends and serves the requests between all processes, which it identifies by their numbers on the links."""

    def __init__(self, exchange: MessageExchange, wheel: TimerWheel) -> None:
        # Start at a random number: responses to an earlier incarnation of this process may still arrive.
        super().__init__(exchange, wheel, RequestTable(int.from_bytes(os.urandom(4))))
        self.node = exchange.remote_nodes.node_id
        self.timeout_s = exchange.peers.options.answer_s
        self._handlers: dict[str, tuple[msgspec.msgpack.Decoder[Any], CallbackHandler]] = {}
        self._buffers: dict[NodeId, list[bytes]] = {}
        """For each worker of this node, the records that wait for a link to it."""
        exchange.inbound.register_record_handler(PEER_REQUEST, self._request_received)
        exchange.inbound.register_record_handler(PEER_RESPONSE, self._response_received)
        exchange.add_peer_callbacks(self._peer_lost, self._peer_ready)

    def for_workers(self, workers: Sequence[NodeId]) -> WorkerRpc:
        """Return the view of this node's workers. ``workers`` lists their numbers on the links, from worker 0 on."""
        self._buffers = {node: [] for node in workers}
        return WorkerRpc(self._exchange, self._wheel, self._pending, workers)

    def node_of(self, process: int) -> NodeId:
        return process

    def process_id(self, node: NodeId) -> int:
        return node

    def register_callback(self, method: str, content_type: Any, handler: CallbackHandler) -> None:
        self._handlers[method] = _decoder(content_type), handler

    def request(
        self, process: int, method: str, content: object, result_type: Any, done: Done, is_for_worker: bool = False
    ) -> int:
        """Send a request. If there is no link, it is buffered if ``is_for_worker`` is set, and otherwise it fails."""
        number = self._pending.next_number()
        request = _PendingRequest(process, result_type, done, is_for_worker)
        if process == self.node:
            self._pending[number] = request
            self._handle(process, method, content, partial(self._finish, number), is_encoded=False)
        elif self._send(process, numbered_record(PEER_REQUEST, number, (method, content)), is_for_worker):
            self._pending[number] = request
        else:
            _fail_unanswered(request, "not_done")
        return number

    def notify(self, node: NodeId, method: str, content: object, is_for_worker: bool = False) -> None:
        """Send a notification. If there is no link, it is buffered if ``is_for_worker`` is set, or else dropped."""
        self._send(node, numbered_record(PEER_REQUEST, 0, (method, content)), is_for_worker)

    def notify_all(self, method: str, content: object) -> None:
        """Notify the linked processes."""
        for node in self.peers():
            self.notify(node, method, content)

    def _peer_lost(self, node: NodeId) -> None:
        for request in self._pending.pop_lost(node):
            _fail_unanswered(request, "unknown")

    def _peer_ready(self, node: NodeId) -> None:
        records = self._buffers.get(node)
        if records:
            self._buffers[node] = []
            for record in records:
                self._send(node, record, may_buffer=True)

    def _finish(self, number: int, result: object, error: RelayError | None) -> None:
        request = self._pending.pop(number, None)
        if request is not None:
            request.done(result, error)

    def _send(self, node: NodeId, record: bytes, may_buffer: bool) -> bool:
        """Send or buffer a record. Return False if it was dropped."""
        peers = self._peers
        peer = peers.by_node.get(node)
        if peer is not None and peer.interest.bit & peers.usable_mask:
            peers.batcher.send(peer, record)
            return True

        buffer = self._buffers.get(node) if may_buffer else None
        if buffer is None or len(buffer) >= BUFFERED_RECORDS_MAX:
            return False
        buffer.append(record)
        return True

    def _request_received(self, node: NodeId, number: int, content: memoryview) -> None:
        def answer(result: Any, error: RelayError | None) -> None:
            if number:
                # A worker that is lost here may not have noticed that, and waits without a deadline.
                record = numbered_record(PEER_RESPONSE, number, (result, encode_error(error)))
                self._send(node, record, may_buffer=True)

        method, encoded = decode_content(_REQUEST, content)
        self._handle(node, method, encoded, answer, is_encoded=True)

    def _handle(self, sender: NodeId, method: str, content: Any, answer: Answer, *, is_encoded: bool) -> None:
        if method not in self._handlers:
            answer(None, NotFound("this worker does not do that"))  # For example, a listener that has been removed.
            return

        decoder, handler = self._handlers[method]
        try:
            handler(sender, decode_content(decoder, content) if is_encoded else content, answer)
        except RelayError as error:
            answer(None, error)
        except Exception:  # noqa: BLE001 - a bug in a handler fails one request, not the link
            _answer_failure(Failure(), method, sender, answer)

    def _response_received(self, node: NodeId, number: int, content: memoryview) -> None:
        encoded, encoded_error = decode_content(_RESPONSE, content)
        request = self._pending.get(number)
        if request is not None:
            error = None if encoded_error is None else decode_error(encoded_error)
            # Decode first: if that fails, the link is closed and the request must still be there for ``_peer_lost``.
            result = decode_content(_decoder(request.result_type), encoded) if error is None else None
            del self._pending[number]
            request.done(result, error)


class WorkerRpc(BaseRpc):
    """The view of a node's own workers, which it identifies by their numbers from 0. See ``PeerRpc.for_workers``.

    Workers start in any order, so records for a worker that has no link are buffered until it is ready.

    By default, a request has no deadline. Most go to worker 0, which has the stores: no other process could answer,
    and a slow disk must delay a write instead of failing it. The wait still ends if the worker exits or falls silent,
    because it is then lost. A buffered request waits until the worker returns or is replaced.
    """

    timeout_s = NO_DEADLINE

    def __init__(
        self,
        exchange: MessageExchange,
        wheel: TimerWheel,
        pending: RequestTable[_PendingRequest],
        workers: Sequence[NodeId],
    ) -> None:
        super().__init__(exchange, wheel, pending)
        self._rpc = exchange.requests
        self._nodes = workers
        self._workers_by_node = {node: worker for worker, node in enumerate(workers)}
        self.node = self._workers_by_node[self._rpc.node]

    def node_of(self, process: int) -> NodeId:
        return self._nodes[process]

    def process_id(self, node: NodeId) -> int:
        return self._workers_by_node.get(node, -1)

    def register_callback(self, method: str, content_type: Any, handler: CallbackHandler) -> None:
        def handle(node: NodeId, content: Any, answer: Answer) -> None:
            handler(self._workers_by_node[node], content, answer)

        self._rpc.register_callback(WORKER_PREFIX + method, content_type, handle)

    def request(self, process: int, method: str, content: object, result_type: Any, done: Done) -> int:
        node = self._nodes[process]
        return self._rpc.request(node, WORKER_PREFIX + method, content, result_type, done, is_for_worker=True)

    def notify(self, node: int, method: str, content: object) -> None:
        self._rpc.notify(self._nodes[node], WORKER_PREFIX + method, content, is_for_worker=True)

    def notify_all(self, method: str, content: object) -> None:
        """Notify the other workers, including those that have no link yet."""
        for worker in range(len(self._nodes)):
            if worker != self.node:
                self.notify(worker, method, content)


def _answer_failure(failure: Failure, method: str, sender: int, answer: Answer) -> None:
    if isinstance(failure.value, RelayError):
        answer(None, failure.value)
    else:
        log.failure("the request {method!r} of node {node} failed", failure, method=method, node=sender)
        answer(None, InternalError())


def _fail_unanswered(request: _PendingRequest, outcome: Outcome) -> None:
    text = "the node's first worker cannot be reached now" if request.is_for_worker else "another node does not answer"
    request.done(None, Unavailable(text, outcome=outcome))


@cache
def _decoder(content_type: Any) -> msgspec.msgpack.Decoder[Any]:
    return msgspec.msgpack.Decoder(content_type)
