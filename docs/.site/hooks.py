"""MkDocs hooks that let the manual be written as plain Markdown in a repository.

The navigation is read from the lists in ``docs/README.md``, so the strict build fails for a page that the index omits.
A link to an example, a directory or a file outside ``docs`` gets a generated page that shows its target.
"""

import os
import re
from pathlib import Path

from mkdocs.structure.files import File

DOCS = Path(__file__).resolve().parent.parent
ROOT = DOCS.parent
LOGO = ROOT / "relay/admin/static/icon.svg"
IMAGES = (".png", ".svg")
# Code is matched too, so that text in it is never mistaken for a link.
LINK = re.compile(r"^```.*?^```|`[^`\n]*`|\]\((?P<path>[^)#:\s]+)(?P<anchor>#[^)\s]*)?\)", re.MULTILINE | re.DOTALL)
INDEX_ENTRY = re.compile(
    r"^## (?P<section>.+)|^### (?P<group>.+)|^- \[(?P<title>[^]]+)\]\((?P<page>[^)#]+\.md)\)", re.MULTILINE
)


def on_config(config):
    """Build the navigation from the index: a tab for each section, and a group of pages for each subsection."""
    sections = {}
    for entry in INDEX_ENTRY.finditer((DOCS / "README.md").read_text("utf-8")):
        if entry["section"]:
            section = sections[entry["section"]] = []
            pages = section
        elif entry["group"]:
            pages = []
            section.append({entry["group"]: pages})
        elif not entry["page"].startswith(".."):
            pages.append({entry["title"]: entry["page"]})
    config.nav = [{"Home": "README.md"}, *({title: pages} for title, pages in sections.items() if pages)]


def on_files(files, config):
    """Add the logo, point links at their pages in the site, and generate the pages that do not exist."""
    files.append(File.generated(config, config.theme["logo"], abs_src_path=str(LOGO)))

    pending = [(DOCS / file.src_uri, file) for file in files.documentation_pages()]
    while pending:
        source, file = pending.pop()

        def rewrite(link, source=source, file=file):
            if not link["path"]:
                return link[0]
            target = ((source if source.is_dir() else source.parent) / link["path"]).resolve()
            if not target.exists() or not target.is_relative_to(ROOT):
                return link[0]  # MkDocs reports it.
            if (target / "README.md").exists():
                target /= "README.md"
            uri = _uri(target)
            if files.get_file_from_path(uri) is None:
                generated = File.generated(config, uri, content=_content(target))
                files.append(generated)
                if generated.is_documentation_page():
                    pending.append((target, generated))
            return f"]({os.path.relpath(uri, os.path.dirname(file.src_uri) or '.')}{link['anchor'] or ''})"

        file.content_string = LINK.sub(rewrite, file.content_string)


def on_page_markdown(markdown, page, config, files):
    """Give the front page the whole width. Front matter would do the same, but GitHub shows that as a table."""
    if page.is_homepage:
        page.meta["hide"] = ["navigation", "toc"]


def _uri(target):
    """Return the path in the site at which a file or directory is shown."""
    if target.is_relative_to(DOCS) and target.suffix in (".md", *IMAGES):
        return target.relative_to(DOCS).as_posix()
    suffix = "" if target.suffix in (".md", *IMAGES) else ".md"
    return f"repository/{target.relative_to(ROOT).as_posix()}{suffix}"


def _content(target):
    if target.suffix in (".md", *IMAGES):
        return target.read_bytes()
    head = f"---\nsearch: {{exclude: true}}\n---\n# `{target.relative_to(ROOT)}`\n\n"
    if target.is_dir():
        names = sorted(each.name for each in target.iterdir() if not each.name.startswith((".", "_", "node_modules")))
        return head + "".join(f"- [`{name}`]({name})\n" for name in names)
    return f"{head}````{target.suffix[1:] or 'text'}\n{target.read_text('utf-8', 'replace')}\n````\n"
