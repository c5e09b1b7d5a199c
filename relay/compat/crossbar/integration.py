"""Declares what the support for Crossbar.io adds to a node. Its clients use the built-in protocol ``wamp``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from relay.compat.base import BuiltinIntegration

if TYPE_CHECKING:
    from collections.abc import Iterable

    from relay.config import Config, Listener
    from relay.http.site import Route
    from relay.node.service import NodeService, NodeServices


class CrossbarIntegration(BuiltinIntegration):
    """The importer of Crossbar's configuration, and its HTTP publisher and caller."""

    importer_name = "crossbar"
    extended_protocols = ("wamp",)

    def check_listener(self, listener: Listener, path: str) -> Iterable[str]:
        if not listener.wamp.http_bridges:
            return ()
        from relay.compat.crossbar.http_bridge import check_bridges

        return check_bridges(listener, path)

    def services(self, config: Config) -> Iterable[type[NodeService]]:
        from relay.node.signatures import HttpBridgeService

        yield HttpBridgeService

    def http_routes(self, node: NodeServices, listener: Listener) -> Iterable[Route]:
        if not listener.wamp.http_bridges:
            return ()
        from relay.compat.crossbar.http_bridge import HttpBridgeEndpoint
        from relay.node.core import CoreService
        from relay.node.signatures import HttpBridgeService

        core = node[CoreService]
        signatures = node[HttpBridgeService].signatures
        endpoints = [
            HttpBridgeEndpoint(bridge, listener, core.hub, core.router, signatures)
            for bridge in listener.wamp.http_bridges
        ]
        return [route for endpoint in endpoints for route in endpoint.routes()]

    def import_config(self, path: str) -> tuple[dict[str, Any], list[str]]:
        from relay.compat.crossbar.importer import convert

        return convert(path)

    def import_with_components(self, path: str) -> tuple[dict[str, Any], list[str]]:
        from relay.compat.crossbar.importer import convert

        return convert(path, run_components=True)


INTEGRATION: Final = CrossbarIntegration()
