"""Validates ``plugin_settings`` against the types that the plugins declare, and converts each entry to its type.

No message contains text from an entry, because any of it may be a secret or come from a file or a variable.

A section whose only key is ``env`` or ``file`` is a reference, and cannot be a nested setting. A pydantic model can
accept unknown settings by setting ``extra``.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import takewhile
from typing import Any, Final, NamedTuple

import msgspec
from msgspec import inspect

from relay.app.settings import PluginSettings, Secret, declared_settings
from relay.config import Config
from relay.config.loader import schema
from relay.config.loader._secret_text import SecretText
from relay.config.loader.coercion import coerce_to_type
from relay.config.loader.error_messages import split_location, suggest_closest
from relay.config.loader.plugin_values import SECTION
from relay.config.loader.schema import Path, dotted
from relay.errors import ConfigError
from relay.node.checks.model_shapes import section_of_model
from relay.util.coroutines import APPLICATION_EXCEPTIONS
from relay.util.redaction import MASK
from relay.wire.typed import pydantic_bodies
from relay.wire.typed.costly_bodies import trusted_values
from relay.wire.typed.pydantic_bodies import Validator, find_validator, is_model_class
from relay.wire.typed.pydantic_refusals import HIDDEN_KEY, Refusal

WHOLE_WORD_CHARACTERS_MAX: Final = 3
"""Text up to this length is masked only as a whole word, since it would otherwise match everywhere."""

# Used literally, such a secret would be known to anyone who can read the file.
_VARIABLE: Final = re.compile(r"\$\{[A-Za-z_]\w*[^}]*\}|\$[A-Z_][A-Z0-9_]*")
_SECTION_TYPES: Final = (inspect.StructType, inspect.DataclassType, inspect.TypedDictType)


class SettingProblem(NamedTuple):
    """An error in ``plugin_settings``, with the path at which the user must correct it."""

    path: Path
    reason: str

    def __str__(self) -> str:
        return f"{dotted(self.path)}: {self.reason}"


def located_settings_problems(
    config: Config, plugins: Iterable[Any], bad_paths: Sequence[Path], source: Callable[[Path], str]
) -> list[str]:
    """Return every error in the settings of ``plugins``, with its position in the file.

    ``bad_paths`` and ``source`` come from ``review``. The values at those paths are placeholders, so errors that
    concern them are left out.
    """
    _, problems = _convert_all(config, plugins)
    return [
        f"{source(problem.path)}: {problem}"
        for problem in problems
        if not any(_is_within(problem.path, path) or _is_within(path, problem.path) for path in bad_paths)
    ]


def convert_settings(config: Config, plugins: Iterable[Any]) -> dict[str, Any]:
    """Return the settings of the plugins that declare any, by plugin name. Raises ``ConfigError``."""
    settings, problems = _convert_all(config, plugins)
    if problems:
        more = f" (and {len(problems) - 1} more: relay config check lists them)" if len(problems) > 1 else ""
        raise ConfigError(f"{problems[0]}{more}")
    return settings


def declaration_of(plugin: Any) -> tuple[str, PluginSettings[Any]] | None:
    """Return the name and value of the plugin's ``PluginSettings``, if it has one. May raise ``ConfigError``."""
    declared = declared_settings(plugin)
    if not declared:
        return None
    if len(declared) > 1:
        raise ConfigError(f"the plugin {plugin.name} has several PluginSettings ({', '.join(declared)}); keep one")
    if not hasattr(plugin, "__dict__"):
        raise ConfigError(f"the plugin {plugin.name} has nowhere to keep its settings; remove __slots__ from its class")

    name, declaration = declared.popitem()
    try:
        inspect.type_info(declaration.struct)
    except (NameError, TypeError) as error:
        raise ConfigError(f"the plugin {plugin.name}: {declaration.struct.__name__} cannot be used: {error}") from None
    return name, declaration


def _convert_all(config: Config, plugins: Iterable[Any]) -> tuple[dict[str, Any], list[SettingProblem]]:
    declarations = {plugin.name: declaration_of(plugin) for plugin in plugins}
    structs = {name: declared[1].struct for name, declared in declarations.items() if declared is not None}

    problems = []
    for name in config.plugin_settings:
        if name not in declarations:
            hint = suggest_closest(name, structs) or "; add it to handlers.plugins, or remove this entry"
            problems.append(SettingProblem((SECTION, name), f"there is no plugin with this name{hint}"))
        elif name not in structs:
            reason = "this plugin takes no settings; declare them with relay.app.PluginSettings, or remove this entry"
            problems.append(SettingProblem((SECTION, name), reason))

    settings = {}
    for name, struct in structs.items():
        converter = _EntryConverter()
        with trusted_values():
            converted = converter.convert(config.plugin_settings.get(name, {}), struct, (SECTION, name))
        problems += converter.problems
        if converted is not None:
            settings[name] = converted
    return settings, problems


