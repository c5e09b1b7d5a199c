"""The differences between YAML 1.1, which PyYAML implements, and YAML 1.2, which most authors expect.

YAML 1.1 reads ``NO`` as false, ``17:30`` as 1050 and ``01234`` as 668. relay keeps those values, because existing
documents may rely on them, and warns. A document that begins with ``%YAML 1.2`` is read by that version's core schema
(https://yaml.org/spec/1.2.2/#103-core-schema), with the addition of merge keys.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterable, Iterator
from typing import Final

import attrs
import yaml

from relay.config.loader.parser_limits import (
    FAST_YAML_LOADER,
    DepthLimitedLoader,
    TooComplex,
    YamlLimits,
    line_of_event,
)

VERSION_1_2: Final = (1, 2)
TAG_PREFIX: Final = "tag:yaml.org,2002:"
LISTED_MAX: Final = 20

_CORE_SCHEMA: Final = re.compile(
    r"(?P<null>~|null|Null|NULL|)"
    r"|(?P<bool>true|True|TRUE|false|False|FALSE)"
    r"|(?P<int>[-+]?[0-9]+|0o[0-7]+|0x[0-9a-fA-F]+)"
    r"|(?P<float>[-+]?(?:\.[0-9]+|[0-9]+(?:\.[0-9]*)?)(?:[eE][-+]?[0-9]+)?|[-+]?\.(?:inf|Inf|INF)|\.(?:nan|NaN|NAN))"
    r"|(?P<merge><<)"
)
_OCTAL: Final = re.compile(r"[-+]?0+[1-7][0-7]+")
_UNCHANGED_TIMESTAMP: Final = re.compile(r"\d{4}-\d\d-\d\d(T\d\d:\d\d:\d\d(Z|[-+](?!00:00)\d\d:\d\d)?)?")
"""The dates and times whose JSON form is the same text."""
_RESOLVER_1_1: Final = yaml.resolver.Resolver()
_QUOTE: Final = "put it in quotes if it is text"


def type_in_1_2(text: str) -> str:
    """Return the type of an unquoted scalar in YAML 1.2, such as "int"."""
    match = _CORE_SCHEMA.fullmatch(text)
    return "str" if match is None else str(match.lastgroup)


def is_octal(text: str) -> bool:
    """Return whether ``text`` is a number whose leading zero changes its value in YAML 1.1."""
    return _OCTAL.fullmatch(text) is not None


@attrs.frozen
class Ambiguity:
    """An unquoted scalar that the two versions read differently.

    Attributes:
        path: The keys and indexes that lead to it, or to its mapping if it is a key.
        advice: How it is read, and the remedy. This does not quote ``text``, which may be a secret.
    """

    line: int
    column: int
    path: tuple[str | int, ...]
    is_key: bool
    text: str = attrs.field(repr=False)
    advice: str

    def __str__(self) -> str:
        return f"line {self.line}: the {'key' if self.is_key else 'value'} in column {self.column} {self.advice}"


def find_ambiguities(text: str) -> list[Ambiguity]:
    """Return the ambiguous scalars of a document. One that cannot be parsed has none."""
    for loader in (FAST_YAML_LOADER, DepthLimitedLoader):
        with contextlib.suppress(yaml.YAMLError, UnicodeError):
            try:
                return list(_ambiguities_in(yaml.parse(text, loader)))
            except TooComplex:
                break
    return []


def summarize(notes: list[str]) -> list[str]:
    """Shorten a long list of notes about one document's ambiguities."""
    if len(notes) <= LISTED_MAX:
        return notes
    rest = f"{len(notes) - LISTED_MAX} more values are ambiguous; begin with the lines `%YAML 1.2` and `---` to use 1.2"
    return [*notes[:LISTED_MAX], rest]


def ambiguity_notes(text: str) -> list[str]:
    """Return a warning, with its line and remedy, for each ambiguous scalar of a document."""
    return summarize([str(ambiguity) for ambiguity in find_ambiguities(text)])


@attrs.define
class _Collection:
    """A mapping or sequence that has begun. In a mapping, keys and values are both counted, and so alternate."""

    is_mapping: bool
    count: int = 0
    key: str = ""

    @property
    def expects_key(self) -> bool:
        return self.is_mapping and self.count % 2 == 0

    @property
    def step(self) -> str | int:
        return self.key if self.is_mapping else self.count


def _ambiguities_in(events: Iterable[yaml.Event]) -> Iterator[Ambiguity]:
    limits = YamlLimits(allows_aliases=True)
    parents = [_Collection(is_mapping=False)]  # The stream is a sequence of documents.
    for event in events:
        limits.count(event)
        if isinstance(event, yaml.DocumentStartEvent) and event.version is not None:
            return  # The author has chosen a version.
        if isinstance(event, yaml.CollectionStartEvent):
            parents.append(_Collection(isinstance(event, yaml.MappingStartEvent)))
        elif isinstance(event, yaml.CollectionEndEvent):
            parents.pop()
        elif isinstance(event, yaml.ScalarEvent):
            is_key = parents[-1].expects_key
            is_plain = event.implicit[0]
            advice = _advice_for(event.value) if is_plain else ""
            if advice:
                assert event.start_mark is not None
                path = tuple(parent.step for parent in parents[1 : -1 if is_key else None])
                yield Ambiguity(line_of_event(event), event.start_mark.column + 1, path, is_key, event.value, advice)
            if is_key:
                parents[-1].key = event.value

        if isinstance(event, yaml.CollectionEndEvent | yaml.ScalarEvent | yaml.AliasEvent):
            parents[-1].count += 1


def _advice_for(text: str) -> str:
    """Return the advice for an unquoted scalar, or "" if both versions give it the same value."""
    old_tag = _RESOLVER_1_1.resolve(yaml.ScalarNode, text, (True, False))  # type: ignore[no-untyped-call]
    old_type = old_tag.removeprefix(TAG_PREFIX)
    if is_octal(text):
        return f"is read as an octal number; {_QUOTE}, or write the number without leading zeros"
    if old_type == type_in_1_2(text):
        return ""
    if old_type == "bool":
        return f"is read as a Boolean; {_QUOTE}, or write true or false"
    if old_type in ("int", "float"):
        kind = "a number in base 60" if ":" in text else "a number"
        return f"is read as {kind}; {_QUOTE}, or write a plain decimal number"
    if old_type == "timestamp" and not _UNCHANGED_TIMESTAMP.fullmatch(text):
        return "is read as a time, and so loses its spelling; put it in quotes"
    if old_type == "str":
        return "is read as text, although YAML 1.2 reads a number; put it in quotes, or write a plain decimal number"
    return ""
