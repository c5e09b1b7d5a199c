"""Reads another server's configuration, and tracks which of its settings have been converted.

Reading a setting consumes it. The settings that remain at the end are reported as unconverted.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from typing import Any, Final

import msgspec

from relay.config.addresses import format_host_port
from relay.config.endpoints import endpoint_for
from relay.config.imports.go_syntax import parse_integer, read_go_file
from relay.core.auth.jwt_keys import HMAC_ALGORITHMS, SECRET_BYTES_MIN
from relay.errors import ConfigError

Json = dict[str, Any]
"""A parsed configuration, whose values may have any type."""
CLOSED: Final[Json] = {"deny": ["0.0.0.0/0", "::/0"]}
"""Listener settings that deny all clients. They are used if a listener's access rules cannot be converted."""
ENDLESS_TOKENS_NOTE: Final = "auth.jwt: as before, tokens need no `exp`; if yours have one, remove `require_expiry`"
WEBSOCKET_ONLY: Final[Json] = {"origins": ["*"], "native": False, "required": True}
"""The ``websocket`` section for a port on which the original accepts only its own protocol, from any origin."""
UNITS_S: Final = {"ns": 1e-9, "us": 1e-6, "\u00b5s": 1e-6, "\u03bcs": 1e-6, "ms": 0.001, "s": 1, "m": 60, "h": 3600}
_NUMBER: Final = r"\d+(?:\.\d*)?|\.\d+"
_TIME: Final = f"({_NUMBER})({'|'.join(UNITS_S)})"
PLACEHOLDER: Final = re.compile(r"\$\{(\w+)\}")
_SHORT_BOOLEANS: Final = dict.fromkeys(("t", "y", "yes", "on"), True) | dict.fromkeys(("f", "n", "no", "off"), False)


class AccessNote(str):
    """A note about an access rule that could not be converted. It makes ``relay config import`` fail."""


class ForeignConfig:
    """The settings of another server's parsed configuration file (``tree``), addressed by dotted keys.

    Attributes:
        notes: Messages about settings that could not be converted exactly.
    """

    def __init__(self, tree: object) -> None:
        values = dict(_flatten(tree, ""))
        self._keys = tuple(values)
        self._unconverted = {key: value for key, value in values.items() if value not in ("", [], {})}
        self.notes: list[str] = []

    def has(self, key: str) -> bool:
        """Return whether the file contains ``key``, even if it is empty or has been consumed."""
        return any(name == key or name.startswith(f"{key}.") for name in self._keys)

    def take[T](self, key: str, default: T) -> T:
        """Consume the setting ``key``, such as ``redis.db``, as the type of ``default``. Raises ``ConfigError``."""
        value = self._unconverted.pop(key, None)
        if value is None:
            return default
        if isinstance(default, bool):
            value = _SHORT_BOOLEANS.get(str(value).lower(), value)
        elif isinstance(default, str) and isinstance(value, bool):
            value = str(value).lower()
        elif isinstance(default, int) and isinstance(value, str):
            number = parse_integer(value)
            if number is not None:
                value = number
        try:
            converted: T = msgspec.convert(
                str(value) if isinstance(default, str) else value, type(default), strict=False
            )
        except msgspec.ValidationError as error:
            raise ConfigError(f"{key}: {error}") from None
        return converted

    def seconds(self, key: str, default: str) -> float:
        """Consume a Go duration such as ``1m30s``, and return it in seconds. Raises ``ConfigError``."""
        return self.parse_duration(key, self.take(key, default))

    def parse_duration(self, key: str, text: str) -> float:
        """Return the seconds in ``text``, the Go duration that was read from ``key``. Raises ``ConfigError``."""
        sign = -1 if text.startswith("-") else 1
        text = re.sub(r"^[-+]", "", text)
        if text != "0" and re.fullmatch(_NUMBER, text):
            self.notes.append(f"{key}: a number without a unit is read as nanoseconds, as in Go")
            text += "ns"
        if not re.fullmatch(f"0|({_TIME})+", text):
            raise ConfigError(f"{key}: expected a time such as 10s")
        return sign * float(sum(float(number) * UNITS_S[unit] for number, unit in re.findall(_TIME, text)))

    def parts(self, key: str) -> list[str]:
        """Return the keys or list indexes directly under ``key``."""
        below = (name.removeprefix(f"{key}.") for name in self._unconverted if name.startswith(f"{key}."))
        return list(dict.fromkeys(name.partition(".")[0] for name in below))

    def texts(self, key: str, keep_empty: bool = False) -> list[str]:
        """Consume the list of strings at ``key``.

        A single string is treated as a list of one, because XML cannot distinguish the two.
        """
        if key in self._unconverted:
            return [self.take(key, "")]
        if keep_empty:
            return [self.take(name, "") for name in self._keys if name.startswith(f"{key}.")]
        return [self.take(f"{key}.{index}", "") for index in self.parts(key)]

    def drop(self, key: str, why: str = "") -> None:
        """Discard ``key`` and everything under it. If anything was set there, add ``why`` to the notes."""
        dropped = [name for name in self._unconverted if name == key or name.startswith(f"{key}.")]
        for name in dropped:
            del self._unconverted[name]
        if dropped and why:
            self.notes.append(f"{key}: {why}")

    def drop_disabled_sections(self) -> None:
        """Discard each section that has ``enabled: false``."""
        for key, value in list(self._unconverted.items()):
            if key.endswith(".enabled") and value is False:
                self.drop(key.removesuffix(".enabled"))

    def remaining(self) -> list[str]:
        """Return the keys of the unconverted settings whose value is neither false nor zero."""
        return [key for key, value in self._unconverted.items() if value]

    def remarks(self, why: str = "relay has no such setting") -> list[str]:
        """Return ``notes``, plus a note for each unconverted setting. Values are omitted because they may be secret."""
        return [*self.notes, *(f"{key}: {why}" for key in self._unconverted)]


