"""Adds an API key to a configuration file, for ``relay key api --add-to``.

The entry is inserted into the text, which keeps the file's comments and layout. The file is replaced only if the new
text parses to the old settings plus that entry, so an unusual layout is refused instead of being damaged.

The entry goes last, because variables such as ``RELAY_API__KEYS__0__HASH`` address the other keys by their positions.
"""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path
from typing import Final

import yaml

from relay.config.loader.env import variables_for
from relay.config.loader.parsers import Tree, parse_json, parse_toml, parse_yaml, read_file
from relay.config.loader.yaml_versions import dump_yaml
from relay.errors import ConfigError
from relay.util.atomic_write import atomic_write

PARSERS: Final = {".yaml": parse_yaml, ".yml": parse_yaml, ".json": parse_json, ".toml": parse_toml}
VALUE_ENDINGS: Final = (yaml.ScalarToken, yaml.AliasToken, yaml.FlowMappingEndToken, yaml.FlowSequenceEndToken)
UNUSUAL_LAYOUT: Final = "its layout does not allow an automatic change"


def add_api_key(file: str, entry: dict[str, str]) -> None:
    """Add ``entry`` to ``api.keys`` in a file. Raises ``ConfigError`` or ``OSError``, and then changes nothing."""
    parse = PARSERS.get(Path(file).suffix.lower())
    if parse is None:
        raise ConfigError(f"{file}: only YAML, JSON and TOML files can be changed automatically")
    settings, _ = read_file(file)
    api = _value_of(settings, "api") or {}
    keys = _value_of(api, "keys") or []
    if not (isinstance(settings, dict) and isinstance(api, dict) and isinstance(keys, list)):
        raise ConfigError(f"{file}: api.keys must be a list")

    for variable in variables_for(os.environ, ("api", "keys", len(keys))):
        raise ConfigError(f"{file}: {variable} would change the new key; move that variable's key into the file first")

    path = Path(file).resolve()  # A symbolic link must stay one.
    try:
        text = path.read_bytes().decode()
        append = _append_to_toml if parse is parse_toml else _insert_into_yaml
        changed = append(text, entry)
        changed_settings = parse(changed)
    except (ValueError, yaml.YAMLError) as error:
        raise ConfigError(f"{file}: {UNUSUAL_LAYOUT}") from error
    if changed_settings != settings | {"api": api | {"keys": [*keys, entry]}}:
        raise ConfigError(f"{file}: {UNUSUAL_LAYOUT}")

    atomic_write(path, changed.encode(), permissions_of=path.stat())


def _value_of(section: Tree, name: str) -> Tree:
    return section.get(name) if isinstance(section, dict) else None


def _append_to_toml(text: str, entry: dict[str, str]) -> str:
    lines = [f"{name} = {json.dumps(value)}\n" for name, value in entry.items()]
    return f"{text}\n[[api.keys]]\n{''.join(lines)}"


def _insert_into_yaml(text: str, entry: dict[str, str]) -> str:
    """Return YAML or JSON text with ``entry`` as the last of ``api.keys``."""
    root = yaml.compose(text, yaml.SafeLoader)
    api = _child_node(root, "api")
    keys = _child_node(api, "keys")
    if isinstance(keys, yaml.SequenceNode) and keys.value:
        return _append(text, keys, entry)
    if keys is not None:
        return _prepend(text, keys, [entry])
    if api is not None:
        return _prepend(text, api, {"keys": [entry]})

    section = {"api": {"keys": [entry]}}
    if isinstance(root, yaml.MappingNode) and root.flow_style:
        return _prepend(text, root, section)
    return f"{text}\n{_to_block(section)}"


def _child_node(node: yaml.Node | None, name: str) -> yaml.Node | None:
    pairs = node.value if isinstance(node, yaml.MappingNode) else []
    return next((value for key, value in pairs if key.value == name), None)


def _append(text: str, node: yaml.SequenceNode, item: Tree) -> str:
    """Return ``text`` with ``item`` after the last item of the list ``node``, in that node's style."""
    end = _end_of_last_item(text, node)
    if node.flow_style:
        return f"{text[:end]}, {json.dumps(item)}{text[end:]}"

    # A comment stays on the line that it describes. A block scalar includes its line break, so step back over that.
    end = len(text[:end].rstrip())
    end += len(text[end:].partition("\n")[0].removesuffix("\r"))
    newline = "\r\n" if "\r\n" in text else "\n"
    line = " " * node.start_mark.column + _to_block([item]).rstrip()
    return text[:end] + newline + line + text[end:]


def _end_of_last_item(text: str, node: yaml.SequenceNode) -> int:
    """Return the index after a list's last item.

    The item's node cannot tell: a block ends only after the comments below it, and an alias has its anchor's position.
    """
    limit = node.end_mark.index - len("]") if node.flow_style else node.end_mark.index
    marks = [token.end_mark for token in yaml.scan(text) if isinstance(token, VALUE_ENDINGS)]
    ends: list[int] = [mark.index for mark in marks if mark is not None]
    return max(end for end in ends if end <= limit)


def _prepend(text: str, node: yaml.Node, items: Tree) -> str:
    """Return ``text`` with ``items`` at the start of the list or mapping ``node``, in that node's style."""
    start = node.start_mark.index
    if not isinstance(node, yaml.CollectionNode):  # The setting has no value yet.
        return f"{text[:start]} {json.dumps(items)}{text[node.end_mark.index :]}"
    if node.flow_style:
        unclosed = json.dumps(items)[:-1]
        separator = ", " if node.value else ""
        return text[:start] + unclosed + separator + text[start + 1 :]

    indented = _to_block(items).replace("\n", "\n" + " " * node.start_mark.column)
    return text[:start] + indented + text[start:]


def _to_block(items: Tree) -> str:
    return dump_yaml(items, default_flow_style=None, width=sys.maxsize)
