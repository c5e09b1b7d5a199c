"""Parses XML configuration files into the dicts, lists and strings that the other formats produce.

The root element may have any name. Its attributes and child elements are the settings::

    <relay workers="2">
      <listeners address="tcp:8000">
        <protocols>relay</protocols>
        <protocols>mqtt</protocols>
      </listeners>
    </relay>

A repeated element is a list. In XML, a list with one entry looks the same as a single value, and an empty section looks
the same as an empty string. The declared type of the setting resolves both ambiguities. Numbers and booleans stay text
until ``coercion`` converts them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final
from xml.parsers import expat

import attrs
import msgspec.inspect as inspect

from relay.config.loader import schema
from relay.errors import ConfigError

ENTRY: Final = "entry"
"""``<entry key="NAME">`` is read as an element called NAME. It is needed for names that are not valid in XML."""


@attrs.define
class _Element:
    name: str
    line: int
    text: str = ""
    chunks: list[str] = attrs.field(factory=list)
    null: bool = False
    children: list[_Element] = attrs.field(factory=list)


def parse_xml(text: str, shape: inspect.Type | None) -> tuple[Any, Callable[[schema.Path], int | None]]:
    """Parse ``text`` as settings of type ``shape``, or of unknown type if that is None.

    Returns:
        The settings, and a function that gives the line number for a path.

    Raises:
        ConfigError: The text is invalid. The message starts with ``:LINE:``.
    """
    lines: dict[schema.Path, int] = {}

    def line(path: schema.Path) -> int | None:
        return next((lines[path[:end]] for end in range(len(path), 0, -1) if path[:end] in lines), None)

    return (_value(_root(text), shape, (), lines) or None) if text.strip() else None, line


def _root(text: str) -> _Element:
    parser = expat.ParserCreate()
    parser.buffer_text = True
    stack = [_Element("", 0)]

    def start(name: str, attributes: dict[str, str]) -> None:
        number = parser.CurrentLineNumber
        element = _Element(attributes.pop("key", name) if name == ENTRY else name, number)
        element.null = attributes.pop("xsi:nil", "") == "true"
        settings = (each for each in attributes.items() if each[0].partition(":")[0] not in ("xmlns", "xsi"))
        element.children = [_Element(key, number, value) for key, value in settings]
        stack[-1].children.append(element)
        stack.append(element)

    def characters(data: str) -> None:
        stack[-1].chunks.append(data)

    def end(name: str) -> None:
        element = stack.pop()
        element.text = "".join(element.chunks).strip()
        if element.text and element.children:
            raise ConfigError(f":{element.line}: <{name}> has both text and settings; put the text in an element")

    def doctype(*_: object) -> None:
        raise ConfigError(f":{parser.CurrentLineNumber}: a DOCTYPE is not allowed, because it can define entities")

    parser.StartElementHandler, parser.EndElementHandler = start, end
    parser.CharacterDataHandler, parser.StartDoctypeDeclHandler = characters, doctype
    try:
        parser.Parse(text, True)
    except expat.ExpatError as error:
        raise ConfigError(f":{error.lineno}: {expat.ErrorString(error.code)}") from None
    return stack[0].children[0]


def _value(element: _Element, type_info: inspect.Type | None, path: schema.Path, lines: dict[schema.Path, int]) -> Any:
    lines[path] = element.line
    if element.null:
        return None
    if not element.children:
        is_section = _allows(type_info, inspect.StructType, inspect.DictType) and not _allows(
            type_info, inspect.StrType
        )
        return {} if is_section and not element.text else element.text
    groups: dict[str, list[_Element]] = {}
    for each in element.children:
        groups.setdefault(each.name, []).append(each)
    return {
        name: _setting(group, type_info and schema.child(type_info, name), (*path, name), lines)
        for name, group in groups.items()
    }


def _setting(
    group: list[_Element], type_info: inspect.Type | None, path: schema.Path, lines: dict[schema.Path, int]
) -> Any:
    """Convert a group of sibling elements with the same name to the value of one setting."""
    first, is_list = group[0], _allows(type_info, inspect.VarTupleType)
    if len(group) == 1 and (first.null or not is_list):
        return _value(first, type_info, path, lines)
    if not (is_list or type_info is None or _allows(type_info, inspect.AnyType)):
        raise ConfigError(f":{group[1].line}: {first.name} is given twice, first in line {first.line}")
    lines[path] = first.line
    if len(group) == 1 and not (first.text or first.children):
        return []
    item = type_info and schema.child(type_info, 0)
    return [_value(each, item, (*path, index), lines) for index, each in enumerate(group)]


def _allows(type_info: inspect.Type | None, *kinds: type) -> bool:
    return type_info is not None and any(isinstance(each, kinds) for each in schema.choices(type_info))
