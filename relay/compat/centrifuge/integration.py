"""Declares what the support for Centrifuge adds to a node."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final

from relay.compat.base import BuiltinIntegration
from relay.dialects.spec import DialectSpec

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from relay.admin.dispatcher import Caller
    from relay.bridges.brokers.interfaces import RowParser
    from relay.config import Config, Listener
    from relay.config._centrifuge_namespace import CentrifugeNamespace
    from relay.dialects.base import ListenerSettings
    from relay.http.site import Route
    from relay.node.service import NodeServices
    from relay.wire._http_hooks import HookFormat
    from relay.wire.contracts import BoundedDialect


def _create_json(settings: ListenerSettings) -> BoundedDialect:
    from relay.compat.centrifuge.protocol.dialect import CentrifugeJson

    return CentrifugeJson(settings)


def _create_protobuf(settings: ListenerSettings) -> BoundedDialect:
    from relay.compat.centrifuge.protocol.dialect import CentrifugeProtobuf

    return CentrifugeProtobuf(settings)


def _create_one_way(settings: ListenerSettings) -> BoundedDialect:
    from relay.compat.centrifuge.protocol.http_streaming import Unidirectional

    return Unidirectional(settings)


class CentrifugeIntegration(BuiltinIntegration):
    """Centrifuge's client protocol and HTTP transports, and Centrifugo's server API."""

    importer_name = "centrifugo"
    channel_separator = ":"
    dialects = (
        DialectSpec(
            name="centrifuge.json",
            protocol="centrifuge",
            path="/connection/websocket",
            subprotocols=("centrifuge-json",),
            messages=_create_json,
            text=True,
        ),
        DialectSpec(
            name="centrifuge.protobuf",
            protocol="centrifuge",
            path="/connection/websocket",
            subprotocols=("centrifuge-protobuf",),
            messages=_create_protobuf,
            queries=("format=protobuf", "cf_protocol=protobuf"),
        ),
        DialectSpec(
            name="centrifuge.uni_websocket",
            protocol="centrifuge",
            path="/connection/uni_websocket",
            messages=_create_one_way,
            text=True,
        ),
    )

    def warnings(self, config: Config) -> Iterable[str]:
        from relay.compat.centrifuge.check import private_channel_warnings

        return private_channel_warnings(config)

    def check_listener(self, listener: Listener, path: str) -> Iterable[str]:
        from relay.compat.centrifuge.check import check_namespaces

        return check_namespaces(listener, path)

    def guard_warnings(self, listener: Listener, path: str) -> Iterable[str]:
        from relay.compat.centrifuge.check import restriction_warnings

        return restriction_warnings(listener, path)

    def hook_formats(self) -> Mapping[str, HookFormat]:
        from relay.compat.centrifuge.protocol.proxy import ProxyFormat

        return {"centrifugo": ProxyFormat(uses_base64=False), "centrifugo-base64": ProxyFormat(uses_base64=True)}

    def http_routes(self, node: NodeServices, listener: Listener) -> Iterable[Route]:
        from relay.compat.centrifuge import http_transports
        from relay.compat.centrifuge.api import CentrifugoApi
        from relay.node.admin import AdminService
        from relay.node.core import CoreService

        core = node[CoreService]
        label = listener.label

        def current_namespaces() -> tuple[CentrifugeNamespace, ...]:
            # A reload can change the listener's settings, or remove it while a request is in flight.
            context = core.listener_contexts.get(label)
            return () if context is None else context.listener.centrifuge.namespaces

        def is_cut_off() -> bool:
            reachability = core.hub.reachability
            return reachability is not None and reachability.is_cut_off()

        yield from http_transports.routes(core.hub)
        if listener.http.api:
            keys = node[AdminService].api.keys
            yield from CentrifugoApi(
                core.dispatcher,
                core.router.presence.user_counter,
                keys,
                node.config.api.request_bytes_max,
                core.hub.token_time,
                current_namespaces,
                is_cut_off,
            ).routes()

    def outbox_parser(self, node: NodeServices, row_format: str, caller: Caller) -> RowParser | None:
        if row_format != "centrifugo":
            return None
        from relay.compat.centrifuge.api import CentrifugoMethods
        from relay.node.core import CoreService

        core = node[CoreService]
        methods = CentrifugoMethods(core.dispatcher, core.router.presence.user_counter, core.hub.token_time)
        return partial(methods.parse_outbox_row, caller)

    def import_config(self, path: str) -> tuple[dict[str, Any], list[str]]:
        from relay.compat.centrifuge.importer import convert

        return convert(path)


INTEGRATION: Final = CentrifugeIntegration()
