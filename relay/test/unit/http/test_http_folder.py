"""Tests for serving a directory over HTTP."""

from __future__ import annotations

from pathlib import Path

from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.trial.unittest import SynchronousTestCase

from relay.http import static_directory
from relay.http.connection import HttpFactory
from relay.http.site import Site
from relay.util.own_files import OwnFiles
from relay.util.timer_wheel import TimerWheel


class FolderTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.root = Path(self.mktemp()).absolute() / "public"
        for name in ("index.html", "a b.js", "sub/index.html", "plain/x.png", ".git/config", "../secret"):
            (self.root / name).parent.mkdir(parents=True, exist_ok=True)
            (self.root / name).write_text(name)
        (self.root / "out").symlink_to("../secret")
        (self.root / "loop").symlink_to("loop")

    def get(self, path: str, line: str = "Accept: */*") -> str:
        clock = Clock()
        transport = StringTransport()
        connection = HttpFactory(
            Site(static_directory.routes(str(self.root), OwnFiles())), clock, TimerWheel(clock)
        ).buildProtocol(None)
        connection.makeConnection(transport)
        connection.dataReceived(f"GET {path} HTTP/1.1\r\nHost: h\r\n{line}\r\n\r\n".encode())
        return str(transport.value().decode())

    def test_files_and_index_pages_are_served(self):
        for path, pattern in (
            ("/", "text/html.*\nindex.html"),
            ("/a%20b.js", "text/javascript.*\na b.js"),
            ("/sub/", "\nsub/index.html"),
            ("/plain/x.png", "image/png\r"),
            ("//sub?a", r" 308 .*Location: \./sub/\?a\r"),
        ):
            self.assertRegex(self.get(path), "(?s)" + pattern)

    def test_file_is_not_modified_until_it_changes(self):
        condition = "If-None-Match: " + self.get("/").partition("ETag: ")[2].partition("\r")[0]
        self.assertIn(" 304 ", self.get("/", condition))
        (self.root / "index.html").write_text("new")
        self.assertTrue(self.get("/", condition).endswith("\nnew"))

    def test_hidden_and_outside_files_are_not_served(self):
        outside = f"/{self.root.parent}/secret"
        for path in (
            "/../secret",
            "/%2e%2e%2fsecret",
            outside,
            "/out",
            "/loop",
            "/.git/config",
            "/plain/",
            "/%00",
            "/" + "x" * 300,
        ):
            self.assertIn(" 404 ", self.get(path), path)
