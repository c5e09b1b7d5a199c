"""Adapts an application's configuration to a test, and passes the result to the node as ``RELAY_*`` variables.

The node still reads the application's own file, so relative paths and plugins in it resolve as they do in production.
"""

from __future__ import annotations

import hashlib
import json
import os
import secrets
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from relay.config import Config
from relay.config._credentials import CREDENTIAL_KINDS
from relay.config.auth import EVERYTHING
from relay.config.loader.env import LEVEL, PREFIX
from relay.config.loader.load import effective_value
from relay.config.loader.retired import is_retired
from relay.config.loader.schema import as_written
from relay.errors import ConfigError
from relay.testing.isolation import Settings, fill_from_file, isolate
from relay.wire.spelling import closest_name

SECTIONS: Final = Config.__struct_fields__
_KEY_SOURCES: Final = ("secret", "public_key_file", "jwks_url")


def merge(base: Mapping[str, Any], changes: Mapping[str, Any]) -> Settings:
    """Merge two trees of settings. Sections are merged recursively; other values, including lists, are replaced."""
    result = dict(base)
    for name, value in changes.items():
        old = result.get(name)
        result[name] = merge(old, value) if isinstance(old, Mapping) and isinstance(value, Mapping) else value
    return result


def for_test(file: Settings, extra: Mapping[str, Any], data: Path, ports: tuple[int, int], api_key: str) -> Settings:
    """Return the settings of a test's node.

    Args:
        file: The contents of the application's configuration file.
        extra: The test's own settings, which take precedence.
        ports: The ports of the ``web`` and ``stream`` listeners.
    """
    for name in extra:
        if not _is_section(name):
            closest = closest_name(name, SECTIONS)
            hint = f"; did you mean {closest}?" if closest else ""
            raise ConfigError(f"settings: there is no setting {name}{hint}")
    extra = fill_from_file(extra, file)

    # A call that a test leaves running must not delay the node until it is killed, without stopping its plugins.
    timing = {"drain_s": 0.2, "unready_s": 0, "handover_max_s": 0.2}
    base = merge(isolate(file, extra), {"data": str(data), "timing": timing})
    settings = merge(base, extra)
    settings["listeners"] = _listeners(file.get("listeners") or [], extra.get("listeners", []), ports)

    api = settings.get("api") or {}
    key = {"name": "relay.testing", "role": "admin", "hash": _hash_of(api_key), "realm": "*"}
    settings["api"] = {"this_machine": "nobody", **api, "keys": [*api.get("keys", []), key]}

    auth = settings.get("auth") or {}
    first, *others = auth.get("jwt") or [{"permissions": as_written(EVERYTHING)}]
    settings["auth"] = {**auth, "jwt": [_with_known_secret(first), *others]}
    if not any(auth.get(kind) for kind in CREDENTIAL_KINDS if kind != "procedures"):
        # Beside the issuer that tests add, guests would lose the default that they have in a project without logins.
        settings["auth"]["anonymous"] = {"permissions": as_written(EVERYTHING), **(auth.get("anonymous") or {})}
    if not auth:
        settings["auth"]["order"] = ["jwt"]
    return settings


def with_known_key(settings: Settings, name: str, api_key: str) -> Settings:
    """Return the result of ``for_test``, changed so that ``api_key`` is the entry of ``api.keys`` called ``name``."""
    *keys, admin_key = settings["api"]["keys"]
    names = [str(key.get("name")) for key in keys]
    if name not in names:
        raise ConfigError(f"key_name: api.keys has no key called {name!r}; it has {', '.join(names) or 'none'}")

    index = names.index(name)
    keys[index] = {**keys[index], "hash": _hash_of(api_key)}
    return merge(settings, {"api": {"keys": [*keys, admin_key]}})


def _hash_of(api_key: str) -> str:
    return f"sha256${hashlib.sha256(api_key.encode()).hexdigest()}"


def _listeners(configured: list[Settings], extra: list[Settings], ports: tuple[int, int]) -> list[Settings]:
    """Return the listeners for the test's ports.

    Each listener in ``extra`` is merged into the listener with the same name, or is added if there is none.
    """
    listeners: dict[str, Settings] = {
        listener.name: {
            "name": listener.name,
            "address": f"tcp:{port}:interface=127.0.0.1",
            "protocols": listener.protocols,
        }
        for listener, port in zip(Config().listeners, ports, strict=True)
    }
    listeners["web"]["websocket"] = next(
        (listener["websocket"] for listener in configured if listener.get("websocket")), {}
    )

    added = []
    for listener in extra:
        if listener.get("name") in listeners:
            listeners[listener["name"]] = merge(listeners[listener["name"]], listener)
        else:
            added.append(listener)
    return [*listeners.values(), *added]


def _with_known_secret(issuer: Settings) -> Settings:
    """Return a copy of an ``auth.jwt`` entry with a secret that tests can use to sign tokens.

    If the entry contains its secret as plain text, that secret is kept. Otherwise a random one is generated.
    """
    secret = issuer.get("secret")
    if not isinstance(secret, str) or secret.startswith("$"):
        secret = secrets.token_urlsafe(32)
    kept = {name: value for name, value in issuer.items() if name not in _KEY_SOURCES}
    return {**kept, "algorithms": ["HS256"], "secret": secret}


def environment(file: Settings, settings: Settings) -> dict[str, str]:
    """Return this process's environment, with a variable for each section of ``settings`` that differs from ``file``.

    Inherited variables that override settings are dropped, because they are meant for a developer's own node.
    """
    variables = {name: value for name, value in os.environ.items() if not _overrides_setting(name)}
    for name, value in settings.items():
        if name not in file or value != file[name]:
            text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, default=os.fspath)
            variables[PREFIX + name.upper()] = text
    return variables


def stop_deadline_s(settings: Settings, variables: Mapping[str, str]) -> float:
    """Return ``timing.stop_max_s``, or 0 if it is not set. The node itself reports an invalid value."""
    value = effective_value(settings, variables, ("timing", "stop_max_s"))
    return value if isinstance(value, int | float) else 0.0


def _overrides_setting(variable: str) -> bool:
    name = variable.removeprefix(PREFIX)
    return variable.startswith(PREFIX) and (LEVEL in name or _is_section(name.lower()))


def _is_section(name: str) -> bool:
    return name in SECTIONS or is_retired((name,))
