"""Lists the active configuration for the admin API, one row per setting, with secrets masked."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import msgspec

from relay.admin.schema.node import SettingShown
from relay.config import Config
from relay.config.loader import schema
from relay.config.loader.load import mask_secrets

_NO_DEFAULT: Any = object()


def list_settings(config: Config) -> Iterator[SettingShown]:
    """Yield every leaf setting, in the order of the documentation."""
    return _walk(mask_secrets(config), (), None)


def _walk(section: msgspec.Struct, path: schema.Path, defaults: msgspec.Struct | None) -> Iterator[SettingShown]:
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
            is_default = value == default
            for index, item in enumerate(value):
                yield from _walk(item, (*field_path, index), item if is_default else None)
        else:
            text = "null" if value is msgspec.UNSET else msgspec.json.encode(value).decode()
            description = schema.description(field.type)
            yield SettingShown(path=schema.dotted(field_path), value=text, default=value == default, about=description)


def _default(field: Any) -> Any:
    return _NO_DEFAULT if field.required else schema.default(field)
