"""Generates the configuration reference: an introduction, and a table for each section of ``relay.config``."""

from __future__ import annotations

import json
import re
from typing import Any, Final

import msgspec
import msgspec.inspect as inspect

from relay.config._markers import ADVANCED, has_marker
from relay.config.auth import NOTHING
from relay.config.loader import schema
from relay.config.loader.load import RESTART
from relay.config.types import NAME_BYTES_MAX, SECONDS_MAX, WHOLE_MAX, SecretRef

INTRODUCTION: Final = """\
# Configuration reference

Every setting, with its default.

[Configuring relay](../deployment/configuration.md) explains files, units, secrets and
environment variables. [`relay.yaml`](../examples/relay.yaml) is an example, and `relay config docs` prints this page.

## Common settings

Most deployments need only these. Each links to its section, which has the default and the details.

| Setting | Use it to |
|---|---|
{common_rows}

## Notation

Unless its description ends with a type in italics, a setting has the type of its default, a required one is non-empty
text, and a list holds text. A setting that has `null` as a default also accepts `null`.

**Numbers** must be greater than zero, unless a default, description or type allows 0. Their names give their unit:
`_s` is seconds, `_ms` is milliseconds and `_per_s` is a rate. Seconds may be fractional, and the longest duration is a
year.

**[Names](../getting-started/concepts.md#names-and-patterns)** have 1 to 255 characters. A **reference** is
`{{file: PATH}}` or `{{env: NAME}}`. **Secrets** are text or a reference.

A linked setting is a section, or with `[]` a list of sections.

**Advanced settings** have a table of their own at the end of a section. They tune relay's internals, so leave them
alone unless an error, the manual or a measurement points to one.
"""

COMMON_SETTINGS: Final = {
    "data": "choose the directory for stored data",
    "listeners[].address": "choose a port and an interface",
    "listeners[].protocols": "choose the protocols that a port accepts",
    "listeners[].tls": "serve TLS with your certificate",
    "listeners[].websocket.origins": "let pages from your site connect",
    "listeners[].proxies": "trust a load balancer to report client addresses",
    "listeners[].anonymous": "admit clients without a login",
    "auth.jwt": "accept tokens from your back end or identity provider",
    "auth.static": "accept user names and passwords",
    "api.keys": "give back ends and operators access to the HTTP API",
    "channels[].history": "keep a channel's messages",
    "queues": "set the retries, leases and sizes of queues",
    "webhooks": "notify your back end of sessions and presence",
    "limits.frame_bytes_max": "allow larger messages",
    "listeners[].websocket.message_bytes_max": "allow them over WebSocket too",
    "limits.frames_per_s_max": "limit the rate of each client",
    "timing.resume_window_s": "choose how long a disconnected client can resume its session",
    "log.level": "log more or less",
    "workers": "use several cores",
    "cluster": "replicate data across several nodes",
    "store.kind": "keep data in SQLite, in memory or in Redis",
}

LIVE: Final = """\
## Changes while the node runs

In a [reload](../deployment/configuration.md#reloading), listeners are identified by name. A new one starts, a removed
one stops accepting (its connections stay open), and one with a new address is replaced.

These settings need a restart, which the log reports: {restart}. `files` needs one only when the section is added or
removed, and `cluster.leaders` needs none.
"""

_SIZE_SUFFIXES: Final = {"GiB": 1024**3, "MiB": 1024**2, "KiB": 1024}
_DURATION_SUFFIXES: Final = {"d": 86_400, "h": 3600}
_SHARED_SETTINGS_MIN: Final = 2
"""A section repeats the settings that it shares with an earlier one, unless there are at least this many."""
_UNITS: Final = {"s": "seconds", "ms": "milliseconds", "bytes": "bytes"}


