"""RPC between relay's own processes (workers or nodes), for requests that do not come from clients.

::

    request(process, method, content) ─▶ the handler in that process ─▶ answer ─▶ done(result, error)
    call(process, method, content) ─▶ the same, with a Deferred instead of ``done``
    notify(process, method, content) ─▶ the handler in that process, whose answer is discarded

These requests use the same links as the messages of clients, so requests and messages arrive in the order in which they
were sent.

If a request fails, the error's ``outcome`` says whether it may have been executed. The outcome is ``not_done`` if the
request was never sent. It is ``unknown`` if the link was lost or the caller stopped waiting.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import cache, partial
from typing import Any, Final

import msgspec
from twisted.internet.defer import Deferred
from twisted.logger import Logger

from relay import errors
from relay.errors import RelayError, RemoteProtocolError
from relay.internode.codec import (
    WORKER_REQUEST,
    WORKER_RESPONSE,
    EncodedError,
    decode_error,
    encode_error,
    numbered_record,
)
from relay.internode.exchange import MessageExchange
from relay.util.coroutines import AcyclicDeferred
from relay.util.request_table import RequestTable, TrackedRequest

log = Logger()

BUFFERED_RECORDS_MAX: Final = 10_000
"""The most records that are buffered for one process while there is no link to it."""

Done = Callable[[Any, RelayError | None], object]
Answer = Callable[[Any, RelayError | None], None]
Handler = Callable[[int, Any, Answer], object]


def _not_found(worker: int, content: object, answer: Answer) -> None:
    answer(None, errors.NotFound("this worker does not do that"))  # For example, a listener that has been removed.


_NO_HANDLER: Final[tuple[msgspec.msgpack.Decoder[Any], Handler]] = (msgspec.msgpack.Decoder(), _not_found)
_REQUEST: Final = msgspec.msgpack.Decoder(tuple[str, msgspec.Raw])
_RESPONSE: Final = msgspec.msgpack.Decoder(tuple[msgspec.Raw, EncodedError | None])


class _RpcRequest(TrackedRequest, msgspec.Struct, eq=False):
    """A request that awaits its response. ``node`` is the ``process`` that was passed to ``request``."""

    node: int
    result_type: Any
    done: Done


class InternalRpc:
    """Sends and serves internal requests.

    The methods identify a process by a number, ``process``. By default, this is the index of a worker, starting at 0.

    Args:
        node_of: Converts a ``process`` number to its node number on the links.
        process_id: Converts a node number to a ``process`` number. It returns a negative number for a process that does
            not use this RPC channel.
        ops: The record types of requests and responses.
        early: Whether to buffer records for a process that has no link yet. If False, requests to it fail at once.
    """

    def __init__(
        self,
        exchange: MessageExchange,
        node_of: Callable[[int], int] = lambda worker: worker + 1,
        process_id: Callable[[int], int] = lambda node: node - 1,
        ops: tuple[int, int] = (WORKER_REQUEST, WORKER_RESPONSE),
        early: bool = True,
    ) -> None:
        self.node_of = node_of
        self.process_id = process_id
        self._peers = exchange.peers
        self._local_id = process_id(exchange.remote_nodes.node_id)
        self._request_op, self._response_op = ops
        self._buffers_until_linked = early
        self._handlers: dict[str, tuple[msgspec.msgpack.Decoder[Any], Handler]] = {}
        # Start at a random number: responses to an earlier incarnation of this process may still arrive.
        self._pending: RequestTable[_RpcRequest] = RequestTable(int.from_bytes(os.urandom(4)))
        self._buffered_records: dict[int, list[bytes]] = {}
        exchange.inbound.register_record_handler(self._request_op, self._request_received)
        exchange.inbound.register_record_handler(self._response_op, self._response_received)

    def register(self, method: str, content_type: Any, handler: Handler) -> None:
        """Register ``handler(process, content, answer)`` for requests named ``method``."""
        self._handlers[method] = _decoder(content_type), handler

    def is_linked(self, process: int) -> bool:
        """Return whether a request to another process would be sent now, instead of being buffered or failing."""
        peer = self._peers.by_node.get(self.node_of(process))
        return peer is not None and bool(peer.interest.bit & self._peers.usable_mask)

    def request(self, process: int, method: str, content: object, result_type: Any, done: Done) -> int:
        """Send a request, possibly to this process, and return its number. ``done`` gets the result or an error."""
        number = self._pending.next_number()
        if process == self._local_id:
            self._pending[number] = _RpcRequest(process, result_type, done)
            self._handle(process, method, lambda decoder: content, partial(self._finish, number))
        elif self._send(process, numbered_record(self._request_op, number, (method, content))):
            self._pending[number] = _RpcRequest(process, result_type, done)
        else:
            done(None, self._unavailable_error("not_done"))
        return number

    def call(self, process: int, method: str, content: object, result_type: Any) -> Deferred[Any]:
        """Send a request, and return a Deferred that fires with its result or fails with its ``RelayError``.

        Cancelling the Deferred fails it with ``CancelledError``, so ``addTimeout`` works. The request may still be
        executed, but its response is discarded.
        """

        def forget_request(_: Deferred[Any]) -> None:
            self._pending.pop(number, None)

        def done(result: Any, error: RelayError | None) -> None:
            if error is None:
                response.callback(result)
            else:
                response.errback(error)

        response: Deferred[Any] = AcyclicDeferred(forget_request)
        number = self.request(process, method, content, result_type, done)
        return response

    def notify(self, process: int, method: str, content: object) -> None:
        """Send a request to another process without waiting for a response."""
        self._send(process, numbered_record(self._request_op, 0, (method, content)))

    def notify_all(self, count: int, method: str, content: object) -> None:
        """Notify the other workers, without waiting for responses. ``count`` is the total number of workers."""
        for worker in range(count):
            if worker != self._local_id:
                self.notify(worker, method, content)

    def abandon(self, number: int) -> None:
        """Stop waiting for a response, and fail the request if it is still pending."""
        if number in self._pending:
            self._finish(number, None, self._unavailable_error("unknown"))

    def process_lost(self, process: int) -> None:
        """Fail the pending requests to a lost process, which may have executed them."""
        for request in self._pending.pop_lost(process):
            request.done(None, self._unavailable_error("unknown"))

    def process_ready(self, process: int) -> None:
        """Send the records that were buffered for a process that is now linked."""
        for record in self._buffered_records.pop(process, ()):
            self._send(process, record)

    def _unavailable_error(self, outcome: errors.Outcome) -> RelayError:
        if self._buffers_until_linked:
            return errors.Unavailable("the node's first worker cannot be reached now", outcome=outcome)
        return errors.Unavailable("another node does not answer", outcome=outcome)

    def _finish(self, number: int, result: object, error: RelayError | None) -> None:
        request = self._pending.pop(number, None)
        if request is not None:
            request.done(result, error)

    def _send(self, process: int, record: bytes) -> bool:
        """Send or buffer a record. Return False if it was dropped."""
        peers = self._peers
        peer = peers.by_node.get(self.node_of(process))
        if peer is not None and peer.interest.bit & peers.usable_mask:
            peers.batcher.send(peer, record)
            return True
        if not self._buffers_until_linked:
            return False

        buffered = self._buffered_records.setdefault(process, [])
        if len(buffered) >= BUFFERED_RECORDS_MAX:
            return False
        buffered.append(record)
        return True

    def _request_received(self, node: int, number: int, content: memoryview) -> None:
        method, packed = _decode(_REQUEST, content)
        process = self.process_id(node)

        def answer(result: Any, error: RelayError | None) -> None:
            if number:
                self._send(process, numbered_record(self._response_op, number, (result, encode_error(error))))

        if process >= 0:
            self._handle(process, method, lambda decoder: _decode(decoder, packed), answer)

    def _handle(self, process: int, method: str, read_content: Callable[[Any], object], answer: Answer) -> None:
        decoder, handler = self._handlers.get(method, _NO_HANDLER)
        try:
            handler(process, read_content(decoder), answer)
        except RelayError as error:
            answer(None, error)
        except Exception:  # noqa: BLE001 - a bug in a handler fails one request, not the link
            log.failure("doing {what} for {number}", what=method, number=process)
            answer(None, errors.InternalError())

    def _response_received(self, node: int, number: int, content: memoryview) -> None:
        packed, encoded_error = _decode(_RESPONSE, content)
        request = self._pending.get(number)
        if request is not None:
            error = None if encoded_error is None else decode_error(encoded_error)
            # Decode first: if that fails, the link is closed and the request must still be there for ``process_lost``.
            result = _decode(_decoder(request.result_type), packed) if error is None else None
            del self._pending[number]
            request.done(result, error)


@cache
def _decoder(content_type: Any) -> msgspec.msgpack.Decoder[Any]:
    return msgspec.msgpack.Decoder(content_type)


def _decode(decoder: msgspec.msgpack.Decoder[Any], packed: Any) -> Any:
    try:
        return decoder.decode(packed)
    except (msgspec.DecodeError, RecursionError) as error:
        raise RemoteProtocolError(f"a record from another process cannot be read: {error}") from None
