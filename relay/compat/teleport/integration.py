"""Declares what the support for Teleport and erpc adds to a node."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from relay.compat.base import BuiltinIntegration
from relay.dialects.spec import ANY, DialectSpec

if TYPE_CHECKING:
    from collections.abc import Iterable

    from relay.config import Config, Listener
    from relay.dialects.base import ListenerSettings
    from relay.node.service import NodeService
    from relay.wire.contracts import BoundedDialect


def _create_teleport(settings: ListenerSettings) -> BoundedDialect:
    from relay.compat.teleport.protocol.dialect import TeleportProtocol

    return TeleportProtocol(settings)


class TeleportIntegration(BuiltinIntegration):
    """Teleport's protocol, for clients and for connections to Teleport servers."""

    importer_name = "teleport"
    dialects = (DialectSpec(name="teleport", protocol="teleport", first=ANY, quiet=True, stream=_create_teleport),)

    def check(self, config: Config) -> Iterable[str]:
        if config.teleport_servers:
            from relay.compat.teleport.servers import check_servers

            yield from check_servers(config.teleport_servers)

    def check_listener(self, listener: Listener, path: str) -> Iterable[str]:
        from relay.node.checks.common import check_section_is_used

        return check_section_is_used(listener, path, "teleport")

    def datagram_protocols(self, listener: Listener) -> Iterable[str]:
        if listener.protocols == ("teleport",) and listener.transport == "quic":
            yield "teleport"

    def services(self, config: Config) -> Iterable[type[NodeService]]:
        if config.teleport_servers:
            from relay.compat.teleport.servers import TeleportServersService

            yield TeleportServersService

    def import_config(self, path: str) -> tuple[dict[str, Any], list[str]]:
        from relay.compat.teleport.importer import convert_settings
        from relay.config.imports.source_file import convert_file

        return convert_file(path, convert_settings)


INTEGRATION: Final = TeleportIntegration()
