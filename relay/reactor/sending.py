"""Loads ``relay/reactor/_sending.c``, the optional C fast path for flushing streams.

If the extension is missing, is of another version, or is disabled by ``RELAY_PURE``, all data is sent through uvloop's
transports.
"""

from __future__ import annotations

import importlib
import os
from collections.abc import Callable
from typing import Any, Final

VERSION: Final = 1


def _load_extension() -> Any:
    # Duplicates ``relay.wire.speedups.import_extension``, because the reactor must not import the rest of relay.
    try:
        module = importlib.import_module("relay.reactor._sending")
    except ImportError:
        return None
    if module.VERSION != VERSION or os.environ.get("RELAY_PURE"):
        return None
    return module


_module: Final = _load_extension()
prepare: Callable[[type, list[bytes]], None] | None = None if _module is None else _module.prepare
next_unsent: Callable[..., Any] = next if _module is None else _module.next_unsent
