"""Generates the configuration reference: an introduction, and a table for each section of ``relay.config``."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any, Final

import msgspec
import msgspec.inspect as inspect

from relay.config.auth import EVERYTHING
from relay.config.loader import schema
from relay.config.loader.load import RESTART
from relay.config.types import NAME_BYTES_MAX, SECONDS_MAX, WHOLE_MAX, SecretRef, Section

INTRODUCTION: Final = """\
# Configuration reference

Every setting, with its default. A configuration file is YAML, JSON, TOML or XML, according to its extension, and
contains only what differs from the defaults. Without one, a node listens on loopback.

[Configuring relay](../deployment/configuration.md) explains paths, secrets, environment variables and how to check a
file. [`relay.yaml`](../examples/relay.yaml) is an example with comments, and `relay config docs` prints this page.

**Numbers** must be greater than zero, unless their type gives a minimum. Durations and sizes may have a unit, as in
`1m30s` or `16MiB`. The longest duration is a year.

**Names** have 1 to 255 characters. Those of channels, procedures and queues consist of segments joined by `.`. In a
pattern, `*` matches one segment, and a final `**` matches all that follow.

**Lists** hold text, unless their type says otherwise. Any setting whose default is `null` also accepts `null`.

**Secrets** are text, `{file: PATH}` or `{env: NAME}`.

**Anonymous sessions** are accepted from this machine until `auth` says how users log in. Until then, a node refuses to
start with an address that other machines can reach, unless you set `auth.allow_anonymous: true`, or `anonymous.access`
on that listener. [A proxy](../deployment/load-balancers.md) on this machine must pass its clients' addresses to relay.
"""

LIVE: Final = """\
## Changes while the node runs

SIGHUP makes the node reload its configuration. If that has an error, the node logs it and keeps the old one. Listeners
are identified by name. A new one starts, a removed one stops accepting (its connections stay open), and one with a new
address is replaced.

These settings need a restart, which the log reports: {restart}. `files` needs one only when the section is added or
removed.
"""

_SIZE_SUFFIXES: Final = {"GiB": 1024**3, "MiB": 1024**2, "KiB": 1024}
_DURATION_SUFFIXES: Final = {"d": 86_400, "h": 3600}
_SHARED_SETTINGS_MIN: Final = 4
"""A section repeats the settings that it shares with an earlier one, unless there are at least this many."""
_UNITS: Final = {"s": "seconds", "ms": "milliseconds", "bytes": "bytes"}


def page() -> str:
    """Return the reference as Markdown."""
    parts = [INTRODUCTION]
    all_sections = sections()
    for paths, type_info in all_sections.values():
        parts.append("\n".join(_section_lines(paths, type_info, all_sections)) + "\n")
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
    return result


def _nested_section(type_info: inspect.Type) -> tuple[inspect.StructType | None, bool]:
    """Return the section type inside a setting, if any, and whether the setting is a list of them."""
    for choice in schema.choices(type_info):
        if isinstance(choice, inspect.VarTupleType):
            return schema.section(choice.item_type), True
    return schema.section(type_info), False


Sections = dict[type, tuple[list[str], inspect.StructType]]


def _section_lines(paths: list[str], type_info: inspect.StructType, all_sections: Sections) -> Iterator[str]:
    yield f"## {_title(paths)}"
    yield ""
    yield _docstring(type_info)
    yield ""
    if len(paths) > 1:
        yield f"Used at {', '.join(f'`{path}`' for path in paths)}."
        yield ""

    sibling_paths, shared_fields = _find_shared_settings(type_info, all_sections)
    if shared_fields:
        names = ", ".join(f"`{field.encode_name}`" for field in shared_fields)
        yield f"It also has these settings of [{_title(sibling_paths)}]({_anchor(sibling_paths)}): {names}."
        yield ""

    yield "| Setting | Type | Default | Description |"
    yield "|---|---|---|---|"
    for field in type_info.fields:
        if field not in shared_fields:
            yield _format_row(field, all_sections)


def _find_shared_settings(
    type_info: inspect.StructType, all_sections: Sections
) -> tuple[list[str], list[inspect.Field]]:
    """Return the paths of an earlier section with the same base class, and the optional settings that both have."""
    base = type_info.cls.__bases__[0]
    if base is Section:
        return [], []

    paths, sibling = next(section for cls, section in all_sections.items() if issubclass(cls, base))
    shared_fields = [field for field in type_info.fields if field in sibling.fields and not field.required]
    if sibling.cls is type_info.cls or len(shared_fields) < _SHARED_SETTINGS_MIN:
        return [], []
    return paths, shared_fields


def _format_row(field: inspect.Field, all_sections: Sections) -> str:
    inner, _ = _nested_section(field.type)
    value = describe_value(field)
    description = schema.description(field.type)
    if inner is not None and inner.cls in all_sections:
        inner_paths, _ = all_sections[inner.cls]
        value = f"[{value}]({_anchor(inner_paths)})"
        first_sentence = re.split(r"\.(?:\s|$)", _docstring(inner))[0]
        description = description or first_sentence.replace("\n", " ")

    cells = (f"`{field.encode_name}`", value, describe_default(field), description)
    return "| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |"


def _docstring(type_info: inspect.StructType) -> str:
    """Return the docstring of a section's struct."""
    return re.sub(r"\n\s*", "\n", (type_info.cls.__doc__ or "").strip())


def _title(paths: list[str]) -> str:
    """Return a section's title, which is the least deeply nested of the ``paths`` at which it occurs.

    A path under ``auth`` wins over all others. For example, permissions occur both there and elsewhere, and are titled
    with their path under ``auth``.
    """
    path = min(paths, key=lambda candidate: (not candidate.startswith("auth."), candidate.count(".")))
    return f"`{path}`" if path else "Top level"


def _anchor(paths: list[str]) -> str:
    """Return the URL fragment that GitHub generates for the section's title."""
    return "#" + re.sub(r"[^a-z0-9_-]", "", _title(paths).lower().replace(" ", "-"))


def describe_value(field: inspect.Field) -> str:
    """Describe a setting's type, unit and bounds."""
    if schema.is_secret(field.type):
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
            return "section"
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
    value = schema.default(field)
    if value is msgspec.UNSET:
        return "not set"
    if value == EVERYTHING:
        return "everything but `bind`"
    if isinstance(value, msgspec.Struct) and not without_defaults(value):
        return ""  # The section's own table has the defaults.
    if isinstance(value, int | float) and not isinstance(value, bool):
        return f"`{_format_quantity(field.encode_name, value)}`"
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
