"""Reads the sections of Crossbar's configuration, and reports the settings that nothing has converted.

``ForeignConfig`` does not fit here: its keys are joined with dots, which also occur in users' names and in paths.
"""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Any, Final

import msgspec

from relay.config.imports.source_file import AccessNote, Json, secret_setting
from relay.errors import ConfigError

DEFAULT_PORT: Final = "8080"
_VARIABLE: Final = re.compile(r"\$\{?(\w+)\}?")


class Section:
    """A mapping in the file. Reading a setting marks it as converted.

    Args:
        key: Its position in the file, such as ``workers[0].realms[1]``.
        notes: Collects the notes of the whole file.
    """

    def __init__(self, values: object, key: str, notes: list[str]) -> None:
        if not isinstance(values, dict):
            raise ConfigError(f"{key or 'the file'}: expected a mapping")
        self.key = key
        self.notes = notes
        self.original: Json = {str(name): value for name, value in values.items() if value is not None}
        self._unconverted = dict(self.original)

    def __contains__(self, name: str) -> bool:
        return name in self.original

    def _key_of(self, name: str) -> str:
        return ".".join(filter(None, (self.key, name)))

    def take[T](self, name: str, default: T, type_: Any = None) -> T:
        """Return a setting as ``type_``, or else as the type of ``default``. Raises ``ConfigError``."""
        try:
            value: T = msgspec.convert(self._unconverted.pop(name, default), type_ or type(default))
        except msgspec.ValidationError as error:
            raise ConfigError(f"{self._key_of(name)}: {error}") from None
        return value

    def require(self, name: str) -> str:
        """Return a text that must not be missing or empty. Raises ``ConfigError``."""
        text = self.take(name, "")
        if not text:
            raise ConfigError(f"{self._key_of(name)}: is missing")
        return text

    def secret(self, name: str) -> str | Json:
        """Return the setting for a secret, in which ``${NAME}`` refers to an environment variable."""
        return secret_setting(self.require(name), self.notes)

    def port(self, name: str) -> int:
        """Return a port number. Raises ``ConfigError``."""
        value = self.take(name, "", int | str)
        variable = _VARIABLE.fullmatch(str(value))
        if variable is not None:
            value = os.environ.get(variable[1], DEFAULT_PORT)
            self.note(f"relay does not read {variable[0]} when it starts; the listener has the port {value}", name)
        if not str(value).isdecimal():
            raise ConfigError(f"{self._key_of(name)}: expected the number of a port")
        return int(value)

    def expanded(self, name: str) -> str:
        """Return a required text with its environment variables replaced. Raises ``ConfigError``."""
        text = self.require(name)
        for variable in _VARIABLE.finditer(text):
            if variable[1] not in os.environ:
                remedy = "set it as Crossbar has it, or write out the path, and import again"
                raise ConfigError(f"{self._key_of(name)}: the variable {variable[1]} is not set; {remedy}")
            self.note(f"relay does not read {variable[0]} when it starts, so the result has its present value", name)
        return os.path.expandvars(text)

    def section(self, name: str) -> Section:
        """Return a subsection, which is empty if the file lacks it."""
        return Section(self._unconverted.pop(name, {}), self._key_of(name), self.notes)

    def items(self, name: str) -> list[Section]:
        """Return the sections in a list."""
        values: list[object] = self.take(name, [])
        return [Section(value, f"{self._key_of(name)}[{index}]", self.notes) for index, value in enumerate(values)]

    def children(self) -> dict[str, Section]:
        """Return all remaining settings as sections, by name."""
        return {name: self.section(name) for name in list(self._unconverted)}

    def note(self, text: str, name: str = "") -> None:
        """Add a comment about this section or one of its settings to the result."""
        self.notes.append(f"{self._key_of(name)}: {text}")

    def refuse(self, text: str, name: str = "") -> None:
        """Like ``note``, but for something that changes clients' access, so that the import fails."""
        self.notes.append(AccessNote(f"{self._key_of(name)}: {text}"))

    def finish(self, *harmless: str) -> bool:
        """Report the remaining settings, and return whether they are all ``harmless``, which affect nobody's access."""
        is_complete = True
        for name in self._unconverted:
            if name in harmless:
                self.note("not converted", name)
            elif name not in ("id", "$schema"):
                self.refuse("relay has no such setting, and it may affect access", name)
                is_complete = False
        self._unconverted.clear()
        return is_complete


def resolve_path(node_directory: Path, path: str) -> str:
    """Return the absolute form of a path that is relative to the directory of Crossbar's configuration."""
    return str((node_directory / path).resolve())
