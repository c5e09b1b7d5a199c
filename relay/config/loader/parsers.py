"""Parses YAML, JSON, TOML and XML configuration files into dicts, lists and scalars. A duplicate key is an error.

The file extension selects the format. For YAML and XML, a setting's line number can be looked up for error messages.
"""

from __future__ import annotations

import functools
import json
import re
import tomllib
from collections.abc import Callable, Iterator
from pathlib import Path as FilePath
from typing import Final

import msgspec
import msgspec.inspect as inspect
import yaml

from relay.config import Config
from relay.config.loader.invisible import cleaned, invisible_characters
from relay.config.loader.parser_limits import check_json, check_toml
from relay.config.loader.redaction import masked_line
from relay.config.loader.schema import Path, root, struct
from relay.config.loader.schema import Tree as Tree
from relay.config.loader.yaml_versions import DECLARE_VERSION, FREE_FORM, Ambiguity, TypeLookup, load_yaml, types_in
from relay.config.types import Sent
from relay.errors import ConfigError

FILE_BYTES_MAX: Final = 4 * 1024 * 1024
LINES_LISTED_MAX: Final = 20
_TAB_MESSAGE: Final = "YAML is indented with spaces, and this line begins with a tab"
_LINE_WITHOUT_TEXT: Final = re.compile(r"[ -]*\w+:(?: +(?:[0-9.]+|true|false))?")
"""Matches a name with no value, a number or a Boolean. Any other value may be a plugin's secret."""
_UNKNOWN_TAG_MESSAGE: Final = "a value that begins with ! is a tag, and this one is unknown; put the text in quotes"
_PLAIN_MESSAGES: Final = (
    ("the indentation of this line does not fit the lines above it", "expected <block end>"),
    ("a colon is not possible here; check the indentation, or put the text in quotes", "mapping values are"),
    # PyYAML's messages for these quote the value, which may be a password.
    ("a value that begins with * is an alias, and this one has no anchor; put the text in quotes", "undefined alias"),
    ("a value that begins with & is an anchor, and this one is repeated; put the text in quotes", "second occurrence"),
    (_UNKNOWN_TAG_MESSAGE, "could not determine a constructor"),
    (_UNKNOWN_TAG_MESSAGE, "undefined tag handle"),
)
"""Pairs each of PyYAML's most common error messages with a plain explanation to show instead."""

Line = Callable[[Path], int | None]
"""Returns the line number of the value at a path, or None if it is unknown."""


def read_sent(sent: Sent, name: str) -> tuple[Tree, Line]:
    """Parse configuration text as ``read_file`` parses a file. Error messages refer to it as ``name``."""
    text = sent.text.removeprefix("\ufeff")
    if text.lstrip().startswith("{"):  # JSON, in which indentation is insignificant
        text = re.sub(r"^[ \t]+", lambda indentation: indentation[0].expandtabs(2), text, flags=re.MULTILINE)
    return _parse_text(text, _PARSERS[f".{sent.format}"], name, types_in(root()))


def read_file(
    path: str, settings: type[msgspec.Struct] | None = Config, type_at: TypeLookup | None = None
) -> tuple[Tree, Line]:
    """Parse a file, and return its data and a line number lookup. Raises ``ConfigError``.

    An empty file gives an empty dict. ``settings`` is the struct class that describes the file's contents. The XML
    parser needs it to recognize lists, and the YAML parser to find ambiguous values. Pass None for the files of other
    programs, or together with ``type_at`` for a YAML file that no struct describes.
    """
    parse = _PARSERS.get(FilePath(path).suffix.lower())
    if parse is None:
        raise ConfigError(f"{path}: a name that ends in {', '.join(_PARSERS)} is expected")
    if parse is _read_xml:
        parse = functools.partial(_read_xml, settings=settings)
    elif parse is _read_json and settings is None:
        parse = functools.partial(_read_json, parse=_parse_foreign_json)
    type_at = type_at or types_in(FREE_FORM if settings is None else struct(settings))
    return _parse_text(read_text(path, FILE_BYTES_MAX, path), parse, path, type_at)


