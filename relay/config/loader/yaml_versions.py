"""Reads and writes YAML 1.2, and finds the values to which YAML 1.1 gives another meaning.

PyYAML implements YAML 1.1, which reads ``NO`` as false, ``17:30`` as 1050 and ``01234`` as 668. relay reads the core
schema of YAML 1.2 (https://yaml.org/spec/1.2.2/#103-core-schema), with the addition of merge keys. Unless a text begins
with ``%YAML 1.2``, its author may have meant either version, so the configuration refuses such a value.

The type of a setting settles most cases: ``off`` cannot be a word where a Boolean is expected, nor ``12e4`` a number
where text is expected. A date counts as unambiguous if its text is also its form in JSON.
"""

from __future__ import annotations

import datetime
import re
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

import attrs
import msgspec
import msgspec.inspect as inspect
import yaml

from relay.config.loader import schema
from relay.config.loader.coercion import coerce_to_type
from relay.config.loader.invisible import cleaned
from relay.config.loader.parser_limits import DepthLimitedLoader, YamlLimits, check_yaml
from relay.config.loader.schema import Path, Tree

LISTED_MAX: Final = 20
FREE_FORM: Final = inspect.AnyType()
"""The type of data that no schema describes."""
DECLARE_VERSION: Final = "to accept what YAML 1.2 reads, begin with the lines `%YAML 1.2` and `---`"

_VERSION_1_2: Final = (1, 2)
_TAG_PREFIX: Final = "tag:yaml.org,2002:"
_TEXT_TAG: Final = f"{_TAG_PREFIX}str"
_INTEGER_TAG: Final = f"{_TAG_PREFIX}int"
_MERGE_TAG: Final = f"{_TAG_PREFIX}merge"
_CORE_SCHEMA: Final = re.compile(
    r"(?P<null>~|null|Null|NULL|)"
    r"|(?P<bool>true|True|TRUE|false|False|FALSE)"
    r"|(?P<int>[-+]?[0-9]+|0o[0-7]+|0x[0-9a-fA-F]+)"
    r"|(?P<float>[-+]?(?:\.[0-9]+|[0-9]+(?:\.[0-9]*)?)(?:[eE][-+]?[0-9]+)?|[-+]?\.(?:inf|Inf|INF)|\.(?:nan|NaN|NAN))"
    r"|(?P<merge><<)"
)
_LEADING_ZERO: Final = re.compile(r"[-+]?0[0-9_]+\Z")
_QUOTE: Final = "put it in quotes if it is text"

TypeLookup = Callable[[Path], inspect.Type | None]
"""Returns the type of the value at a path, or None if nothing belongs there."""


def types_in(shape: inspect.Type) -> TypeLookup:
    """Return the lookup for a text that holds a value of the type ``shape``."""

    def type_at(path: Path) -> inspect.Type | None:
        found = shape
        for step in path:
            if schema.allows(found, inspect.AnyType):
                return FREE_FORM
            inner = schema.child(found, step)
            if inner is None:
                return None
            found = inner
        return found

    return type_at


@attrs.frozen
class Ambiguity:
    """A scalar that the two versions read differently. Its description does not quote it, because it may be a secret.

    Attributes:
        is_whole_text: Whether the text consists of only this scalar.
        value_in_1_1: Its value in YAML 1.1.
    """

    line: int
    column: int
    is_key: bool
    is_whole_text: bool
    text: str = attrs.field(repr=False)
    value_in_1_1: object = attrs.field(repr=False)

    @property
    def problem(self) -> str:
        """How the versions differ, and the remedy."""
        return f"the {'key' if self.is_key else 'value'} in column {self.column} is ambiguous: {self._explain()}"

    def _explain(self) -> str:
        if isinstance(self.value_in_1_1, bool):
            return f"YAML 1.1 reads a Boolean, and 1.2 text; {_QUOTE}, or write true or false"
        if isinstance(self.value_in_1_1, datetime.date):
            return "YAML 1.1 reads a time, and 1.2 text; put it in quotes"
        if isinstance(self.value_in_1_1, str):
            return f"YAML 1.1 reads text, and 1.2 a number; {_QUOTE}, or write a plain decimal number"
        if _LEADING_ZERO.match(self.text):
            return f"YAML 1.1 reads an octal number; {_QUOTE}, or write a decimal number without leading zeros"
        number = "a number in base 60" if ":" in self.text else "a number"
        return f"YAML 1.1 reads {number}, and 1.2 text; {_QUOTE}, or write a plain decimal number"