def page() -> str:
    """Return the reference as Markdown."""
    all_sections = sections()
    common_rows = [f"| {_link_to_setting(path, all_sections)} | {use} |" for path, use in COMMON_SETTINGS.items()]
    parts = [INTRODUCTION.format(common_rows="\n".join(common_rows))]
    earlier_tables: Tables = {}
    for paths, type_info in all_sections.values():
        parts.append(f"## {_title(paths)}\n")
        parts.append(f"{_docstring(type_info)}\n")
        if len(paths) > 1:
            parts.append(f"Used at {', '.join(f'`{path}`' for path in paths)}.\n")

        blocks, rows = _describe_settings(type_info, all_sections, earlier_tables)
        parts.extend(f"{block}\n" for block in blocks)
        earlier_tables[f"[{_title(paths)}]({_anchor(paths)})"] = rows
    parts.append(LIVE.format(restart=", ".join(f"`{setting}`" for setting in RESTART)))
    return "\n".join(parts)


def sections() -> Sections:
    """Return each section type, in page order, with the paths at which it occurs."""
    result: Sections = {}

    def visit(type_info: inspect.StructType, path: str) -> None:
        is_new = type_info.cls not in result
        result.setdefault(type_info.cls, ([], type_info))[0].append(path)
        if is_new:
            for field in type_info.fields:
                inner, is_list = _nested_section(field.type)
                if inner is not None and inner.cls is not SecretRef:
                    visit(inner, f"{path}.{field.encode_name}".lstrip(".") + ("[]" if is_list else ""))

    visit(schema.root(), "")

    # A section that occurs only inside a shared section is named after that section's title, not its first path.
    titles = {paths[0]: _main_path(paths) for paths, _ in result.values() if len(paths) > 1}
    for paths, _ in result.values():
        parent, _dot, name = paths[0].rpartition(".")
        if len(paths) == 1 and parent in titles:
            paths[0] = f"{titles[parent]}.{name}"
    return result


def _nested_section(type_info: inspect.Type) -> tuple[inspect.StructType | None, bool]:
    """Return the section type inside a setting, if any, and whether the setting is a list of them."""
    for choice in schema.choices(type_info):
        if isinstance(choice, inspect.VarTupleType):
            return schema.section(choice.item_type), True
    return schema.section(type_info), False


Sections = dict[type, tuple[list[str], inspect.StructType]]
Tables = dict[str, list[str]]
"""The rows of each section's table, by the link to that section."""


def _link_to_setting(path: str, all_sections: Sections) -> str:
    """Return a link to the section that describes a setting. Raises ``KeyError`` if there is no such setting."""
    section = schema.root()
    for name in path.replace("[]", "").split("."):
        fields = {field.encode_name: field for field in section.fields}
        inner, _ = _nested_section(fields[name].type)
        section = inner or section
    paths, _ = all_sections[section.cls]
    return f"[`{path}`]({_anchor(paths)})"


def _describe_settings(
    type_info: inspect.StructType, all_sections: Sections, earlier_tables: Tables
) -> tuple[list[str], list[str]]:
    """Return the blocks that describe a section's settings, and the rows of the tables among them."""
    subsections = []
    fields_by_row = {}
    for field in type_info.fields:
        default = describe_default(field)
        if schema.description(field.type) or default:
            fields_by_row[_format_row(field, default, all_sections)] = field
        else:  # A subsection that has only its own description and defaults.
            subsections.append(_format_name(field, all_sections))

    optional_rows = [row for row, field in fields_by_row.items() if not field.required]
    link, shared_rows = _find_shared_rows(optional_rows, earlier_tables)
    own_rows = [row for row in fields_by_row if row not in shared_rows]

    advanced_rows = [row for row in own_rows if has_marker(fields_by_row[row], ADVANCED)]
    usual_rows = [row for row in own_rows if row not in advanced_rows]

    blocks = []
    if usual_rows:
        blocks.append(_format_table("Setting", usual_rows))
    if shared_rows:
        names = ", ".join(f"`{fields_by_row[row].encode_name}`" for row in shared_rows)
        blocks.append(f"It also has these settings of {link}: {names}.")
    if subsections:
        blocks.append(f"It also contains {', '.join(subsections)}.")
    if advanced_rows:
        blocks.append(_format_table("Advanced setting", advanced_rows))
    return blocks, own_rows


