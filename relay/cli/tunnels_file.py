"""Reads the tunnels file of ``relay expose``, whose values have the same forms as those of a node's configuration."""

from __future__ import annotations

import os

import msgspec
import msgspec.inspect

from relay.client.tunnels.options import TunnelsFile, describe_validation_error
from relay.config.loader.coercion import coerce_to_type
from relay.config.loader.error_messages import path_of_error
from relay.config.loader.load import resolve_secret
from relay.config.loader.parsers import Line, Tree, read_file
from relay.config.loader.schema import dotted
from relay.config.types import Secret
from relay.errors import ConfigError


class Locations:
    """Names the places in a tunnels file for messages."""

    def __init__(self, file: str, find_line: Line) -> None:
        self._file = file
        self._find_line = find_line

    def line_of(self, *path: str | int) -> str:
        """Return ``FILE:LINE``, or only the file if its format does not tell the line."""
        line = self._find_line(path)
        return self._file if line is None else f"{self._file}:{line}"

    def entry_at(self, *path: str | int) -> str:
        """Return the line and the entry's path, as in ``tunnels.yaml:4: expose[1]``."""
        return f"{self.line_of(*path)}: {dotted(path)}"


def read_tunnels_file(file: str) -> tuple[TunnelsFile, Locations]:
    """Return the file's contents, of which only the types have been checked. Raises ``ConfigError``."""
    tree, find_line = read_file(file, settings=TunnelsFile)
    locations = Locations(file, find_line)
    tree = coerce_to_type(tree, msgspec.inspect.type_info(TunnelsFile))
    _resolve_passwords(tree, locations)
    try:
        return msgspec.convert(tree, TunnelsFile), locations
    except msgspec.ValidationError as error:
        path = path_of_error(error)
        problem = str(error)
        if len(path) > 1 and path[0] == "expose":
            problem = f"{dotted(path[:2])}: {describe_validation_error(error, tree['expose'][path[1]])}"
        raise ConfigError(f"{locations.line_of(*path)}: {problem}") from None


def _resolve_passwords(tree: Tree, locations: Locations) -> None:
    """Replace each reference to a variable or a file with the password, in a file that is not validated yet."""
    entries = tree.get("expose") if isinstance(tree, dict) else None
    for index, entry in enumerate(entries if isinstance(entries, list) else ()):
        if not isinstance(entry, dict) or "password" not in entry:
            continue
        path = ("expose", index, "password")
        try:
            secret = msgspec.convert(entry["password"], Secret)
        except msgspec.ValidationError:
            secret = ""
        if not secret:
            raise ConfigError(f"{locations.entry_at(*path)}: expected text in quotes, {{env: NAME}} or {{file: PATH}}")
        try:
            entry["password"] = resolve_secret(secret, path, os.environ)
        except ConfigError as error:
            raise ConfigError(f"{locations.line_of(*path)}: {error}") from None
