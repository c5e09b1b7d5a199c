"""``relay docs``: prints a page of the manual."""

from __future__ import annotations

from typing import Final

import click

from relay.cli import manual
from relay.cli.terminal import echo

FIRST_PAGE: Final = "getting-started/one-page"


@click.command()
@click.argument("page", default=FIRST_PAGE)
def docs(page: str) -> None:
    """Print a PAGE of the manual as Markdown. The default shows a whole application on one page.

    PAGE is a name, or the path that a message or a link gives.

    \b
    relay docs README                    # lists all pages
    relay docs guides/plugins
    relay docs docs/guides/plugins.md
    """
    pages = manual.installed_pages()
    if not pages:
        raise click.ClickException("this relay was built without its manual; install it from a source that has docs/")

    # The name only selects one of the known pages, and never becomes a path.
    name = manual.page_name(page)
    matches = manual.matching_names(name, list(pages))
    if len(matches) != 1:
        suggestions = " or ".join(matches or manual.similar_names(name, list(pages)))
        question = f" Did you mean {suggestions}?" if suggestions else ""
        raise click.UsageError(f"The manual has no page {page!r}.{question} `relay docs README` lists all pages.")

    echo(pages[matches[0]].read_text("utf-8"), end="", multiline=True)
