"""The interface through which the support for another system plugs into a node."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgspec

from relay.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
    from socket import socket

    from twisted.internet.interfaces import IStreamServerEndpoint

    from relay.admin.dispatcher import Caller
    from relay.bridges.brokers.interfaces import RowParser
    from relay.bridges.registries.base import ServiceCatalog, ServiceDirectory
    from relay.config import Config, Listener
    from relay.config.auth import Auth
    from relay.config.registry import OutsideService, Registry
    from relay.core.auth.sources import ConfiguredAuthenticator
    from relay.dialects.spec import DialectSpec
    from relay.http.request import Request
    from relay.http.site import Route
    from relay.nat.proxy.connectors import Connector
    from relay.node.service import NodeService, NodeServices
    from relay.protocols.listener_context import ListenerContext
    from relay.util.reactor_interface import IReactor
    from relay.wire._http_hooks import HookFormat

    GrpcHandler = Callable[[Request, bytes], Coroutine[object, object, bytes]]


class Integration:
    """Declares what the support for another system adds to relay. Subclasses override only what they need.

    One instance serves all the nodes of a process, so keep state in a service instead.
    """

    dialects: Sequence[DialectSpec] = ()
    """The wire protocols, with one spec for each encoding."""
    settings_type: type[msgspec.Struct] | None = None
    """The ``msgspec.Struct`` that describes the plugin's entry in ``protocol_settings``, or None if it has none."""

    def read_settings(self, config: Config) -> Any:
        """Return the plugin's entry in ``protocol_settings`` as a ``settings_type``, or None if there is no such type.

        Raises:
            ConfigError: If the entry is invalid. relay has ruled that out before it calls the other methods.
        """
        if self.settings_type is None:
            return None
        protocol = self.dialects[0].protocol
        entry = config.protocol_settings.get(protocol, {})
        known = self.settings_type.__struct_encode_fields__
        for name in entry:
            if name not in known:
                raise ConfigError(f"protocol_settings.{protocol}: there is no setting {name!r}; use {', '.join(known)}")
        try:
            return msgspec.convert(entry, self.settings_type)
        except msgspec.ValidationError as error:
            raise ConfigError(f"protocol_settings.{protocol}: {error}") from None

    def check(self, config: Config) -> Iterable[str]:
        """Yield a message for each problem in ``config``. Any message prevents a start or a reload."""
        return ()

    def services(self, config: Config) -> Iterable[type[NodeService]]:
        """Yield the classes of the services to run. They start before the listeners, and stop after them."""
        return ()

    def http_routes(self, node: NodeServices, listener: Listener) -> Iterable[Route]:
        """Yield the routes for a listener that enables ``http`` and one of this integration's protocols."""
        return ()

    def import_config(self, path: str) -> tuple[dict[str, Any], list[str]]:
        """Convert the other system's configuration file, for ``relay config import``.

        Returns:
            relay's settings as plain data, and a note for each setting that could not be converted.

        Raises:
            ConfigError: If the file cannot be converted.
        """
        raise ConfigError(f"{path}: this protocol has no importer; write relay's configuration by hand")


class BuiltinIntegration(Integration):
    """An integration that ships with relay. Its extra hooks use internal types, so they are not offered to plugins.

    Every process imports the built-in integrations. Each hook therefore imports what it needs when it is called.
    """

    importer_name = ""
    """The argument of ``relay config import`` that selects ``import_config``, or "" if there is no importer."""
    self_authenticating_protocols: tuple[str, ...] = ()
    """The protocols that check credentials of their own, and so never admit an anonymous client."""
    extended_protocols: tuple[str, ...] = ()
    """The built-in protocols whose listeners this integration adds to, as if they were its own."""
    channel_separator = ""
    """The character that this system's clients write between the segments of a channel, if it is not a dot."""

    def import_with_components(self, path: str) -> tuple[dict[str, Any], list[str]]:
        """Like ``import_config``, but have the node run the application code that the file names."""
        raise ConfigError(f"--run-components: the configuration of {self.importer_name} has no components")

    def import_with_raft(self, path: str) -> tuple[dict[str, Any], list[str]]:
        """Like ``import_config``, but convert the other system's cluster to one that replicates its data."""
        raise ConfigError(f"--raft: the configuration of {self.importer_name} has no cluster size to convert")

    def check_listener(self, listener: Listener, path: str) -> Iterable[str]:
        """Yield a message for each problem in any listener. ``path`` is its key, such as ``listeners[0]``."""
        return ()

    def guard_warnings(self, listener: Listener, path: str) -> Iterable[str]:
        """Yield a message for each setting of any listener that is meant to restrict access, but cannot."""
        return ()

    def warnings(self, config: Config) -> Iterable[str]:
        """Yield a message for each setting that is valid, but may have a surprising effect."""
        return ()

    def trace_attributes(self, config: Config) -> dict[str, str]:
        """Return further attributes that describe the node in its traces."""
        return {}

    def datagram_protocols(self, listener: Listener) -> Iterable[str]:
        """Yield the protocols that the listener's datagram transport can carry in addition to its usual ones."""
        return ()

    def udp_endpoint(
        self, reactor: IReactor, listener: Listener, inherited: socket | None
    ) -> IStreamServerEndpoint | None:
        """Return a replacement for relay's own UDP transport, or None. The caller still owns ``inherited``."""
        return None

    def prepare_listener(self, node: NodeServices, context: ListenerContext) -> None:
        """Adjust a new listener that enables one of this integration's protocols, before it starts."""

    def grpc_methods(self, node: NodeServices) -> Mapping[str, GrpcHandler]:
        """Return the handlers of additional unary gRPC methods, by path. This is called in a thread."""
        return {}

    def authenticators(self, config: Auth, unix_time: Callable[[], float]) -> Iterable[ConfiguredAuthenticator]:
        """Yield the authenticators to try before those in ``auth.order``. May raise ``ConfigError``."""
        return ()

    def hook_formats(self) -> Mapping[str, HookFormat]:
        """Return the other system's formats for ``auth.http`` and ``http_hooks``, by name."""
        return {}

    def service_directory(
        self, service: OutsideService, registry: Registry, catalog: ServiceCatalog
    ) -> ServiceDirectory | None:
        """Return the directory for an external service that registers in the other system's format, or None."""
        return None

    def outbox_parser(self, node: NodeServices, row_format: str, caller: Caller) -> RowParser | None:
        """Return the parser for a PostgreSQL outbox if ``row_format`` is the other system's, and otherwise None."""
        return None

    def check_proxy_backends(self, config: Config, addresses: Sequence[str]) -> Iterable[str]:
        """Yield a message if a node that started with ``config`` cannot reach these reverse proxy backends."""
        return ()

    def proxy_connector(self, node: NodeServices, address: str) -> Connector | None:
        """Return the connector for a reverse proxy backend that is reached through the other system, or None."""
        return None
