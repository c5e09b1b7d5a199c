"""Checks that a node serves none of its own files through links in the directory that it publishes."""

import contextlib
import http.client
from pathlib import Path
from urllib.parse import quote

from relay.test.support.access.clients import HOST
from relay.test.support.polling import TIMEOUT_S


def published_directory(node):
    return node.folder / "site"


def check_own_files_are_private(node, port):
    """Request links to the configuration and to a file in the data directory, and then a public page."""
    data = Path(node.config["data"])
    page = published_directory(node) / "page.html"
    page.write_text("public")

    symbolic_link, hard_link = page.with_name("symbolic"), page.with_name("hard")
    symbolic_link.symlink_to(node.file)
    hard_link.hardlink_to(data / "node.id")
    try:
        served = [file for file in (symbolic_link, hard_link) if _status(node, port, file) != 404]
    finally:
        symbolic_link.unlink()
        hard_link.unlink()
    assert not served, f"anybody can download {served}"
    assert _status(node, port, page) == 200, "the public page is not served"


def _status(node, port, file):
    with contextlib.closing(http.client.HTTPConnection(HOST, port, timeout=TIMEOUT_S)) as connection:
        connection.request("GET", "/" + quote(file.name))
        return connection.getresponse().status
