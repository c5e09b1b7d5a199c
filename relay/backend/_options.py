"""Refuses misspelt keyword arguments, which would otherwise be signed into a token or committed to an outbox."""

from __future__ import annotations

from collections.abc import Iterable, Set
from typing import Final

from relay.errors import BadBody
from relay.wire.spelling import closest_name

_MESSAGE: Final = frozenset({"codec", "metadata", "ttl_ms", "idempotency_key"})
_STORED: Final = frozenset({"deliver_at", "priority", "ordering_key"})

PUBLISH: Final = _MESSAGE | {"tags", "conflation_key", "retained", "skip_history", "count"}
PUSH: Final = _MESSAGE | _STORED | {"user", "device", "session", "everybody", "queue", "level", "count"}
CALL: Final = frozenset({"codec", "metadata", "user", "session", "deadline_ms"})
ENQUEUE: Final = _MESSAGE | _STORED | {"name", "delay_s", "cancel_key", "track", "handle_secret"}


def check_options(method: str, options: Iterable[str], known: Set[str]) -> None:
    """Raise ``BadBody``, as the node would, if one of a message's ``options`` is not ``known``."""
    problem = describe_unknown_option(method, options, known)
    if problem:
        raise BadBody(problem)


def describe_unknown_option(method: str, options: Iterable[str], known: Set[str]) -> str:
    """Return a message about the first option that is not ``known``, or "" if there is none."""
    for name in options:
        if name in known:
            continue
        closest = closest_name(name.lower(), known)
        advice = f"did you mean {closest}?" if closest else f"its options are {', '.join(sorted(known))}."
        return f"{method} has no option {name}; {advice}"
    return ""
