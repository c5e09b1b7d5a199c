"""The file of another server, read setting by setting, so that what nobody has asked for can be named at the end."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any, Final, TypeVar

import msgspec

from relay.errors import ConfigError

T = TypeVar("T")
Json = dict[str, Any]
"""Any: as a file has it."""
UNITS_S: Final = {"ms": 0.001, "s": 1, "m": 60, "h": 3600}
_TIME: Final = r"(\d+(?:\.\d+)?)(ms|s|m|h)"


class ForeignConfig:
    """``tree`` is what the file holds. ``notes``: sentences about what is not carried over as it was."""

    def __init__(self, tree: object) -> None:
        self._left = dict(_flat(tree, ""))
        self.notes: list[str] = []

    def take(self, key: str, default: T) -> T:
        """The setting at ``key``, such as ``redis.db``, as the type of ``default``. Raises ``ConfigError``."""
        value = self._left.pop(key, None)
        if value is None:
            return default
        try:
            found: T = msgspec.convert(str(value) if isinstance(default, str) else value, type(default), strict=False)
        except msgspec.ValidationError as error:
            raise ConfigError(f"{key}: {error}") from None
        return found

    def seconds(self, key: str, default: str) -> float:
        """A time as Go writes it: ``1m30s``. Raises ``ConfigError``."""
        text = self.take(key, default)
        if not re.fullmatch(f"({_TIME})+", text):
            raise ConfigError(f"{key}: expected a time such as 10s")
        return float(sum(float(number) * UNITS_S[unit] for number, unit in re.findall(_TIME, text)))

    def parts(self, key: str) -> list[str]:
        """The keys, or the places in a list, that are directly below ``key``."""
        below = (each.removeprefix(f"{key}.") for each in self._left if each.startswith(f"{key}."))
        return list(dict.fromkeys(each.partition(".")[0] for each in below))

    def texts(self, key: str) -> list[str]:
        """A list of them."""
        return [self.take(f"{key}.{each}", "") for each in self.parts(key)]

    def drop(self, key: str, why: str = "") -> None:
        """All at and below ``key`` is done with; ``why`` is noted if there was something."""
        found = [each for each in self._left if each == key or each.startswith(f"{key}.")]
        for each in found:
            del self._left[each]
        if found and why:
            self.notes.append(f"{key}: {why}")

    def remarks(self) -> list[str]:
        """``notes``, and one for each setting that is left; without its value, which may be a secret."""
        return [*self.notes, *(f"{key}: relay has no such setting" for key in self._left)]


def _flat(tree: object, key: str) -> Iterator[tuple[str, object]]:
    if isinstance(tree, dict | list):
        for name, each in tree.items() if isinstance(tree, dict) else enumerate(tree):
            yield from _flat(each, f"{key}.{name}" if key else str(name))
    elif tree not in (None, ""):
        yield key, tree
