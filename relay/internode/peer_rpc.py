"""Offers ``InternalRpc`` between all processes of a deployment, with Deferreds and a timeout."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from twisted.internet.defer import Deferred, gatherResults, maybeDeferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay.errors import InternalError, RelayError
from relay.internode.codec import PEER_REQUEST, PEER_RESPONSE
from relay.internode.exchange import MessageExchange
from relay.internode.internal_rpc import Answer, InternalRpc
from relay.util.coroutines import AcyclicDeferred, unwrap_first_error
from relay.util.node_ids import NodeId, NodeMask
from relay.util.timer_wheel import TimerWheel

log = Logger()


class PeerRpc:
    """Implements ``relay.core.internode.interfaces.PeerRequests``."""

    def __init__(self, exchange: MessageExchange, wheel: TimerWheel) -> None:
        self.node = exchange.remote_nodes.node_id
        self._peers = exchange.peers
        self._wheel = wheel
        self._rpc = InternalRpc(exchange, node_of=int, process_id=int, ops=(PEER_REQUEST, PEER_RESPONSE), early=False)
        exchange.add_peer_callbacks(self._rpc.process_lost, self._rpc.process_ready)

    @property
    def timeout_s(self) -> float:
        """How long a request waits for its response by default."""
        return self._peers.options.answer_s

    def register(self, method: str, content_type: Any, handler: Callable[[Any], object]) -> None:
        """Serve ``method`` with ``handler``."""

        def handle(node: NodeId, content: Any, answer: Answer) -> None:
            def failed(failure: Failure) -> None:
                if isinstance(failure.value, RelayError):
                    answer(None, failure.value)
                else:
                    log.failure("the request {method!r} of node {node} failed", failure, method=method, node=node)
                    answer(None, InternalError())

            maybeDeferred(handler, content).addCallbacks(lambda result: answer(result, None), failed)

        self._rpc.register(method, content_type, handle)

    def peers(self, node_mask: NodeMask = -1) -> list[NodeId]:
        """Return the linked processes in ``node_mask`` that have introduced themselves."""
        linked = self._peers.in_mask(node_mask & self._peers.usable_mask)
        return [peer.node for peer in linked if peer.info is not None]

    def call(
        self, node: NodeId, method: str, content: object, result_type: Any, timeout_s: float | None = None
    ) -> Deferred[Any]:
        """Send one request, and wait for up to ``timeout_s``, which defaults to ``messages.answer_timeout_s``."""
        response: Deferred[Any] = AcyclicDeferred()

        def done(result: Any, error: RelayError | None) -> None:
            timeout.cancel()
            if error is None:
                response.callback(result)
            else:
                response.errback(error)

        timeout = self._wheel.call_later(timeout_s or self.timeout_s, lambda: self._rpc.abandon(number))
        number = self._rpc.request(node, method, content, result_type, done)
        return response

    def call_each(self, nodes: Iterable[NodeId], method: str, content: object, result_type: Any) -> Deferred[list[Any]]:
        """Send a request to several processes, and return the result or the ``RelayError`` of each."""
        responses = [self.call(node, method, content, result_type).addErrback(_error_as_result) for node in nodes]
        return gatherResults(responses, consumeErrors=True).addErrback(unwrap_first_error)


def _error_as_result(failure: Failure) -> object:
    failure.trap(RelayError)
    return failure.value
