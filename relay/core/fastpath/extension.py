"""The functions of ``relay/core/fastpath/module.c``, which says what they do; None as in ``relay.wire.speedups``."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from relay.wire.speedups import compiled

VERSION: Final = 4

_module: Final = compiled("relay.core.fastpath._lane", VERSION)
prepare: Callable[[dict[str, type]], None] | None = _module and _module.prepare
run: Callable[..., int] = _module and _module.run
"""Only for who has a ``Lane``."""
arrive: Callable[..., tuple[int, int]] = _module and _module.arrive
"""Likewise."""
spread: Callable[..., tuple[int, int]] | None = _module and _module.spread
release: Callable[..., int] | None = _module and _module.release
