"""Lists the active configuration for the admin API, one row per setting, with secrets masked."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

import msgspec

from relay.admin.schema.node import SettingShown
from relay.config import Config
from relay.config.loader import schema
from relay.config.loader.load import mask_secrets

_NO_DEFAULT: Any = object()


class _Setting(NamedTuple):
    path: schema.Path
    field: msgspec.inspect.Field
    value: object
    default: object


def list_settings(config: Config) -> Iterator[SettingShown]:
    """Yield every leaf setting, in the order of the documentation."""
    for setting in _walk(mask_secrets(config), (), None):
        text = _as_json(setting.value)
        is_default = setting.value == setting.default
        yield SettingShown(
            path=schema.dotted(setting.path),
            value=text,
            default=is_default,
            about=schema.description(setting.field.type),
            # Readers compare the texts, so 30 and 30.0 must not differ.
            default_value=text if is_default else _as_json(setting.default),
        )


def _walk(section: msgspec.Struct, path: schema.Path, defaults: msgspec.Struct | None) -> Iterator[_Setting]:
    """Yield the settings of a section. ``defaults`` is the section's default value, if it has one."""
    for field in schema.struct(type(section)).fields:
        value = getattr(section, field.name)
        field_path = (*path, field.encode_name)
        if defaults is not None:
            default = getattr(defaults, field.name, _NO_DEFAULT)
        else:
            default = _default(field)

        if isinstance(value, msgspec.Struct):
            yield from _walk(value, field_path, default if type(default) is type(value) else None)
        elif isinstance(value, tuple) and value and isinstance(value[0], msgspec.Struct):
            for index, item in enumerate(value):
                yield from _walk(item, (*field_path, index), item if value == default else None)
        else:
            yield _Setting(field_path, field, value, default)


def _as_json(value: object) -> str:
    if value is _NO_DEFAULT:
        return ""
    return "null" if value is msgspec.UNSET else msgspec.json.encode(value).decode()


def _default(field: Any) -> Any:
    return _NO_DEFAULT if field.required else schema.default(field)
