"""Loads the functions of the C fast path. They are None if the extension is missing or disabled.

``relay/core/fastpath/module.c`` documents them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from relay.wire.speedups import import_extension

VERSION: Final = 15

_module: Final = import_extension("relay.core.fastpath._lane", VERSION)
prepare: Callable[[dict[str, type]], None] | None = _module and _module.prepare
run: Callable[..., int] = _module and _module.run
"""The C loop that routes a client's frames.

It requires a ``FastPath``, which exists only if the extension is loaded.
"""
arrive: Callable[..., tuple[int, int]] = _module and _module.arrive
"""The C loop that handles records from another node. It requires a ``FastPath``."""
prepare_mqtt: Callable[..., None] | None = _module and _module.prepare_mqtt
run_mqtt: Callable[..., int] = _module and _module.run_mqtt
"""The C loop that routes an MQTT client's packets. It requires a ``FastPath``."""
spread: Callable[..., tuple[int, int]] | None = _module and _module.spread
release: Callable[..., int] | None = _module and _module.release
