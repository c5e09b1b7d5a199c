"""Tests for a listener's built-in HTTP resources: the demo page, browser modules, health checks and metrics."""

from __future__ import annotations

import gzip
import re

from prometheus_client.openmetrics.parser import text_string_to_metric_families as open_metrics
from prometheus_client.parser import text_string_to_metric_families as plain_text
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.metrics import MetricsEndpoint
from relay.admin.site import BROWSER_CLIENT, CONSOLE_PAGES, DEMO, STATIC, build_site, shrink_script
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.http import HttpConversation, ParsedResponse

CLIENT_BYTES_MAX = 29_500
ALL_PAGES = (BROWSER_CLIENT, DEMO, CONSOLE_PAGES)
CONSOLE_BYTES_MAX = 110_000


class SiteTests(SynchronousTestCase):
    def setUp(self) -> None:
        core = Core()
        self.addCleanup(core.hub.wheel.stop)
        core.connect("ann")
        self.ready = (200, {"status": "ready"})
        pages = build_site(
            ALL_PAGES, MetricsEndpoint(core.gate).serve, lambda: (200, {"status": "ok"}), lambda _: self.ready
        )
        self.talk = HttpConversation()
        self.talk.factory.site = pages

    def get(self, path: str, **headers: str) -> ParsedResponse:
        fields = "".join(f"{name.replace('_', '-')}: {value}\r\n" for name, value in headers.items())
        (answer,) = self.talk.ask(f"GET {path} HTTP/1.1\r\nHost: x\r\n{fields}\r\n".encode())
        return answer

    def test_static_files_are_served_with_type_and_revalidation(self):
        for path, (_, content_type) in STATIC.items():
            answer = self.get(f"/{path}")
            self.assertEqual((answer.status, answer.headers[b"content-type"].decode()), (200, content_type))
            self.assertGreater(len(answer.body), 100)
            self.assertEqual(answer.headers[b"cache-control"], b"no-cache")
            self.assertIn(b"frame-ancestors 'none'", answer.headers[b"content-security-policy"])
            self.assertEqual(self.get(f"/{path}", If_None_Match=answer.headers[b"etag"].decode()).status, 304)

    def test_static_files_are_compressed_for_clients_that_accept_it(self):
        plain = self.get("/console/console.css")
        compressed = self.get("/console/console.css", Accept_Encoding="gzip, br")
        self.assertNotIn(b"content-encoding", plain.headers)
        self.assertEqual(compressed.headers[b"content-encoding"], b"gzip")
        self.assertEqual(gzip.decompress(compressed.body), plain.body)

    def test_caches_keep_the_compressed_and_the_plain_file_apart(self):
        compressed = self.get("/relay.js", Accept_Encoding="gzip")
        tag = compressed.headers[b"etag"].decode()
        self.assertEqual(compressed.headers[b"vary"], b"Accept-Encoding")
        self.assertEqual(self.get("/relay.js", Accept_Encoding="gzip", If_None_Match=tag).status, 304)
        self.assertEqual(self.get("/relay.js", If_None_Match=tag).status, 200)

    def test_browser_client_is_small_as_it_is_served(self):
        paths = ("relay.js", "relay-form.js")
        size = sum(len(self.get(f"/{path}", Accept_Encoding="gzip").body) for path in paths)
        self.assertLess(size, CLIENT_BYTES_MAX)

    def test_console_is_small_as_it_is_served(self):
        paths = [path for path, (name, _) in STATIC.items() if name.startswith(CONSOLE_PAGES)]
        size = sum(len(self.get(f"/{path}", Accept_Encoding="gzip").body) for path in paths)
        self.assertLess(size, CONSOLE_BYTES_MAX)

    def test_text_that_spans_lines_keeps_its_indentation(self):
        script = b"const sample = `with answer:\n    print(answer)`;"
        self.assertEqual(shrink_script(script), script)

    def test_browser_module_uses_listeners_websocket_path(self):
        """The path is relative, so that it works under a proxy's prefix."""
        self.assertIn(b'const WEBSOCKET = "./ws";', self.get("/relay.js").body)
        for path in ("/live/socket", "/"):
            self.talk.factory.site = build_site(ALL_PAGES, None, lambda: (200, {}), lambda _: (200, {}), websocket=path)
            self.assertIn(f'const WEBSOCKET = ".{path}";'.encode(), self.get("/relay.js").body)

    def test_released_urls_are_preserved(self):
        modules = ("relay", "relay-form", "relay-queues")
        paths = ("", "healthz", "readyz", "metrics", "icon.svg", "page.css", "page.js")
        for path in (*paths, "relay.d.ts", "relay-queues.d.ts", *(f"{module}.js" for module in modules)):
            self.assertEqual(self.get(f"/{path}").status, 200, path)

    def test_page_uses_only_relative_paths(self):
        for path, (_, content_type) in STATIC.items():
            if "plain" not in content_type:
                body = self.get(f"/{path}").body
                absolute_paths = re.findall(rb'^(?:import|export)\b[^;]*?"/[^"]+"|(?:src|href)="/', body, re.MULTILINE)
                self.assertEqual(absolute_paths, [], path)

    def test_health_and_readiness_are_uncached_json(self):
        self.assertEqual(self.get("/healthz").body, b'{"status":"ok"}\n')
        self.ready = (503, {"status": "draining"})
        answer = self.get("/readyz")
        self.assertEqual((answer.status, answer.headers[b"cache-control"]), (503, b"no-store"))

    def statuses(self, path):
        """Return the status with which each method is answered."""
        methods = ("GET", "HEAD", "POST", "PUT", "OPTIONS")
        requests = "".join(f"{method} {path} HTTP/1.1\r\nHost: x\r\n\r\n" for method in methods)
        return [answer.status for answer in self.talk.ask(requests.encode(), *methods)]

    def test_failed_check_fails_for_every_method(self):
        self.talk.factory.site = build_site((), None, lambda: (503, {}), lambda _: (503, {}))
        for path in ("/healthz", "/readyz"):
            self.assertEqual(self.statuses(path), [503] * 5)

    def test_passed_check_passes_for_every_method(self):
        for path in ("/healthz", "/readyz"):
            self.assertEqual(self.statuses(path), [200, 200, 200, 200, 204])

    def test_console_with_final_slash_redirects_below_any_prefix(self):
        for path, location in (("/console/", b"../console"), ("/console//?a=1", b"../../console?a=1")):
            answer = self.get(path)
            self.assertEqual((answer.status, answer.headers[b"location"]), (308, location))

    def test_metrics_format_and_compression_are_negotiated(self):
        name = "relay_sessions"
        text = self.get("/metrics")
        self.assertEqual([family.name for family in plain_text(text.body.decode()) if family.name == name], [name])

        other = self.get("/metrics", Accept="application/openmetrics-text;version=1.0.0,text/plain;version=0.0.4;q=0.5")
        self.assertTrue(other.headers[b"content-type"].startswith(b"application/openmetrics-text"))
        self.assertEqual([family.name for family in open_metrics(other.body.decode()) if family.name == name], [name])

        for accepted, is_compressed in (
            ("gzip, br", True),
            ("gzip;q=0.5", True),
            ("br, gzip;q=0", False),
            ("x-gzipped", False),
        ):
            answer = self.get("/metrics", Accept_Encoding=accepted)
            self.assertEqual(answer.headers.get(b"content-encoding"), b"gzip" if is_compressed else None, accepted)
            body = gzip.decompress(answer.body) if is_compressed else answer.body
            self.assertIn(name.encode(), body)
