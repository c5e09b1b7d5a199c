"""Warns about likely mistakes that can be seen only in a configuration's text, not in the loaded ``Config``."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import yaml

from relay.config.loader import schema
from relay.config.loader.invisible import invisible_characters
from relay.config.loader.parsers import FILE_BYTES_MAX, read_file, read_text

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
