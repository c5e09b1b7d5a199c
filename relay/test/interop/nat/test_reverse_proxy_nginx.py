"""Compares what a visitor gets through the reverse proxy with what it gets through nginx, from the same backend."""

from __future__ import annotations

import gzip
import http.client
import socketserver
import threading
from typing import NamedTuple

from twisted.trial.unittest import SynchronousTestCase

from relay.nat.proxy.drivers.nginx import MAIN
from relay.test.support.requirements import require
from relay.test.support.servers.node_process import WAIT_S, NodeProcess
from relay.test.support.servers.server_process import ServerProcess
from relay.util.ports import free_port

HOST = "site.example"
OK = b"HTTP/1.1 200 OK\r\n"
SIZED = b"Content-Length: 5\r\n\r\nhello"
CHUNKED = OK + b"Transfer-Encoding: chunked\r\n\r\n"
ZIPPED = gzip.compress(b"hello")
LARGE = bytes(range(256)) * 4000

ORDINARY = {
    "sized": OK + b"Content-Type: text/html; charset=utf-8\r\n" + SIZED,
    "empty": OK + b"Content-Length: 0\r\n\r\n",
    "large": OK + b"Content-Length: %d\r\n\r\n%b" % (len(LARGE), LARGE),
    "until-closed": OK + b"\r\nhello",
    "http-1.0": b"HTTP/1.0 200 OK\r\nContent-Type: text/plain\r\n\r\nhello",
    "http-1.0-keep-alive": b"HTTP/1.0 200 OK\r\nConnection: Keep-Alive\r\nKeep-Alive: timeout=5\r\n" + SIZED,
    "gzip": OK + b"Content-Encoding: gzip\r\nContent-Length: %d\r\n\r\n%b" % (len(ZIPPED), ZIPPED),
    "events": OK + b"Content-Type: text/event-stream\r\nCache-Control: no-cache\r\n\r\ndata: 1\n\ndata: 2\n\n",
    "created": b"HTTP/1.1 201 Created\r\nLocation: /orders/1\r\n" + SIZED,
    "no-content": b"HTTP/1.1 204 No Content\r\n\r\n",
    "range": b"HTTP/1.1 206 Partial Content\r\nContent-Range: bytes 0-4/10\r\n" + SIZED,
    "redirect": b"HTTP/1.1 302 Found\r\nLocation: https://other.example/a?b=c\r\n" + SIZED,
    "not-modified": b'HTTP/1.1 304 Not Modified\r\nETag: "a"\r\nContent-Length: 5\r\n\r\n',
    "not-modified-chunked": b"HTTP/1.1 304 Not Modified\r\nTransfer-Encoding: chunked\r\nContent-Length: 5\r\n\r\n",
    "challenge": b'HTTP/1.1 401 Unauthorized\r\nWWW-Authenticate: Basic realm="a b"\r\n' + SIZED,
    "not-found": b"HTTP/1.1 404 Not Found\r\n" + SIZED,
    "unavailable": b"HTTP/1.1 503 Service Unavailable\r\nRetry-After: 9\r\n" + SIZED,
    "status-999": b"HTTP/1.1 999 Request denied\r\n" + SIZED,
    "no-reason": b"HTTP/1.1 200\r\n" + SIZED,
    "empty-reason": b"HTTP/1.1 200 \r\n" + SIZED,
    "non-ascii-reason": "HTTP/1.1 200 Très bien\r\n".encode() + SIZED,
    "spaces-in-status": b"HTTP/1.1  200  OK\r\n" + SIZED,
    "newer-version": b"HTTP/2.0 200 OK\r\n" + SIZED,
    "second-status-line": OK + OK + SIZED,
    "line-feeds": b"HTTP/1.1 200 OK\nContent-Type: text/plain\nContent-Length: 5\n\nhello",
    "mixed-line-ends": OK + b"X-A: 1\nX-B: 2\r\n\nhello\r\n\r\nagain",
    "doubled-carriage-return": OK + b"X-A: 1\r\r\n" + SIZED,
    "cookies": OK + b"Set-Cookie: a=1; Path=/\r\nSet-Cookie: b=2; Expires=Wed, 01 Jan 2098 00:00:00 GMT\r\n" + SIZED,
    "repeated-header": OK + b"Vary: Origin\r\nVary: Cookie\r\n" + SIZED,
    "header-spacing": OK + b"X-A:1\r\nX-B:   2  \r\nX-C:\r\n" + SIZED,
    "header-without-colon": OK + b"X-Flag\r\n" + SIZED,
    "underscore-and-dot": OK + b"X_A.b: 1\r\n" + SIZED,
    "non-ascii-value": OK + 'Content-Disposition: attachment; filename="Åsa.txt"\r\n'.encode() + SIZED,
    "control-character": OK + b"X-A: a\x01\x1b\x7fb\r\n" + SIZED,
    "long-header": OK + b"Content-Security-Policy: " + b"a" * 3000 + b"\r\n" + SIZED,
    "padded-length": OK + b"content-length:  0005 \r\n\r\nhello",
    "bytes-after-body": OK + SIZED + b"\r\n",
    "chunks": CHUNKED + b"2\r\nhe\r\nA\r\nllo, world\r\n0\r\n\r\n",
    "chunks-in-capitals": OK + b"TRANSFER-ENCODING: Chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n",
    "chunk-extension": CHUNKED + b'5 ; a="b"\r\nhello\r\n0;c\r\n\r\n',
    "chunk-size-with-spaces": CHUNKED + b"5   \r\nhello\r\n0 \r\n\r\n",
    "chunk-size-with-zeros": CHUNKED + b"0000000000000005\r\nhello\r\n0000000000000000\r\n\r\n",
    "trailers": CHUNKED + b"5\r\nhello\r\n0\r\nX-Sum: 1\r\n\r\n",
}
"""Responses that both proxies forward, with the same result."""

