"""Finds the code samples in the documentation, and starts the nodes that they run against.

A comment on the line before a fenced block says what the tests do with it:

``<!-- run -->``
    Run this ``python``, ``js`` or ``sh`` block. It must end by itself. If the next block is ``text``, each of its
    lines must appear in the output.
``<!-- config -->``
    Use this ``yaml`` block as the node's configuration for the samples after it. It replaces any earlier one.
``<!-- file NAME -->``
    Save this block next to the configuration file for the samples after it, for example as a plugin's module.
``<!-- from PATH -->``
    This block is an excerpt of the file PATH in ``docs/examples``, apart from its indentation.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import attrs
import yaml

from relay.test.support.paths import ROOT
from relay.test.support.servers.node_process import NodeProcess, merged

DOCS: Final = ROOT / "docs"
SECRET: Final = "a secret that only the documentation's samples use"
_BLOCK: Final = re.compile(
    r"^(?:<!-- (?P<marker>run|config|file|from) ?(?P<name>\S*) -->\n+)?```(?P<language>\w*)\n(?P<code>.*?)^```",
    re.MULTILINE | re.DOTALL,
)
_MARKER: Final = re.compile(r"^<!-- *(?:run|config|file|from)\b", re.MULTILINE)
_LANGUAGES: Final = {"run": ("python", "js", "sh"), "config": ("yaml",)}


@attrs.frozen
class Setup:
    """The node setup that a page has described so far: its YAML configuration, and files as (name, content)."""

    config: str = ""
    files: tuple[tuple[str, str], ...] = ()


@attrs.frozen
class Sample:
    """A fenced block.

    Attributes:
        place: The page and line, as ``guides/rpc.md:12``.
        runs: Whether it is marked ``<!-- run -->``.
        output: The lines that it must print.
        source: The file in ``docs/examples`` of which it is an excerpt, or "".
    """

    place: str = attrs.field(eq=False)
    language: str
    code: str
    runs: bool
    output: tuple[str, ...]
    setup: Setup
    source: str = ""


def pages() -> list[Path]:
    """Return the pages of the manual; an installed package has none."""
    installed = {"node_modules", ".venv", ".pytest_cache"}  # Running an example leaves other projects' files in these.
    return sorted(page for page in DOCS.rglob("*.md") if installed.isdisjoint(page.relative_to(DOCS).parts))


def samples(page: Path) -> Iterator[Sample]:
    """Yield the fenced blocks of ``page``. Raise ValueError for a marker that would have no effect."""
    text = page.read_text("utf-8")
    name = page.relative_to(DOCS if page.is_relative_to(DOCS) else page.parent)
    blocks = list(_BLOCK.finditer(text))
    if len(_MARKER.findall(text)) != sum(1 for block in blocks if block["marker"]):
        raise ValueError(f"{name}: a marker is misspelt, or is not followed by a fenced block")
    setup = Setup()
    for block, following in zip(blocks, [*blocks[1:], None], strict=False):
        marker, language, code = block["marker"], block["language"], block["code"]
        line = text.count("\n", 0, block.start("language")) + 1
        if language not in _LANGUAGES.get(marker, (language,)):
            raise ValueError(f"{name}:{line}: <!-- {marker} --> needs a block in {' or '.join(_LANGUAGES[marker])}")
        if marker == "config":
            setup = attrs.evolve(setup, config=code)
        elif marker == "file":
            setup = attrs.evolve(setup, files=(*setup.files, (block["name"], code)))
        output = following["code"].splitlines() if following and following["language"] == "text" else []
        source = block["name"] if marker == "from" else ""
        yield Sample(f"{name}:{line}", language, code, marker == "run", tuple(filter(None, output)), setup, source)


def node_for(setup: Setup) -> NodeProcess:
    """Prepare a node with this setup, without starting it.

    The node keeps its own data directory and addresses: a page can only add settings to the listeners ``web`` and
    ``stream``. As in the quick start, local programs may publish over HTTP.
    Each ``{env: NAME}`` is set to ``SECRET`` in ``node.environment``, and the file is called ``relay.yaml``.
    """
    config = yaml.safe_load(setup.config) or {}
    config.pop("data", None)
    listeners = {each["name"]: each for each in config.pop("listeners", [])}
    node = NodeProcess(merged({"api": {"this_machine": "publish"}}, config))
    node.config["listeners"] = [
        merged(each, listeners.pop(each["name"], {})) | {"address": each["address"]}
        for each in node.config["listeners"]
    ]
    if listeners:
        node.close()
        raise ValueError(f"runnable samples can only use the listeners web and stream, not {', '.join(listeners)}")
    node.file = node.folder / "relay.yaml"
    node.environment = dict.fromkeys(re.findall(r"\benv: *(\w+)", setup.config), SECRET)
    for name, content in setup.files:
        (node.folder / name).write_text(with_ports(content, node))
    return node


def with_ports(code: str, node: NodeProcess) -> str:
    """Replace the default ports in ``code`` with those of ``node``."""
    ports = {"8000": node.stream, "8080": node.web}
    return re.sub(r"\b(8000|8080)\b", lambda found: str(ports[found[0]]), code)
