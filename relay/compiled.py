"""Lists the modules that mypyc compiles. They are ordinary Python, and behave the same without a compiler.

The build runs this file, so it imports nothing from relay.
"""

import importlib
import linecache
from importlib.machinery import ExtensionFileLoader, SourceFileLoader
from pathlib import Path
from typing import Final

UNIT: Final = "relay._compiled"
"""mypyc names the library that has all the code after this."""

MODULES: Final = (
    # The codecs.
    "relay.dialects.relay_v1",
    "relay.wire.binary",
    "relay.wire.frame_decoder",
    "relay.wire.kinds",
    "relay.wire.runs",
    "relay.wire.text",
    "relay.wire.websocket",
    # Connections.
    "relay.protocols.connection_turn",
    "relay.protocols.dialect_output",
    "relay.protocols.encoding_guard",
    "relay.protocols.input_runs",
    "relay.protocols.peer",
    "relay.protocols.stream",
    "relay.protocols.websocket",
    # The core.
    "relay.core.authorization",
    "relay.core.channels.channels",
    "relay.core.channels.distribution",
    "relay.core.channels.event_filters",
    "relay.core.channels.histories",
    "relay.core.frame_order",
    "relay.core.hub",
    "relay.core.internode.outbound",
    "relay.core.metrics",
    "relay.core.permissions",
    "relay.core.realm",
    "relay.core.router",
    "relay.core.rpc.load_balancing",
    "relay.core.rpc.pending_calls",
    "relay.core.rpc.procedures",
    "relay.core.run_policy",
    "relay.core.sessions.base_peer",
    "relay.core.sessions.connection",
    "relay.core.sessions.rate_limit",
    "relay.core.sessions.send_buffer",
    "relay.core.sessions.session",
    "relay.core.turns",
    "relay.util.token_bucket",
    # MQTT.
    "relay.dialects.inflight",
    "relay.dialects.mqtt.calls",
    "relay.dialects.mqtt.codec",
    "relay.dialects.mqtt.framing",
    "relay.dialects.mqtt.inbound",
    "relay.dialects.mqtt.outbound",
    "relay.dialects.mqtt.payload",
    "relay.dialects.mqtt.plain_packets",
    "relay.dialects.mqtt.session_state",
    "relay.dialects.mqtt.subscriptions",
    "relay.dialects.payloads",
    "relay.dialects.shared_encoding",
    # TLS.
    "relay.protocols.record_layer",
    # The states of game rooms.
    "relay.core.rooms.snapshots",
    "relay.core.rooms.state_deltas",
    "relay.core.rooms.state_tables",
    "relay.core.rooms.states",
    # Handlers.
    "relay.app.application",
    "relay.app.arguments",
    "relay.app.providers",
    "relay.hosting.call_timing",
    "relay.hosting.entry",
    "relay.hosting.limits",
    # HTTP, and publishing through it.
    "relay.admin.rest.plain_publish",
    "relay.core.channels.backend_publisher",
    "relay.core.sessions.internal_session",
    "relay.http._cached_headers",
    "relay.http.connection",
    "relay.http.exchange",
    "relay.http.head",
    "relay.http.request",
    "relay.util.timer_wheel",
)


def is_compiled() -> bool:
    """Return whether this process runs the compiled modules. An installation has all of them or none."""
    spec = importlib.import_module(MODULES[0]).__spec__
    return spec is not None and isinstance(spec.loader, ExtensionFileLoader)


def describe_build() -> str:
    """Return "compiled" or "not compiled", for the log and ``relay --version``."""
    return "compiled" if is_compiled() else "not compiled"


def register_sources() -> None:
    """Let tracebacks show the source text of compiled code.

    Its frames name their files relative to the installation, and its loader has no source to offer.
    """
    root = Path(__file__).parent.parent
    for name in MODULES:
        file = name.replace(".", "/") + ".py"
        linecache.lazycache(file, {"__name__": name, "__loader__": SourceFileLoader(name, str(root / file))})
