"""Declares what the support for due adds to a node."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from relay.compat.base import BuiltinIntegration
from relay.dialects.spec import ANY, DialectSpec

if TYPE_CHECKING:
    from collections.abc import Iterable

    from relay.bridges.registries.base import ServiceCatalog, ServiceDirectory
    from relay.config import Config, Listener
    from relay.config.registry import OutsideService, Registry
    from relay.dialects.base import ListenerSettings
    from relay.node.service import NodeService
    from relay.wire.contracts import BoundedDialect


def _create_due(settings: ListenerSettings) -> BoundedDialect:
    from relay.compat.due.protocol.dialect import DueProtocol

    return DueProtocol(settings)


def _create_websocket_due(settings: ListenerSettings) -> BoundedDialect:
    if settings.listener.due.websocket_size_field:
        return _create_due(settings)
    from relay.compat.due.protocol.unsized import UnsizedDueProtocol

    return UnsizedDueProtocol(settings)


class DueIntegration(BuiltinIntegration):
    """due's client protocol, and membership in a due cluster."""

    importer_name = "due"
    dialects = (
        DialectSpec(
            name="due",
            protocol="due",
            first=ANY,
            quiet=True,
            stream=_create_due,
            path="/",
            bare=True,
            messages=_create_websocket_due,
        ),
    )

    def check(self, config: Config) -> Iterable[str]:
        from relay.compat.due.check import check_due

        return check_due(config)

    def check_listener(self, listener: Listener, path: str) -> Iterable[str]:
        from relay.compat.due.check import check_listener

        return check_listener(listener, path)

    def services(self, config: Config) -> Iterable[type[NodeService]]:
        if config.due_cluster is not None:
            from relay.compat.due.service import DueService

            yield DueService

    def service_directory(
        self, service: OutsideService, registry: Registry, catalog: ServiceCatalog
    ) -> ServiceDirectory | None:
        if not service.due_mesh:
            return None
        from relay.bridges.registries.base import RecordCatalog
        from relay.compat.due.registry import DueRegistry

        assert isinstance(catalog, RecordCatalog)
        return DueRegistry(catalog, registry.kind)

    def import_config(self, path: str) -> tuple[dict[str, Any], list[str]]:
        from relay.compat.due.importer import convert_settings
        from relay.config.imports.source_file import convert_file

        return convert_file(path, convert_settings)


INTEGRATION: Final = DueIntegration()
