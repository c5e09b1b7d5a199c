"""Suggests corrected lines for common configuration errors.

    written                        suggested
    address: 127.0.0.1:8080        address: tcp:8080:interface=127.0.0.1
    port: 8080   (a listener)      address: tcp:8080
    protocols: relay               protocols: [relay]
    drain_s: 10s                   drain_s: 10
    frame_bytes_max: …  (at top)   limits: {frame_bytes_max: …}
"""

from __future__ import annotations

import functools
import re
from collections.abc import Iterator
from typing import Any, Final

import msgspec.inspect as inspect
import yaml

from relay.config.endpoints import endpoint_for
from relay.config.loader import schema as shapes
from relay.config.loader.redaction import masked
from relay.config.loader.schema import Path

LINE_CHARACTERS_MAX: Final = 80
SECTIONS_MAX: Final = 3
"""If more sections than this have a setting of the same name, none of them is suggested."""
PORTS: Final = ("port", "listen", "bind", "http_port", "tcp_port")
HOSTS: Final = ("host", "interface", "ip", "bind_address")
"""Names that other servers use for the host in an address. ``PORTS`` has their names for the port."""

_AMOUNT: Final = re.compile(r"([+-]?\d+(?:\.\d+)?)\s*([a-zA-Z]*)")
_SECONDS: Final = {
    "ms": 0.001, "s": 1, "sec": 1, "second": 1, "seconds": 1, "m": 60, "min": 60, "minute": 60, "minutes": 60,
    "h": 3600, "hour": 3600, "hours": 3600, "d": 86_400, "day": 86_400, "days": 86_400,
}  # fmt: skip
_BYTES: Final = {
    f"{letter}{end}": 1024**power for power, letter in enumerate(("", "k", "m", "g")) for end in ("", "b", "ib")
}
_TRUTH: Final = dict.fromkeys(("true", "yes", "on", "1"), True) | dict.fromkeys(("false", "no", "off", "0"), False)


def line_for(name: str, value: object) -> str:
    """Format ``name: value`` as one line of YAML. Return "" if it is too long for a hint."""
    text = str(yaml.safe_dump(masked(value), allow_unicode=True, default_flow_style=True, width=1000))
    line = f"{name}: {text.removesuffix('...' + chr(10)).strip()}"
    return "" if "\n" in line or len(line) > LINE_CHARACTERS_MAX else line


def corrected_value(path: Path, shape: inspect.Type, value: object, around: object) -> str:
    """Return a corrected line for the invalid ``value`` at ``path``, or "" if there is no obvious correction.

    ``around`` is the section or list that contains the value.
    """
    name = next((step for step in reversed(path) if isinstance(step, str)), "")
    if not name or shapes.is_secret(shape):
        return ""
    if name in ("address", "listen") and (address := endpoint_for(value)):
        return line_for(name, address)
    if path[:1] == ("listeners",) and len(path) <= 2 and (address := endpoint_for(value)):
        return line_for("- address" if len(path) == 2 else "listeners: [{address", address) + "}]" * (len(path) == 1)
    for each in shapes.choices(shape):
        meant = _meant(name, each, value)
        if meant is not None and isinstance(around, list):
            items = ((_meant(name, each, item), item) for item in around)
            return line_for(name, [item if better is None else better for better, item in items])
        if meant is not None:
            return line_for(name, meant)
    return ""


def _meant(name: str, shape: inspect.Type, value: object) -> object | None:
    """Convert ``value`` to the type ``shape``, or return None if that is not possible."""
    match shape:
        case inspect.BoolType():
            return _TRUTH.get(str(value).lower())
        case inspect.IntType() | inspect.FloatType():
            return _number(name, shape, value)
        case inspect.StrType() if isinstance(value, int | float) and shape.pattern is None:
            return str(value)
        case inspect.VarTupleType() if not isinstance(value, dict | list):
            item = shapes.choices(shape.item_type)[0]
            if isinstance(item, inspect.LiteralType):
                return [value] if value in item.values else None
            return [value] if isinstance(item, inspect.StrType) and isinstance(value, str) else None
    return None


