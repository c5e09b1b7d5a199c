"""Generates the JavaScript client reference from the TypeScript declarations of the browser modules."""

from __future__ import annotations

import itertools
import json
import re
from collections.abc import Iterator
from importlib.resources import files
from typing import Final

from relay.test.tools.reference.markdown import describe_members, fenced, join

BROWSER: Final = files("relay.client") / "browser"
INTRODUCTION: Final = """\
# JavaScript client

The exports of the npm package `relay-messaging`. [Clients](../guides/clients.md#javascript) shows how to install it or
import it from a node, and the [error reference](errors.md) lists the error codes.
"""
COMMENT: Final = r"(?:/\*\*(?P<about>(?:(?!\*/).)*)\*/\n)?"
EXPORT: Final = re.compile(
    rf"^{COMMENT}(?://[^\n]*\n)?export (?P<code>(?P<kind>\w+) (?P<name>\w+)[^\n]*(?:\n[ }})][^\n]*|\n(?=\n ))*)",
    re.MULTILINE | re.DOTALL,
)
REEXPORT: Final = re.compile(r'^export \* from "(?P<module>.+)\.js";$', re.MULTILINE)
MEMBER: Final = re.compile(
    rf"^  {COMMENT} *(?P<code>[\w\[][^\n]*(?:\n(?:   |  [}})])[^\n]*)*)", re.MULTILINE | re.DOTALL
)


def page() -> str:
    blocks = [INTRODUCTION]
    entry_points = json.loads((BROWSER / "package.json").read_text("utf-8"))["exports"]
    del entry_points["./package.json"]
    for path, entry_point in sorted(entry_points.items()):
        source = _declarations(entry_point["types"])
        exports = list(EXPORT.finditer(source))
        if len(exports) != len(re.findall(r"^export ", source, re.MULTILINE)):
            raise ValueError(f"{entry_point['types']} has an export that {__name__} cannot parse")
        blocks.append(f"## `relay-messaging{path.removeprefix('.')}`")
        exports.sort(key=lambda each: (each["name"] != "connect", each["name"] != "Client", each["kind"] != "class"))
        for name, overloads in itertools.groupby(exports, lambda each: each["name"]):
            blocks.append(f"### `{name}`")
            blocks.extend(block for export in overloads for block in _export(export))
    return join(*blocks)


def _declarations(name: str) -> str:
    """Return the text of a declaration file, including the files that it re-exports."""
    source = (BROWSER / name).read_text("utf-8")
    return REEXPORT.sub(lambda match: _declarations(f"{match['module']}.d.ts"), source)


def _export(export: re.Match[str]) -> Iterator[str]:
    yield _comment(export["about"])
    head, _, body = export["code"].partition("\n")
    if export["kind"] not in ("class", "interface") or not body:
        yield fenced("text", export["code"])
        return

    rows = [(member["code"].removesuffix(";"), _comment(member["about"])) for member in MEMBER.finditer(body)]
    # The undescribed overloads only repeat the methods of EventTarget.
    rows = [(code, description) for code, description in rows if description or "EventListener" not in code]
    if not any(description for _, description in rows):
        yield fenced("text", export["code"])
        return

    declaration = head.removesuffix(" {")
    if declaration != f"interface {export['name']}":  # That would only repeat the heading.
        yield f"`{declaration}`"
    yield describe_members("Member", rows)


def _comment(text: str | None) -> str:
    return re.sub(r"^ *\* ?", "", text or "", flags=re.MULTILINE).strip().replace(":\n- ", ":\n\n- ")
