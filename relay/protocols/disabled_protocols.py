"""Tells the operator which setting to change when a client asks for a protocol that its listener does not enable.

The client often cannot show the reason: a browser hides the status of a failed WebSocket upgrade, and a stream is just
closed. These functions only report. Call them for a client that is being rejected anyway.
"""

from __future__ import annotations

from collections.abc import Collection

from relay.config import Listener
from relay.dialects import registry
from relay.dialects.registry import DialectSpec
from relay.http.connection import HEAD_END
from relay.protocols.listener_context import ListenerContext, PendingConnection
from relay.wire import upgrade


def disabled_websocket_specs(listener: Listener) -> dict[str, str]:
    """Return the WebSocket specs that a setting other than ``protocols`` turns off, each with the change to make."""
    remedies = {}
    if not listener.websocket.native:
        remedies["relay.binary"] = remedies["relay.json"] = "turn on websocket.native"
    if "websocket" not in listener.centrifuge.transports:
        remedies["centrifuge.json"] = remedies["centrifuge.protobuf"] = "add websocket to centrifuge.transports"
    if "uni_websocket" not in listener.centrifuge.transports:
        remedies["centrifuge.uni_websocket"] = "add uni_websocket to centrifuge.transports"
    return remedies


def report_stream(pending: PendingConnection, data: bytes) -> None:
    """Report a connection if its first bytes, ``data``, belong to a protocol that is not enabled."""
    context = pending.listener_context
    if context.listener.transport == "stun":
        return

    protocol = _identify_stream(data)
    if protocol is not None:
        _report_missing(context, pending.host, [protocol])
        return

    head, head_end, _ = data[: context.listener.http.request_bytes_max].partition(HEAD_END)
    request = upgrade.read(head + head_end)
    if request is not None:
        client = context.address_resolver.client(pending.host, request.headers)
        report_upgrade(context, client.address, request.path, request.protocols)


def report_upgrade(context: ListenerContext, host: str, path: str, subprotocols: Collection[str]) -> None:
    """Report a WebSocket upgrade from ``host`` if WebSocket, or the protocol that it asks for, is not enabled."""
    enabled_specs = registry.on_websocket(context.listener.protocols)
    requested_specs = _identify_upgrade(path, subprotocols)
    usable_names = [spec.name for spec in requested_specs if spec in enabled_specs]

    required = ["websocket"]
    if requested_specs and not usable_names:
        required.append(requested_specs[0].protocol)
    _report_missing(context, host, required)

    remedies = disabled_websocket_specs(context.listener)
    if usable_names and all(name in remedies for name in usable_names):
        context.report_disabled_protocol(host, f"{remedies[usable_names[0]]} of listener {context.name}")


def report_stripped_upgrade(context: ListenerContext, host: str) -> None:
    """Report a request from ``host`` that has the key of a WebSocket handshake, but no ``Upgrade`` header."""
    text = "its WebSocket handshake has no Upgrade header; make the proxy forward Upgrade and Connection"
    context.log_rejection("upgrade", host, text)


def _identify_stream(data: bytes) -> str | None:
    """Return the protocol whose streams start like ``data``, ignoring those that accept any bytes."""
    if data.startswith(registry.GRPC_FIRST):
        return registry.GRPC
    for spec in registry.SPECS_BY_NAME.values():
        if spec.first != registry.ANY and data.startswith(spec.first):
            return spec.protocol
    return None


def _identify_upgrade(path: str, subprotocols: Collection[str]) -> list[DialectSpec]:
    """Return the specs that an upgrade asks for by subprotocol, or else by path. The root path identifies none."""
    specs = registry.SPECS_BY_NAME.values()
    offered = set(subprotocols)
    by_subprotocol = [spec for spec in specs if offered.intersection(spec.subprotocols)]
    if by_subprotocol or path in ("", "/"):
        return by_subprotocol
    return [spec for spec in specs if spec.path == path]


def _report_missing(context: ListenerContext, host: str, required: list[str]) -> None:
    """Report those of the ``required`` protocols that the listener does not enable, if there are any."""
    enabled = context.listener.protocols
    missing = [protocol for protocol in required if protocol not in enabled]
    if not missing:
        return

    is_dedicated = registry.ADMIN in enabled or registry.PROXY in enabled
    if is_dedicated or registry.conflicts([*enabled, *missing]):
        remedy = f"add {' and '.join(required)} to the protocols of a listener other than {context.name}"
    else:
        remedy = f"add {' and '.join(missing)} to the protocols of listener {context.name}"
    context.report_disabled_protocol(host, remedy)
