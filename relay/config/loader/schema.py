"""Inspects the configuration's structs to list the settings and describe their types.

Error messages, environment overrides and the generated documentation use this module. A "shape" is a
``msgspec.inspect.Type``. A path is a tuple of names and indexes: ``("listeners", 0, "tls")`` is written
``listeners[0].tls``.
"""

from __future__ import annotations

import math
import re
from typing import Any, Final

import msgspec
import msgspec.inspect as inspect

from relay.config import Config
from relay.config._markers import DIALED, has_marker
from relay.config.types import WHOLE_MAX, SecretRef

Path = tuple[str | int, ...]
Tree = Any
"""Parsed data that has not been validated yet."""

SAMPLES: Final = ("x", "/", "/x", "0" * 64, f"sha256${'0' * 64}", f"{'A' * 43}=", "turn:localhost")
"""The strings from which ``sample`` chooses a valid placeholder.

For every required setting or list entry that is restricted by a regular expression, at least one of these strings must
match.
"""

NAMES_LISTED_MAX: Final = 12
"""Maximum number of valid names to list when none is close to the misspelled one."""

_structs: dict[type[msgspec.Struct], inspect.StructType] = {}


def struct(cls: type[msgspec.Struct]) -> inspect.StructType:
    """Return the type information for a section class."""
    if cls not in _structs:
        _cache_sections(inspect.type_info(cls))
    return _structs[cls]


def _cache_sections(type_info: inspect.Type) -> None:
    """Cache the type information of every section within ``type_info``.

    Otherwise each later lookup of a section would evaluate all of its annotations again.
    """
    for choice in choices(type_info):
        if isinstance(choice, inspect.StructType) and choice.cls not in _structs:
            _structs[choice.cls] = choice
            for setting in choice.fields:
                _cache_sections(setting.type)
        elif isinstance(choice, inspect.VarTupleType):
            _cache_sections(choice.item_type)
        elif isinstance(choice, inspect.DictType):
            _cache_sections(choice.value_type)


def root() -> inspect.StructType:
    """Return the type information for the whole configuration."""
    return struct(Config)


def all_sections() -> list[inspect.StructType]:
    """Return the type information for every section class."""
    root()  # This fills the cache.
    return list(_structs.values())


def dotted(path: Path) -> str:
    """Format ``path`` in dotted form, such as ``listeners[0].tls``."""
    text = ""
    for step in path:
        if isinstance(step, int):
            text += f"[{step}]"
        elif text:
            text += f".{step}"
        else:
            text = step
    return text


def strip_metadata(shape: inspect.Type) -> inspect.Type:
    """Return ``shape`` without its metadata."""
    while isinstance(shape, inspect.Metadata):
        shape = shape.type
    return shape


def description(shape: inspect.Type) -> str:
    """Return a setting's description, or "" if it has none."""
    if isinstance(shape, inspect.Metadata):
        return str((shape.extra_json_schema or {}).get("description", "")) or description(shape.type)
    return ""


def choices(shape: inspect.Type) -> list[inspect.Type]:
    """Return the members of a union type, or a list with just the type itself."""
    type_info = strip_metadata(shape)
    return (
        [strip_metadata(member) for member in type_info.types]
        if isinstance(type_info, inspect.UnionType)
        else [type_info]
    )


def allows(shape: inspect.Type, *kinds: type[inspect.Type]) -> bool:
    """Return whether ``shape`` is one of ``kinds``, or a union that contains one."""
    return any(isinstance(choice, kinds) for choice in choices(shape))


def section(shape: inspect.Type) -> inspect.StructType | None:
    """If ``shape`` is a struct type or a union that contains one, return that struct type. Otherwise return None."""
    return next((choice for choice in choices(shape) if isinstance(choice, inspect.StructType)), None)


def accepts_reference(shape: inspect.Type) -> bool:
    """Return whether a value of the type ``shape`` can be given as ``{file: PATH}`` or ``{env: NAME}``."""
    struct_type = section(shape)
    return struct_type is not None and struct_type.cls is SecretRef


def is_secret(setting: inspect.Field) -> bool:
    """Return whether ``setting`` is a secret, whose value must never appear in a message."""
    return accepts_reference(setting.type) and not has_marker(setting, DIALED)


def field(shape: inspect.StructType, name: str) -> inspect.Field | None:
    """Return a section's setting ``name``, or None."""
    return next((setting for setting in shape.fields if setting.encode_name == name), None)


def default(setting: inspect.Field) -> object:
    """Return the default value of an optional setting."""
    if setting.default is not msgspec.NODEFAULT:
        return setting.default
    if setting.default_factory is not msgspec.NODEFAULT:
        return setting.default_factory()
    return msgspec.UNSET


