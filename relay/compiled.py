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
    "relay.wire.kinds",
    # Connections.
    "relay.protocols.connection_turn",
    # The core.
    "relay.core.metrics",
    "relay.util.token_bucket",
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