def describe_ambiguities(ambiguities: Sequence[Ambiguity]) -> str:
    """Describe the first of a text's ambiguities, and say where the others are, in a single line."""
    first, *others = ambiguities
    sentences = [f"line {first.line}: {first.problem}"]
    if others:
        lines = list(dict.fromkeys(str(other.line) for other in others))
        listed = ", ".join(lines[:LISTED_MAX]) + (", …" if len(lines) > LISTED_MAX else "")
        sentences.append(f"There is more of that in {'line' if len(lines) == 1 else 'lines'} {listed}")
    return ". ".join([*sentences, f"Or, {DECLARE_VERSION}"])


@attrs.frozen
class YamlDocument:
    """A parsed text.

    Attributes:
        value: Its value in YAML 1.2.
        root: Its top node, which has the positions. An empty text has none.
        ambiguities: The scalars whose meaning depends on the version. A text that declares YAML 1.2 has none.
        declares_1_1: Whether it asks for YAML 1.1.
    """

    value: Tree
    root: yaml.Node | None
    ambiguities: list[Ambiguity]
    declares_1_1: bool


def load_yaml(text: str, shape: inspect.Type | TypeLookup, *, allows_aliases: bool = True) -> YamlDocument:
    """Parse a text whose types ``shape`` describes.

    Raises ``yaml.YAMLError`` or ``ValueError``, which includes ``TooComplex``.
    """
    check_yaml(text, allows_aliases=allows_aliases)
    loader = _Loader(text, allows_aliases=allows_aliases)
    try:
        root = loader.get_single_node()
        if root is None:
            return YamlDocument(None, None, [], declares_1_1=False)
        type_at = types_in(shape) if isinstance(shape, inspect.Type) else shape
        ambiguities = loader.settle_scalars(root, type_at)
        value = loader.construct_document(root)
    finally:
        loader.dispose()

    if loader.version is not None and loader.version >= _VERSION_1_2:
        return YamlDocument(value, root, [], declares_1_1=False)
    return YamlDocument(value, root, ambiguities, declares_1_1=loader.version is not None)


def _tag_in_1_2(text: str) -> str:
    match = _CORE_SCHEMA.fullmatch(text)
    return _TEXT_TAG if match is None else f"{_TAG_PREFIX}{match.lastgroup}"


class _Loader(DepthLimitedLoader):
    """A safe loader for YAML 1.2 that applies the limits, and rejects duplicate keys.

    Attributes:
        version: The version that the text declares, if any.
    """

    def __init__(self, stream: str, *, allows_aliases: bool) -> None:
        super().__init__(stream)
        self.version: tuple[int, int] | None = None
        self._limits = YamlLimits(allows_aliases=allows_aliases)
        self._tags_in_1_1: dict[yaml.Node, str] = {}
        """The scalars that the versions may read differently."""

    def get_event(self) -> Any:
        """Return the parser's next event."""
        event = super().get_event()  # type: ignore[no-untyped-call]
        self._limits.count(event)
        if isinstance(event, yaml.DocumentStartEvent):
            self.version = event.version
        return event

    def compose_scalar_node(self, anchor: Any) -> yaml.ScalarNode:
        """Compose a scalar, and give it its tag in YAML 1.2."""
        is_plain = self.peek_event().implicit[0]  # type: ignore[no-untyped-call]
        node = super().compose_scalar_node(anchor)
        tag_in_1_1 = node.tag
        if is_plain:
            node.tag = _tag_in_1_2(node.value)
        if node.tag != tag_in_1_1 or (node.tag == _INTEGER_TAG and _LEADING_ZERO.match(node.value)):
            self._tags_in_1_1[node] = tag_in_1_1
        return node

    def compose_mapping_node(self, anchor: Any) -> yaml.MappingNode:
        """Compose a mapping, and check it for duplicate keys."""
        node = super().compose_mapping_node(anchor)
        line_by_key: dict[str, int] = {}
        for key, _ in node.value:
            if isinstance(key, yaml.ScalarNode) and key.tag != _MERGE_TAG:
                if key.value in line_by_key:
                    problem = f"{key.value} is given twice, first in line {line_by_key[key.value]}"
                    raise yaml.constructor.ConstructorError(None, None, problem, key.start_mark)
                line_by_key[key.value] = key.start_mark.line + 1
        return node

    def construct_object(self, node: yaml.Node, deep: bool = False) -> Any:
        """Return the value of a node."""
        if isinstance(node, yaml.ScalarNode) and node.tag == _INTEGER_TAG:
            if _tag_in_1_2(node.value) != _INTEGER_TAG:
                raise _unfit_tag(node)
            return int(node.value, 0 if node.value.startswith(("0o", "0x")) else 10)
        try:
            return super().construct_object(node, deep)
        except LookupError, AttributeError, TypeError:  # PyYAML assumes that a value fits its explicit tag.
            raise _unfit_tag(node) from None

    def settle_scalars(self, root: yaml.Node, type_at: TypeLookup) -> list[Ambiguity]:
        """Let the types decide between the versions where they can, and return the scalars for which they cannot."""
        if not self._tags_in_1_1:
            return []

        ambiguities = {}
        text_nodes = []
        for node, shape, is_key in _typed_scalars(root, (), type_at, set()):
            if node not in self._tags_in_1_1:
                continue
            try:
                old = yaml.constructor.SafeConstructor().construct_object(
                    yaml.ScalarNode(self._tags_in_1_1[node], node.value)
                )
            except yaml.YAMLError, ValueError, OverflowError:
                continue  # It has no meaning in YAML 1.1.

            new = self.construct_object(yaml.ScalarNode(node.tag, node.value))
            if isinstance(old, str) and not schema.allows(shape, inspect.IntType, inspect.FloatType, inspect.AnyType):
                text_nodes.append(node)
            elif _is_ambiguous(old, new, shape):
                line, column = node.start_mark.line + 1, node.start_mark.column + 1
                ambiguities[line, column] = Ambiguity(line, column, is_key, node is root, node.value, old)

        for node in text_nodes:
            # An alias may also put it where any value is allowed. Only a declared version gets past that ambiguity.
            if (node.start_mark.line + 1, node.start_mark.column + 1) not in ambiguities:
                node.tag = _TEXT_TAG
        return [ambiguities[position] for position in sorted(ambiguities)]


