"""Checks that a node which publishes its whole directory serves none of its own files."""

import contextlib
import http.client
from pathlib import Path
from urllib.parse import quote

from relay.test.support.access.clients import HOST
from relay.test.support.polling import TIMEOUT_S


def check_own_files_are_private(node, port):
    """Request the configuration and everything in the data directory, also through links, and then a public page."""
    data = Path(node.config["data"])
    page = data / "site" / "page.html"
    page.parent.mkdir(exist_ok=True)
    page.write_text("public")
    private = [node.file, *(file for file in data.rglob("*") if file.is_file() and file != page)]

    symbolic_link, hard_link = page.with_name("symbolic"), page.with_name("hard")
    symbolic_link.symlink_to(node.file)
    hard_link.hardlink_to(data / "node.id")
    try:
        served = [file for file in (*private, symbolic_link, hard_link) if _status(node, port, file) != 404]
    finally:
        symbolic_link.unlink()
        hard_link.unlink()
    assert not served, f"anybody can download {served}"
    assert _status(node, port, page) == 200, "a site below the data directory is not served"


def _status(node, port, file):
    with contextlib.closing(http.client.HTTPConnection(HOST, port, timeout=TIMEOUT_S)) as connection:
        connection.request("GET", "/" + quote(file.relative_to(node.folder).as_posix()))
        return connection.getresponse().status