def _format_table(heading: str, rows: list[str]) -> str:
    return "\n".join([f"| {heading} | Default | Description |", "|---|---|---|", *rows])


def _find_shared_rows(rows: list[str], earlier_tables: Tables) -> tuple[str, list[str]]:
    """Return the link to the earlier section that has the most of ``rows``, and those rows, if there are enough."""
    best_link = ""
    best_rows: list[str] = []
    for link, earlier_rows in earlier_tables.items():
        shared_rows = [row for row in rows if row in earlier_rows]
        if len(shared_rows) >= _SHARED_SETTINGS_MIN and len(shared_rows) > len(best_rows):
            best_link = link
            best_rows = shared_rows
    return best_link, best_rows


def _format_name(field: inspect.Field, all_sections: Sections) -> str:
    """Return a setting's name, as a link if it holds a section."""
    inner, is_list = _nested_section(field.type)
    if inner is None or inner.cls not in all_sections:
        return f"`{field.encode_name}`"
    paths, _ = all_sections[inner.cls]
    suffix = "[]" if is_list else ""
    return f"[`{field.encode_name}{suffix}`]({_anchor(paths)})"


def _format_row(field: inspect.Field, default: str, all_sections: Sections) -> str:
    description = schema.description(field.type)
    if not _is_type_evident(field):
        description += f" *({describe_value(field)})*"
    cells = (_format_name(field, all_sections), default, description)
    return "| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |"


def _is_type_evident(field: inspect.Field) -> bool:
    """Return whether a setting's type and bounds follow from the rest of its row, as the introduction explains."""
    type_text = describe_value(field)
    description = schema.description(field.type)
    type_info = schema.strip_metadata(field.type)
    if isinstance(type_info, inspect.LiteralType):
        return all(f"`{value}`" in description for value in type_info.values)
    if type_text in ("section", "list of sections"):
        return True
    if field.required:
        return type_text == "non-empty text"
    if field.default is None or field.default is msgspec.UNSET:
        return False

    if field.default == 0 or re.search(r"\b0: ", description):
        type_text = type_text.removesuffix(" ≥ 0")
    return type_text in ("boolean", "integer", "text", "list", "mapping", unit(field.encode_name))


def _docstring(type_info: inspect.StructType) -> str:
    """Return the docstring of a section's struct."""
    return re.sub(r"\n\s*", "\n", (type_info.cls.__doc__ or "").strip())


def _main_path(paths: list[str]) -> str:
    """Return the least deeply nested of the ``paths`` at which a section occurs.

    A path under ``auth`` wins over all others. For example, permissions occur both there and elsewhere, and are titled
    with their path under ``auth``.
    """
    return min(paths, key=lambda candidate: (not candidate.startswith("auth."), candidate.count(".")))


def _title(paths: list[str]) -> str:
    path = _main_path(paths)
    return f"`{path}`" if path else "Top level"


def _anchor(paths: list[str]) -> str:
    """Return the URL fragment that GitHub generates for the section's title."""
    return "#" + re.sub(r"[^a-z0-9_-]", "", _title(paths).lower().replace(" ", "-"))


def describe_value(field: inspect.Field) -> str:
    """Describe a setting's type, unit and bounds."""
    if schema.is_secret(field):
        return "secret"

    choices = schema.choices(field.type)
    if field.default is None:  # The default already shows that null is accepted.
        choices = [choice for choice in choices if not isinstance(choice, inspect.NoneType)]
    return " or ".join(_describe_type(field.encode_name, choice) for choice in choices)


def _describe_type(name: str, type_info: inspect.Type) -> str:
    match type_info:
        case inspect.BoolType():
            return "boolean"
        case inspect.IntType():
            return (unit(name) or "integer") + _describe_range(name, type_info)
        case inspect.FloatType():
            return (unit(name) or "number") + _describe_range(name, type_info)
        case inspect.StrType():
            return _describe_text(type_info)
        case inspect.LiteralType():
            return ", ".join(f"`{value}`" for value in type_info.values)
        case inspect.VarTupleType():
            noun = "non-empty list" if type_info.min_length else "list"
            return noun + _describe_items(type_info.item_type)
        case inspect.DictType():
            return "mapping" + _describe_items(type_info.value_type)
        case inspect.StructType():
            return "reference" if type_info.cls is SecretRef else "section"
    return schema.words(type_info)


