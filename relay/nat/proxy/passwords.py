"""Checks the password of a protected backend with HTTP Basic authentication (RFC 7617), and limits guessing.

A visitor who has used up their guesses is refused even with the right password, because the answer would otherwise
still tell right from wrong. It therefore matters who shares an allowance:

- Guesses are counted for each tunnel and network, and never for a tunnel as a whole.
- Any user name is accepted. A name that has come with the right password gets an allowance of its own in that network,
  so a stranger behind the same NAT cannot lock that visitor out without knowing the name.

The client sends a SHA-256 hash of the password, which the nodes hold only in memory. Neither appears in logs, traces or
``relay tunnel list``.
"""

from __future__ import annotations

import base64
import binascii
import hmac
import math
from collections.abc import Callable
from http import HTTPStatus
from typing import Final, NamedTuple

from relay.http.message import Headers, HttpError
from relay.util.addresses import client_network
from relay.util.bounded_table import BoundedTable
from relay.wire.tunnels.messages import hash_password

GUESSES_MAX: Final = 10
"""The number of different wrong passwords that a guesser may try within ``WINDOW_S``."""
WINDOW_S: Final = 60.0
GUESSERS_MAX: Final = 16_384
KNOWN_VISITORS_MAX: Final = 256
_NO_STORE: Final = (b"Cache-Control", b"no-store")


class Guesser(NamedTuple):
    """The visitors who share an allowance. ``known_visitor`` is None for those who have never been admitted."""

    tunnel: str
    network: str
    known_visitor: int | None


class _Window(NamedTuple):
    ends_at: float
    fingerprints: set[int]


class WrongGuesses:
    """Counts the recent wrong passwords for all protected backends."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._windows: BoundedTable[Guesser, _Window] = BoundedTable(GUESSERS_MAX)  # The first one ends first.

    def __len__(self) -> int:
        return len(self._windows)

    def wait_s(self, guesser: Guesser) -> int:
        """Return the number of seconds until ``guesser`` may try again, or 0 if it may now."""
        window = self._windows.get(guesser)
        if window is None or len(window.fingerprints) < GUESSES_MAX:
            return 0
        return max(0, math.ceil(window.ends_at - self._now()))

    def add(self, guesser: Guesser, password: bytes) -> None:
        """Count a wrong password. Repeating one, as a browser does with an outdated password, is not a new guess."""
        self.remove_expired()
        # A full table evicts. Refusing newcomers instead would let somebody with many addresses lock everybody out.
        window = self._windows.setdefault(guesser, _Window(self._now() + WINDOW_S, set()))
        window.fingerprints.add(hash(password))

    def remove_expired(self) -> None:
        """Forget the guesses whose window has ended."""
        now = self._now()
        while self._windows and next(iter(self._windows.values())).ends_at <= now:
            self._windows.popitem(last=False)


class PasswordGuard:
    """Decides which requests may reach the backends of the tunnel ``name``."""

    def __init__(self, name: str, hashed_password: str, wrong_guesses: WrongGuesses) -> None:
        self._name = name
        self._hashed_password = hashed_password
        self._wrong_guesses = wrong_guesses
        self._known_visitors: BoundedTable[int, None] = BoundedTable(KNOWN_VISITORS_MAX)
        challenge = (b"WWW-Authenticate", b'Basic realm="%b", charset="UTF-8"' % name.encode())
        self._unauthorized = HttpError(HTTPStatus.UNAUTHORIZED, "this tunnel needs a password", [challenge, _NO_STORE])

    def refusal_for(self, headers: Headers, address: str) -> HttpError | None:
        """Return the error with which to answer a request from ``address``, or None if it may be forwarded."""
        credentials = _basic_credentials(headers)
        if credentials is None:
            return self._unauthorized

        user, _, password = credentials.partition(b":")
        network = client_network(address)
        visitor = hash((network, user))  # The name itself may be long.
        guesser = Guesser(self._name, network, visitor if visitor in self._known_visitors else None)
        wait_s = self._wrong_guesses.wait_s(guesser)
        if wait_s:
            text = f"too many wrong passwords from this address; try again in {wait_s} s"
            return HttpError(HTTPStatus.TOO_MANY_REQUESTS, text, [(b"Retry-After", b"%d" % wait_s), _NO_STORE])

        if not hmac.compare_digest(hash_password(password), self._hashed_password):
            self._wrong_guesses.add(guesser, password)
            return self._unauthorized
        self._known_visitors.put_newest(visitor, None)
        return None


def _basic_credentials(headers: Headers) -> bytes | None:
    """Return ``USER:PASSWORD`` from the first Basic ``Authorization`` header, or None if it is absent or malformed."""
    for name, value in headers:
        if name == b"authorization" and value.lower().startswith(b"basic "):
            try:
                return base64.b64decode(value.partition(b" ")[2].strip(), validate=True)
            except binascii.Error:
                return None
    return None
