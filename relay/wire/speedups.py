"""Loads the optional C implementations of binary and WebSocket framing. Everything also works without them.

``relay/wire/_plain.c`` documents the functions. This module exports None in place of each function if the extension is
unavailable. That happens if there was no C compiler at installation, if the extension was built for another version of
relay, or if the ``RELAY_PURE`` environment variable is set.
"""

from __future__ import annotations

import importlib
import os
from collections.abc import Callable
from typing import Any, Final

from relay.wire.message import Fields, Message

VERSION: Final = 5
"""The required extension version. A stale build from older source is ignored."""

# Framing modes for ``frame``: a length prefix, no prefix, or the header of an unmasked binary WebSocket message.
ON_STREAM: Final = 0
ALONE: Final = 1
IN_WEBSOCKET: Final = 2

Take = Callable[[bytes, int, int, Callable[..., Message], list[Message], bytes], int]
Frame = Callable[[int, int, int, int, str, bytes, bytes | None, Fields | None, int], bytes | None]


def import_extension(name: str, version: int) -> Any:
    """Import the extension module ``name``. Return None if it is missing, disabled or of another version."""
    if os.environ.get("RELAY_PURE"):
        return None
    try:
        module = importlib.import_module(name)
    except ImportError:
        return None  # the pure Python implementation is used instead
    return module if version == module.VERSION else None


_module: Final = import_extension("relay.wire._plain", VERSION)
take: Take | None = _module and _module.take
frame: Frame | None = _module and _module.frame
mask: Callable[[bytes, bytes], bytes | None] | None = _module and _module.mask
messages: Callable[[bytes, int, int, list[tuple[int, bytes]]], int] | None = _module and _module.messages
