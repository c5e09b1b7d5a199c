"""Reads a project's settings, and applies the user's overrides for production."""

from __future__ import annotations

import pathlib
import re
from itertools import pairwise
from typing import Any, Final

import msgspec
import msgspec.inspect as inspect

from relay.cli.production.site import DIRECTORY
from relay.config import Config
from relay.config.loader import plugin_values, schema
from relay.config.loader.coercion import coerce_to_type
from relay.config.loader.load import read_settings, validate_settings, value_at
from relay.config.loader.parsers import Tree, read_file
from relay.config.loader.schema import Path, dotted
from relay.config.loader.yaml_versions import types_in
from relay.errors import ConfigError

OVERRIDES_FILE: Final = f"{DIRECTORY}/overrides.yaml"


class Overrides(msgspec.Struct, forbid_unknown_fields=True):
    """The content of ``OVERRIDES_FILE``. Both parts name settings as error messages do."""

    values: dict[str, Any] | None = msgspec.field(name="set", default=None)
    keep: list[str] | None = None


class Project:
    """A project's settings on their way to production. The constructor raises ``ConfigError``.

    Attributes:
        development: The configuration in ``file``, without the overrides.
        settings: Only what the user has written, so that the defaults remain defaults. Each step changes it in place.
        notes: The messages that tell the user what was changed, and what to consider.
    """

    def __init__(self, file: pathlib.Path) -> None:
        self.file = file
        self.notes: list[str] = []
        self.settings = read_settings(str(file))
        self.development = validate_settings(self.settings, str(file))
        self.settings.setdefault("listeners", _default_listeners())
        if plugin_values.SECTION in self.settings:
            # This copies what YAML's aliases share, so that an override changes only one place.
            entries = self.settings[plugin_values.SECTION]
            self.settings[plugin_values.SECTION] = plugin_values.map_values(
                entries, lambda value, _: schema.as_written(value)
            )

        overrides = _read_overrides(file.parent / OVERRIDES_FILE)
        values = {_parse_path(name): value for name, value in (overrides.values or {}).items()}
        for path, value in values.items():
            self._override(path, value)
        self.settings = coerce_to_type(self.settings)
        self.validate()
        self._overridden = {path: value_at(self.settings, path) for path in values}

        self._kept = [_parse_path(name) for name in overrides.keep or ()]
        for path in self._kept:
            if value_at(self.settings, path) is None:
                raise ConfigError(f"{OVERRIDES_FILE}: keep: {file.name} does not set {dotted(path)}; remove that entry")
            self.notes.append(f"{dotted(path)} is the same as in development, as {OVERRIDES_FILE} says")

    def validate(self) -> Config:
        """Return the configuration that the settings now describe, without resolving its secrets.

        The ``cluster`` section is left out, because it is complete only in a node's own file.
        """
        return validate_settings({**self.settings, "cluster": None}, OVERRIDES_FILE)

    def is_confirmed(self, path: Path, *, by_name: bool = False) -> bool:
        """Return whether the user has chosen the value at ``path`` for production.

        Args:
            by_name: Keeping a section around the setting is not enough.
        """
        sections = [*self._overridden] if by_name else [*self._overridden, *self._kept]
        return path in self._kept or any(path[: len(section)] == section for section in sections)

    def put(self, path: Path, value: Tree) -> None:
        """Set a value, creating the sections around it. The index after a list's end appends, and None removes."""
        parent = self.settings
        for step, next_step in pairwise(path):
            if isinstance(step, str) and parent.get(step) is None:
                if value is None:
                    return
                parent[step] = [] if isinstance(next_step, int) else {}
            parent = parent[step]

        last = path[-1]
        if value is None:
            parent.pop(last, None)
        elif last == len(parent):
            parent.append(value)
        else:
            parent[last] = value

    def put_unless_confirmed(self, path: Path, value: Tree) -> None:
        """Replace a value from development, but not one that the user has chosen for production."""
        if value_at(self.settings, path) is None or not self.is_confirmed(path, by_name=True):
            self.put(path, value)

    def check_overrides_survive(self, node_settings: Tree) -> None:
        """Raise ``ConfigError`` if the command has replaced a value that the user has set for production."""
        for path, value in self._overridden.items():
            if isinstance(value, str | int | float) and value_at(node_settings, path) != value:
                raise ConfigError(f"{OVERRIDES_FILE}: set: this command chooses {dotted(path)}; remove that entry")

    def _override(self, path: Path, value: Tree) -> None:
        where = f"{OVERRIDES_FILE}: set: {dotted(path)}"
        if value is None and isinstance(path[-1], int):
            raise ConfigError(f"{where}: removing an entry would renumber the others; set the whole list instead")
        if value is None and value_at(self.settings, path) is None:
            raise ConfigError(f"{where}: {self.file.name} has no such setting to remove")
        try:
            self.put(path, value)
        except LookupError, TypeError, AttributeError:
            raise ConfigError(f"{where}: {self.file.name} has no such section or entry; lists begin at [0]") from None


def _default_listeners() -> Tree:
    """Return the default listeners without gRPC, which they have only where its extra is installed."""
    listeners = schema.as_written(Config().listeners)
    for listener in listeners:
        listener["protocols"] = [name for name in listener["protocols"] if name != "grpc"]
    return listeners


def _read_overrides(file: pathlib.Path) -> Overrides:
    if not file.exists():
        return Overrides()
    tree, _ = read_file(str(file), settings=None, type_at=_type_in_overrides)
    try:
        return msgspec.convert(tree, Overrides)
    except msgspec.ValidationError as error:
        raise ConfigError(f"{file}: {error}; the file has the section `set` and the list `keep`") from None


def _type_in_overrides(path: Path) -> inspect.Type | None:
    """Return the type of a value in ``OVERRIDES_FILE``, whose section ``set`` has the names of settings as its keys."""
    if len(path) < 2 or path[0] != "set":
        return types_in(schema.struct(Overrides))(path)
    return types_in(schema.root())((*_split_path(str(path[1])), *path[2:]))


def _parse_path(name: str) -> Path:
    if not re.fullmatch(r"[\w-]+(\.[\w-]+|\[\d+\])*", name):
        raise ConfigError(f"{OVERRIDES_FILE}: {name!r} is not the name of a setting, such as webhooks[0].url")
    return _split_path(name)


def _split_path(name: str) -> Path:
    return tuple(int(index) if index else key for index, key in re.findall(r"\[(\d+)\]|([\w-]+)", name))
