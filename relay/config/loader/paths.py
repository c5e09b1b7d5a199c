"""Expands ``~``, ``$NAME`` and ``${NAME}`` in the file paths of a configuration.

A path that exists as written is not expanded. An input file that is not in the working directory is also looked for in
the configuration file's directory.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from typing import Any, Final, TypeVar

import msgspec

from relay.config import Config
from relay.config.auth import Jwt
from relay.config.listener import Http
from relay.config.log_export import OtlpLogs, Syslog
from relay.config.majula import MajulaFiles, MajulaTls
from relay.config.node import Log
from relay.config.proxy import Acme
from relay.config.registry import OutsideService, Registry
from relay.config.tls import Tls
from relay.config.types import SecretRef
from relay.errors import ConfigError

READ: Final[dict[type, tuple[str, ...]]] = {
    Tls: ("certificate", "key", "client_ca", "directory"),
    Jwt: ("public_key_file",),
    SecretRef: ("file",),
    Registry: ("ca",),
    OutsideService: ("ca",),
    Syslog: ("ca",),
    OtlpLogs: ("ca",),
    Acme: ("webroot",),
    Http: ("files",),
    MajulaTls: ("ca", "certificate", "key"),
}
"""The settings whose values are paths of input files. These files must exist."""
MADE: Final[dict[type, tuple[str, ...]]] = {Config: ("data",), Log: ("file",), MajulaFiles: ("folder",)}
"""The settings whose values are paths of files or directories that the node creates."""

_VARIABLE: Final = re.compile(r"\$(?:(\w+)|\{(\w+)\})")

Section = TypeVar("Section", bound=msgspec.Struct)


def found(path: str, environ: Mapping[str, str], folder: str = "") -> str:
    """Expand ``path``. Raises ``ConfigError``.

    If the file exists only relative to the directory ``folder``, return its path in that directory.
    """
    if not path or "\0" in path or os.path.lexists(path):
        return path

    def value(match: re.Match[str]) -> str:
        name = match[1] or match[2]
        if name not in environ:
            raise ConfigError(f"{path}: the variable {name} is not set")
        return environ[name]

    text = _VARIABLE.sub(value, path)
    if text.startswith("~"):
        text = os.path.expanduser(text)
        if text.startswith("~"):
            raise ConfigError(f"{path}: there is no home directory of {text[1:].partition('/')[0] or 'this user'}")
    relative_to_file = os.path.join(folder, text)
    return relative_to_file if folder and not os.path.lexists(text) and os.path.lexists(relative_to_file) else text


def located(value: Section, environ: Mapping[str, str], folder: str = "") -> Section:
    """Return ``value`` with all of its file paths expanded. Raises ``ConfigError``."""
    changes: dict[str, Any] = {}
    for name in value.__struct_fields__:
        old = new = getattr(value, name)
        if isinstance(old, msgspec.Struct):
            new = located(old, environ, folder)
        elif isinstance(old, tuple):
            new = tuple(located(each, environ, folder) if isinstance(each, msgspec.Struct) else each for each in old)
        elif name in READ.get(type(value), ()):
            new = found(old, environ, folder)
        elif name in MADE.get(type(value), ()):
            new = found(old, environ)
        if new != old:
            changes[name] = new
    return msgspec.structs.replace(value, **changes) if changes else value