def _unfit_tag(node: yaml.Node) -> yaml.YAMLError:
    problem = f"the value does not fit its tag {node.tag.replace(_TAG_PREFIX, '!!')}"
    return yaml.constructor.ConstructorError(None, None, problem, node.start_mark)


def _typed_scalars(
    node: yaml.Node, path: Path, type_at: TypeLookup, visited: set[tuple[yaml.Node, int]]
) -> Iterator[tuple[yaml.Node, inspect.Type, bool]]:
    """Yield each scalar with its type, and whether it is a key. An alias can give one scalar several types."""
    shape = type_at(path)
    if shape is None or (node, id(shape)) in visited:
        return
    visited.add((node, id(shape)))

    if isinstance(node, yaml.ScalarNode):
        yield node, shape, False
    elif isinstance(node, yaml.SequenceNode):
        for index, item in enumerate(node.value):
            yield from _typed_scalars(item, (*path, index), type_at, visited)
    else:
        key_type = FREE_FORM if schema.allows(shape, inspect.AnyType) else inspect.StrType()
        for key, value in node.value:
            if key.tag == _MERGE_TAG:
                for merged in value.value if isinstance(value, yaml.SequenceNode) else [value]:
                    yield from _typed_scalars(merged, path, type_at, visited)
            elif isinstance(key, yaml.ScalarNode) and type_at((*path, key.value)) is not None:
                yield key, key_type, True
                yield from _typed_scalars(value, (*path, key.value), type_at, visited)


def _is_ambiguous(old: object, new: object, shape: inspect.Type) -> bool:
    """Return whether a setting of the type ``shape`` could be meant to have either value."""
    if isinstance(old, datetime.date):
        return bool(msgspec.to_builtins(old) != new)
    if coerce_to_type(old, shape) == coerce_to_type(new, shape):
        return False
    takes_text = schema.allows(shape, inspect.StrType, inspect.VarTupleType, inspect.AnyType)
    # Otherwise the value of YAML 1.1 does not fit the setting, and validation judges the other.
    return takes_text or type(old) in (int, float)


def dump_yaml(document: object, *, default_flow_style: bool | None = False, width: int = 120) -> str:
    """Format ``document`` as YAML that both versions read alike, preserving the order of its keys.

    Args:
        default_flow_style: Whether to write collections in brackets. None does so for those that contain only scalars.
    """

    def dump(allow_unicode: bool) -> str:
        return yaml.dump(
            document,
            Dumper=_Dumper,
            sort_keys=False,
            allow_unicode=allow_unicode,
            default_flow_style=default_flow_style,
            width=width,
        )

    text = dump(allow_unicode=True)
    # PyYAML does not escape these. It reads the first three as line breaks, and relay refuses the others in a name.
    if any(character in text for character in "\x85\u2028\u2029") or cleaned(text) != text:
        return dump(allow_unicode=False)
    return text


class _Dumper(yaml.SafeDumper):
    """Also quotes the texts that only YAML 1.2 would take for something else."""

    def represent_text(self, value: str | datetime.time) -> yaml.ScalarNode:
        text = str(value)
        return self.represent_scalar(_TEXT_TAG, text, style=None if _tag_in_1_2(text) == _TEXT_TAG else "'")


_Dumper.add_representer(str, _Dumper.represent_text)
_Dumper.add_representer(datetime.time, _Dumper.represent_text)  # Only TOML has this type.
