"""What answers gRPC on all listeners, made when the first client comes."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, TypeVar

from twisted.internet.defer import Deferred
from twisted.internet.threads import deferToThreadPool

from relay.node.admin import AdminService
from relay.node.core import CoreService
from relay.node.service import NodeServices

if TYPE_CHECKING:
    from relay.protocols.grpc import GrpcMethods

T = TypeVar("T")


class LazyGrpcService:
    """One per node. Called, it gives the ``GrpcMethods``."""

    def __init__(self, node: NodeServices) -> None:
        self._node = node
        self._made: Deferred[GrpcMethods] | None = None

    def __call__(self) -> Deferred[GrpcMethods]:
        """Those of the node; later for who comes while they are made."""
        if self._made is None:
            # In a thread, and only where somebody speaks gRPC: a tenth of a second, in which nobody would be served.
            reactor = self._node.reactor
            self._made = deferToThreadPool(reactor, reactor.getThreadPool(), self._make)
        found: Deferred[GrpcMethods] = Deferred()
        self._made.addCallbacks(partial(_hand_on, found.callback), partial(_hand_on, found.errback))
        return found

    def _make(self) -> GrpcMethods:
        from relay.admin.grpc.service import GrpcAdminService
        from relay.node.compat.cable import grpc

        node, core = self._node, self._node[CoreService]
        keys, limit = node[AdminService].api.keys, node.config.api.request_bytes_max
        cable = dict.fromkeys(grpc.PATHS, partial(grpc.answer, core.desk, keys))
        return GrpcAdminService(core.desk, keys, limit, lambda: not node.draining, core.hub.wheel, cable)


def _hand_on(tell: Callable[[T], None], result: T) -> T:
    """Let one more know of a result."""
    tell(result)
    return result
