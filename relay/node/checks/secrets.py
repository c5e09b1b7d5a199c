"""Warns about secrets with whitespace or invisible characters that were probably copied with them."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from relay.config import Config
from relay.config.loader.invisible import cleaned
from relay.config.loader.load import SecretText
from relay.config.loader.schema import Path, dotted


def secret_warnings(config: Config) -> Iterator[str]:
    """Yield a message for each such secret. It is used as it is, because the other side may have the same one."""
    for path, secret in _find_secrets(config, ()):
        # Whitespace around a PEM key, a JSON document or a connection string has no meaning.
        is_document = "\n" in secret.strip() or path[-1] == "dsn"
        if secret != secret.strip() and not is_document:
            fault = "begins or ends with whitespace"
        elif secret != cleaned(secret):
            fault = "contains an invisible character, such as a no-break space"
        else:
            continue
        yield f"{dotted(path)}: the secret {fault}, which counts as part of it; remove that unless it belongs there"


def _find_secrets(value: object, path: Path) -> Iterator[tuple[Path, str]]:
    if isinstance(value, SecretText):
        yield path, value
    elif isinstance(value, dict):  # as in ``plugin_settings``
        for key, item in value.items():
            yield from _find_secrets(item, (*path, str(key)))
    elif isinstance(value, tuple | list):
        for index, item in enumerate(value):
            yield from _find_secrets(item, (*path, index))
    elif isinstance(value, msgspec.Struct):
        for name, key in zip(value.__struct_fields__, value.__struct_encode_fields__, strict=True):
            yield from _find_secrets(getattr(value, name), (*path, key))
