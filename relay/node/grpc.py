"""Creates the gRPC admin service, shared by all listeners, when the first gRPC client connects."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from twisted.internet.defer import Deferred

from relay.compat.registry import BUILTIN_INTEGRATIONS
from relay.node.admin import AdminService
from relay.node.core import CoreService
from relay.node.health import HealthService
from relay.node.service import NodeServices
from relay.util.threads import PARSING

if TYPE_CHECKING:
    from relay.compat.base import GrpcHandler
    from relay.protocols.grpc import GrpcMethods


class LazyGrpcService:
    """A callable that returns the node's ``GrpcMethods``, building them on first use."""

    def __init__(self, node: NodeServices) -> None:
        self._node = node
        self._methods: Deferred[GrpcMethods] | None = None

    def __call__(self) -> Deferred[GrpcMethods]:
        """Return a Deferred that fires with the methods once they are built."""
        if self._methods is None:
            # Build in a thread: it takes a tenth of a second, during which the reactor would serve no clients.
            reactor = self._node.reactor
            self._methods = PARSING.run(reactor, self._build_methods)

        result: Deferred[GrpcMethods] = Deferred()
        self._methods.addCallbacks(partial(_pass_result, result.callback), partial(_pass_result, result.errback))
        return result

    def _build_methods(self) -> GrpcMethods:
        from relay.admin.grpc.service import GrpcAdminService

        node = self._node
        core = self._node[CoreService]
        keys = node[AdminService].api.keys
        limit = node.config.api.request_bytes_max

        handlers: dict[str, GrpcHandler] = {}
        for integration in BUILTIN_INTEGRATIONS:
            handlers.update(integration.grpc_methods(node))
        return GrpcAdminService(core.dispatcher, keys, limit, node[HealthService].ready, core.hub.wheel, handlers)


def _pass_result[T](callback: Callable[[T], None], result: T) -> T:
    """Pass ``result`` to a callback, and return it for the next one in the chain."""
    callback(result)
    return result
