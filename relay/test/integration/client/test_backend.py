"""Tests ``relay.backend`` against a real node, and against HTTP servers that misbehave."""

import asyncio
import atexit
import functools
import json
import os
import queue
import select
import socket
import ssl
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.admin.auth import hash_of
from relay.backend import Backend, verify_webhook
from relay.bridges.webhooks import signature
from relay.client import connect
from relay.test.support.fixtures.tls import Authority
from relay.testing import RelayServer
from relay.util.ports import free_port

WEBHOOK_SECRET = "a secret for webhooks"
PUBLISHER_KEY = "relay_publisher"
WAIT_S = 30
WEBHOOKS = queue.Queue()


def http_server(respond, tls=None):
    """Start a server that calls ``respond(handler, body)`` for each request."""

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self):
            respond(self, self.rfile.read(int(self.headers["Content-Length"])))

        def reply(self, status, body):
            self.wfile.write(b"HTTP/1.1 %d X\r\nContent-Length: %d\r\n\r\n%b" % (status, len(body), body))

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    server.block_on_close = False
    if tls is not None:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
    return server


@functools.cache
def node():
    """Return the node that the tests share."""

    def receive(handler, body):
        WEBHOOKS.put((handler.headers["Relay-Signature"], body))
        handler.reply(200, b"")

    url = f"http://127.0.0.1:{http_server(receive).server_port}/"
    permissions = {"subscribe": ["news"], "consume": ["jobs.**"]}
    server = RelayServer(
        {
            "auth": {"jwt": [{"permissions": permissions, "audience": "shop", "issuer": "us"}]},
            "api": {"keys": [{"name": "publisher", "role": "publish", "hash": hash_of(PUBLISHER_KEY)}]},
            "channels": [{"pattern": "**", "history": {}}],
            "webhooks": [{"name": "app", "url": url, "secret": WEBHOOK_SECRET, "events": ["user_online"]}],
        }
    )
    atexit.register(server.close)
    return server.start()


def as_user(user, scenario, **options):
    """Run ``scenario(client)`` with a client that is connected as ``user``."""

    async def main():
        async with asyncio.timeout(WAIT_S), await connect(node().url, token=node().token(user, **options)) as client:
            return await scenario(client)

    return asyncio.run(main())


