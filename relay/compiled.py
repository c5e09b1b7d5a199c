"""Lists the modules that mypyc compiles. They are ordinary Python, and behave the same without a compiler.

``setup.py`` runs this file, so it imports nothing from relay.
"""

from typing import Final

MODULES: Final = (
    # The codecs.
    "relay.wire.kinds",
    # Connections.
    "relay.protocols.connection_turn",
    # The core.
    "relay.core.metrics",
    "relay.util.token_bucket",
)