def _number(name: str, shape: inspect.IntType | inspect.FloatType, value: object) -> float | None:
    """Parse a number with a unit, such as ``10s`` or ``1mb``, and convert it to the setting's unit."""
    found = _AMOUNT.fullmatch(value.strip()) if isinstance(value, str) else None
    if found is None:
        return None
    words = name.split("_")
    unit = found[2].lower()
    if "bytes" in words:
        factor: float | None = _BYTES.get(unit)
    elif "ms" in words:
        factor = _SECONDS[unit] * 1000 if unit in _SECONDS else None if unit else 1
    else:
        factor = _SECONDS.get(unit) if "s" in words and unit else None if unit else 1
    if factor is None:
        return None
    number = float(found[1]) * factor
    whole = int(number) if number == int(number) else None
    least = shape.ge if shape.ge is not None else shape.gt if shape.gt is not None else number
    if number < least or number == shape.gt or (shape.le is not None and number > shape.le):
        return None
    return whole if whole is not None else None if isinstance(shape, inspect.IntType) else number


# --- misplaced settings -------------------------------------------------------------------------------------------


def corrected_name(path: Path, beside: Any) -> str:
    """Return a hint for an unknown setting at ``path``, or "" if the name is not valid anywhere.

    ``beside`` is the unvalidated section that contains the setting.
    """
    name = path[-1]
    if not isinstance(name, str) or not isinstance(beside, dict):
        return ""
    value = beside.get(name)
    if path[:1] == ("listeners",) and len(path) == 3 and name in (*PORTS, *HOSTS):
        return _address(beside)
    if len(path) == 1 and name in PORTS and (address := endpoint_for(value, _host(beside))):
        return f"write `{line_for('listeners', [{'address': address, 'protocols': ['http', 'websocket']}])}`"
    homes = _sections_by_setting().get(name, ())
    if not 0 < len(homes) <= SECTIONS_MAX:
        return ""
    if homes == ("",):
        return "it belongs to the top level: write it without indentation"
    places = [f"each of {each[:-2]}" if each.endswith("[]") else each or "the top level" for each in homes]
    where = f"it belongs to {' or '.join(places)}"
    if len(homes) > 1 or "[" in homes[0]:
        return where
    first, *inner = homes[0].split(".")
    written: object = {name: value}
    for section in reversed(inner):
        written = {section: written}
    line = line_for(first, written)
    return f"{where}: write `{line}`" if line else where


def _address(listener: dict[str, Any]) -> str:
    """Return a hint for a listener that has separate host and port settings."""
    port = next((listener[each] for each in PORTS if each in listener), None)
    address = endpoint_for(port, _host(listener))
    return f"write `{line_for('address', address)}`" if address else "write it into address: tcp:PORT:interface=IP"


def without_parts(listener: dict[str, Any]) -> None:
    """Replace a listener's ``host`` and ``port`` settings, which are not valid, with a placeholder address.

    The mistake is then reported as one error instead of several.
    """
    for name in (*PORTS, *HOSTS):
        listener.pop(name, None)
    listener.setdefault("address", "tcp:0")


def _host(section: dict[str, Any]) -> str:
    return next((str(section[each]) for each in HOSTS if each in section), "")


@functools.cache
def _sections_by_setting() -> dict[str, tuple[str, ...]]:
    """Map each setting name to the sections that have it. "" is the top level."""
    found: dict[str, dict[str, None]] = {}
    for section, name in _settings(shapes.root(), ""):
        found.setdefault(name, {})[section] = None
    return {name: tuple(sections) for name, sections in found.items()}


def _settings(shape: inspect.StructType, section: str) -> Iterator[tuple[str, str]]:
    for field in shape.fields:
        yield section, field.encode_name
        inner, place = field.type, f"{section}.{field.encode_name}" if section else field.encode_name
        for each in shapes.choices(inner):
            if isinstance(each, inspect.VarTupleType):
                inner, place = each.item_type, f"{place}[]"
        found = shapes.section(inner)
        if found is not None and not shapes.is_secret(inner):
            yield from _settings(found, place)
