"""Declares what the support for Cable adds to a node."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final

from relay.compat.base import BuiltinIntegration
from relay.dialects.spec import ANY, DialectSpec

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from socket import socket

    from twisted.internet.interfaces import IStreamServerEndpoint

    from relay.compat.base import GrpcHandler
    from relay.config import Listener
    from relay.dialects.base import ListenerSettings
    from relay.http.site import Route
    from relay.node.service import NodeServices
    from relay.util.reactor_interface import IReactor
    from relay.wire.contracts import BoundedDialect


def _create_cable(settings: ListenerSettings) -> BoundedDialect:
    from relay.compat.cable.protocol.dialect import CableProtocol

    return CableProtocol(settings)


class CableIntegration(BuiltinIntegration):
    """Cable's client protocol, its UDP transport, and its HTTP and gRPC APIs."""

    importer_name = "cable"
    dialects = (
        DialectSpec(
            name="cable",
            protocol="cable",
            first=ANY,
            stream=_create_cable,
            path="/",
            subprotocols=("cable",),
            messages=_create_cable,
            library_origin="http://localhostt",
        ),
    )

    def check_listener(self, listener: Listener, path: str) -> Iterable[str]:
        from relay.compat.cable.check import check_listener

        return check_listener(listener, path)

    def datagram_protocols(self, listener: Listener) -> Iterable[str]:
        if listener.protocols == ("cable",) and listener.transport != "stun":
            yield "cable"

    def udp_endpoint(
        self, reactor: IReactor, listener: Listener, inherited: socket | None
    ) -> IStreamServerEndpoint | None:
        if "cable" not in listener.protocols:
            return None
        from relay.compat.cable.udp import CableEndpoint

        own_socket = None if inherited is None else inherited.dup()
        return CableEndpoint(reactor, listener.address, listener.reuse_port, own_socket)

    def http_routes(self, node: NodeServices, listener: Listener) -> Iterable[Route]:
        if listener.http.api:
            from relay.compat.cable import api
            from relay.node.health import HealthService

            yield from api.routes(api.CableContext.from_node(node), node[HealthService].ready)

    def grpc_methods(self, node: NodeServices) -> Mapping[str, GrpcHandler]:
        from relay.compat.cable import api, grpc

        return dict.fromkeys(grpc.PATHS, partial(grpc.handle_request, api.CableContext.from_node(node)))

    def import_config(self, path: str) -> tuple[dict[str, Any], list[str]]:
        from relay.compat.cable.importer import convert_settings
        from relay.config.imports.source_file import convert_file

        return convert_file(path, convert_settings)

    def import_with_raft(self, path: str) -> tuple[dict[str, Any], list[str]]:
        from relay.compat.cable.importer import convert_settings
        from relay.config.imports.source_file import convert_file

        return convert_file(path, lambda old: convert_settings(old, raft=True))


INTEGRATION: Final = CableIntegration()
