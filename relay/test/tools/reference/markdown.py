"""Helpers for writing Markdown, and for converting docstrings to it."""

from __future__ import annotations

import inspect
import re
import textwrap
from collections.abc import Iterable, Sequence

SECTION = re.compile(r"(Args|Attributes|Returns|Yields|Raises):\n")


def join(*blocks: str) -> str:
    """Join blocks with blank lines, skipping empty ones."""
    return "\n\n".join(each.strip("\n") for each in blocks if each)


def fenced(language: str, code: str) -> str:
    return f"```{language}\n{code}\n```"


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table, or "" if there are no rows."""
    lines = ["| " + " | ".join(" ".join(cell.split()).replace("|", "\\|") for cell in row) + " |" for row in rows]
    return "\n".join(["| " + " | ".join(head) + " |", "|" + "---|" * len(head), *lines]) if lines else ""


def inline(text: str) -> str:
    """Convert reStructuredText's literals and cross-references to code spans."""
    return re.sub(r":\w+:`~?", "`", text).replace("``", "`")


def docstring(text: str | None) -> str:
    """Convert a docstring. Sections such as ``Args:`` become lists, and indented text becomes a code block."""
    blocks = []
    # An indented paragraph continues the indented block or section before it.
    for block in re.split(r"\n\n(?=\S)", inspect.cleandoc(text or "")):
        if section := SECTION.match(block):
            blocks.append(_section(section[1], textwrap.dedent(block[section.end() :])))
        elif block.startswith("==="):
            blocks.append(fenced("text", block.replace("``", "  ")))
        else:
            prose, _, code = block.partition("\n\n")
            blocks.append(inline(re.sub(r"(^|\s)::$", "", prose).replace("::", ":")))
            blocks.append(code and fenced("text", textwrap.dedent(code)))
    return join(*blocks)


def _section(title: str, body: str) -> str:
    if title in ("Returns", "Yields"):
        return f"**{title}:** {inline(body)}"
    items = []
    for entry in re.split(r"\n(?=\S)", body):
        name, colon, about = " ".join(entry.split()).partition(": ")
        items.append(f"- `{name.replace('`', '')}`: {inline(about)}" if colon else f"- {inline(name)}")
    return join(f"**{'Arguments' if title == 'Args' else title}:**", "\n".join(items))