def _parse_text(
    text: str, parse: Callable[[str], tuple[Tree, Line]], path: str, type_at: TypeLookup
) -> tuple[Tree, Line]:
    ambiguities: list[Ambiguity] = []
    try:
        tree, line = _read_yaml(text, type_at, ambiguities) if parse is _read_yaml else parse(text)
    except ConfigError as error:
        raise ConfigError(f"{path}{_describe_invisible(text) or error}") from None
    except (ValueError, OverflowError) as error:  # a limit, or a date or number that Python cannot represent
        raise ConfigError(f"{path}: {error}") from None
    except RecursionError:
        raise ConfigError(f"{path}: nested too deeply") from None
    if _has_changed_structure(text, tree, parse):
        raise ConfigError(f"{path}{_describe_invisible(text) or _describe_invisible(text, everywhere=True)}")
    if ambiguities:
        raise ConfigError("\n".join(_list_ambiguities(ambiguities, path)))
    return ({} if tree is None else tree), line


def _list_ambiguities(ambiguities: list[Ambiguity], path: str) -> Iterator[str]:
    for ambiguity in ambiguities[:LINES_LISTED_MAX]:
        yield f"{path}:{ambiguity.line}: {ambiguity.problem}"
    if len(ambiguities) > LINES_LISTED_MAX:
        yield f"{path}: {len(ambiguities) - LINES_LISTED_MAX} more values are ambiguous"
    yield f"{path}: or, {DECLARE_VERSION}"


def _describe_invisible(text: str, everywhere: bool = False) -> str:
    """Return ``:LINE: MESSAGE`` for the first invisible character, or ""."""
    return next((f":{number}: {message}" for number, message in invisible_characters(text, everywhere)), "")


def _has_changed_structure(text: str, tree: Tree, parse: Callable[[str], tuple[Tree, Line]]) -> bool:
    """Return whether invisible characters in ``text`` have changed the names or the nesting in ``tree``.

    The result may be valid: with a no-break space after its dash, a list of denied channels is one harmless pattern.
    """
    visible_text = cleaned(text)
    if visible_text == text:
        return False
    try:
        intended, _ = parse(visible_text)
    except ConfigError, ValueError, OverflowError, RecursionError:
        return False  # The text needs those characters, so they are deliberate.
    return _outline(tree, iter(range(len(text)))) != _outline(intended, iter(range(len(text))))


def _outline(tree: Tree, budget: Iterator[int]) -> object:
    """Return the keys and nesting of ``tree`` without its values. ``budget`` limits the expansion of YAML aliases."""
    if not isinstance(tree, dict | list):
        return None
    items = tree.items() if isinstance(tree, dict) else enumerate(tree)
    return [(key, _outline(value, budget)) for (key, value), _ in zip(items, budget, strict=False)]


def read_text(path: str, bytes_max: int, what: str, _errors: str = "strict") -> str:
    """Read a text file of at most ``bytes_max`` bytes. Raises ``ConfigError``, with ``what`` as the prefix."""
    try:
        with open(path, "rb") as file:
            data = file.read(bytes_max + 1)
    except (OSError, ValueError) as error:  # ValueError: a null character in the name
        raise ConfigError(f"{what}: {getattr(error, 'strerror', None) or error}") from None
    if len(data) > bytes_max:
        raise ConfigError(f"{what}: the file has more than {bytes_max} bytes")
    return decode_text(data, what, _errors)


def decode_text(data: bytes, what: str, errors: str = "strict") -> str:
    """Decode the content of a text file. Raises ``ConfigError``, with ``what`` as the prefix."""
    if b"\0" in data:  # UTF-16 without a byte order mark can be valid UTF-8.
        raise ConfigError(f"{what}: not UTF-8 (it has null bytes, as UTF-16 does); save the file as UTF-8")
    try:
        return data.decode("utf-8", errors).removeprefix("\ufeff")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ConfigError(f"{what}: not UTF-8 (byte {error.start}, line {line}); save the file as UTF-8") from None


def parse_yaml(text: str) -> Tree:
    """Parse a configuration's YAML text, whether or not it is ambiguous.

    Raises ``yaml.YAMLError`` or ``ValueError``, which includes ``TooComplex``.
    """
    return load_yaml(text, root()).value


def parse_toml(text: str) -> Tree:
    """Parse TOML text. Raises ``tomllib.TOMLDecodeError`` or ``TooComplex``."""
    check_toml(text)
    return tomllib.loads(text)


def parse_json(text: str) -> Tree:
    """Parse JSON text. Raises ``json.JSONDecodeError``, ``TooComplex``, or ``ConfigError`` for a duplicate key."""
    check_json(text)

    def unique(pairs: list[tuple[str, Tree]]) -> dict[str, Tree]:
        members: dict[str, Tree] = {}
        for name, value in pairs:
            if name in members:
                raise ConfigError(f": {name} is given twice")
            members[name] = value
        return members

    return json.loads(text, object_pairs_hook=unique)