def as_written(value: object) -> Any:
    """Return the least that a file must say for ``value``, so that no mere default is later taken for a choice."""
    if isinstance(value, msgspec.Struct):
        items = ((setting, getattr(value, setting.name)) for setting in struct(type(value)).fields)
        return {setting.encode_name: as_written(item) for setting, item in items if item != default(setting)}
    if isinstance(value, dict):
        return {name: as_written(item) for name, item in value.items()}
    if isinstance(value, tuple):
        return [as_written(item) for item in value]
    return value


def child(shape: inspect.Type, step: str | int) -> inspect.Type | None:
    """Return the type of a field or entry of ``shape``, or None if there is none."""
    for choice in choices(shape):
        if isinstance(choice, inspect.StructType) and isinstance(step, str):
            setting = field(choice, step)
            if setting is not None:
                return setting.type
        if isinstance(choice, inspect.VarTupleType) and isinstance(step, int):
            return choice.item_type
        if isinstance(choice, inspect.DictType) and isinstance(step, str):
            return choice.value_type
    return None


def sample(shape: inspect.Type) -> object:
    """Return an arbitrary valid value for ``shape``, as plain data."""
    type_info = choices(shape)[0]
    match type_info:
        case inspect.BoolType():
            return False
        case inspect.IntType() | inspect.FloatType():
            minimum: float = 1
            if type_info.ge is not None:
                minimum = type_info.ge
            elif type_info.gt is not None:
                minimum = type_info.gt + 1
            return minimum if type_info.le is None else min(minimum, type_info.le)
        case inspect.LiteralType():
            return type_info.values[0]
        case inspect.VarTupleType():
            return [sample(type_info.item_type) for _ in range(type_info.min_length or 0)]
        case inspect.StructType():
            return {setting.encode_name: sample(setting.type) for setting in type_info.fields if setting.required}
        case inspect.DictType():
            return {}
        case inspect.StrType():
            pattern = type_info.pattern or ""
            return next((text for text in SAMPLES if re.search(pattern, text)), "")
    return None


def at(path: Path) -> inspect.Type | None:
    """Return the type of the setting at ``path``, or None if it does not exist."""
    type_info: inspect.Type | None = root()
    for step in path:
        type_info = child(type_info, step) if type_info is not None else None
    return type_info


def default_at(path: Path) -> Any:
    """Return a setting's default as a file would write it, or None if it has none."""
    parent = at(path[:-1])
    struct_type = section(parent) if parent is not None else None
    setting = field(struct_type, str(path[-1])) if struct_type is not None else None
    if setting is None or setting.required:
        return None
    return as_written(default(setting))


def words(shape: inspect.Type) -> str:
    """Describe the valid values of ``shape``, as a phrase that can follow the word "expected" in an error message."""
    if accepts_reference(shape):
        kinds = ["text", "{file: PATH}", "{env: NAME}"]
    else:
        kinds = [_describe_type(choice) for choice in choices(shape)]
    return kinds[0] if len(kinds) == 1 else f"{', '.join(kinds[:-1])} or {kinds[-1]}"


def _describe_type(type_info: inspect.Type) -> str:
    match type_info:
        case inspect.BoolType():
            return "true or false"
        case inspect.IntType():
            return f"a whole number{bounds(type_info)}"
        case inspect.FloatType():
            return f"a number{bounds(type_info)}"
        case inspect.StrType():
            return f"text{_describe_text_constraints(type_info)}"
        case inspect.LiteralType():
            return f"one of {', '.join(map(str, type_info.values))}"
        case inspect.VarTupleType():
            if type_info.max_length is not None:
                return f"a list of {type_info.min_length or 0} to {type_info.max_length} entries"
            return f"a list{' with at least one entry' if type_info.min_length else ''}"
        case inspect.StructType() | inspect.DictType():
            return "a section of settings"
        case inspect.NoneType():
            return "null"
        case inspect.AnyType():
            return "any value"
    raise AssertionError(f"the configuration has a kind of value without words: {type_info!r}")


def bounds(shape: inspect.IntType | inspect.FloatType) -> str:
    """Describe a number's bounds, as a suffix such as " of at least 1"."""
    minimum = f" above {_format_number(shape.gt)}" if shape.gt is not None else ""
    if shape.ge is not None:
        minimum = f" of at least {_format_number(shape.ge)}"
    if shape.le is None or shape.le == WHOLE_MAX:
        return minimum
    return f"{minimum}{' and' if minimum else ''} at most {_format_number(shape.le)}"


def _format_number(value: float) -> str:
    return str(int(value)) if math.isfinite(value) and value == int(value) else str(value)


def _describe_text_constraints(type_info: inspect.StrType) -> str:
    if type_info.pattern is not None:
        return f" that matches {type_info.pattern}"
    if type_info.max_length is not None:
        return f" of {type_info.min_length or 0} to {type_info.max_length} characters"
    return " that is not empty" if type_info.min_length else ""