def _describe_range(name: str, type_info: inspect.IntType | inspect.FloatType) -> str:
    """Describe a number's bounds as a suffix, except for those that the introduction states."""
    if type_info.ge is None and type_info.gt != 0:
        return schema.bounds(type_info) or ", of any sign"

    maximum = ""
    if type_info.le is not None and type_info.le not in (SECONDS_MAX, WHOLE_MAX):
        maximum = _format_quantity(name, type_info.le)
    if type_info.ge is None:
        return f" ≤ {maximum}" if maximum else ""

    minimum = _format_quantity(name, type_info.ge)
    return f", {minimum} to {maximum}" if maximum else f" ≥ {minimum}"


def _describe_text(type_info: inspect.StrType) -> str:
    if type_info.pattern is not None:
        delimiter = "``" if "`" in type_info.pattern else "`"
        return f"text matching {delimiter}{type_info.pattern}{delimiter}"
    if type_info.max_length == NAME_BYTES_MAX:
        return "name" if type_info.min_length else "name or empty"
    if type_info.max_length is None and type_info.min_length:
        return "non-empty text"
    return schema.words(type_info)


def _describe_items(type_info: inspect.Type) -> str:
    """Describe the items of a list or mapping as a suffix, which is empty if they are text."""
    choices = (type_info.extra_json_schema or {}).get("enum") if isinstance(type_info, inspect.Metadata) else None
    if choices:
        return " of " + ", ".join(f"`{choice}`" for choice in choices)
    if schema.accepts_reference(type_info):
        return " of texts or references"
    if schema.section(type_info) is not None:
        return " of sections"

    item_type = schema.strip_metadata(type_info)
    if isinstance(item_type, inspect.IntType):
        return " of integers"
    if isinstance(item_type, inspect.LiteralType):
        return " of " + _describe_type("", item_type)
    return ""


def unit(name: str) -> str:
    """Return the unit implied by a setting's name, or ""."""
    words = name.split("_")
    if "_per_s_" in f"{name}_":
        return f"{words[words.index('per') - 1]} a second"
    return next((_UNITS[word] for word in reversed(words) if word in _UNITS), "")


def _format_quantity(name: str, number: float) -> str:
    """Format a value of the setting ``name`` as a configuration can give it, such as ``16MiB`` or ``7d``."""
    suffixes = {"bytes": _SIZE_SUFFIXES, "seconds": _DURATION_SUFFIXES}.get(unit(name), {})
    for suffix, factor in suffixes.items():
        if number and number % factor == 0:
            return f"{int(number // factor)}{suffix}"
    return str(number).removesuffix(".0")


def describe_default(field: inspect.Field) -> str:
    """Format a setting's default value."""
    if field.required:
        return "*required*"
    return _format_value(field.encode_name, schema.default(field))


def _format_value(name: str, value: object) -> str:
    """Format a default of the setting ``name``."""
    if value is msgspec.UNSET:
        return "not set"
    if value is NOTHING:
        return "none"
    if isinstance(value, msgspec.Struct) and not without_defaults(value):
        return ""  # The section's own table has the defaults.
    if isinstance(value, int | float) and not isinstance(value, bool):
        return f"`{_format_quantity(name, value)}`"
    return f"`{json.dumps(without_defaults(value), ensure_ascii=False)}`"


def without_defaults(value: Any) -> Any:
    """Convert ``value`` to plain data, omitting fields that have their default values."""
    if isinstance(value, msgspec.Struct):
        changed = {
            field.encode_name: getattr(value, field.name)
            for field in schema.struct(type(value)).fields
            if field.required or getattr(value, field.name) != schema.default(field)
        }
        return {name: without_defaults(item) for name, item in changed.items()}
    return [without_defaults(item) for item in value] if isinstance(value, tuple) else value
