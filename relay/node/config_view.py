"""Lists the active configuration for the admin API, one row per setting, with secrets masked."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

import msgspec

from relay.admin.schema.node import SettingShown
from relay.config import Config
from relay.config.loader import schema
from relay.config.loader.load import mask_secrets
from relay.config.loader.versioned_defaults import default_for

_NO_DEFAULT: Any = object()


class _Setting(NamedTuple):
    path: schema.Path
    field: msgspec.inspect.Field
    value: object
    default: object


def list_settings(config: Config) -> Iterator[SettingShown]:
    """Yield every leaf setting, in the order of the documentation."""
    masked = mask_secrets(config)
    current = _walk(masked, (), None, config)
    original = _walk(masked, (), None, None)
    for setting, in_version_0 in zip(current, original, strict=True):
        text = _as_json(setting.value)
        yield SettingShown(
            path=schema.dotted(setting.path),
            value=text,
            default=setting.value == in_version_0.default,
            about=schema.description(setting.field.type),
            # Readers compare the texts, so 30 and 30.0 must not differ.
            default_value=text if setting.value == setting.default else _as_json(setting.default),
        )


def _walk(
    section: msgspec.Struct, path: schema.Path, defaults: msgspec.Struct | None, config: Config | None
) -> Iterator[_Setting]:
    """Yield the settings of a section.

    Args:
        defaults: The section's default value, if it has one.
        config: The configuration whose version of the defaults applies, or None for version 0.
    """
    for field in schema.struct(type(section)).fields:
        value = getattr(section, field.name)
        field_path = (*path, field.encode_name)
        if defaults is not None:
            default = getattr(defaults, field.name, _NO_DEFAULT)
        else:
            default = _default(field)
        if config is not None:
            default = default_for(config, field_path, default)

        if isinstance(value, msgspec.Struct):
            yield from _walk(value, field_path, default if type(default) is type(value) else None, config)
        elif isinstance(value, tuple) and value and isinstance(value[0], msgspec.Struct):
            is_default = _is_default_list(value, field_path, default, config)
            for index, item in enumerate(value):
                yield from _walk(item, (*field_path, index), item if is_default else None, config)
        else:
            yield _Setting(field_path, field, value, default)


def _is_default_list(
    entries: tuple[msgspec.Struct, ...], path: schema.Path, default: object, config: Config | None
) -> bool:
    """Return whether a list of sections is ``default``, apart from what the loader has filled into its entries."""
    if config is None or not isinstance(default, tuple) or len(entries) != len(default):
        return entries == default
    return all(
        setting.value == setting.default
        for index, entry in enumerate(entries)
        for setting in _walk(entry, (*path, index), default[index], config)
    )


def _as_json(value: object) -> str:
    if value is _NO_DEFAULT:
        return ""
    return "null" if value is msgspec.UNSET else msgspec.json.encode(value).decode()


def _default(field: Any) -> Any:
    return _NO_DEFAULT if field.required else schema.default(field)
