"""Rejects a document that would be expensive to parse, before the parser sees it.

The cost of PyYAML grows with the square of the nesting, and that of tomllib with the square of a dotted key's length.
YAML's tag prefixes and XML's namespaces are copied into each name that uses them. A few kilobytes could thus take
seconds or gigabytes. Each check here takes linear time, and leaves syntax errors to the parser.
"""

from __future__ import annotations

import contextlib
import re
from typing import Final
from xml.parsers import expat

import yaml

DEPTH_MAX: Final = 100
QUALIFIER_CHARACTERS_MAX: Final = 512
"""The longest YAML tag or XML namespace."""
ALIASED_VALUES_MAX: Final = 1_000_000
"""How many values the aliases of a YAML document may stand for, in total."""
FAST_YAML_LOADER: Final = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
"""libyaml's parser, if PyYAML was built with it. It accepts slightly different texts, so it is used only for checks."""

# The closing quotes are optional, because an unterminated string would otherwise be scanned again from each quote.
_JSON_TOKEN: Final = re.compile(r'"(?:[^"\\]+|\\.)*"?|[][{}]', re.DOTALL)
_TOML_TOKEN: Final = re.compile(
    r'"""(?:[^"\\]+|\\.|"(?!""))*"{0,5}'
    r"|'''(?:[^']+|'(?!''))*'{0,5}"
    r'|"(?:[^"\\\n]+|\\.)*"?'
    r"|'[^'\n]*'?"
    r"|#[^\n]*"
    r"|[][{}.,=\n]",
    re.DOTALL,
)
_TOO_LONG: Final = QUALIFIER_CHARACTERS_MAX + 1
_LONG_NAMESPACE: Final = re.compile(rf"""\sxmlns(?::[^\s=]*)?\s*=\s*(?:"[^"]{{{_TOO_LONG}}}|'[^']{{{_TOO_LONG}}})""")


class TooComplex(ValueError):
    """A document exceeds a limit. The message names the limit and the line, and does not quote the document."""


def _too_deep(line: int) -> TooComplex:
    return TooComplex(f"nested too deeply (line {line}); at most {DEPTH_MAX} levels are allowed")


def _line_of(match: re.Match[str]) -> int:
    return match.string.count("\n", 0, match.start() + 1) + 1


def check_json(text: str) -> None:
    """Raise ``TooComplex`` if the JSON text is nested too deeply."""
    depth = 0
    for match in _JSON_TOKEN.finditer(text):
        if match[0] in ("[", "{"):
            depth += 1
            if depth > DEPTH_MAX:
                raise _too_deep(_line_of(match))
        elif match[0] in ("]", "}"):
            depth -= 1


def check_toml(text: str) -> None:
    """Raise ``TooComplex`` if the TOML text is nested too deeply. Each part of a dotted key counts as a level."""
    depth = table_depth = 1
    is_in_key = True
    open_brackets: list[tuple[str, int]] = []  # The open arrays and inline tables, with the depth inside each.
    for match in _TOML_TOKEN.finditer(text):
        token = match[0]
        if token == "." and is_in_key:
            depth += 1
        elif token == "=":
            is_in_key = False
        elif token == "\n" and not open_brackets:
            depth = table_depth
            is_in_key = True
        elif token == "[" and is_in_key and not open_brackets:  # A table's header begins.
            depth = 2
        elif token == "]" and not open_brackets:
            table_depth = depth
        elif token in ("[", "{"):
            depth += 1
            open_brackets.append((token, depth))
            is_in_key = token == "{"
        elif token in ("]", "}") and open_brackets:
            depth = open_brackets.pop()[1] - 1
            is_in_key = False
        elif token == "," and open_brackets:
            bracket, depth = open_brackets[-1]
            is_in_key = bracket == "{"

        if depth > DEPTH_MAX:
            raise _too_deep(_line_of(match))


