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
    is_null: bool = False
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

    if not text.strip():
        return None, line
    settings = _convert_element(_parse_elements(text), shape, (), lines)
    return settings or None, line


def _parse_elements(text: str) -> _Element:
    parser = expat.ParserCreate()
    parser.buffer_text = True
    stack = [_Element("", 0)]

    def start(name: str, attributes: dict[str, str]) -> None:
        number = parser.CurrentLineNumber
        element = _Element(attributes.pop("key", name) if name == ENTRY else name, number)
        element.is_null = attributes.pop("xsi:nil", "") == "true"
        for key, value in attributes.items():
            namespace = key.partition(":")[0]
            if namespace not in ("xmlns", "xsi"):
                element.children.append(_Element(key, number, value))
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

    parser.StartElementHandler = start
    parser.EndElementHandler = end
    parser.CharacterDataHandler = characters
    parser.StartDoctypeDeclHandler = doctype
    try:
        parser.Parse(text, True)
    except expat.ExpatError as error:
        raise ConfigError(f":{error.lineno}: {expat.ErrorString(error.code)}") from None
    return stack[0].children[0]


def _convert_element(
    element: _Element, type_info: inspect.Type | None, path: schema.Path, lines: dict[schema.Path, int]
) -> Any:
    lines[path] = element.line
    if element.is_null:
        return None
    if not element.children:
        if element.text or _allows(type_info, inspect.StrType):
            return element.text
        return {} if _allows(type_info, inspect.StructType, inspect.DictType) else ""

    groups: dict[str, list[_Element]] = {}
    for child in element.children:
        groups.setdefault(child.name, []).append(child)
    return {
        name: _convert_siblings(group, type_info and schema.child(type_info, name), (*path, name), lines)
        for name, group in groups.items()
    }


def _convert_siblings(
    group: list[_Element], type_info: inspect.Type | None, path: schema.Path, lines: dict[schema.Path, int]
) -> Any:
    """Convert a group of sibling elements with the same name to the value of one setting."""
    first = group[0]
    is_list = _allows(type_info, inspect.VarTupleType)
    allows_single_value = not is_list or _allows(type_info, inspect.StrType)
    if len(group) == 1 and (first.is_null or allows_single_value):
        return _convert_element(first, type_info, path, lines)
    if not (is_list or type_info is None or _allows(type_info, inspect.AnyType)):
        raise ConfigError(f":{group[1].line}: {first.name} is given twice, first in line {first.line}")

    lines[path] = first.line
    if len(group) == 1 and not (first.text or first.children):
        return []
    item_type = type_info and schema.child(type_info, 0)
    return [_convert_element(element, item_type, (*path, index), lines) for index, element in enumerate(group)]


def _allows(type_info: inspect.Type | None, *kinds: type) -> bool:
    return type_info is not None and any(isinstance(choice, kinds) for choice in schema.choices(type_info))
