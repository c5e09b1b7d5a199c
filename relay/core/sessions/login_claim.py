"""Describes who a client claimed to be, so that an operator can find a device whose login fails."""

from __future__ import annotations

import base64
import re
from typing import TYPE_CHECKING, Final

import attrs
import msgspec

from relay.util.redaction import MASK, is_jwt, redact
from relay.wire.handshake import Hello

if TYPE_CHECKING:
    from relay.interfaces import IPeer

CHARACTERS_MAX: Final = 100
_LONG_WORD: Final = re.compile(r"[\w+/=-]{20,}", re.ASCII)
_HEX_KEY: Final = re.compile(r"[0-9a-fA-F]{32}|[0-9a-fA-F-]{36}")
_MIXED_CASE_MIN: Final = 4
"""A long word counts as random if it has this many letters of each case."""
_VISIBLE_PREFIX: Final = 4


class _Subject(msgspec.Struct):
    sub: str | int = ""


@attrs.frozen
class LoginClaim:
    """The names that a client gave, truncated and with credentials masked. Nothing has verified them.

    They may contain control characters, so log them with ``!r``.
    """

    user: str = ""
    client_id: str = ""

    def log_suffix(self) -> str:
        """Return the names for the end of a log line, or "" if the client gave none."""
        return f" (claimed user {self.user!r}, client ID {self.client_id!r})" if self.user or self.client_id else ""


NO_CLAIM: Final = LoginClaim()


def read_claim(peer: IPeer, hello: Hello | None) -> LoginClaim:
    """Return the names that ``peer`` gave. ``hello`` is None if its protocol adapter did not get that far."""
    hello = hello or Hello()
    user = hello.user
    client_id = hello.device
    if peer.machine is not None and peer.machine._claimed_names is not None:
        given_user, client_id = peer.machine._claimed_names
        user = user or given_user

    # Clients of some other servers send their token in place of a name.
    shown_user = _LONG_WORD.sub(_mask_if_random, _mask_credentials(user, hello))
    shown_id = shown_user if client_id == user else _mask_credentials(client_id, hello)
    shown_user = shown_user or _read_subject(hello.token)
    return LoginClaim(shown_user[:CHARACTERS_MAX], shown_id[:CHARACTERS_MAX])


def _mask_credentials(name: str, hello: Hello) -> str:
    return MASK if name and name in (hello.token, hello.password) else redact(name)


def _mask_if_random(match: re.Match[str]) -> str:
    word = match[0]
    letters_of_rarer_case = min(sum(map(str.isupper, word)), sum(map(str.islower, word)))
    if letters_of_rarer_case >= _MIXED_CASE_MIN or _HEX_KEY.search(word):
        return word[:_VISIBLE_PREFIX] + MASK
    return word


def _read_subject(token: str) -> str:
    """Return the unverified ``sub`` claim of a JSON Web Token, or "" if ``token`` has none that can be read."""
    if not is_jwt(token):
        return ""
    try:
        payload = base64.urlsafe_b64decode(token.split(".")[1] + "==")
        return redact(str(msgspec.json.decode(payload, type=_Subject).sub))
    except ValueError, msgspec.DecodeError, RecursionError:
        return ""
