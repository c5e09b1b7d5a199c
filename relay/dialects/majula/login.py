"""How clients of Majula's APIs come in: under an id of their choice, which becomes their user."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from relay.dialects.majula.names import NODE_PREFIX
from relay.errors import BadName
from relay.wire.names import check_name

ID_BYTES_MAX: Final = 128
"""The name of a procedure has room for an id and a function."""

Admit = Callable[[str], tuple[Any, str]]
"""For an id: the identity of its session, or None and a token for the authenticators. Raises ``Denied``."""


def check_id(text: str, what: str) -> None:
    """Raises ``BadName`` unless ``text`` can be the id of a client or node."""
    try:
        check_name(text, ID_BYTES_MAX)
    except BadName as error:
        raise BadName(f"{what}: {error}") from None
    if text.startswith(NODE_PREFIX):
        raise BadName(f"{what}: ids that begin with {NODE_PREFIX} are those of linked nodes")
