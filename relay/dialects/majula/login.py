"""Validates the IDs that clients of Majula's APIs choose for themselves. The ID becomes the session's user."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from relay.dialects.majula.names import NODE_PREFIX
from relay.errors import BadName
from relay.wire.names import check_name

ID_BYTES_MAX: Final = 128
"""Leaves space for both an ID and a function in a procedure name."""

Admit = Callable[[str], tuple[Any, str]]
"""Admits a client ID. Returns the session's identity, or None and a token for the authenticators. Raises ``Denied``."""


def check_id(text: str, what: str) -> None:
    """Raise ``BadName`` unless ``text`` is a valid client or node ID."""
    try:
        check_name(text, ID_BYTES_MAX)
    except BadName as error:
        raise BadName(f"{what}: {error}") from None
    if text.startswith(NODE_PREFIX):
        raise BadName(f"{what}: ids that begin with {NODE_PREFIX} are those of linked nodes")