def _parse_foreign_json(text: str) -> Tree:
    """Parse another program's JSON. As in Go, the last of two equal keys counts."""
    return json.loads(text)


def _read_yaml(
    text: str, shape: inspect.Type | TypeLookup = FREE_FORM, ambiguities: list[Ambiguity] | None = None
) -> tuple[Tree, Line]:
    """Parse YAML text, and append its ambiguous values to ``ambiguities``."""
    try:
        document = load_yaml(text, shape)
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark
        line = f":{mark.line + 1}" if mark is not None else ""
        tabbed = _tab_indented_lines(text)
        near = () if mark is None else (mark.line, mark.line - 1)
        for number in near:
            if number in tabbed:
                raise ConfigError(f":{number + 1}: {_describe_tab(tabbed[number])}") from None
        raise ConfigError(f"{line}: {describe_yaml_error(error, text)}") from None
    except yaml.YAMLError as error:
        raise ConfigError(f": {' '.join(str(error).split())}") from None
    if ambiguities is not None:
        ambiguities += document.ambiguities
    return document.value, functools.partial(_yaml_line, document.root)


def describe_yaml_error(error: yaml.MarkedYAMLError, text: str) -> str:
    """Describe a YAML syntax error, without its position and without revealing secrets."""
    mark = error.problem_mark
    problem = error.problem or ""
    # PyYAML may quote the line, such as a password that starts with *, & or !. End-of-file errors quote nothing.
    written = "" if mark is None else "".join(text.splitlines()[mark.line : mark.line + 1])
    if masked_line(written) != written and not any(part in problem for part in ("is given twice", "'<stream end>'")):
        return "this line cannot be read; put the value in quotes"

    for explanation, parser_text in _PLAIN_MESSAGES:
        if parser_text in problem:
            return explanation
    return ", ".join(part for part in (error.context, problem) if part)


def _describe_tab(corrected_line: str) -> str:
    """Describe a line that is indented with a tab. Quote its correction only if that reveals no secret."""
    if _LINE_WITHOUT_TEXT.fullmatch(corrected_line):
        return f"{_TAB_MESSAGE}; write `{masked_line(corrected_line)}`"
    return f"{_TAB_MESSAGE}; replace each tab with two spaces"


def _tab_indented_lines(text: str) -> dict[int, str]:
    """Find the lines that are indented with tabs.

    Return a mapping from the zero-based line number to the line with spaces instead of tabs.
    """
    corrected = {}
    for number, line in enumerate(text.splitlines()):
        indentation = line[: len(line) - len(line.lstrip())]
        if "\t" in indentation and line.strip():
            corrected[number] = indentation.replace("\t", "  ") + line.strip()
    return corrected


def _yaml_line(node: yaml.Node | None, path: Path) -> int | None:
    """Return the line number of the value at ``path``, or of its closest existing ancestor."""
    line = None
    for step in path:
        entry = None
        if isinstance(node, yaml.MappingNode):
            # The pairs that a merge key has added come first, and the mapping's own replace them.
            entry = next((pair for pair in reversed(node.value) if getattr(pair[0], "value", None) == step), None)
        elif isinstance(node, yaml.SequenceNode) and isinstance(step, int) and step < len(node.value):
            entry = (node.value[step], node.value[step])
        if entry is None:
            break
        key, node = entry
        line = key.start_mark.line + 1
    return line


def _no_line(path: Path) -> int | None:
    return None


def _read_json(text: str, parse: Callable[[str], Tree] = parse_json) -> tuple[Tree, Line]:
    try:
        tree = parse(text) if text.strip() else None
    except json.JSONDecodeError as error:
        raise ConfigError(f":{error.lineno}: {error.msg}") from None
    return tree, _no_line


def _read_toml(text: str) -> tuple[Tree, Line]:
    try:
        return parse_toml(text), _no_line
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f": {error}") from None


def _read_xml(text: str, settings: type[msgspec.Struct] | None = Config) -> tuple[Tree, Line]:
    from relay.config.loader.xml_file import parse_xml  # only needed for XML files

    return parse_xml(text, None if settings is None else struct(settings))


_PARSERS: Final[dict[str, Callable[[str], tuple[Tree, Line]]]] = {
    ".yaml": _read_yaml,
    ".yml": _read_yaml,
    ".json": _read_json,
    ".toml": _read_toml,
    ".xml": _read_xml,
}