ACCEPTED_BY_OLDER_NGINX = {
    "same-length-twice": OK + b"Content-Length: 5\r\n" + SIZED,
    "identity": OK + b"Transfer-Encoding: identity\r\n" + SIZED,
    "chunks-with-line-feeds": CHUNKED + b"5\nhello\n0\n\n",
}
"""Unambiguous responses that some versions of nginx refuse."""

INVALID = {
    "folded": OK + b"X-A: 1\r\n 2\r\n" + SIZED,
    "space-before-colon": OK + b"X-A : 1\r\n" + SIZED,
    "nul": OK + b"X-A: \x00\r\n" + SIZED,
    "carriage-return": OK + b"X-A: 1\rX-B: 2\r\n" + SIZED,
    "unfinished-head": OK + b"X-A: 1\r\n",
}
AMBIGUOUS = {
    "two-lengths": OK + b"Content-Length: 4\r\n" + SIZED,
    "length-and-chunks": OK + b"Content-Length: 4\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n",
    "negative-length": OK + b"Content-Length: -1\r\n\r\nhello",
}
REWRITTEN = {
    "path": b"HTTP/1.1 302 Found\r\nLocation: /login?next=/a\r\n" + SIZED,
    "url": b"HTTP/1.1 301 Moved\r\nLocation: http://site.example/docs/\r\n" + SIZED,
    "relative": b"HTTP/1.1 303 See Other\r\nLocation: done\r\n" + SIZED,
    "foreign": b"HTTP/1.1 307 Elsewhere\r\nLocation: https://other.example/\r\n" + SIZED,
    "refresh": OK + b"Refresh: 1; url=/next\r\n" + SIZED,
    "cookie": OK + b"Set-Cookie: a=1; Path=/admin; Domain=site.example; HttpOnly\r\n" + SIZED,
}
ODD_NAME = OK + b"X-A(1): 1\r\n" + SIZED
RESPONSES = ORDINARY | ACCEPTED_BY_OLDER_NGINX | INVALID | AMBIGUOUS | REWRITTEN | {"odd-name": ODD_NAME}

OWN_HEADERS = frozenset(("connection", "content-length", "date", "server", "transfer-encoding"))
"""The headers that each proxy chooses for itself."""
NGINX_SERVER = """
server {{
    listen 127.0.0.1:{port};
    absolute_redirect off;
    proxy_http_version 1.1;
    proxy_buffering off;
    proxy_set_header Host $http_host;
    location / {{ proxy_pass http://{backend}; }}
    location /app/ {{
        proxy_pass http://{backend}/;
        proxy_redirect http://site.example/ http://site.example/app/;
        proxy_redirect / /app/;
        proxy_cookie_path / /app/;
    }}
}}
"""


class Seen(NamedTuple):
    status: int
    headers: list[tuple[str, str]]
    body: bytes