def check_xml(text: str) -> None:
    """Raise ``TooComplex`` if the XML text is nested too deeply, or has a very long namespace or a DOCTYPE."""
    namespace = _LONG_NAMESPACE.search(text)
    if namespace is not None:
        raise TooComplex(
            f"a namespace is too long (line {_line_of(namespace)}); "
            f"at most {QUALIFIER_CHARACTERS_MAX} characters are allowed"
        )

    parser = expat.ParserCreate()
    depth = 0

    def start(name: str, attributes: object) -> None:
        nonlocal depth
        depth += 1
        if depth > DEPTH_MAX:
            raise _too_deep(parser.CurrentLineNumber)

    def end(name: str) -> None:
        nonlocal depth
        depth -= 1

    def doctype(*declaration: object) -> None:
        raise TooComplex(f"a DOCTYPE is not allowed (line {parser.CurrentLineNumber}), because it can define entities")

    parser.StartElementHandler = start
    parser.EndElementHandler = end
    parser.StartDoctypeDeclHandler = doctype
    with contextlib.suppress(expat.ExpatError):  # The real parser stops at the same place, and reports it.
        parser.Parse(text, True)


def check_yaml(text: str, *, allows_aliases: bool) -> None:
    """Raise ``TooComplex`` if libyaml finds that the text exceeds a limit.

    This only makes the refusal quick. The loader must apply ``YamlLimits`` too, because it may read further.
    """
    if FAST_YAML_LOADER is yaml.SafeLoader:
        return
    limits = YamlLimits(allows_aliases=allows_aliases)
    with contextlib.suppress(yaml.YAMLError, UnicodeError):  # The loader reports those errors that it agrees with.
        for event in yaml.parse(text, FAST_YAML_LOADER):
            limits.count(event)


def line_of_event(event: yaml.Event) -> int:
    """Return the line on which a YAML event begins, counting from 1."""
    assert event.start_mark is not None, "only events that a program creates have no position"
    return int(event.start_mark.line) + 1


class DepthLimitedLoader(yaml.SafeLoader):
    """A safe loader whose scanner stops at brackets that are nested too deeply.

    The scanner reads up to 1,024 characters ahead of the events, at a cost that grows with the square of the nesting.
    """

    def fetch_flow_collection_start(self, token_class: type[yaml.Token]) -> None:
        """Scan an opening bracket."""
        super().fetch_flow_collection_start(token_class)
        if self.flow_level > DEPTH_MAX:
            raise _too_deep(self.line + 1)


class YamlLimits:
    """Follows the events of a YAML parser, and stops it when the document exceeds a limit."""

    def __init__(self, *, allows_aliases: bool) -> None:
        self._allows_aliases = allows_aliases
        self._value_count = 0
        """The values so far, including those that aliases stand for."""
        self._aliased_count = 0
        self._open_collections: list[tuple[str | None, int]] = []
        """The anchor of each, and the number of values before it."""
        self._size_by_anchor: dict[str | None, int] = {}

    def count(self, event: yaml.Event) -> None:
        """Take the next event into account. Raises ``TooComplex``."""
        if isinstance(event, yaml.ScalarEvent | yaml.CollectionStartEvent):
            if event.tag is not None and len(event.tag) > QUALIFIER_CHARACTERS_MAX:
                raise TooComplex(
                    f"a tag is too long (line {line_of_event(event)}); "
                    f"at most {QUALIFIER_CHARACTERS_MAX} characters are allowed"
                )
            if isinstance(event, yaml.CollectionStartEvent):
                self._open_collections.append((event.anchor, self._value_count))
                if len(self._open_collections) > DEPTH_MAX:
                    raise _too_deep(line_of_event(event))
            self._value_count += 1
        elif isinstance(event, yaml.CollectionEndEvent):
            anchor, count_before = self._open_collections.pop()
            self._size_by_anchor[anchor] = self._value_count - count_before
        elif isinstance(event, yaml.AliasEvent):
            self._count_alias(event)

    def _count_alias(self, event: yaml.AliasEvent) -> None:
        line = line_of_event(event)
        if not self._allows_aliases:
            raise TooComplex(f"aliases are not allowed (line {line}), because they can expand to any size")
        size = self._size_by_anchor.get(event.anchor, 1)
        self._value_count += size
        self._aliased_count += size
        if self._aliased_count > ALIASED_VALUES_MAX:
            raise TooComplex(
                f"the aliases expand too far (line {line}); at most {ALIASED_VALUES_MAX} values are allowed"
            )