class _EntryConverter:
    """Converts the entry of one plugin, and collects its errors in ``problems``."""

    def __init__(self) -> None:
        self.problems: list[SettingProblem] = []
        self._texts: set[str] = set()

    def convert(self, entry: Mapping[str, Any], struct: Any, path: Path) -> Any:
        """Return ``entry`` as a ``struct``, or None if it has errors."""
        prepared = self._prepare(entry, inspect.type_info(struct), path)
        validator = find_validator(struct)
        if validator is not None:
            converted = self._validate(prepared, validator, path)
            return None if self.problems else converted

        # msgspec stops at the first error, so each setting is first converted on its own.
        for field in msgspec.structs.fields(struct):
            field_path = (*path, field.encode_name)
            is_reported = any(_is_within(problem.path, field_path) for problem in self.problems)
            if field.encode_name in prepared and not is_reported:
                self._convert_value(prepared[field.encode_name], field.type, field_path)
        if self.problems:
            return None
        return self._convert_value(prepared, struct, path)

    def _prepare(self, value: Any, shape: inspect.Type | None, path: Path) -> Any:
        """Return a copy of ``value`` with text such as ``2m`` converted, and report unknown and missing names."""
        choices = [] if shape is None else schema.choices(shape)
        if isinstance(value, dict):
            sections = [choice for choice in choices if isinstance(choice, _SECTION_TYPES)]
            classes = [choice.cls for choice in choices if isinstance(choice, inspect.CustomType)]
            sections += [section_of_model(cls, value) for cls in classes if is_model_class(cls)]
            if len(sections) == 1:  # Several are a tagged union, which is left to msgspec.
                return self._prepare_section(value, sections[0], path)
            inner = next((choice.value_type for choice in choices if isinstance(choice, inspect.DictType)), None)
            return {key: self._prepare(item, inner, (*path, str(key))) for key, item in value.items()}
        if isinstance(value, list):
            inner = next((choice.item_type for choice in choices if isinstance(choice, inspect.CollectionType)), None)
            return [self._prepare(item, inner, (*path, index)) for index, item in enumerate(value)]
        return self._prepare_scalar(value, shape, path)

    def _prepare_section(self, entry: dict[Any, Any], section: Any, path: Path) -> dict[Any, Any]:
        shapes = {field.encode_name: field.type for field in section.fields}
        for name in entry:
            if name not in shapes and name != getattr(section, "tag_field", None):
                self._report((*path, str(name)), f"there is no such setting{suggest_closest(str(name), shapes)}")
        for field in section.fields:
            if field.required and field.encode_name not in entry:
                self._report(path, f"{field.encode_name} is missing")
        return {name: self._prepare(value, shapes.get(name), (*path, str(name))) for name, value in entry.items()}

    def _prepare_scalar(self, value: Any, shape: inspect.Type | None, path: Path) -> Any:
        is_text = isinstance(value, str)
        is_from_reference = isinstance(value, SecretText)
        if is_text:
            value = str.__str__(value)  # msgspec cannot encode a subclass, so a plugin could not send it.
            self._texts.add(value)
        if shape is None:
            return value

        choices = schema.choices(shape)
        if any(isinstance(choice, inspect.CustomType) and choice.cls is Secret for choice in choices):
            if is_text and not is_from_reference and _VARIABLE.fullmatch(value):
                self._report(path, "variables are not expanded in a secret; write {env: NAME} to read one")
            return value

        name = next(step for step in reversed(path) if isinstance(step, str))
        coerced = coerce_to_type(value, shape, name)
        if is_text:
            self._texts.add(str(coerced))
        if len(choices) == 1 and isinstance(choices[0], inspect.LiteralType) and coerced not in choices[0].values:
            self._report(path, f"expected {schema.words(shape)}")
        is_number = len(choices) == 1 and isinstance(choices[0], inspect.FloatType | inspect.IntType)
        if is_number and isinstance(coerced, str) and name.endswith(("_s", "_ms")):
            self._report(path, "expected a number, or a duration such as 500ms or 5m")
        return coerced

    def _validate(self, value: Any, validator: Validator, path: Path) -> Any:
        try:
            return validator.convert(value)
        except Refusal as refusal:
            reported = [problem.path for problem in self.problems]
            for inner_path, reason in refusal.problems:
                full_path = (*path, *takewhile(lambda step: step != HIDDEN_KEY, inner_path))
                if full_path not in reported:
                    self._report(full_path, reason)
        except APPLICATION_EXCEPTIONS as error:  # from the plugin's validators
            self._report(path, self._mask(f"{type(error).__name__}: {error}"))
        return None

    def _convert_value(self, value: Any, value_type: Any, path: Path) -> Any:
        try:
            return msgspec.convert(value, value_type, dec_hook=_convert_custom_type)
        except msgspec.ValidationError as error:
            reason, inner_path = split_location(error)
            self._report((*path, *inner_path), self._mask(re.sub(r"^(Expected|Invalid)\b", _lower, reason)))
        except APPLICATION_EXCEPTIONS as error:  # from the plugin's __post_init__
            self._report(path, self._mask(f"{type(error).__name__}: {error}"))
        return None

    def _report(self, path: Path, reason: str) -> None:
        self.problems.append(SettingProblem(path, reason))

    def _mask(self, message: str) -> str:
        """Remove the entry's text from a message that msgspec or the plugin has written."""
        patterns = sorted(set(self._patterns()), key=len, reverse=True)
        return re.sub("|".join(patterns), MASK, message, flags=re.IGNORECASE) if patterns else message

    def _patterns(self) -> Iterator[str]:
        for text in self._texts:
            for form in (text.strip(), repr(text)[1:-1]):
                if len(form) > WHOLE_WORD_CHARACTERS_MAX:
                    yield re.escape(form)
                elif form:
                    yield rf"(?<!\w){re.escape(form)}(?!\w)"


def _convert_custom_type(cls: type, value: object) -> object:
    validator = find_validator(cls)
    if validator is not None:
        return pydantic_bodies.from_builtins(validator, value)
    if cls is not Secret:
        raise TypeError(f"the plugin declares the type {cls.__name__}, which msgspec does not support")
    if not isinstance(value, str):
        raise TypeError("expected text, {file: PATH} or {env: NAME}; put a number in quotes")
    return Secret(value)


def _is_within(path: Path, outer: Path) -> bool:
    return path[: len(outer)] == outer


def _lower(match: re.Match[str]) -> str:
    return match[0].lower()
