"""Plain frames of the binary form and of WebSocket by compiled code, where there is some; everything works without it.

The functions are those of ``relay/wire/_plain.c``, which says what they do, or None: it was not compiled (no C compiler
when relay was installed), it belongs to another version of relay, or ``RELAY_PURE`` is set in the environment.
"""

from __future__ import annotations

import importlib
import os
from collections.abc import Callable
from typing import Any, Final

from relay.wire.message import Fields, Message

VERSION: Final = 3
"""What is compiled must be of this one: a build that was left over from an older source is not used."""

# What ``frame`` writes before a frame: its length, nothing, or the head of a WebSocket server's binary message.
ON_STREAM: Final = 0
ALONE: Final = 1
IN_WEBSOCKET: Final = 2

Take = Callable[[bytes, int, int, Callable[..., Message], list[Message]], int]
Frame = Callable[[int, int, int, int, str, bytes, bytes | None, Fields | None, int], bytes | None]


def compiled(name: str, version: int) -> Any:
    """The compiled module ``name``, if it is there, of that version, and wanted; else None."""
    if os.environ.get("RELAY_PURE"):
        return None
    try:
        module = importlib.import_module(name)
    except ImportError:
        return None  # not an error: the pure twin is there
    return module if version == module.VERSION else None


_module: Final = compiled("relay.wire._plain", VERSION)
take: Take | None = _module and _module.take
frame: Frame | None = _module and _module.frame
mask: Callable[[bytes, bytes], bytes | None] | None = _module and _module.mask
messages: Callable[[bytes, int, int, list[tuple[int, bytes]]], int] | None = _module and _module.messages
