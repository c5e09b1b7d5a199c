"""Declares what the support for Majula adds to a node."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from relay.compat.base import BuiltinIntegration
from relay.dialects.spec import ANY, DialectSpec

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from relay.config import Config, Listener
    from relay.dialects.base import ListenerSettings
    from relay.http.site import Route
    from relay.nat.proxy.connectors import Connector
    from relay.node.service import NodeService, NodeServices
    from relay.protocols.listener_context import ListenerContext
    from relay.wire.contracts import BoundedDialect


def _create_majula(settings: ListenerSettings) -> BoundedDialect:
    from relay.compat.majula.protocol.link import MajulaLinkProtocol

    return MajulaLinkProtocol(settings)


class MajulaIntegration(BuiltinIntegration):
    """Membership in a Majula network, Majula's HTTP API, and its signaling server."""

    importer_name = "majula"
    self_authenticating_protocols = ("majula",)
    dialects = (
        DialectSpec(name="majula", protocol="majula", first=ANY, quiet=True, stream=_create_majula),
        DialectSpec(name="majula-signaling", protocol="majula-signaling"),
    )

    def check(self, config: Config) -> Iterable[str]:
        from relay.compat.majula.check import check_majula

        return check_majula(config)

    def check_listener(self, listener: Listener, path: str) -> Iterable[str]:
        from relay.compat.majula.check import check_signaling_server

        return check_signaling_server(listener, path)

    def datagram_protocols(self, listener: Listener) -> Iterable[str]:
        if listener.transport == "stun":
            yield "majula-signaling"

    def services(self, config: Config) -> Iterable[type[NodeService]]:
        if config.majula.token:
            from relay.compat.majula.service import MajulaService

            yield MajulaService

    def http_routes(self, node: NodeServices, listener: Listener) -> Iterable[Route]:
        from relay.compat.majula.http.routes import MajulaWeb

        return MajulaWeb.for_node(node).routes(listener, node.config.api.request_bytes_max)

    def prepare_listener(self, node: NodeServices, context: ListenerContext) -> None:
        if "http" in context.listener.protocols:
            from relay.compat.majula.http.routes import MajulaWeb

            MajulaWeb.for_node(node).serve_maps(context)

    def check_proxy_backends(self, config: Config, addresses: Sequence[str]) -> Iterable[str]:
        from relay.nat.proxy.connectors import MAJULA_NODE

        if not config.majula.token and any(address.startswith(MAJULA_NODE) for address in addresses):
            yield "links need majula.token, and a restart after it is set"

    def proxy_connector(self, node: NodeServices, address: str) -> Connector | None:
        from relay.nat.proxy.connectors import MAJULA_NODE

        if not address.startswith(MAJULA_NODE):
            return None
        from relay.compat.majula.service import MajulaService

        majula_node, _, server = address.removeprefix(MAJULA_NODE).rpartition("/")
        return node[MajulaService].connector(majula_node, server)

    def import_config(self, path: str) -> tuple[dict[str, Any], list[str]]:
        from relay.compat.majula.importer import convert_settings
        from relay.config.imports.source_file import convert_file

        return convert_file(path, convert_settings)


INTEGRATION: Final = MajulaIntegration()
