"""Files of the configuration: YAML, JSON and TOML into a tree of dicts, lists and scalars; names given twice refused.

The format is told by the extension. For YAML the line of a setting can be looked up, so that mistakes can name it.
"""

from __future__ import annotations

import functools
import json
import re
import tomllib
from codecs import BOM_UTF16_BE, BOM_UTF16_LE
from collections.abc import Callable
from pathlib import Path as FilePath
from typing import Any, Final

import yaml

from relay.config.loader.redaction import masked_line
from relay.config.loader.schema import Path
from relay.config.types import Sent
from relay.errors import ConfigError

FILE_BYTES_MAX: Final = 4 * 1024 * 1024
_TAB: Final = "YAML is indented with spaces, and this line begins with a tab"
_PLAINLY: Final = (
    ("the indentation of this line does not fit the lines above it", "expected <block end>"),
    ("a colon is not possible here; check the indentation, or put the text in quotes", "mapping values are"),
)
"""What PyYAML means by its words about the commonest mistakes."""

Tree = Any
"""What a file holds. Any: it is not yet known to be right."""
Line = Callable[[Path], int | None]
"""Gives the line of what is at a path; None where that is not known."""


def read_sent(sent: Sent, name: str, tabs: list[str]) -> tuple[Tree, Line]:
    """As ``read_file``; sentences call it ``name``."""
    text = sent.text.removeprefix("\ufeff")
    if text.lstrip().startswith("{"):  # JSON, whose indentation means nothing
        text = re.sub(r"^[ \t]+", lambda found: found[0].expandtabs(2), text, flags=re.MULTILINE)
    return _parsed(text, _PARSERS[f".{sent.format}"], name, tabs)


def read_file(path: str, tabs: list[str] | None = None) -> tuple[Tree, Line]:
    """What the file holds (nothing: an empty dict), and where. Raises ``ConfigError``.

    With ``tabs`` a YAML file that is indented by tabs is read nevertheless, and each such line told there.
    """
    parse = _PARSERS.get(FilePath(path).suffix.lower())
    if parse is None:
        raise ConfigError(f"{path}: a name that ends in {', '.join(_PARSERS)} is expected")
    return _parsed(read_text(path, FILE_BYTES_MAX, path), parse, path, tabs)


def _parsed(
    text: str, parse: Callable[[str], tuple[Tree, Line]], path: str, tabs: list[str] | None
) -> tuple[Tree, Line]:
    if tabs is not None and parse is _yaml:
        text = _without_tabs(text, path, tabs)
    try:
        tree, line = parse(text)
    except ConfigError as error:
        raise ConfigError(f"{path}{error}") from None
    except (ValueError, OverflowError) as error:  # a date or number that Python has no value for
        raise ConfigError(f"{path}: {error}") from None
    except RecursionError:
        raise ConfigError(f"{path}: nested too deeply") from None
    return ({} if tree is None else tree), line


def read_text(path: str, bytes_max: int, what: str) -> str:
    """The text of a file of at most ``bytes_max`` bytes. Raises ``ConfigError`` that begins with ``what``."""
    try:
        with open(path, "rb") as file:
            data = file.read(bytes_max + 1)
    except (OSError, ValueError) as error:  # ValueError: a null character in the name
        raise ConfigError(f"{what}: {getattr(error, 'strerror', None) or error}") from None
    if len(data) > bytes_max:
        raise ConfigError(f"{what}: the file has more than {bytes_max} bytes")
    # Some editors of Windows write UTF-16, all of them with a mark at the beginning.
    encoding = "utf-16" if data.startswith((BOM_UTF16_LE, BOM_UTF16_BE)) else "utf-8-sig"
    try:
        return data.decode(encoding)
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ConfigError(f"{what}: not UTF-8 (byte {error.start}, line {line}); save the file as UTF-8") from None


def parse_yaml(text: str) -> Tree:
    """The tree of a YAML text. Raises ``yaml.YAMLError`` or ``ValueError``."""
    return yaml.load(text, _Loader)  # a subclass of SafeLoader


def parse_json(text: str) -> Tree:
    """The tree of a JSON text. Raises ``json.JSONDecodeError``, or ``ConfigError`` for a name given twice."""

    def unique(pairs: list[tuple[str, Tree]]) -> dict[str, Tree]:
        found: dict[str, Tree] = {}
        for name, value in pairs:
            if name in found:
                raise ConfigError(f": {name} is given twice")
            found[name] = value
        return found

    return json.loads(text, object_pairs_hook=unique)