class NodeTests(SynchronousTestCase):
    def setUp(self):
        self.backend = node().backend

    def test_publish(self):
        async def scenario(client):
            news = await client.subscribe("news")
            for value in ({"a": [1]}, "text", b"\xff\x00", None):
                published = self.backend.publish("news", value)
                event = await anext(news)
                self.assertEqual(event.value, value)
                self.assertEqual(event.offset, published.offset)
                self.assertEqual(published.reached, 1)

        as_user("ann", scenario)
        repeated = [self.backend.publish("once", 1, idempotency_key="k").repeated for _ in range(2)]
        self.assertEqual(repeated, [False, True])

    def test_subclass_of_str_is_sent_as_text(self):
        class SafeString(str):
            def __str__(self):  # As in Django.
                return self

        async def scenario(client):
            news = await client.subscribe("news")
            for value in (SafeString("<p>"), {"html": SafeString("<p>")}):
                self.backend.publish("news", value)
                self.assertEqual((await anext(news)).value, value)

        as_user("ann", scenario)

    def test_push(self):
        async def scenario(client):
            received = asyncio.Queue()
            client.on_push("note", received.put_nowait)
            self.assertEqual(self.backend.push("note", "hello", user="bob").reached, 1)
            return (await received.get()).value

        self.assertEqual(as_user("bob", scenario), "hello")

    def test_job_is_cancelled_with_its_key(self):
        job = self.backend.enqueue("jobs.reminders", "tomorrow", delay_s=86_400, cancel_key="secret")
        refused = self.backend.cancel("jobs.reminders", job.offset, cancel_key="guess")
        self.assertEqual((bool(refused), refused.outcome), (False, "gone"))
        self.assertTrue(self.backend.cancel("jobs.reminders", job.offset, cancel_key="secret"))

    def test_role_operate_cancels_without_a_key(self):
        job = self.backend.enqueue("jobs.reminders", "tomorrow", delay_s=86_400)
        self.assertEqual(self.backend.cancel("jobs.reminders", job.offset).outcome, "cancelled")

    def test_role_publish_cancels_only_with_a_key(self):
        with Backend(node().http_url, api_key=PUBLISHER_KEY) as backend:
            job = backend.enqueue("jobs.reminders", "tomorrow", delay_s=86_400, cancel_key="secret")
            self.assertRaises(errors.Denied, backend.cancel, "jobs.reminders", job.offset)
            self.assertRaises(errors.BadBody, backend.cancel, "jobs.reminders", job.offset, cancel_key="")
            self.assertTrue(backend.cancel("jobs.reminders", job.offset, cancel_key="secret"))

    def test_enqueue(self):
        self.backend.enqueue("jobs.mail", "later", delay_s=3600)
        self.backend.enqueue("jobs.mail", "tomorrow", deliver_at=datetime.now(UTC) + timedelta(days=1))
        self.assertEqual(self.backend.enqueue("jobs.mail", {"to": "ann"}).offset, 3)

        async def scenario(client):
            return (await anext(await client.consume("jobs.mail"))).value

        self.assertEqual(as_user("worker", scenario), {"to": "ann"})

    def test_tokens(self):
        async def scenario(client):
            await client.subscribe("team.42")
            with self.assertRaises(errors.Denied):
                await client.subscribe("chat.a")
            await client.subscribe("chat.a", token=self.backend.subscription_token("cy", "chat.a"))
            with self.assertRaises(errors.Denied):
                await client.publish("chat.a", 1)
            await client.subscribe("chat.b", token=self.backend.subscription_token("cy", "chat.b", publish=True))
            await client.publish("chat.b", 1)

        as_user("cy", scenario, permissions={"subscribe": ["team.*"]})

    def test_empty_permissions_allow_nothing(self):
        self.assertRaises(errors.Denied, as_user, "cy", lambda client: client.subscribe("news"), permissions={})

    def test_webhook(self):
        as_user("dee", lambda client: asyncio.sleep(0))
        users = []
        while "dee" not in users:
            users = [event["user"] for event in verify_webhook(WEBHOOK_SECRET, *WEBHOOKS.get(timeout=WAIT_S))]

    def test_errors(self):
        for kind, words, request in (
            (errors.Unauthenticated, "API key is needed", lambda: Backend(node().http_url).publish("a", 1)),
            (errors.BadBody, "did you mean ttl_ms", lambda: self.backend.publish("a", 1, ttl_s=1)),
            (errors.BadBody, "channel: ", lambda: self.backend.publish("a.*", 1)),
            (errors.BadBody, "JSON", lambda: self.backend.publish("a", object())),
            (errors.NoProvider, "", lambda: self.backend.request("call", name="missing")),
            (errors.NotFound, "", lambda: self.backend.request("no.such.operation")),
            (errors.FrameTooLarge, "", lambda: self.backend.publish("a", "x" * 8_000_000)),
        ):
            self.assertIn(words, str(self.assertRaises(kind, request)))

    def test_threads(self):
        with ThreadPoolExecutor(24) as pool:
            offsets = list(pool.map(lambda number: self.backend.publish("threads", number).offset, range(200)))

        async def scenario(client):
            return {event.offset: event.value for event in (await client.history("threads", limit=100)).events}

        self.assertEqual(sorted(offsets), list(range(1, 201)))
        stored = as_user("eve", scenario, permissions={"subscribe": ["threads"]})
        self.assertEqual([offsets[number] for number in stored.values()], list(stored))
        self.assertTrue(stored)


