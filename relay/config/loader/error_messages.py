"""Builds configuration error messages that give the location, the expected value and the closest valid name.

    relay.yaml:12: limits.frame_byte_max: there is no such setting; did you mean frame_bytes_max?
    relay.yaml:14: timing.drain_s: expected a number of at least 0 …, got "soon"
    relay.yaml:3: listeners[0].protocols[1]: expected one of http, relay, websocket, got "websockets"; did you mean …
    RELAY_TIMING__DRAIN_S: timing.drain_s: expected a number of at least 0 and at most 31622400, got "soon"

msgspec detects the error and reports its path, such as ``$.limits``. The expected type comes from ``schema``.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable
from typing import Any, Final

import msgspec
import msgspec.inspect as inspect

from relay.config.loader import schema
from relay.config.loader.invisible import escaped
from relay.config.loader.redaction import masked
from relay.config.loader.schema import Path, dotted
from relay.config.loader.suggestions import HOSTS, PORTS, corrected_name, corrected_value, without_parts
from relay.wire.spelling import closest_name

VALUE_CHARACTERS_MAX: Final = 60

_ERROR_LOCATION: Final = re.compile(r"(?P<what>.*?)(?: - at (?P<key>`key` in )?`\$(?P<path>.*)`)?", re.DOTALL)
_STEP: Final = re.compile(r"\.(\w+)|\[(\d+|\.\.\.)\]")
_SETTING: Final = re.compile(r"\w+(?:\.\w+|\[\d+\])*(?=: )")
_UNKNOWN: Final = re.compile(r"Object contains unknown field `(.*)`", re.DOTALL)
_MISSING: Final = re.compile(r"Object missing required field `(.*)`")


def suggest_closest(wrong: str, right: Iterable[str]) -> str:
    """Return a message suffix that suggests the valid name closest to ``wrong``, or lists the valid names."""
    names = sorted(right)
    closest = closest_name(wrong.lower().replace("-", "_"), names, 0.5)
    if closest:
        return f"; did you mean {closest}?"
    if not names or len(names) > schema.NAMES_LISTED_MAX:
        return ""
    if len(names) == 1:
        return f"; the only valid name is {names[0]}"
    return f"; the valid names are {', '.join(names)}"


def format_for_error(value: object) -> str:
    """Format ``value`` for an error message: truncated, on one line and with secrets masked."""
    try:
        text = escaped(json.dumps(masked(value), ensure_ascii=False, default=str))
    except TypeError, ValueError, RecursionError:  # YAML allows non-string keys and recursive lists
        text = f"a {type(value).__name__}"
    return text if len(text) <= VALUE_CHARACTERS_MAX else f"{text[:VALUE_CHARACTERS_MAX]}…"


def explain(error: msgspec.ValidationError, tree: Any, source: Callable[[Path], str]) -> str:
    """Return the message for a validation error in ``tree``. ``source(path)`` returns where a value was set."""
    location = _ERROR_LOCATION.fullmatch(str(error))
    assert location is not None  # the pattern matches any string
    path, type_info, value = _resolve_location(tree, location["path"] or "")
    problem = location["what"]
    unknown = _UNKNOWN.fullmatch(problem)
    missing = _MISSING.fullmatch(problem)

    if location["key"] or _non_text_keys(value):
        invalid = next((key for key in value if not isinstance(key, str)), None)
        problem = f"the name of a setting must be text, got {format_for_error(invalid)}; put it in quotes"
    elif unknown:
        section = schema.section(type_info) if type_info is not None else None
        names = [setting.encode_name for setting in section.fields] if section is not None else []
        path = (*path, unknown[1])
        suggestion = corrected_name(path, value)
        problem = "there is no such setting" + (f"; {suggestion}" if suggestion else suggest_closest(unknown[1], names))
    elif missing:
        problem = f"{missing[1]} is missing"
    elif type_info is not None and path[:1] == ("plugin_settings",):
        problem = f"expected {schema.words(type_info)}"  # The value may hold a secret under any name.
    elif type_info is not None:
        line = "" if value is None else corrected_value(path, type_info, value)
        problem = _describe_mismatch(type_info, value) + (f"; write `{line}`" if line else "")

    return f"{source(path)}: {dotted(path)}: {problem}" if path else f"{source(path)}: {problem}"


def split_location(error: msgspec.ValidationError) -> tuple[str, Path]:
    """Return the problem that ``error`` describes, and its path as far as msgspec reports it."""
    location = _ERROR_LOCATION.fullmatch(str(error))
    assert location is not None  # the pattern matches any string
    known_steps = (location["path"] or "").partition("[...]")[0]
    return location["what"], tuple(int(index) if index else name for name, index in _STEP.findall(known_steps))


def path_of_error(error: msgspec.ValidationError) -> Path:
    """Return the path of the value that ``error`` is about, or of the unknown key that it names."""
    problem, path = split_location(error)
    unknown = _UNKNOWN.fullmatch(problem)
    return (*path, unknown[1]) if unknown else path


def _non_text_keys(value: object) -> list[object]:
    if not isinstance(value, dict):
        return []
    return [key for key in value if not isinstance(key, str)]


def insert_placeholder(error: msgspec.ValidationError, tree: Any) -> Path:
    """Replace the invalid value in ``tree`` with a valid one, so that validation can continue. Return its path.

    Raises ``LookupError`` if it cannot be replaced.
    """
    location = _ERROR_LOCATION.fullmatch(str(error))
    assert location is not None  # the pattern matches any string
    path, type_info, value = _resolve_location(tree, location["path"] or "")

    invalid_keys = _non_text_keys(value)
    if invalid_keys:
        for key in invalid_keys:
            del value[key]
        return path

    unknown = _UNKNOWN.fullmatch(location["what"])
    if unknown:
        if path[:1] == ("listeners",) and len(path) == 2 and unknown[1] in (*PORTS, *HOSTS):
            without_parts(value)
        else:
            del value[unknown[1]]
        return (*path, unknown[1])

    missing = _MISSING.fullmatch(location["what"])
    if missing:
        path = (*path, missing[1])
        type_info = schema.child(type_info, missing[1]) if type_info is not None else None
    if not path or type_info is None:
        raise LookupError(location["what"])

    parent = _parent_of(tree, path)
    last = path[-1]
    outer = schema.section(schema.at(path[:-1]) or schema.root())
    field = schema.field(outer, last) if outer is not None and isinstance(last, str) else None
    if field is not None and not field.required:
        del parent[last]
    else:
        parent[last] = schema.sample(type_info)
    return path


def is_caused_by_placeholder(sentence: str, place: Path) -> bool:
    """Return whether the error message ``sentence`` may have been caused by the placeholder at ``place``.

    ``insert_placeholder`` replaces invalid values with placeholders. The checks that compare several settings may then
    report errors that the user did not cause. Any error that mentions the placeholder's section is treated as such a
    side effect.

    The exception is an error about a listener's address. It is not treated as a side effect if the placeholder replaced
    a setting of that listener other than its address, port or host.
    """
    section = _top_level_section(place)
    independent = len(place) > 2 and place[0] == "listeners" and place[2] not in ("address", *PORTS, *HOSTS)
    return section in sentence and not (independent and sentence.startswith(f"{section}.address: "))


def prefix_with_source(sentence: str, source: Callable[[Path], str]) -> str:
    """Prefix an error message with the file location or environment variable that it concerns.

    The message comes from a check that compares several settings, and starts with the name of a setting.
    """
    setting = _SETTING.match(sentence)
    steps = [] if setting is None else _STEP.findall(f".{setting[0]}")
    path = tuple(int(index) if index else name for name, index in steps)
    return f"{source(path)}: {sentence}"


def _top_level_section(path: Path) -> str:
    """Return the dotted name of the top-level section or list entry that contains a path."""
    return dotted(path[:2] if len(path) > 1 and isinstance(path[1], int) else path[:1])


def not_one_of(allowed: Iterable[str], value: str) -> str:
    """Return the message for a value that is not in ``allowed``, suggesting the closest match."""
    names = sorted(allowed)
    return f"expected one of {', '.join(names)}, got {format_for_error(value)}{_did_you_mean(value, names)}"


def _did_you_mean(value: str, names: Iterable[str]) -> str:
    closest = closest_name(value.lower(), names, 0.5)
    return f"; did you mean {closest}?" if closest else ""


def _describe_mismatch(type_info: inspect.Type, value: object) -> str:
    if schema.accepts_reference(type_info):
        return f"expected {schema.words(type_info)}"
    text = f"expected {schema.words(type_info)}, got {format_for_error(value)}"
    literal = next((choice for choice in schema.choices(type_info) if isinstance(choice, inspect.LiteralType)), None)
    if literal is not None and isinstance(value, str):
        text += _did_you_mean(value, [str(choice) for choice in literal.values])
    return text


def _resolve_location(tree: Any, location: str) -> tuple[Path, inspect.Type | None, Any]:
    """Parse a path from a msgspec error, and return it with the expected type and the actual value."""
    path: Path = ()
    type_info: inspect.Type | None = schema.root()
    value = tree
    for name, index in _STEP.findall(location):
        step: str | int = name
        if index == "...":  # msgspec does not report the dict key
            step = _invalid_key(value, schema.child(type_info, "") if type_info is not None else None)
        elif index:
            step = int(index)
        path = (*path, step)
        type_info = schema.child(type_info, step) if type_info is not None else None
        try:
            value = value[step]
        except KeyError, IndexError, TypeError:
            value = None
    return path, type_info, value


def _parent_of(tree: Any, path: Path) -> Any:
    """Return the section or list that contains the value at ``path``."""
    for step in path[:-1]:
        tree = tree[step]
    return tree


def _invalid_key(values: dict[str, object], type_info: inspect.Type | None) -> str:
    """Return the key of the first entry in ``values`` that has a value that ``type_info`` does not allow."""
    expected = schema.strip_metadata(type_info) if type_info is not None else None
    if isinstance(expected, inspect.DictType):
        return next((key for key, value in values.items() if not isinstance(value, dict) or _non_text_keys(value)), "…")
    allowed = expected.values if isinstance(expected, inspect.LiteralType) else ()
    return next((key for key, value in values.items() if value not in allowed), "…")
