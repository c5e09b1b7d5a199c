"""Warns about likely mistakes that can be seen only in a configuration's text, not in the loaded ``Config``."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Final

import msgspec.inspect as inspect
import yaml

from relay.config.loader import schema
from relay.config.loader.env import LEVEL, PREFIX
from relay.config.loader.invisible import invisible_characters
from relay.config.loader.parsers import FILE_BYTES_MAX, read_file, read_text
from relay.config.loader.yaml_versions import find_ambiguities, is_octal, summarize

_YAML_SUFFIXES: Final = (".yaml", ".yml")


def file_notes(path: str) -> Iterator[str]:
    """Yield a message for each likely mistake in the file. Raises ``ConfigError``."""
    text = read_text(path, FILE_BYTES_MAX, path)
    if not read_file(path)[0]:
        yield "the file has no settings, so all defaults apply: no authentication, and listeners on 127.0.0.1 only"
    elif path.lower().endswith(_YAML_SUFFIXES):
        for number, message in invisible_characters(text):
            yield f"line {number}: {message}, or put the value in quotes if it belongs there"
        yield from _bare_sections(yaml.compose(text, yaml.SafeLoader), ())
        yield from setting_notes(text)


def yaml_file_notes(path: str) -> list[str]:
    """Return only the warnings about a configuration file's ambiguous YAML. Raises ``ConfigError``."""
    if not path.lower().endswith(_YAML_SUFFIXES):
        return []
    return setting_notes(read_text(path, FILE_BYTES_MAX, path))


def variable_notes(environ: Mapping[str, str]) -> Iterator[str]:
    """Yield a message for each ambiguous value in the ``RELAY_*`` variables that are read as YAML."""
    for variable, text in environ.items():
        if not variable.startswith(PREFIX):
            continue
        steps = variable.removeprefix(PREFIX).lower().split(LEVEL)
        path = tuple(int(step) if step.isdecimal() else step for step in steps)
        if schema.at(path[:1]) is None or _is_json(text):
            continue
        for note in setting_notes(text, path):
            yield f"{variable}: {note.removeprefix('line 1: ')}"


def setting_notes(text: str, root: schema.Path = ()) -> list[str]:
    """Return a warning for each value that YAML 1.1 may misread in ``text``, which holds the setting at ``root``.

    A setting's type settles most cases: ``off`` cannot be a word where a Boolean is expected, and a Boolean is an error
    where text is expected. Only numbers, and the free-form settings of the application, can be misread silently.
    """
    notes = []
    for ambiguity in find_ambiguities(text):
        path = (*root, *ambiguity.path)
        if _is_free_form(path):
            notes.append(str(ambiguity))
        elif ambiguity.path or _allows(root, inspect.IntType, inspect.FloatType):  # Otherwise it is taken as text.
            if is_octal(ambiguity.text):
                notes.append(f"line {ambiguity.line}: {_describe_octal(ambiguity.text)}")
            elif ":" in ambiguity.text:
                notes.append(str(ambiguity))
    return summarize(notes)


def _is_json(text: str) -> bool:
    try:
        json.loads(text)
    except (ValueError, RecursionError):
        return False
    return True


def _is_free_form(path: schema.Path) -> bool:
    return any(_allows(path[:length], inspect.AnyType) for length in range(1, len(path) + 1))


def _allows(path: schema.Path, *kinds: type[inspect.Type]) -> bool:
    type_info = schema.at(path)
    return type_info is not None and any(isinstance(choice, kinds) for choice in schema.choices(type_info))


def _describe_octal(text: str) -> str:
    return f"YAML reads {text} as the octal number {int(text, 8)}; write {int(text)} or {int(text, 8)}"


def _bare_sections(node: yaml.Node | None, path: schema.Path) -> Iterator[str]:
    """Warn about optional sections with nothing after the colon. Such a section looks enabled, but it is disabled."""
    type_info = schema.at(path)
    if node is None or type_info is None:
        return
    if isinstance(node, yaml.MappingNode):
        for key, value in node.value:
            yield from _bare_sections(value, (*path, str(key.value)))
    elif isinstance(node, yaml.SequenceNode):
        for index, value in enumerate(node.value):
            yield from _bare_sections(value, (*path, index))
    elif node.value == "" and len(schema.choices(type_info)) > 1 and not schema.accepts_reference(type_info):
        section = schema.section(type_info)
        name = path[-1]
        if section is not None:
            required = ", ".join(field.encode_name for field in section.fields if field.required)
            remedy = f"Give it {required}" if required else f"Write `{name}: {{}}` to enable it with its defaults"
            yield (
                f"line {node.start_mark.line + 1}: {schema.dotted(path)} has no value, which is the same as leaving it "
                f"out. {remedy}, or write `{name}: null` to silence this warning"
            )
