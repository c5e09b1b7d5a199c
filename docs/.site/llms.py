"""MkDocs hooks that make the site readable for coding assistants.

Each page is also published as Markdown, beside its HTML. ``llms.txt`` lists those pages in the form that
https://llmstxt.org describes, with the entries of ``docs/README.md``.
"""

import re
from pathlib import Path

INDEX = "README.md"
INTRODUCTION = """\
# relay

> relay is a real-time messaging server that connects browsers, apps and devices with each other and with your back end,
> through channels, calls, presence and jobs.

Read the first page below before you write code. Where relay is installed, `relay docs PAGE` prints any of these.
"""
# An entry continues on the indented lines that follow it.
INDEX_LINE = re.compile(r"^## (?P<section>.+)|^### (?P<group>.+)|^(?P<entry>- \[.+(?:\n  .+)*)", re.MULTILINE)

_pages = {}
"""The Markdown of each page by its path, with links that are valid in the site."""


def on_pre_build(config):
    _pages.clear()


def on_page_markdown(markdown, page, config, files):
    _pages[page.file.src_uri] = markdown


def on_post_build(config):
    site = Path(config.site_dir)
    for path, markdown in _pages.items():
        (site / path).write_text(markdown, "utf-8")
    (site / "llms.txt").write_text(INTRODUCTION + _list_pages(_pages[INDEX]), "utf-8")


def _list_pages(index):
    """Return the entries of the index, one on each line. The format has only one level of headings."""
    entries_by_heading = {}
    for line in INDEX_LINE.finditer(index):
        if line["section"]:
            section = heading = line["section"]
        elif line["group"]:
            heading = f"{section}: {line['group']}"
        else:
            entries_by_heading.setdefault(heading, []).append(" ".join(line["entry"].split()) + "\n")
    return "".join(f"\n## {heading}\n\n{''.join(entries)}" for heading, entries in entries_by_heading.items())
