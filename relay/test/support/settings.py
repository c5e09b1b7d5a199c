"""Enumerates the settings of a configuration, and invents other values for them."""

import msgspec
from msgspec import inspect

from relay.config.auth import EVERYTHING
from relay.config.loader import schema

ALL_PERMISSIONS = schema.as_written(EVERYTHING)
"""The `permissions` of a login that may do everything except `bind`, for tests whose subject is not access."""
TEXTS = (
    "other",
    "/other",
    "127.0.0.2",
    "http://127.0.0.1:9/other",
    "tcp://127.0.0.1:9",
    "tcp:0:interface=127.0.0.2",
    "grpc",
    "stun:127.0.0.1:9",
    "turn:127.0.0.1:9",
    "40000-40100",
    "Europe/Paris",
    "5 4 * * *",
    "another secret that is long enough for any use",
    "1" * 64,
    f"sha256${'1' * 64}",
    f"{'B' * 42}A=",
)
"""Candidates for text settings, in the formats that various settings require."""


def walk_settings(section, path=()):
    """Yield the path, type and value of every setting in ``section`` that does not itself hold sections."""
    for setting in schema.struct(type(section)).fields:
        value = getattr(section, setting.name)
        setting_path = (*path, setting.name)
        if isinstance(value, msgspec.Struct):
            yield from walk_settings(value, setting_path)
        elif isinstance(value, tuple) and value and isinstance(value[0], msgspec.Struct):
            yield from walk_settings(value[0], (*setting_path, 0))
        else:
            yield setting_path, setting.type, value


def with_value(container, path, value):
    """Return a copy of a section or tuple in which ``path`` leads to ``value``."""
    if not path:
        return value
    step, *rest = path
    if isinstance(step, int):
        return (*container[:step], with_value(container[step], rest, value), *container[step + 1 :])
    return msgspec.structs.replace(container, **{step: with_value(getattr(container, step), rest, value)})


def other_values(type_info, current=None):
    """Yield values of a type that differ from ``current``. They may violate the setting's constraints."""
    for choice in schema.choices(type_info):
        for value in _values_near(choice, current):
            if value != current:
                yield value


def _values_near(type_info, current):
    match type_info:
        case inspect.BoolType():
            return [True, False]
        case inspect.IntType() | inspect.FloatType():
            number = current if isinstance(current, int | float) else 1
            return [number + 1, number - 1, number / 2]
        case inspect.LiteralType():
            return type_info.values
        case inspect.StrType() | inspect.AnyType():
            return TEXTS
        case inspect.VarTupleType():
            return [(*(current or ()), entry) for entry in other_values(type_info.item_type)] + [()]
        case inspect.DictType():
            return [{"other": value} for value in other_values(type_info.value_type)]
        case inspect.StructType():
            return [msgspec.convert(schema.sample(type_info), type_info.cls)]
    return [None]


def with_all_sections(section):
    """Return ``section`` with every optional section present, and with an entry in every list of sections."""
    changes = {}
    for setting in schema.struct(type(section)).fields:
        entry_type = schema.child(setting.type, 0)
        inner_type = entry_type or setting.type
        subsection = schema.section(inner_type)
        if subsection is not None and not schema.accepts_reference(inner_type):
            value = with_all_sections(next(other_values(subsection)))
            changes[setting.name] = value if entry_type is None else (value,)
    return msgspec.structs.replace(section, **changes)
