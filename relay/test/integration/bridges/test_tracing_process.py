"""Tests that a trace reaches a real collector intact after passing through HTTP, a node, a client and a webhook."""

from __future__ import annotations

import asyncio
import json
import signal
import threading
import time
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import connect
from relay.client.events import Event
from relay.client.options import ClientOptions
from relay.client.tracing import Tracing
from relay.test.support.fixtures.otel import ReceivedSpan, SpanCollector
from relay.test.support.fixtures.webhook import SECRET
from relay.test.support.servers.node_process import NodeProcess

TRACE = "4bf92f3577b34da6a3ce929d0e0e4736"
CALLER = "00f067aa0ba902b7"
WAIT_S = 30.0


class WebhookReceiver:
    """Records the ``traceparent`` header and the events of each webhook request."""

    def __init__(self) -> None:
        self.deliveries: list[tuple[str, list[dict[str, Any]]]] = []
        hook = self

        class Request(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                hook.deliveries.append((self.headers.get("traceparent", ""), body["events"]))
                self.send_response(204)
                self.end_headers()

            def log_message(self, format: str, *args: object) -> None:
                pass

        self.server = ThreadingHTTPServer(("127.0.0.1", 0), Request)
        self.url = f"http://127.0.0.1:{self.server.server_port}/"
        threading.Thread(target=self.server.serve_forever, daemon=True).start()

    def close(self) -> None:
        self.server.shutdown()
        self.server.server_close()


class ProcessTests(SynchronousTestCase):
    def start_node(self, **tracing: Any) -> None:
        self.collector = SpanCollector()
        self.hook = WebhookReceiver()
        self.addCleanup(self.collector.close)
        self.addCleanup(self.hook.close)
        self.node = NodeProcess(
            {
                "tracing": {"url": self.collector.url, **tracing},
                "webhooks": [
                    {
                        "name": "desk",
                        "url": self.hook.url,
                        "secret": SECRET,
                        "events": ["joined"],
                        "channels": ["desk.*"],
                    }
                ],
                "api": {"this_machine": "publish"},
                "log": {"format": "json"},
            }
        )
        self.addCleanup(self.node.close)
        self.node.start()

    def traced_channels(self) -> set[str]:
        return {span.attributes["messaging.destination.name"] for span in self.collector.named("accept publish")}

    def post(self, path: str, **headers: str) -> None:
        request = urllib.request.Request(
            self.node.page + f"api/v1/{path}", b'{"text":"hi"}', {"Content-Type": "application/json", **headers}
        )
        with urllib.request.urlopen(request, timeout=WAIT_S) as answer:
            self.assertEqual(answer.status, 200)

    def test_all_steps_share_one_trace(self):
        """Each span is a child of its cause, and the log and the webhook carry the trace ID."""
        self.start_node(one_in=0)
        provider = TracerProvider(resource=Resource({"service.name": "shop"}), shutdown_on_exit=False)
        provider.add_span_processor(SimpleSpanProcessor(OTLPSpanExporter(self.collector.url)))
        self.addCleanup(provider.shutdown)
        options = ClientOptions(tracing=Tracing(provider.get_tracer("test")))

        async def work() -> None:
            event_handled = asyncio.Event()
            async with await connect(self.node.tcp, user="ann", options=options) as client:

                async def handle(event: Event) -> None:
                    await client.subscribe("desk.1")
                    event_handled.set()

                await client.subscribe("room.1", handle)
                headers = {"traceparent": f"00-{TRACE}-{CALLER}-01", "tracestate": "congo=t61rcWkgMzE"}
                await asyncio.to_thread(self.post, "publish/room.1", **headers)
                await asyncio.wait_for(event_handled.wait(), WAIT_S)
                await asyncio.to_thread(self.collector.wait, lambda: bool(self.collector.named("webhook")))

        asyncio.run(work())
        self.assertEqual({span.trace for span in self.collector.spans}, {TRACE})

        def only_span(name: str) -> ReceivedSpan:
            (span,) = self.collector.named(name)
            return span

        published = only_span("accept publish")
        handled = only_span("handler event")
        subscribed = only_span("accept subscribe")
        webhook_span = only_span("webhook")
        self.assertEqual(
            [published.parent, handled.parent, subscribed.parent, webhook_span.parent],
            [CALLER, published.id, handled.id, subscribed.id],
        )
        self.assertEqual(only_span("deliver").parent, published.id)
        self.assertEqual([published.service, handled.service, webhook_span.service], ["relay", "shop", "relay"])
        self.assertEqual([published.state, handled.state], ["congo=t61rcWkgMzE"] * 2)
        self.assertEqual(published.attributes["messaging.destination.name"], "room.1")
        ((header, (event,)),) = self.hook.deliveries
        self.assertEqual(header, f"00-{TRACE}-{webhook_span.id}-01")
        self.assertEqual(event["traceparent"], f"00-{TRACE}-{subscribed.id}-01")
        lines = [json.loads(text) for text in self.node.log.splitlines() if text.startswith("{")]
        (line,) = [entry for entry in lines if "publish" in entry["message"]]
        self.assertEqual((line["trace_id"], line["span_id"]), (TRACE, CALLER))

    def test_reload_turns_tracing_on_and_off(self):
        self.start_node(one_in=1)
        tracing = self.node.config.pop("tracing")
        for channel, part in (("quiet", {}), ("loud", {"tracing": tracing})):
            self.node.config |= part
            self.node.write_config()
            before = self.node.log.count("applied the changed")
            self.node.signal(signal.SIGHUP)
            self.node.wait_until(lambda before=before: self.node.log.count("applied the changed") > before)  # type: ignore[misc]
            self.post(f"publish/{channel}")
        self.collector.wait(lambda: bool(self.traced_channels()))
        self.assertEqual(self.traced_channels(), {"loud"})

    def test_failing_collector_is_retried_quietly(self):
        """The failure is logged once. A collector that hangs does not delay the node's shutdown."""
        self.start_node(one_in=1, pause_s=0.5, timeout_s=20)
        self.collector.status = 500
        self.post("publish/a")
        self.collector.wait(lambda: self.collector.requests == 1)
        self.node.wait_until(lambda: "traces: " in self.node.log)
        self.assertEqual(self.node.log.count("traces: "), 1)
        self.assertEqual(self.node.metrics()['relay_trace_spans_total{outcome="taken"}'], 0)
        self.collector.status = 200

        def published() -> bool:
            self.post("publish/b")
            return bool(self.collector.spans)

        self.node.wait_until(published)
        self.assertEqual(self.traced_channels(), {"b"})
        self.collector.silent.set()
        before = self.collector.requests
        self.post("publish/c")
        self.collector.wait(lambda: self.collector.requests > before)
        began = time.monotonic()
        self.assertEqual(self.node.stop(), 0)
        self.assertLess(time.monotonic() - began, 10)
