"""Lists the active configuration for the admin API, one row per setting, with secrets masked."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import msgspec

from relay.admin.schema.node import SettingShown
from relay.config import Config
from relay.config.loader import schema as shapes
from relay.config.loader.load import mask_secrets

_NONE: Any = object()


def settings(config: Config) -> Iterator[SettingShown]:
    """Yield every leaf setting, in the order of the documentation."""
    return _walk(mask_secrets(config), (), None)


def _walk(value: msgspec.Struct, path: shapes.Path, before: msgspec.Struct | None) -> Iterator[SettingShown]:
    """Yield the settings of a section. ``before`` is the section's default value, if it has one."""
    for field in shapes.struct(type(value)).fields:
        found, field_path = getattr(value, field.name), (*path, field.encode_name)
        default = getattr(before, field.name, _NONE) if before is not None else _default(field)
        if isinstance(found, msgspec.Struct):
            yield from _walk(found, field_path, default if type(default) is type(found) else None)
        elif isinstance(found, tuple) and found and isinstance(found[0], msgspec.Struct):
            same = found == default
            for number, each in enumerate(found):
                yield from _walk(each, (*field_path, number), each if same else None)
        else:
            text = msgspec.json.encode(found).decode()
            description = shapes.description(field.type)
            yield SettingShown(path=shapes.dotted(field_path), value=text, default=found == default, about=description)


def _default(field: Any) -> Any:
    return _NONE if field.required else shapes.default(field)
