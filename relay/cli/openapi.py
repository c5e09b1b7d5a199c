"""``relay openapi``: prints the description of an application's procedures, without starting a node."""

from __future__ import annotations

import os
import sys
from contextlib import redirect_stdout

import click

from relay.cli.server import DEFAULT_CONFIG
from relay.cli.terminal import echo_json


@click.command()
@click.argument("file", type=click.Path(), default=DEFAULT_CONFIG)
def openapi(file: str) -> None:
    """Print the OpenAPI 3.1 description of the procedures of the plugins in the configuration FILE (./relay.yaml).

    This imports the plugins and calls their routes(), but starts neither them nor a node. Secrets that are not
    available are replaced by placeholders, so it can run in a build. To ask a running node, use `relay application
    openapi`.
    """
    from relay.admin.rest.application_openapi import build_document
    from relay.node.offline_handlers import load_handlers

    # What the application prints must not end up in the document.
    with redirect_stdout(sys.stderr):
        document = build_document(load_handlers(file, os.environ))
    echo_json(document, indent=2, ensure_ascii=True)