class TransportTests(SynchronousTestCase):
    """Connection reuse, and failures that a healthy node does not produce."""

    def backend(self, respond, server_tls=None, **options):
        server = http_server(respond, server_tls)
        self.addCleanup(server.server_close)
        self.addCleanup(server.shutdown)
        self.url = f"{'https://localhost' if server_tls else 'http://127.0.0.1'}:{server.server_port}/prefix/"
        backend = Backend(self.url, **options)
        self.addCleanup(backend.close)
        return backend

    def echo(self, handler, body):
        handler.reply(200, b'{"port": %d, "path": "%b"}' % (handler.client_address[1], handler.path.encode()))

    def test_header_that_a_tracer_adds_in_request_is_sent_only_with_that_request(self):
        """This is how ddtrace adds its headers."""
        request = HTTPConnection.request

        def traced_request(connection, method, url, body, headers):
            if url.endswith("/traced"):
                headers["Trace"] = "7"
            request(connection, method, url, body, headers)

        self.patch(HTTPConnection, "request", traced_request)
        backend = self.backend(lambda handler, body: handler.reply(200, json.dumps(dict(handler.headers)).encode()))
        self.assertEqual(backend.request("traced")["Trace"], "7")
        self.assertNotIn("Trace", backend.request("other"))

    def test_tracing_tool_can_add_a_header(self):
        put_request = HTTPConnection.putrequest

        def put_traced_request(connection, *args, **options):
            put_request(connection, *args, **options)
            connection.putheader("Trace", "7")

        self.patch(HTTPConnection, "putrequest", put_traced_request)
        backend = self.backend(lambda handler, body: handler.reply(200, json.dumps(dict(handler.headers)).encode()))
        self.assertEqual(backend.request("a")["Trace"], "7")

    def test_fork(self):
        """A child opens a connection of its own, and the parent keeps using the old one."""
        backend = self.backend(self.echo)
        first = backend.request("a")
        self.assertEqual(first["path"], "/prefix/api/v1/a")
        if (child := os.fork()) == 0:
            status = 2
            try:
                status = int(backend.request("a") == first)
            finally:
                os._exit(status)
        self.assertEqual(os.waitpid(child, 0)[1], 0)
        self.assertEqual(backend.request("a"), first)

    def test_connection_closed_while_idle(self):
        sockets = []

        def respond(handler, body):
            sockets.append(handler.connection)
            self.echo(handler, body)

        backend = self.backend(respond)
        first = backend.request("a")
        sockets[0].shutdown(socket.SHUT_WR)
        select.select([backend._transport._idle[0][0].sock], [], [], WAIT_S)
        self.assertNotEqual(backend.request("a"), first)

    def test_tls(self):
        authority = Authority("test")
        with tempfile.TemporaryDirectory() as directory:
            file = Path(directory, "server.pem")
            file.write_bytes(b"".join(authority.issue("localhost")))
            server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            server.load_cert_chain(file)
        trusted = ssl.create_default_context(cadata=authority.certificate.decode())
        backend = self.backend(self.echo, server, tls=trusted)
        self.assertEqual(backend.request("a"), backend.request("a"))
        error = self.assertRaises(errors.Unavailable, Backend(self.url).request, "a")
        self.assertIn("certificate", str(error))
        self.assertFalse(error.temporary)

    def test_unreachable(self):
        error = self.assertRaises(errors.Unavailable, Backend(f"http://127.0.0.1:{free_port()}").publish, "a", 1)
        self.assertEqual((error.temporary, error.outcome), (True, "not_done"))

    def test_timeout(self):
        backend = self.backend(lambda handler, body: None, timeout_s=0.3)
        self.assertEqual(self.assertRaises(errors.DeadlineExceeded, backend.publish, "a", 1).outcome, "unknown")

    def test_lost_response_is_not_retried(self):
        for partial in (b"", b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n{}"):
            requests = []

            def respond(handler, body, partial=partial, requests=requests):
                requests.append(body)
                handler.wfile.write(partial)
                handler.close_connection = True

            error = self.assertRaises(errors.ConnectionClosed, self.backend(respond).publish, "a", 1)
            self.assertEqual((error.outcome, len(requests)), ("unknown", 1))

    def test_redirect_is_reported_and_not_followed(self):
        paths = []

        def respond(handler, body):
            paths.append(handler.path)
            handler.wfile.write(b"HTTP/1.1 307 X\r\nLocation: /elsewhere\r\nContent-Length: 0\r\n\r\n")

        error = self.assertRaises(errors.RemoteProtocolError, self.backend(respond).publish, "a", 1)
        self.assertIn("a redirect to /elsewhere", str(error))
        self.assertEqual(paths, ["/prefix/api/v1/publish"])

    def test_other_server(self):
        for status, kind in ((502, errors.Unavailable), (200, errors.RemoteProtocolError), (404, errors.NotFound)):
            backend = self.backend(lambda handler, body, status=status: handler.reply(status, b"<html>"))
            self.assertIn(self.url, str(self.assertRaises(kind, backend.publish, "a", 1)))


class InputTests(SynchronousTestCase):
    """Input that is rejected without a request."""

    def test_arguments(self):
        backend = Backend(f"http://127.0.0.1:{free_port()}", secret="s" * 32)
        for words, attempt in (
            ("HTTP URL", lambda: Backend("ws://127.0.0.1:8080/ws")),
            ("line break", lambda: Backend(api_key="relay_x\n")),
            ("at least 32", lambda: Backend(secret="short")),
            ("timeout_s", lambda: Backend(timeout_s=0)),
            ("secret=", lambda: Backend().token("ann")),
            ("RS256", lambda: Backend(secret="s" * 32, algorithm="RS256").token("ann")),
            ("str()", lambda: backend.token(42)),
            ("list of patterns", lambda: backend.token("ann", permissions={"subscribe": "room.*"})),
            ("is a pattern", lambda: backend.subscription_token("ann", "chat.*", publish=True)),
            ("time zone", lambda: backend.enqueue("jobs", deliver_at=datetime.now())),
            ("not both", lambda: backend.enqueue("jobs", deliver_at=1, delay_s=1)),
        ):
            self.assertIn(words, str(self.assertRaises(errors.RelayError, attempt)))

    def test_forged_webhooks(self):
        body = b'{"events": [{"id": "1"}]}'
        now = int(time.time())
        key = WEBHOOK_SECRET.encode()
        self.assertEqual(verify_webhook(key, signature(key, now, body), body), [{"id": "1"}])
        for header in (
            None,
            "",
            f"t={now}",
            f"t={now},v1=é",
            f"t={'9' * 5000},v1=0",
            signature(b"other", now, body),
            signature(key, now, body + b" "),
            signature(key, now - 400, body),
            signature(key, now + 400, body),
        ):
            self.assertRaises(errors.Unauthenticated, verify_webhook, key, header, body)
        self.assertRaises(errors.ConfigError, verify_webhook, "", signature(b"", now, body), body)
