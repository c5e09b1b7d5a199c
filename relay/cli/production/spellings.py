"""Turns the names, addresses and origins that people type into the one spelling that other programs expect."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

import idna

from relay.errors import ConfigError

_DEFAULT_PORTS: Final = {"http": "80", "https": "443"}
_ORIGIN: Final = re.compile(r"(?P<scheme>[A-Za-z][A-Za-z-]*)://(?P<host>\[[^/\s]+\]|[^/\s:]+)(:(?P<port>\d+|\*))?/?")

Address = ipaddress.IPv4Address | ipaddress.IPv6Address


def split_values(values: Iterable[str]) -> list[str]:
    """Return the values of a repeated option, each of which may be a list with commas or spaces."""
    return [item for value in values for item in re.split(r"[,\s]+", value) if item]


def parse_address(host: str) -> Address | None:
    """Return ``host`` as an IP address, or None if it is not one."""
    with suppress(ValueError):
        return None if "%" in host else ipaddress.ip_address(host)
    return None


def is_loopback(host: str) -> bool:
    """Return whether ``host`` can only mean the machine on which it is used."""
    address = parse_address(host)
    return host == "localhost" if address is None else address.is_loopback


def normalize_host(text: str, option: str) -> str:
    """Return a host name or an IP address as DNS, certbot and browsers spell it. Raises ``ConfigError``."""
    host = text.strip()
    address = parse_address(host.removeprefix("[").removesuffix("]"))
    if address is not None:
        return str(address)
    if re.fullmatch(r"[\d.]+", host):
        raise ConfigError(f"{option} {host}: this is not an IP address; give four numbers from 0 to 255")
    return _to_ascii(host.removesuffix("."), option)


def normalize_origin(text: str) -> str:
    """Return an origin as a browser sends it. A text that is no origin is returned as it is."""
    parts = _ORIGIN.fullmatch(text)
    if parts is None:
        return text
    scheme = parts["scheme"].lower()
    if scheme not in _DEFAULT_PORTS:  # An app's own scheme has rules of its own.
        return text.removesuffix("/")

    address = parse_address(parts["host"].strip("[]"))
    host = f"[{address}]" if isinstance(address, ipaddress.IPv6Address) else _to_ascii(parts["host"], "--origin")
    port = "" if parts["port"] in (None, _DEFAULT_PORTS[scheme]) else f":{parts['port']}"
    return f"{scheme}://{host}{port}"


def respell_host(text: str, option: str, known: Iterable[str]) -> str:
    """Return the spelling that a site already has for this host, or else the normal one. Raises ``ConfigError``."""
    spellings = list(known)
    if text in spellings:
        return text
    host = normalize_host(text, option)
    for spelling in spellings:
        with suppress(ConfigError):  # Stored by relay 1.0: a few spellings that are refused as options.
            if normalize_host(spelling, option) == host:
                return spelling
    return host


def _to_ascii(name: str, option: str) -> str:
    try:
        # ASCII labels are left alone, because IDNA has no wildcards and no underscores.
        labels = [label if label.isascii() else idna.encode(label, uts46=True).decode() for label in name.split(".")]
    except idna.IDNAError as error:
        raise ConfigError(f"{option} {name}: {error}; give the name's ASCII form, which begins with xn--") from None
    return ".".join(labels).lower()
