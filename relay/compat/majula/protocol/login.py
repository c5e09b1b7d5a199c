"""Validates the IDs that clients of Majula's APIs choose for themselves. The ID becomes the session's user.

Majula is a third-party network that relay can join as a node (see docs/integrations/majula.md).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from relay.compat.majula.protocol.names import NODE_PREFIX
from relay.errors import BadName
from relay.wire.names import check_name

ID_BYTES_MAX: Final = 128
"""The maximum length of an ID. A procedure name must have space for both the ID and a function name."""

Admit = Callable[[str], tuple[Any, str]]
"""A function that decides whether to admit a client ID, and returns an (identity, token) pair or raises ``Denied``.

If the identity is None, the core authenticates the client with the token.
"""


def check_id(text: str, description: str) -> None:
    """Raise ``BadName`` unless ``text`` is a valid client or node ID."""
    try:
        check_name(text, ID_BYTES_MAX)
    except BadName as error:
        raise BadName(f"{description}: {error}") from None
    if text.startswith(NODE_PREFIX):
        raise BadName(f"{description}: ids that begin with {NODE_PREFIX} are those of linked nodes")
