"""The end of the reactor's turn, when what a turn has gathered leaves together."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any


def at_turn_end(reactor: Any) -> Callable[[Callable[[], object]], object]:
    """What runs a function once, after what is running now: relay's reactor has a hook, others a call without delay."""
    hook: Callable[[Callable[[], object]], object] | None = getattr(reactor, "callAtTurnEnd", None)
    return hook or (lambda function: reactor.callLater(0, function))
