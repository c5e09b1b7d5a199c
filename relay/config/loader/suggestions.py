"""Suggests corrected lines for common configuration errors.

written                        suggested
port: 8080   (a listener)      address: tcp:8080
protocols: http, mqtt          protocols: [http, mqtt]
realm: 7                       realm: '7'
frame_bytes_max: …  (at top)   limits: {frame_bytes_max: …}
"""

from __future__ import annotations

import functools
import re
from collections.abc import Iterator
from typing import Any, Final

import msgspec.inspect as inspect

from relay.config.endpoints import endpoint_for
from relay.config.loader import schema
from relay.config.loader.redaction import masked
from relay.config.loader.schema import Path
from relay.config.loader.yaml_versions import dump_yaml
from relay.wire.spelling import closest_name

LINE_CHARACTERS_MAX: Final = 80
SECTIONS_MAX: Final = 3
"""The maximum number of sections to suggest for a misplaced setting.

If more sections than this have a setting of that name, no section is suggested.
"""
TYPO_SIMILARITY_MIN: Final = 0.75
"""A name that is at least this similar to a setting of its section counts as a misspelling of that setting."""
PORTS: Final = ("port", "listen", "bind", "http_port", "tcp_port")
HOSTS: Final = ("host", "interface", "ip", "bind_address")
"""The names that other servers use for the host setting of a listener. ``PORTS`` lists their names for the port."""
ATTEMPT_LIMIT: Final = re.compile(
    r"(max(imum)?|num)?(retry|retries|attempts|tries|deliver|deliveries)(max|limit|count)?"
)
"""Matches other systems' names for a queue's ``deliveries_max``, in lower case and without separators."""


def line_for(name: str, value: object) -> str:
    """Format ``name: value`` as one line of YAML. Return "" if it is too long for a hint."""
    text = dump_yaml(masked(value), default_flow_style=True, width=1000)
    text = text.removesuffix("...\n").strip()
    line = f"{name}: {text}"
    return "" if "\n" in line or len(line) > LINE_CHARACTERS_MAX else line


def corrected_value(path: Path, shape: inspect.Type, value: object) -> str:
    """Return a corrected line for the invalid ``value`` at ``path``, or "" if there is no obvious correction."""
    name = next((step for step in reversed(path) if isinstance(step, str)), "")
    if not name or schema.accepts_reference(shape):
        return ""

    if path[:1] == ("listeners",) and len(path) <= 2:
        address = endpoint_for(value)
        if address and len(path) == 2:
            return line_for("- address", address)
        if address:
            return line_for("listeners: [{address", address) + "}]"

    for choice in schema.choices(shape):
        if isinstance(choice, inspect.StrType) and isinstance(value, int | float) and choice.pattern is None:
            return line_for(name, str(value)) if name == path[-1] else f"'{value}'"
        if isinstance(choice, inspect.VarTupleType) and isinstance(value, str) and not schema.section(choice.item_type):
            return line_for(name, re.findall(r"[^\s,\[\]]+", value))
    return ""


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
        return _address_hint(beside)
    if path[0] == "queues" and len(path) == 3 and ATTEMPT_LIMIT.fullmatch(re.sub("[-_]", "", name.lower())):
        # The closest name is often retries_max, which limits how many messages wait for a retry.
        return "to limit how often a job is tried, set deliveries_max, which includes the first attempt"
    if len(path) == 1 and name in PORTS:
        address = endpoint_for(value, _host(beside))
        if address:
            return f"write `{line_for('listeners', [{'address': address, 'protocols': ['http', 'websocket']}])}`"

    sections = _sections_by_setting().get(name, ())
    parent = schema.section(schema.at(path[:-1]) or schema.root())
    names = [] if parent is None else [setting.encode_name for setting in parent.fields]
    if len(path) > 1 and (f"{name}s" in names or name.removesuffix("s") in names):
        return ""  # The section's own singular or plural is more likely than another section's setting.
    if name == "listeners":
        sections = ("",)  # Elsewhere, this name only refers to the listeners of the top level.
    misplaced_hint = _misplaced_setting_hint(name, value, sections)
    if not sections or len(path) == 1 or not names:
        return misplaced_hint

    listing = f"the settings of {schema.dotted(path[:-1])} are {', '.join(names)}"
    if len(sections) == 1:
        # A guess can have the name of an unrelated section's setting by chance.
        return f"{listing}; if you meant none of these, {misplaced_hint}"
    # Several sections have this name, so it is more likely a guess or a typo than a misplaced setting.
    return "" if closest_name(name, names, TYPO_SIMILARITY_MIN) else listing


def _misplaced_setting_hint(name: str, value: object, sections: tuple[str, ...]) -> str:
    """Return a hint that the setting ``name`` belongs in one of ``sections``."""
    if not 0 < len(sections) <= SECTIONS_MAX:
        return ""
    if sections == ("",):
        return "it belongs to the top level: write it without indentation"
    locations = [_describe_section(section) for section in sections]
    hint = f"it belongs to {' or '.join(locations)}"
    if len(sections) > 1 or "[" in sections[0]:
        return hint

    first, *inner = sections[0].split(".")
    written: object = {name: value}
    for section in reversed(inner):
        written = {section: written}
    line = line_for(first, written)
    return f"{hint}: write `{line}`" if line else hint


def _describe_section(section: str) -> str:
    if section.endswith("[]"):
        return f"each of {section.removesuffix('[]')}"
    return section or "the top level"


def _address_hint(listener: dict[str, Any]) -> str:
    """Return a hint for a listener that has separate host and port settings."""
    port = next((listener[name] for name in PORTS if name in listener), None)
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
    return next((str(section[name]) for name in HOSTS if name in section), "")


@functools.cache
def _sections_by_setting() -> dict[str, tuple[str, ...]]:
    """Map each setting name to the sections that have it. "" is the top level."""
    index: dict[str, dict[str, None]] = {}
    for section, name in _walk_settings(schema.root(), ""):
        if not section.startswith("standby_listeners"):  # it only repeats the settings of ``listeners``
            index.setdefault(name, {})[section] = None
    return {name: tuple(sections) for name, sections in index.items()}


def _walk_settings(type_info: inspect.StructType, section: str) -> Iterator[tuple[str, str]]:
    for field in type_info.fields:
        yield section, field.encode_name
        inner = field.type
        setting_path = f"{section}.{field.encode_name}" if section else field.encode_name
        for choice in schema.choices(inner):
            if isinstance(choice, inspect.VarTupleType):
                inner = choice.item_type
                setting_path += "[]"
        subsection = schema.section(inner)
        if subsection is not None and not schema.accepts_reference(inner):
            yield from _walk_settings(subsection, setting_path)
