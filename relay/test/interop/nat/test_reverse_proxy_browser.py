"""Uses a small site in Chromium, through a proxy route that strips a prefix of which the site knows nothing."""

from __future__ import annotations

import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.requirements import require
from relay.test.support.servers import browsers
from relay.test.support.servers.node_process import NodeProcess
from relay.testing._process import responds_ok
from relay.util.ports import free_port

HEAD = '<!doctype html><link rel="icon" href="data:,">'
PAGES = {
    "/": ("text/html", HEAD + '<h1>loading</h1><a href="account">Account</a><script src="app.js"></script>'),
    "/app.js": ("text/javascript", 'document.querySelector("h1").textContent = "home";'),
    "/login": ("text/html", HEAD + '<h1>login</h1><form method="post" action="login"><button>Go</button></form>'),
    "/account/": ("text/html", HEAD + "<h1>account</h1>"),
}


class SiteHandler(BaseHTTPRequestHandler):
    """A site with a script, a directory that redirects to its final slash, and a login with a cookie."""

    def do_GET(self):
        if self.path == "/account":
            self.respond(301, {"Location": f"http://{self.headers['Host']}/account/"})
        elif self.path == "/account/" and self.headers["Cookie"] != "session=ann":
            self.respond(302, {"Location": "/login"})
        elif self.path in PAGES:
            content_type, body = PAGES[self.path]
            self.respond(200, {"Content-Type": content_type}, body)
        else:
            self.respond(404, {})

    def do_POST(self):
        self.respond(303, {"Location": "/account/", "Set-Cookie": "session=ann; Path=/account; HttpOnly"})

    def respond(self, status, headers, body=""):
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *arguments):
        pass


class SiteUnderPrefixTests(SynchronousTestCase):
    def start_proxy(self, driver):
        """Start the site and a node that serves it under /shop, and return the public URL."""
        site = self.enterContext(ThreadingHTTPServer(("127.0.0.1", 0), SiteHandler))
        threading.Thread(target=site.serve_forever, args=(0.02,), daemon=True).start()
        self.addCleanup(site.shutdown)

        port = free_port()
        edge = {"address": f"tcp:{port}:interface=127.0.0.1", "protocols": ["proxy"]}
        proxy = {
            "driver": driver,
            "routes": [{"path": "/shop", "pool": "site", "strip_prefix": True, "rewrite_responses": True}],
            "pools": [{"name": "site", "backends": [{"address": f"127.0.0.1:{site.server_port}"}]}],
        }
        if driver != "builtin":
            port = free_port()
            edge["proxies"] = {"trusted": ["127.0.0.1"]}
            proxy["outside"] = {"listen": f"127.0.0.1:{port}"}

        node = NodeProcess({"proxy": proxy})
        node.config["listeners"].append(edge)
        self.addCleanup(node.close)
        node.start()
        node.wait_until(lambda: responds_ok(port, "/shop/"))
        return f"http://127.0.0.1:{port}/shop"

    def log_in(self, url):
        tab = browsers.Tab()
        self.addCleanup(tab.close)
        tab.driver.get(url)
        tab.wait(lambda: tab.texts("h1") == ["home"])
        tab.one("a").click()
        tab.wait(lambda: tab.texts("h1") == ["login"])
        tab.one("button").click()
        tab.wait(lambda: tab.texts("h1") == ["account"])
        self.assertEqual((tab.driver.current_url, tab.complaints()), (f"{url}/account/", []))

    def test_visitor_logs_in_through_builtin_proxy(self):
        self.log_in(self.start_proxy("builtin"))

    def test_visitor_logs_in_through_nginx_driver(self):
        require("nginx")
        self.log_in(self.start_proxy("nginx"))