class CannedBackend(socketserver.StreamRequestHandler):
    """Sends the response that the last segment of the path names, and closes the connection."""

    def handle(self):
        method, path, _ = self.rfile.readline().decode().split()
        while self.rfile.readline().strip():
            pass
        response = RESPONSES[path.rpartition("/")[2]]
        self.wfile.write(response.partition(b"\r\n\r\n")[0] + b"\r\n\r\n" if method == "HEAD" else response)


def fetch(port, path, method="GET"):
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=WAIT_S)
    try:
        connection.request(method, path, headers={"Host": HOST})
        response = connection.getresponse()
        headers = [(name.lower(), value.strip()) for name, value in response.getheaders()]
        return Seen(response.status, sorted(each for each in headers if each[0] not in OWN_HEADERS), response.read())
    finally:
        connection.close()


class NginxComparisonTests(SynchronousTestCase):
    def setUp(self):
        program = require("nginx")
        backend = self.start_backend()
        self.nginx = self.start_nginx(program, backend)
        self.relay = self.start_relay(backend)

    def start_backend(self):
        server = self.enterContext(socketserver.ThreadingTCPServer(("127.0.0.1", 0), CannedBackend))
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        self.addCleanup(server.shutdown)
        return f"127.0.0.1:{server.server_address[1]}"

    def start_nginx(self, program, backend):
        port = free_port()
        nginx = ServerProcess("nginx")
        self.addCleanup(nginx.close)
        (nginx.folder / "nginx.conf").write_text(MAIN)
        (nginx.folder / "nginx-table.conf").write_text(NGINX_SERVER.format(port=port, backend=backend))
        command = [program, "-p", f"{nginx.folder}/", "-c", "nginx.conf", "-e", "stderr"]
        nginx.launch(command, (nginx.folder / "nginx.pid").exists)
        self.addCleanup(nginx.stop)
        return port

    def start_relay(self, backend):
        port = free_port()
        routes = [{"pool": "p"}, {"path": "/app", "pool": "p", "strip_prefix": True, "rewrite_responses": True}]
        pools = [{"name": "p", "backends": [{"address": backend}], "fails_max": 0}]
        # The backend closes every connection without saying so, and nginx does not reuse any either.
        node = NodeProcess({"proxy": {"routes": routes, "pools": pools, "idle_connections_max": 0}})
        node.config["listeners"].append({"address": f"tcp:{port}:interface=127.0.0.1", "protocols": ["proxy"]})
        self.addCleanup(node.close)
        node.start()
        return port

    def assert_alike(self, paths, method="GET"):
        """Check that both proxies forward each response, and that the visitor sees no difference."""
        differences = {}
        for path in paths:
            ours, theirs = fetch(self.relay, path, method), fetch(self.nginx, path, method)
            if ours != theirs or theirs.status == 502:
                differences[path] = f"relay: {str(ours)[:300]}, nginx: {str(theirs)[:300]}"
        self.assertEqual(differences, {})

    def test_ordinary_responses_are_alike(self):
        self.assert_alike(f"/{name}" for name in ORDINARY)
        self.assert_alike(("/sized", "/chunks", "/until-closed", "/not-found"), "HEAD")

    def test_responses_under_a_prefix_are_alike(self):
        self.assert_alike(f"/app/{name}" for name in REWRITTEN)
        self.assertIn(("location", "/app/?a"), fetch(self.relay, "/app?a").headers)
        self.assertIn(("location", "/app/?a"), fetch(self.nginx, "/app?a").headers)

    def test_both_refuse_invalid_responses(self):
        for port in (self.relay, self.nginx):
            self.assertEqual({name: fetch(port, f"/{name}").status for name in INVALID}, dict.fromkeys(INVALID, 502))

    def test_framing_decides_where_versions_of_nginx_differ(self):
        for name in ACCEPTED_BY_OLDER_NGINX:
            self.assertEqual(fetch(self.relay, f"/{name}"), Seen(200, [], b"hello"), name)
        for name in AMBIGUOUS:
            self.assertEqual(fetch(self.relay, f"/{name}").status, 502, name)

    def test_header_with_odd_name_is_dropped_but_response_is_accepted(self):
        self.assertEqual(fetch(self.nginx, "/odd-name").status, 200)
        self.assertEqual(fetch(self.relay, "/odd-name"), Seen(200, [], b"hello"))
