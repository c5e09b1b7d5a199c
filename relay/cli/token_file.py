"""Reads a client's token from a file that another program keeps up to date."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from relay.config.loader.parsers import read_text
from relay.errors import ConfigError, Unauthenticated

TOKEN_BYTES_MAX: Final = 65_536


class TokenFile:
    """A token callback that reads the file at ``path``. Call ``read`` before connecting."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._token = ""

    def read(self) -> None:
        """Read the file. Raises ``Unauthenticated`` if it is missing or empty."""
        try:
            token = read_text(self._path, TOKEN_BYTES_MAX, self._path).strip()
        except ConfigError as error:
            raise Unauthenticated(f"cannot read the token: {error}") from None
        if not token:
            raise Unauthenticated(f"{self._path} is empty; write a token into it")
        self._token = token

    def __call__(self) -> str:
        # The file is empty for a moment while it is rewritten. That must not end a session whose token is still valid.
        with suppress(Unauthenticated):
            self.read()
        return self._token
