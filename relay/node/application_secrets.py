"""Finds the secrets in the settings of plugins and components, and masks them in the text of errors."""

from __future__ import annotations

import dataclasses
import json
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final
from urllib.parse import quote, quote_plus, unquote

import msgspec

from relay.app.settings import Secret
from relay.config import Config
from relay.config.loader._secret_text import SecretText
from relay.node.checks.plugin_settings import WHOLE_WORD_CHARACTERS_MAX
from relay.util.redaction import MASK, is_secret_name
from relay.wire.typed.pydantic_bodies import belongs_to_pydantic, is_model_class

FORMER_SECRETS_MAX: Final = 1000
"""How many secrets are still masked after reloads have replaced them, since a plugin may go on using those."""
TEXT_CHARACTERS_MIN: Final = 8
"""Text from a file or a variable counts as a secret from this length. Shorter text is often a number or a mode."""

_URL_PASSWORD: Final = re.compile(r"://[^/@:\s]*:(\S+)@")


class SecretMasker:
    """Replaces the secrets that it has been told about."""

    def __init__(self) -> None:
        self._secrets: list[str] = []
        self._pattern: re.Pattern[str] | None = None

    def learn(self, config: Config, typed_settings: Iterable[Any]) -> None:
        """Mask the secrets of ``config`` from now on. ``typed_settings`` are the settings as the plugins get them."""
        values = [*config.plugin_settings.values(), *typed_settings, *(each.extra for each in config.components)]
        current = dict.fromkeys(str.__str__(secret) for secret in _find_secrets(values) if secret.strip())
        former = [secret for secret in self._secrets if secret not in current]
        self._secrets = [*former[-FORMER_SECRETS_MAX:], *current]

        # The longest come first, because one secret may start with another.
        forms = sorted({form for secret in self._secrets for form in _written_forms(secret)}, key=len, reverse=True)
        self._pattern = re.compile("|".join(map(_pattern_for, forms))) if forms else None

    def mask(self, text: str) -> str:
        """Return ``text`` without the secrets."""
        return text if self._pattern is None else self._pattern.sub(MASK, text)


def _find_secrets(value: Any, has_secret_name: bool = False) -> Iterator[str]:
    if isinstance(value, str):
        is_from_reference = isinstance(value, SecretText) and len(value) >= TEXT_CHARACTERS_MIN
        if has_secret_name or is_from_reference or isinstance(value, Secret):
            yield value
        for password in _URL_PASSWORD.findall(value):
            yield from (password, unquote(password))
    elif isinstance(value, Mapping):
        for name, item in value.items():
            yield from _find_secrets(item, has_secret_name or is_secret_name(str(name)))
    elif isinstance(value, list | tuple | set | frozenset):
        for item in value:
            yield from _find_secrets(item, has_secret_name)
    elif isinstance(value, msgspec.Struct):
        yield from _find_secrets(msgspec.structs.asdict(value), has_secret_name)
    elif is_model_class(type(value)):
        yield from _find_secrets(dict(iter(value)), has_secret_name)
    elif belongs_to_pydantic(type(value)) and hasattr(value, "get_secret_value"):
        secret = value.get_secret_value()
        yield from _find_secrets(secret.decode(errors="replace") if isinstance(secret, bytes) else secret, True)
    elif dataclasses.is_dataclass(value):
        fields = {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
        yield from _find_secrets(fields, has_secret_name)


def _written_forms(secret: str) -> set[str]:
    """Return the ways in which an error may quote ``secret``."""
    data = secret.encode(errors="backslashreplace")
    escaped = {repr(secret)[1:-1], repr(data)[2:-1], json.dumps(secret)[1:-1], quote(data, safe=""), quote_plus(data)}
    # A traceback may indent each line of a key file.
    lines = {line.strip() for line in secret.splitlines() if len(line.strip()) >= TEXT_CHARACTERS_MIN}
    return {secret.strip(), *escaped, *lines}


def _pattern_for(form: str) -> str:
    return re.escape(form) if len(form) > WHOLE_WORD_CHARACTERS_MAX else rf"(?<!\w){re.escape(form)}(?!\w)"