def convert_file(path: str, imported: Callable[[ForeignConfig], Json]) -> tuple[Json, list[str]]:
    """Read a file and convert it with ``imported``. Return the result and the notes. Raises ``ConfigError``."""
    old = ForeignConfig(read_go_file(path))
    try:
        return imported(old), old.remarks()
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from None


def secret_setting(text: str, notes: list[str]) -> str | Json:
    """Return the setting for a secret. A placeholder such as ``${NAME}`` becomes a reference to that variable."""
    placeholder = PLACEHOLDER.fullmatch(text)
    if placeholder is None:
        return text
    notes.append(f"{text}: relay reads this secret from the environment")
    return {"env": placeholder[1]}


def hmac_issuer(secret: str, notes: list[str]) -> Json:
    """Return the settings of ``auth.jwt`` for a shared secret. If it is weak, add a message to ``notes``."""
    issuer: Json = {"algorithms": list(HMAC_ALGORITHMS), "secret": secret_setting(secret, notes)}
    if not PLACEHOLDER.fullmatch(secret) and len(secret.encode()) < SECRET_BYTES_MIN:
        issuer["allow_short_secret"] = True
        notes.append(f"auth.jwt: the secret can be guessed; change to one of at least {SECRET_BYTES_MIN} bytes")
    return issuer


def listen_address(host: str, port: int, notes: list[str]) -> str:
    """Return the endpoint string for a host and port.

    A listener needs an IP address, so a host name is replaced by 127.0.0.1 and a message is added to ``notes``.
    """
    address = format_host_port(host.strip("[]"), port)
    endpoint = endpoint_for(address)
    if endpoint:
        return endpoint
    notes.append(f"{host}: a listener needs an IP address, so port {port} listens on 127.0.0.1")
    return f"tcp:{port}:interface=127.0.0.1"


def udp_listen_address(host: str, port: int, notes: list[str]) -> str:
    """Return the address of a UDP listener. A host name is replaced as in ``listen_address``."""
    host = host.strip("[]") or "0.0.0.0"
    if ":" in host:
        return f"udp:[{host}]:{port}"
    if not re.fullmatch(r"[0-9.]+", host):
        notes.append(f"{host}: a listener needs an IP address, so port {port} listens on 127.0.0.1")
        host = "127.0.0.1"
    return f"udp:{host}:{port}"


def _flatten(tree: object, key: str) -> Iterator[tuple[str, object]]:
    if isinstance(tree, dict | list) and tree:
        for name, subtree in tree.items() if isinstance(tree, dict) else enumerate(tree):
            yield from _flatten(subtree, f"{key}.{name}" if key else str(name))
    elif tree is not None:
        yield key, tree
