"""Converts values from the way people type them to the types of their settings, before validation.

    written                     read as
    address: 127.0.0.1:8080     tcp:8080:interface=127.0.0.1
    drain_s: 2m                 120
    channels_max: "200"         200
    level: INFO                 info
    enabled: yes                true
    metrics: false              "off"
    protocols: mqtt             [mqtt]

A value is left unchanged if it is ambiguous or would be invalid after conversion. The validation error then quotes the
value as it was written. Numbers are never converted to text, because the original spelling is lost by then: YAML reads
``007`` as 7 and ``1.10`` as 1.1.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

import msgspec.inspect as inspect

from relay.config._server_address import format_endpoint
from relay.config.addresses import host_and_port
from relay.config.cluster import Cluster, ClusterPeer
from relay.config.endpoints import endpoint_for
from relay.config.listener import Listener
from relay.config.loader import schema
from relay.config.loader.schema import Tree
from relay.config.mesh import Mesh
from relay.config.quantities import parse_quantity
from relay.config.redis import Redis

_BOOLEANS: Final = dict.fromkeys(("true", "yes", "on", "1"), True) | dict.fromkeys(("false", "no", "off", "0"), False)
_SYNONYMS: Final = {"warning": "warn", "false": "off", "no": "off", "true": "on", "yes": "on"}
_PYTHON_NUMBER: Final = re.compile(
    r"\+?(?:0b(?:_?[01]){1,64}|0x(?:_?[0-9a-fA-F]){1,16}|(?:0|[1-9](?:_?[0-9]){0,19})(?:\.[0-9](?:_?[0-9]){0,19})?)"
)
_PLAIN_SCHEME: Final = re.compile(r"\A(?:(?:tcp|http|ws|mqtt)://|tcp:(?=[^/]*:\d+\Z))")
"""Matches the URL schemes that can be removed from an address.

``https://`` is not among them, because removing it would silently give the user a listener without TLS.
"""
_ENDPOINT_TYPES: Final = ("tcp", "tcp6", "tls", "ssl", "unix")


def coerce_to_type(value: Tree, shape: inspect.Type | None = None, name: str = "") -> Tree:
    """Return a copy of ``value``, converted to the type ``shape`` where possible.

    ``shape`` defaults to the type of the whole configuration. ``name`` is the name of the setting, which determines its
    unit.
    """
    shape = shape or schema.root()
    if isinstance(value, dict):
        section = schema.section(shape)
        settings = {key: _coerce_child(item, shape, key, key) for key, item in value.items()}
        if section is not None and section.cls in _ENDPOINTS:
            key, convert = _ENDPOINTS[section.cls]
            if key in settings and not isinstance(settings[key], dict):
                settings[key] = convert(str(settings[key]), settings) or settings[key]
        return settings
    if isinstance(value, list):
        return [_coerce_child(item, shape, 0, name) for item in value]

    choices = schema.choices(shape)
    if value is None or any(isinstance(choice, inspect.StrType | inspect.AnyType) for choice in choices):
        return value
    for choice in choices:
        converted = _coerce_scalar(value, choice, name)
        if converted is not None:
            return converted
    return value


def _coerce_child(value: Tree, parent: inspect.Type, step: str | int, name: str) -> Tree:
    type_info = schema.child(parent, step)
    return value if type_info is None else coerce_to_type(value, type_info, name)


def _coerce_scalar(value: Tree, type_info: inspect.Type, name: str) -> Tree:
    """Convert ``value`` to ``type_info``, or return None if that is not possible."""
    word = str(value).strip().lower()
    match type_info:
        case inspect.BoolType():
            return _BOOLEANS.get(word)
        case inspect.IntType() | inspect.FloatType():
            sign = -1 if word.startswith("-") else 1
            magnitude = str(value).strip().removeprefix("-")
            number = parse_quantity(name, magnitude)
            if number is None:
                number = _parse_python_number(magnitude)
            return sign * number if number is not None and _is_in_range(sign * number, type_info) else None
        case inspect.LiteralType():
            allowed = {str(literal).lower(): literal for literal in type_info.values}
            return allowed.get(word, allowed.get(_SYNONYMS.get(word, "")))
        case inspect.VarTupleType() if isinstance(value, str) and re.fullmatch(r"[^\s,\[\]]+", value):
            if isinstance(schema.choices(type_info.item_type)[0], inspect.StrType | inspect.LiteralType):
                return [coerce_to_type(value, type_info.item_type, name)]
    return None


def _parse_python_number(text: str) -> float | None:
    """Parse a number that is written with underscores, or in another base, such as ``10_00`` or ``0b11``."""
    if not _PYTHON_NUMBER.fullmatch(text):
        return None
    return float(text) if "." in text else int(text, base=0)


def _is_in_range(number: float, type_info: inspect.IntType | inspect.FloatType) -> bool:
    return (
        (isinstance(number, int) or isinstance(type_info, inspect.FloatType))
        and (type_info.ge is None or number >= type_info.ge)
        and (type_info.gt is None or number > type_info.gt)
        and (type_info.le is None or number <= type_info.le)
    )


def _server_endpoint(text: str, section: dict[str, Tree]) -> str:
    """Convert ``[HOST:]PORT`` to an endpoint string for listening. Return "" if ``text`` has another form."""
    plain = _PLAIN_SCHEME.sub("", text.strip())
    if ("://" in plain and not plain.startswith("udp://")) or re.match(r"\d+:", plain):
        return ""
    needs_udp_scheme = section.get("transport") in ("kcp", "udp", "quic") and "://" not in plain
    return endpoint_for(f"udp://{plain}" if needs_udp_scheme else plain)


def _client_endpoint(text: str, section: dict[str, Tree]) -> str:
    return endpoint_for_host_and_port(text)


def endpoint_for_host_and_port(text: str) -> str:
    """Convert ``HOST:PORT`` to an endpoint string for connecting. Return "" if ``text`` has another form."""
    try:
        host, port = host_and_port(text)
    except ValueError:
        return ""
    return "" if host in _ENDPOINT_TYPES else format_endpoint("tcp", host, port)


_ENDPOINTS: Final[dict[type, tuple[str, Callable[[str, dict[str, Tree]], str]]]] = {
    Listener: ("address", _server_endpoint),
    Cluster: ("listen", _server_endpoint),
    Mesh: ("listen", _server_endpoint),
    ClusterPeer: ("address", _client_endpoint),
    Redis: ("address", _client_endpoint),
}
"""Maps each section that has a Twisted endpoint string to that setting's name and its conversion function."""
