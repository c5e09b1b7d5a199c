"""Reads configuration files as Go programs do.

Go's YAML library converts a scalar to the type of the field that receives it, so ``token: 0123`` is the text "0123".
Scalars therefore stay text here, unless their spelling can be recovered from their value.
"""

from __future__ import annotations

import configparser
import re
from pathlib import Path

import yaml

from relay.config.loader.parsers import FILE_BYTES_MAX, describe_yaml_error, read_file, read_text
from relay.errors import ConfigError


class _Loader(yaml.SafeLoader):
    """A safe YAML loader that recognizes only the types listed below."""


_Loader.yaml_implicit_resolvers = {
    None: [  # None stands for any first character.
        ("tag:yaml.org,2002:null", re.compile(r"(~|null|Null|NULL|)\Z")),
        ("tag:yaml.org,2002:bool", re.compile(r"(true|false)\Z")),
        ("tag:yaml.org,2002:int", re.compile(r"(0|-?[1-9][0-9]{0,18})\Z")),
        ("tag:yaml.org,2002:merge", re.compile(r"<<\Z")),
    ]
}


class _UntypedLoader(yaml.SafeLoader):
    """Also recognizes the other spellings of Booleans and integers."""


_UntypedLoader.yaml_implicit_resolvers = {
    None: [
        *_Loader.yaml_implicit_resolvers[None],
        ("tag:yaml.org,2002:bool", re.compile(r"(True|TRUE|False|FALSE)\Z")),
        ("tag:yaml.org,2002:int", re.compile(r"[-+]?(0x[0-9a-fA-F]{1,16}|0[0-7]{1,21}|[1-9][0-9_]{0,18})\Z")),
    ]
}


def read_go_file(path: str, is_typed: bool = True) -> object:
    """Parse a file, as YAML unless its extension names another format. Raises ``ConfigError``.

    Args:
        is_typed: False for a program that decodes into a map first, where a scalar's spelling decides its type.
    """
    extension = Path(path).suffix.lower()
    if extension in (".json", ".toml", ".xml"):
        return read_file(path, settings=None)[0]

    text = read_text(path, FILE_BYTES_MAX, path)
    if extension == ".ini":
        return _parse_ini(text, path)
    loader = _Loader if is_typed else _UntypedLoader
    try:
        return next(yaml.load_all(text, loader), None)  # Go ignores any further documents.
    except yaml.MarkedYAMLError as error:
        line = f":{error.problem_mark.line + 1}" if error.problem_mark else ""
        raise ConfigError(f"{path}{line}: {describe_yaml_error(error, text)}") from None
    except (yaml.YAMLError, ValueError, RecursionError) as error:
        raise ConfigError(f"{path}: {error}") from None


def parse_integer(text: str) -> int | None:
    """Return the value of a Go integer such as ``1_000``, ``0x10`` or ``017``, or None if ``text`` is not one."""
    is_octal = re.fullmatch(r"[-+]?0[0-7_]+", text)
    try:
        return int(text, base=8 if is_octal else 0)
    except ValueError:
        return None


def _parse_ini(text: str, path: str) -> dict[str, dict[str, object]]:
    # Go allows indentation and settings before the first section, and its sections inherit nothing from those.
    parser = configparser.RawConfigParser(strict=False, inline_comment_prefixes=("#", ";"), default_section="")
    try:
        parser.read_file(["[DEFAULT]", *(line.strip() for line in text.splitlines())])
    except configparser.ParsingError as error:
        line_number = error.errors[0][0] - 1
        raise ConfigError(f"{path}:{line_number}: expected [SECTION] or NAME = VALUE") from None
    return {
        section: {name: _parse_ini_value(value) for name, value in parser.items(section)}
        for section in parser.sections()
    }


def _parse_ini_value(text: str) -> object:
    """Remove the quotes from a value. Zero becomes a number, so that it counts as unset."""
    text = text.strip("\"'`")
    return 0 if text == "0" else text