class _Loader(yaml.SafeLoader):
    """YAML in which a name cannot be given twice."""

    def compose_mapping_node(self, anchor: Any) -> yaml.MappingNode:
        """Compose, then look for names given twice."""
        node = super().compose_mapping_node(anchor)
        seen: dict[str, int] = {}
        for key, _ in node.value:
            if isinstance(key, yaml.ScalarNode) and key.tag != "tag:yaml.org,2002:merge":
                if key.value in seen:
                    problem = f"{key.value} is given twice, first in line {seen[key.value]}"
                    raise yaml.constructor.ConstructorError(None, None, problem, key.start_mark)
                seen[key.value] = key.start_mark.line + 1
        return node


def _yaml(text: str) -> tuple[Tree, Line]:
    try:
        tree = parse_yaml(text)
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark
        line = f":{mark.line + 1}" if mark is not None else ""
        tabbed = _tabbed(text)
        near = () if mark is None else (mark.line, mark.line - 1)
        for number in [each for each in near if each in tabbed]:
            raise ConfigError(f":{number + 1}: {_TAB}; write `{masked_line(tabbed[number])}`") from None
        raise ConfigError(f"{line}: {said(error, text)}") from None
    except yaml.YAMLError as error:
        raise ConfigError(f": {' '.join(str(error).split())}") from None
    composed = functools.cache(lambda: yaml.compose(text, _Loader))
    return tree, lambda path: _yaml_line(composed(), path)


def said(error: yaml.MarkedYAMLError, text: str) -> str:
    """What is wrong with ``text``, in PyYAML's words or plainer ones, without its place and without secrets."""
    mark, problem = error.problem_mark, error.problem or ""
    # What stands on the line may be in PyYAML's words: a password that begins with *, & or !. At the end nothing does.
    written = "" if mark is None else "".join(text.splitlines()[mark.line : mark.line + 1])
    if masked_line(written) != written and not any(each in problem for each in ("is given twice", "'<stream end>'")):
        return "this line cannot be read; put the value in quotes"
    plain = next((words for words, theirs in _PLAINLY if theirs in problem), "")
    return plain or ", ".join(each for each in (error.context, problem) if each)


def _tabbed(text: str) -> dict[int, str]:
    """The lines that begin with a tab, by number from 0, as they should be."""
    found = {}
    for number, line in enumerate(text.splitlines()):
        indentation = line[: len(line) - len(line.lstrip())]
        if "\t" in indentation and line.strip():
            found[number] = indentation.replace("\t", "  ") + line.strip()
    return found


def _without_tabs(text: str, path: str, told: list[str]) -> str:
    """``text``, unless tabs keep it from being read: then with spaces for them, and each line in ``told``."""
    tabbed = _tabbed(text)
    if not tabbed:
        return text
    try:
        parse_yaml(text)
    except yaml.YAMLError:
        told += [f"{path}:{number + 1}: {_TAB}; write `{masked_line(line)}`" for number, line in tabbed.items()]
        return "\n".join(tabbed.get(number, line) for number, line in enumerate(text.splitlines()))
    except (ValueError, RecursionError):
        pass  # it is told where the text is read in earnest
    return text


def _yaml_line(node: yaml.Node | None, path: Path) -> int | None:
    """The line of what is at ``path``, or of the innermost thing around it."""
    line = None
    for step in path:
        found = None
        if isinstance(node, yaml.MappingNode):
            found = next((pair for pair in node.value if getattr(pair[0], "value", None) == step), None)
        elif isinstance(node, yaml.SequenceNode) and isinstance(step, int) and step < len(node.value):
            found = (node.value[step], node.value[step])
        if found is None:
            break
        line, node = found[0].start_mark.line + 1, found[1]
    return line


def _no_line(path: Path) -> int | None:
    return None


def _json(text: str) -> tuple[Tree, Line]:
    try:
        tree = parse_json(text) if text.strip() else None
    except json.JSONDecodeError as error:
        raise ConfigError(f":{error.lineno}: {error.msg}") from None
    return tree, _no_line


def _toml(text: str) -> tuple[Tree, Line]:
    try:
        return tomllib.loads(text), _no_line
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f": {error}") from None


_PARSERS: Final = {".yaml": _yaml, ".yml": _yaml, ".json": _json, ".toml": _toml}
