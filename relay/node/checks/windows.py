"""Checks for the settings that a node cannot honour on Windows. ``workers`` has a check of its own."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

import msgspec

from relay.config import Config
from relay.config._markers import DIALED, has_marker
from relay.config.loader import schema
from relay.util import platforms

_UNIX_ADDRESS: Final = re.compile(r"(unix|unixpacket|redis\+unix|redis\+socket):", re.IGNORECASE)


def check_windows(config: Config) -> Iterator[str]:
    """On Windows, yield a message for each setting that needs a POSIX system."""
    if platforms.IS_POSIX:
        return

    if config.cluster is not None:
        yield f"cluster: {platforms.not_on_windows('a Raft cluster')}"
    if config.reactor not in ("auto", "asyncio"):
        yield f"reactor: {config.reactor} is not available on Windows; remove the setting"
    if config.proxy.driver != "builtin":
        yield f"proxy.driver: {config.proxy.driver} is not available on Windows; use builtin"
    yield from _check_listeners(config)
    for setting in _settings_that_dial_unix(config, ()):
        yield f"{schema.dotted(setting)}: {platforms.NO_UNIX_SOCKETS}"


def _check_listeners(config: Config) -> Iterator[str]:
    for section, listeners in (("listeners", config.listeners), ("standby_listeners", config.standby_listeners)):
        for index, listener in enumerate(listeners):
            path = f"{section}[{index}]"
            if _UNIX_ADDRESS.match(listener.address):
                yield f"{path}.address: {platforms.NO_UNIX_SOCKETS}"
            if listener.address.startswith("systemd:"):
                yield f"{path}.address: systemd's sockets are not available on Windows; use a TCP address"
            if listener.reuse_port:
                yield f"{path}.reuse_port: sharing a port is not available on Windows; remove the setting"


def _settings_that_dial_unix(value: object, path: schema.Path) -> Iterator[schema.Path]:
    """Yield the path of each setting within ``value`` that names a server's Unix socket."""
    if isinstance(value, tuple):
        for index, entry in enumerate(value):
            yield from _settings_that_dial_unix(entry, (*path, index))
    elif isinstance(value, msgspec.Struct):
        for setting in schema.struct(type(value)).fields:
            content = getattr(value, setting.name)
            setting_path = (*path, setting.encode_name)
            if not has_marker(setting, DIALED):
                yield from _settings_that_dial_unix(content, setting_path)
                continue
            addresses = content if isinstance(content, tuple) else (content,)
            if any(_UNIX_ADDRESS.match(str(address)) for address in addresses):
                yield setting_path
