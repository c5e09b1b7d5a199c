"""Warns about likely mistakes that can be seen only in a configuration's text, not in the loaded ``Config``."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Final

import msgspec.inspect as inspect
import yaml

from relay.config.loader import schema
from relay.config.loader.env import LEVEL, PREFIX
from relay.config.loader.invisible import invisible_characters
from relay.config.loader.parsers import FILE_BYTES_MAX, read_file, read_text

_OCTAL: Final = re.compile(r"[-+]?0+[1-7][0-7]+")


def file_notes(path: str) -> Iterator[str]:
    """Yield a message for each likely mistake in the file. Raises ``ConfigError``."""
    text = read_text(path, FILE_BYTES_MAX, path)
    if not read_file(path)[0]:
        yield "the file has no settings, so all defaults apply: no authentication, and listeners on 127.0.0.1 only"
    elif path.lower().endswith((".yaml", ".yml")):
        for number, message in invisible_characters(text):
            yield f"line {number}: {message}, or put the value in quotes if it belongs there"
        yield from _bare_sections(yaml.compose(text, yaml.SafeLoader), ())
        for number, message in _octal_numbers(text):
            yield f"line {number}: {message}"


def variable_notes(environ: Mapping[str, str]) -> Iterator[str]:
    """Yield a message for each likely mistake in a ``RELAY_*`` variable that holds a number."""
    for variable, text in environ.items():
        if not (variable.startswith(PREFIX) and _OCTAL.fullmatch(text.strip())):
            continue
        steps = variable.removeprefix(PREFIX).lower().split(LEVEL)
        type_info = schema.at(tuple(int(step) if step.isdecimal() else step for step in steps))
        choices = () if type_info is None else schema.choices(type_info)
        if any(isinstance(choice, inspect.IntType | inspect.FloatType) for choice in choices):
            yield f"{variable}: {_describe_octal(text.strip())}"


def _octal_numbers(text: str) -> Iterator[tuple[int, str]]:
    """Yield the line number and a message for each unquoted number whose leading zero changes its value."""
    for token in yaml.scan(text, yaml.SafeLoader):
        if isinstance(token, yaml.ScalarToken) and token.plain and _OCTAL.fullmatch(token.value):
            yield token.start_mark.line + 1, _describe_octal(token.value)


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
