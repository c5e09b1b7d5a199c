"""Expands ``~``, ``$NAME`` and ``${NAME}`` in the file paths of a configuration.

A path that exists as written is not expanded. An input file that is not in the working directory is also looked for in
the configuration file's directory.

A node's working directory can differ from the one that its relative paths refer to: after a restart has followed a
link to a new release, and with ``handlers.working_directory``. It then sets ``Anchors``, which make the paths absolute.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from typing import Any, Final, cast

import msgspec

from relay.config import Listener
from relay.config._markers import DIALED, INPUT_PATH, OUTPUT_PATH, has_marker
from relay.config._server_address import quote_argument
from relay.config.loader import plugin_values, schema
from relay.config.node import Log
from relay.errors import ConfigError


def _settings_marked(marker: msgspec.Meta) -> dict[type, tuple[str, ...]]:
    names_by_section: dict[type, tuple[str, ...]] = {}
    for section in schema.all_sections():
        names = tuple(setting.name for setting in section.fields if has_marker(setting, marker))
        if names:
            names_by_section[section.cls] = names
    return names_by_section


READ: Final = _settings_marked(INPUT_PATH)
"""The names of each section's input paths."""
MADE: Final = _settings_marked(OUTPUT_PATH)
"""The names of each section's output paths."""

_VARIABLE: Final = re.compile(r"\$(?:(\w+)|\{(\w+)\})")

_DIALED: Final = _settings_marked(DIALED)
_SOCKET_PATH: Final = re.compile(r"^(unix(?:packet)?:(?:path=|address=)?)(?![/\0@])(?=[^=:]+(?::|$))")
_TLS_FILE: Final = re.compile(
    r"(:(?:privateKey|certKey|certificate|extraCertChain|dhParameters|trustRoots|caCertsDir)=)(?!/)"
)
"""With ``_SOCKET_PATH``, this matches the text before each relative path in a Twisted endpoint string."""


class Anchors(msgspec.Struct, frozen=True):
    """The directories that relative paths refer to. An empty one stands for the working directory.

    Attributes:
        log: That of the log file, which is opened before twistd changes to its ``--rundir``.
    """

    run: str = ""
    log: str = ""


_anchors = Anchors()


def set_anchors(anchors: Anchors) -> None:
    """Apply ``anchors`` to every configuration that this process loads from now on."""
    global _anchors  # They replace the working directory, which also belongs to the process.
    _anchors = anchors


def anchor_listener_address(address: str) -> str:
    """Return a listener's address with its paths anchored."""
    return cast(str, _anchor_endpoint(address))


def _anchor_endpoint(address: Any) -> Any:
    if isinstance(address, tuple):
        return tuple(map(_anchor_endpoint, address))
    if type(address) is not str:
        return address

    def insert(match: re.Match[str]) -> str:
        return match[1] + quote_argument(os.path.join(_anchors.run, ""))

    address = _SOCKET_PATH.sub(insert, address)
    return _TLS_FILE.sub(insert, address)


def resolve_file_path(path: str, environ: Mapping[str, str], folder: str = "", anchor: str = "") -> str:
    """Expand ``path``. Raises ``ConfigError``.

    If the file exists only relative to the directory ``folder``, return its path in that directory. Otherwise a
    relative path is joined to ``anchor``.
    """
    if not path or "\0" in path:
        return path
    if os.path.lexists(os.path.join(anchor, path)):
        return os.path.join(anchor, path)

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
    anchored = os.path.join(anchor, text)
    if folder and not os.path.lexists(anchored) and os.path.lexists(relative_to_file):
        return relative_to_file
    return anchored


def expand_all_paths[Section: msgspec.Struct](value: Section, environ: Mapping[str, str], folder: str = "") -> Section:
    """Return ``value`` with all of its file paths expanded. Raises ``ConfigError``."""
    changes: dict[str, Any] = {}
    for name in value.__struct_fields__:
        old = new = getattr(value, name)
        if isinstance(old, msgspec.Struct):
            new = expand_all_paths(old, environ, folder)
        elif isinstance(old, tuple):
            new = tuple(
                expand_all_paths(item, environ, folder) if isinstance(item, msgspec.Struct) else item for item in old
            )
        elif name == plugin_values.SECTION:
            new = plugin_values.map_references(old, lambda reference, _: expand_all_paths(reference, environ, folder))
        elif name in READ.get(type(value), ()):
            new = resolve_file_path(old, environ, folder, _anchors.run)
        elif name in MADE.get(type(value), ()):
            new = resolve_file_path(old, environ, anchor=_anchors.log if isinstance(value, Log) else _anchors.run)
        is_listened_on = name == "listen" or (name == "address" and isinstance(value, Listener))
        if is_listened_on or name in _DIALED.get(type(value), ()):
            new = _anchor_endpoint(new)
        if new != old:
            changes[name] = new
    return msgspec.structs.replace(value, **changes) if changes else value
