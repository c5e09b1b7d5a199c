"""Runs plugins that use structlog, Sentry, OpenTelemetry, aiohttp's server and Django's ORM in a real node.

Some of these depend on the version of Python, so ``.ci/run`` also runs this module with ``bin/test-python``.
"""

import asyncio
import atexit
import functools
import gzip
import json
import shutil
import threading
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from sentry_sdk.envelope import Envelope
from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import connect
from relay.client.options import ClientOptions
from relay.errors import RelayError
from relay.test.support.fixtures.otel import SpanCollector
from relay.test.support.paths import TESTS
from relay.test.support.polling import wait_until
from relay.test.support.servers.node_process import WAIT_S, NodeProcess
from relay.test.support.servers.server_process import is_listening
from relay.test.support.settings import ALL_PERMISSIONS
from relay.util.ports import free_port

KEY = "the-key-of-the-shop"
PASSWORD = "the-password-of-ann"
TRACE = "4bf92f3577b34da6a3ce929d0e0e4736"


class SentryRequest(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        event = Envelope.deserialize(gzip.decompress(body)).get_event()
        if event is not None:
            self.server.events.append(event)
        self.send_response(200)
        self.end_headers()

    def log_message(self, *arguments):
        pass


class Deployment:
    """The node, and the servers to which it reports."""

    def __init__(self):
        self.sentry = ThreadingHTTPServer(("127.0.0.1", 0), SentryRequest)
        self.sentry.events = []
        threading.Thread(target=self.sentry.serve_forever, daemon=True).start()
        self.collector = SpanCollector()
        self.port = free_port()

        self.node = NodeProcess(
            {
                "handlers": {"plugins": ["shop:OnTwisted", "shop:OnAsyncio"]},
                "plugin_settings": {"twisted": {"key": KEY}, "asyncio": {"key": KEY, "port": self.port}},
                "auth": {"allow_anonymous": True, "anonymous": {"enabled": True, "permissions": ALL_PERMISSIONS}},
                "channels": [{"pattern": "orders", "history": {"kind": "durable"}}],
                "api": {"this_machine": "publish"},
                "tracing": {"url": self.collector.url, "one_in": 0},
                "log": {"format": "json"},
            }
        )
        atexit.register(self.node.close)
        self.node.environment = {
            "SHOP_SENTRY_DSN": f"http://public@127.0.0.1:{self.sentry.server_port}/1",
            "SHOP_COLLECTOR": self.collector.url,
        }
        shutil.copy(TESTS / "interop" / "peers" / "observed_plugin.py", self.node.folder / "shop.py")
        self.node.start()


shared_shop = functools.cache(Deployment)


class ShopCase(SynchronousTestCase):
    def setUp(self):
        self.shop = shared_shop()
        self.node = self.shop.node
        self.earlier_log = len(self.node.log)
        self.shop.sentry.events.clear()

    def entries(self):
        lines = self.node.log[self.earlier_log :].splitlines()
        return [json.loads(line) for line in lines]

    def structlog_events(self, name):
        events = [json.loads(entry["message"]) for entry in self.entries() if entry["logger"] == "shop"]
        return [event for event in events if event.pop("event") == name]

    def sentry_events(self, count):
        wait_until(lambda: len(self.shop.sentry.events) >= count, lambda: self.node.log)
        return self.shop.sentry.events


class HandlerTests:
    """The tests that apply on Twisted and on asyncio. ``plugin`` says which."""

    def call(self, handler, *values):
        """Make a call with each value, all at once on one connection, and return the results and errors."""

        async def call_all():
            async with await connect(self.node.tcp) as client:
                calls = [client.call(f"{self.plugin}.shop.{handler}", value) for value in values]
                return await asyncio.gather(*calls, return_exceptions=True)

        return asyncio.run(call_all())

    def test_structlog_variable_does_not_reach_the_next_call(self):
        self.call("plain", "ann", "bob")
        self.assertEqual(self.structlog_events("before binding"), [{"asked_for": "ann"}, {"asked_for": "bob"}])

    def test_overlapping_calls_keep_their_own_structlog_variables(self):
        self.call("overlap", "ann", "bob")
        customers = {event["asked_for"]: event["customer"] for event in self.structlog_events("overlapped")}
        self.assertEqual(customers, {"ann": "ann", "bob": "bob"})

    def test_django_runs_in_a_thread_with_the_calls_variables(self):
        (reply,) = self.call("store", self.plugin)
        self.assertEqual(reply.value["count"], 1)
        self.assertNotEqual(reply.value["thread"], "MainThread")
        self.assertEqual(self.structlog_events("stored"), [{"item": self.plugin}])

    def test_current_span_is_the_calls_in_every_step_and_thread(self):
        headers = {"Content-Type": "application/json", "traceparent": f"00-{TRACE}-00f067aa0ba902b7-01"}
        request = urllib.request.Request(f"{self.node.page}api/v1/call/{self.plugin}.shop.spans", b"{}", headers)
        with urllib.request.urlopen(request, timeout=WAIT_S) as response:
            first, *later = json.load(response)["body"]
        trace_id, span_id = first
        self.assertEqual((trace_id, later), (TRACE, [first, first]))

        collector = self.shop.collector
        collector.wait(lambda: any(span.id == span_id and span.service == "relay" for span in collector.spans))
        self.assertIn(span_id, [span.parent for span in collector.named("own work")])

    def test_sentry_gets_each_exception_once_in_its_context(self):
        self.call("fail", "a", "b", "c")
        self.call("fail", "last")  # Events are sent in order, so a duplicate would come before this one.
        baskets = [event["tags"]["basket"] for event in self.sentry_events(4)]
        self.assertEqual((sorted(baskets[:3]), baskets[3:]), (["a", "b", "c"], ["last"]))
        loggers = {entry["logger"] for entry in self.entries()}
        self.assertEqual(loggers & {"relay.application", "stderr"}, set())

    def test_sentry_gets_nothing_that_another_call_has_set(self):
        self.call("fail", "ann", "bob")
        extras = {
            event["tags"]["basket"]: event["extra"].keys() & {"ann", "bob", "service"}
            for event in self.sentry_events(2)
        }
        self.assertEqual(extras, {"ann": {"ann", "service"}, "bob": {"bob", "service"}})

    def test_sentry_gets_the_type_and_the_plugins_variables_but_no_secret(self):
        self.call("fail", "pears")
        (event,) = self.sentry_events(1)
        (exception,) = event["exception"]["values"]
        self.assertEqual((exception["type"], exception["value"]), ("LookupError", "pears was refused with ********"))
        self.assertEqual(exception["stacktrace"]["frames"][-1]["vars"]["basket"], "'pears'")
        self.assertNotIn(KEY, json.dumps(event))


class TwistedHandlerTests(HandlerTests, ShopCase):
    plugin = "twisted"


class AsyncioHandlerTests(HandlerTests, ShopCase):
    plugin = "asyncio"


class LoginTests(ShopCase):
    def test_sentry_gets_no_password(self):
        self.assertRaises(RelayError, asyncio.run, self.log_in())
        event = self.sentry_events(1)[0]
        self.assertEqual(event["exception"]["values"][-1]["value"], "the directory did not check ********")
        self.assertNotIn(PASSWORD, json.dumps(event))

    async def log_in(self):
        await connect(self.node.tcp, user="ann", password=PASSWORD, options=ClientOptions(connect_rounds_max=1))


class AiohttpTests(ShopCase):
    def test_handler_awaits_a_durable_publication(self):
        wait_until(lambda: is_listening(self.shop.port))
        with urllib.request.urlopen(f"http://127.0.0.1:{self.shop.port}/paid", timeout=WAIT_S) as response:
            self.assertEqual(response.read(), b"published")
