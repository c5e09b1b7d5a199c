"""Interprets the ``client`` claim of a subscription token, in the same way for every protocol."""

from __future__ import annotations

import re


def names_another_session(claim: str, session_id: str) -> bool:
    """Return whether a token's ``client`` claim has the form of a session ID, and is not ``session_id``.

    An application may use a claim of that name for something else, such as ``"client": "web"``.
    """
    prefix, _, number = claim.rpartition("-")
    own_prefix, _, _ = session_id.rpartition("-")
    is_session_id = len(prefix) == len(own_prefix) and re.fullmatch("[0-9a-f]+", number) is not None
    return is_session_id and claim != session_id
