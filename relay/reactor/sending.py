"""The functions of ``relay/reactor/_sending.c``, which says what they do.

It is not used where it was not compiled, is of another version, or ``RELAY_PURE`` is set: then uvloop sends everything.
"""

from __future__ import annotations

import importlib
import os
from collections.abc import Callable
from typing import Any, Final

VERSION: Final = 1


def _compiled() -> Any:
    # As ``relay.wire.speedups.compiled``: the reactor imports nothing else of relay.
    try:
        module = importlib.import_module("relay.reactor._sending")
    except ImportError:
        return None
    return module if module.VERSION == VERSION and not os.environ.get("RELAY_PURE") else None


_module: Final = _compiled()
prepare: Callable[[type, list[bytes]], None] | None = _module and _module.prepare
next_unsent: Callable[..., Any] = next if _module is None else _module.next_unsent
