"""Keeps production's secrets and API keys in files that git ignores, one value in each."""

from __future__ import annotations

import secrets
from collections.abc import Iterable
from pathlib import Path
from typing import Final
from urllib.parse import quote

from relay.cli._config_generator import new_api_key
from relay.cli.init import create_private_file, make_ignored_directory
from relay.cli.production.site import DIRECTORY
from relay.config.loader.load import resolve_secret
from relay.config.types import SecretRef
from relay.errors import ConfigError

SECRETS_DIRECTORY: Final = f"{DIRECTORY}/secrets"
KEYS_DIRECTORY: Final = f"{DIRECTORY}/api-keys"
"""The nodes need only the keys' hashes, so this directory is not copied to them."""
SECRET_BYTES: Final = 48
"""This gives 64 characters, which is enough for HS512."""

Reference = dict[str, str]


def key_file(name: str) -> str:
    """Return the path of an API key's file."""
    return _path_of(KEYS_DIRECTORY, name)


def _path_of(directory: str, name: str) -> str:
    return f"{directory}/{quote(name, safe='').lstrip('.')}"


class SecretFiles:
    """The secrets of one run. All paths are relative to the project, and nothing is written before ``save``.

    Attributes:
        generated: The files whose values relay has chosen, in this run or an earlier one.
        missing: The files that the user has yet to write.
    """

    def __init__(self, root: Path) -> None:
        self._root = root
        self._used: set[str] = set()
        self._unsaved: dict[str, str] = {}
        self.generated: list[str] = []
        self.missing: list[str] = []

    def generate(self, name: str) -> Reference:
        """Return a reference to a random secret, which is new only if its file does not exist."""
        path = self._claim(SECRETS_DIRECTORY, name)
        self._read_or_add(path, secrets.token_urlsafe(SECRET_BYTES))
        return {"file": path}

    def api_key(self, name: str) -> str:
        """Return an API key, which is new only if its file does not exist."""
        return self._read_or_add(self._claim(KEYS_DIRECTORY, name), new_api_key())

    def request(self, name: str, value: str | None = None) -> Reference:
        """Return a reference to a secret that only the user knows. ``value`` replaces the file's content."""
        path = self._claim(SECRETS_DIRECTORY, name)
        if value is not None:
            self._unsaved[path] = value
        elif not (self._root / path).exists():
            self.missing.append(path)
        return {"file": path}

    def refuse_to_replace(self, earlier: Iterable[str]) -> None:
        """Raise ``ConfigError`` if a secret of an ``earlier`` run is gone, as it is in a fresh clone."""
        lost = [path for path in earlier if path in self._unsaved]
        if lost:
            raise ConfigError(
                f"secrets of an earlier run are missing: {', '.join(lost)}; restore them, "
                "or give --new-secrets, which locks out whatever still uses the old ones"
            )

    def save(self) -> None:
        """Write the new values, without a final newline, so that any program can use a file's content as it is."""
        make_ignored_directory(self._root / SECRETS_DIRECTORY)
        make_ignored_directory(self._root / KEYS_DIRECTORY)
        for path, value in self._unsaved.items():
            (self._root / path).unlink(missing_ok=True)
            create_private_file(self._root / path, value)

    def _claim(self, directory: str, name: str) -> str:
        path = _path_of(directory, name)
        if path.lower() in self._used:  # Some file systems ignore case.
            raise ConfigError(f"two entries would share the secret {path}; give them different names")
        self._used.add(path.lower())
        return path

    def _read_or_add(self, path: str, new_value: str) -> str:
        self.generated.append(path)
        file = self._root / path
        if file.exists():
            return resolve_secret(SecretRef(file=str(file)), ("secret",), {})
        self._unsaved[path] = new_value
        return new_value
