"""Tests ``relay.backend`` against a real node, and against HTTP servers that misbehave."""

import asyncio
import atexit
import functools
import gc
import inspect
import json
import os
import queue
import select
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from unittest import mock

from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.admin.auth import hash_of
from relay.backend import AsyncBackend, Backend, Worker, _http, async_transport, verify_webhook
from relay.bridges.webhooks import signature
from relay.client import connect
from relay.test.support.fixtures.tls import Authority
from relay.test.support.polling import wait_until
from relay.testing import RelayServer
from relay.util.ports import free_port

WEBHOOK_SECRET = "a secret for webhooks"
PUBLISHER_KEY = "relay_publisher"
WAIT_S = 30
WEBHOOKS = queue.Queue()
LATE_GEVENT = """
import sys
from relay.backend import Backend
backend = Backend(sys.argv[1], timeout_s=30)

from gevent import monkey
monkey.patch_all()
print(backend.request("a")["path"])
"""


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


def unused_url():
    return f"http://127.0.0.1:{free_port()}"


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
            "rooms": {"classes": ["relay.test.support.fixtures.card_table:CardTable"]},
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


class AwaitedBackend:
    """Gives an ``AsyncBackend`` the interface of ``Backend``, by running it on a loop in another thread."""

    def __init__(self, backend, loop):
        self._backend = backend
        self._loop = loop

    def __getattr__(self, name):
        method = getattr(self._backend, name)
        if name in ("token", "subscription_token"):
            return method
        return lambda *args, **options: self._wait(method(*args, **options))

    def follow_job(self, handle, **options):
        statuses = self._backend.follow_job(handle, **options)

        async def next_status():
            return await anext(statuses, None)

        return iter(lambda: self._wait(next_status()), None)

    def _wait(self, coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(2 * WAIT_S)


class BlockingCase(SynchronousTestCase):
    """Runs the shared tests with ``Backend``. ``kind`` keeps its names on the node apart from the other's."""

    kind = "blocking"

    def create(self, *urls, **options):
        backend = Backend(*urls, **options)
        self.addCleanup(backend.close)
        return backend


class AsyncCase(SynchronousTestCase):
    """Runs the shared tests with ``AsyncBackend``."""

    kind = "async"

    @functools.cached_property
    def loop(self):
        loop = asyncio.new_event_loop()
        thread = threading.Thread(target=loop.run_forever, daemon=True)
        thread.start()
        self.addCleanup(loop.close)
        self.addCleanup(thread.join)
        self.addCleanup(loop.call_soon_threadsafe, loop.stop)
        return loop

    def create(self, *urls, **options):
        backend = AwaitedBackend(AsyncBackend(*urls, **options), self.loop)
        self.addCleanup(backend.close)
        return backend


class NodeTestsMixin:
    def setUp(self):
        options = {"secret": node().secret, "audience": "shop", "issuer": "us", "timeout_s": WAIT_S}
        self.backend = self.create(node().http_url, api_key=node().api_key, **options)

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
        repeated = [self.backend.publish(f"once.{self.kind}", 1, idempotency_key="k").repeated for _ in range(2)]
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
        backend = self.create(node().http_url, api_key=PUBLISHER_KEY)
        job = backend.enqueue("jobs.reminders", "tomorrow", delay_s=86_400, cancel_key="secret")
        self.assertRaises(errors.Denied, backend.cancel, "jobs.reminders", job.offset)
        self.assertRaises(errors.BadBody, backend.cancel, "jobs.reminders", job.offset, cancel_key="")
        self.assertTrue(backend.cancel("jobs.reminders", job.offset, cancel_key="secret"))

    def test_enqueue(self):
        self.backend.enqueue(f"jobs.mail.{self.kind}", "later", delay_s=3600)
        self.backend.enqueue(f"jobs.mail.{self.kind}", "tomorrow", deliver_at=datetime.now(UTC) + timedelta(days=1))
        self.assertEqual(self.backend.enqueue(f"jobs.mail.{self.kind}", {"to": "ann"}).offset, 3)

        async def scenario(client):
            return (await anext(await client.consume(f"jobs.mail.{self.kind}"))).value

        self.assertEqual(as_user("worker", scenario), {"to": "ann"})

    def test_enqueue_takes_the_fields_of_a_push(self):
        options = {"level": 2, "idempotency_key": "order 17", "count": False}
        first, second = (self.backend.enqueue(f"jobs.once.{self.kind}", "job", **options) for _ in range(2))
        self.assertEqual(first.offset, second.offset)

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

    def test_errors(self):
        for kind, words, request in (
            (errors.Unauthenticated, "API key is needed", lambda: self.create(node().http_url).publish("a", 1)),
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
            offsets = list(
                pool.map(lambda number: self.backend.publish(f"threads.{self.kind}", number).offset, range(200))
            )

        async def scenario(client):
            return {
                event.offset: event.value for event in (await client.history(f"threads.{self.kind}", limit=100)).events
            }

        self.assertEqual(sorted(offsets), list(range(1, 201)))
        stored = as_user("eve", scenario, permissions={"subscribe": [f"threads.{self.kind}"]})
        self.assertEqual([offsets[number] for number in stored.values()], list(stored))
        self.assertTrue(stored)

    def test_tracked_job_is_followed_until_it_is_cancelled(self):
        handle = self.backend.enqueue("jobs.exports", track=True).handle
        statuses = self.backend.follow_job(handle)
        self.assertEqual(next(statuses).state, self.backend.job_status(handle).state)
        self.assertTrue(self.backend.cancel_job(handle))
        self.assertEqual([status.state for status in statuses], ["cancelled"])

    def test_repeated_tracked_job_has_the_same_handle(self):
        first, second = (self.backend.enqueue("jobs.exports", track=True, idempotency_key=self.kind) for _ in range(2))
        self.assertEqual(first.handle, second.handle)

    def test_following_outlasts_an_outage_until_its_time_is_up(self):
        handle = self.backend.enqueue("jobs.exports", track=True).handle
        statuses = self.create(unused_url()).follow_job(handle, timeout_s=0.5)
        self.assertRaises(errors.DeadlineExceeded, list, statuses)

    def test_following_ends_with_a_permanent_error(self):
        handle = self.backend.enqueue("jobs.exports", track=True).handle
        self.assertRaises(errors.Unauthenticated, next, self.create(node().http_url).follow_job(handle))

    def test_large_request_is_sent(self):
        """Base64 makes the request larger than 1 MiB."""
        self.assertEqual(self.backend.publish(f"large.{self.kind}", bytes(800_000)).offset, 1)

    def test_log_out(self):
        async def scenario(client):
            return self.backend.log_out(self.kind)

        self.assertEqual(as_user(self.kind, scenario), 1)

    def test_room_is_created_listed_called_and_closed(self):
        room = self.backend.create_room("cards.*", {"stakes": 5}, private=True).room
        [summary] = self.backend.list_rooms(room)
        self.assertEqual((summary.properties, summary.private), ({"stakes": 5}, True))
        self.assertEqual(len(self.backend.call_room(room, "show_deck")), 52)
        self.backend.close_room(room)
        self.assertEqual(self.backend.list_rooms(room), [])


class NodeTests(NodeTestsMixin, BlockingCase):
    def test_webhook(self):
        as_user("dee", lambda client: asyncio.sleep(0))
        users = []
        while "dee" not in users:
            users = [event["user"] for event in verify_webhook(WEBHOOK_SECRET, *WEBHOOKS.get(timeout=WAIT_S))]


class AsyncNodeTests(NodeTestsMixin, AsyncCase):
    def test_worker_uses_every_url_of_its_back_end(self):
        worker = Worker(AsyncBackend(unused_url(), node().http_url, secret=node().secret, audience="shop", issuer="us"))
        values = []

        @worker.job("jobs.failover")
        async def handle(job):
            values.append(job.value)
            worker.stop()

        self.backend.enqueue("jobs.failover", "hello")
        asyncio.run(asyncio.wait_for(worker.serve(), WAIT_S))
        self.assertEqual(values, ["hello"])


class HttpServersMixin:
    def serve(self, respond, server_tls=None):
        server = http_server(respond, server_tls)
        self.addCleanup(server.server_close)
        self.addCleanup(server.shutdown)
        return f"{'https://localhost' if server_tls else 'http://127.0.0.1'}:{server.server_port}/prefix/"

    def server_tls(self, authority):
        with tempfile.TemporaryDirectory() as directory:
            file = Path(directory, "server.pem")
            file.write_bytes(b"".join(authority.issue("localhost")))
            server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            server.load_cert_chain(file)
        return server

    def echo(self, handler, body):
        handler.reply(200, b'{"port": %d, "path": "%b"}' % (handler.client_address[1], handler.path.encode()))


class TransportTestsMixin(HttpServersMixin):
    """Connection reuse, and failures that a healthy node does not produce."""

    def backend(self, respond, server_tls=None, **options):
        self.url = self.serve(respond, server_tls)
        return self.create(self.url, **options)

    def silent_port(self):
        """Return a port that takes connections, and never reads from them."""
        listener = socket.create_server(("127.0.0.1", 0))
        self.addCleanup(listener.close)
        return listener.getsockname()[1]

    def test_tls(self):
        authority = Authority("test")
        trusted = ssl.create_default_context(cadata=authority.certificate.decode())
        backend = self.backend(self.echo, self.server_tls(authority), tls=trusted)
        self.assertEqual(backend.request("a"), backend.request("a"))
        error = self.assertRaises(errors.Unavailable, self.create(self.url).request, "a")
        self.assertIn("certificate", str(error))
        self.assertFalse(error.temporary)

    def test_unreachable(self):
        error = self.assertRaises(errors.Unavailable, self.create(unused_url()).publish, "a", 1)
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

    def test_request_that_is_never_read_times_out(self):
        backend = self.create(f"http://127.0.0.1:{self.silent_port()}", timeout_s=0.5)
        self.assertRaises(errors.DeadlineExceeded, backend.publish, "a", "x" * 20_000_000)

    def test_oversized_response_is_refused(self):
        self.patch(_http, "RESPONSE_BYTES_MAX", 10)
        self.assertRaises(errors.FrameTooLarge, self.backend(self.echo).request, "a")

    def test_error_for_another_protocol_does_not_show_the_key(self):
        backend = self.backend(lambda handler, body: handler.wfile.write(b"-ERR\r\n\r\n"), api_key=PUBLISHER_KEY)
        self.assertNotIn(PUBLISHER_KEY, str(self.assertRaises(errors.ConnectionClosed, backend.request, "a")))

    def test_request_after_close_opens_a_new_connection(self):
        backend = self.backend(self.echo)
        first = backend.request("a")
        backend.close()
        self.assertNotEqual(backend.request("a"), first)

    def test_next_url_is_tried_if_the_connection_is_refused(self):
        backend = self.create(unused_url(), self.serve(self.echo))
        self.assertEqual(backend.request("a")["path"], "/prefix/api/v1/a")

    def test_next_url_is_tried_if_connecting_times_out(self):
        urls = (f"https://127.0.0.1:{self.silent_port()}", unused_url())
        error = self.assertRaises(errors.Unavailable, self.create(*urls, timeout_s=0.3).request, "a")
        self.assertRegex(str(error), f"{urls[0]}: .*timed out; cannot connect to relay at {urls[1]}")
        self.assertEqual((error.temporary, error.outcome), (True, "not_done"))

    def test_later_requests_begin_with_the_url_that_worked(self):
        port = free_port()
        backend = self.create(f"http://127.0.0.1:{port}", self.serve(self.echo))
        backend.request("a")
        backend.close()
        with socket.create_server(("127.0.0.1", port)):
            self.assertEqual(backend.request("a")["path"], "/prefix/api/v1/a")

    def test_request_that_fails_on_a_reused_connection_is_sent_nowhere_else(self):
        operations = []

        def respond(handler, body):
            operation = handler.path.rpartition("/")[2]
            operations.append(operation)
            if operation == "lost":
                handler.close_connection = True
            else:
                handler.reply(int(operation), b"{}")

        backend = self.create(self.serve(respond), self.serve(respond))
        backend.request("200")
        self.assertRaises(errors.Unavailable, backend.request, "503")
        self.assertRaises(errors.ConnectionClosed, backend.request, "lost")
        self.assertEqual(operations, ["200", "503", "lost"])

    def test_unanswered_request_is_not_sent_to_the_next_url(self):
        backend = self.create(f"http://127.0.0.1:{self.silent_port()}", self.serve(self.echo), timeout_s=0.5)
        self.assertRaises(errors.DeadlineExceeded, backend.request, "a")

    def test_later_requests_leave_a_url_that_has_not_answered(self):
        backend = self.create(f"http://127.0.0.1:{self.silent_port()}", self.serve(self.echo), timeout_s=2)
        self.assertRaises(errors.DeadlineExceeded, backend.request, "a")
        self.assertEqual(backend.request("b")["path"], "/prefix/api/v1/b")


class TransportTests(TransportTestsMixin, BlockingCase):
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

    def test_tls_works_if_gevent_patches_after_the_back_end_was_created(self):
        authority = Authority("test")
        url = self.serve(self.echo, self.server_tls(authority))
        with tempfile.NamedTemporaryFile(buffering=0) as file:
            file.write(authority.certificate)
            environment = os.environ | {"SSL_CERT_FILE": file.name}
            command = [sys.executable, "-c", LATE_GEVENT, url]
            result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=4 * WAIT_S)
        self.assertEqual(result.stdout, "/prefix/api/v1/a\n", result.stderr)


class AsyncTransportTests(TransportTestsMixin, AsyncCase):
    pass


class AsyncConnectionTests(HttpServersMixin, SynchronousTestCase):
    """The server answers ``echo`` at once, ``partial`` in part, and leaves any other request to the test."""

    def setUp(self):
        self.patch(async_transport, "REQUESTS_MAX", 1)
        self.patch(async_transport, "IDLE_S_MAX", 3600)
        self.handlers = queue.Queue()
        self.backend = AsyncBackend(self.serve(self.respond), timeout_s=3600)

    def respond(self, handler, body):
        if handler.path.endswith("/echo"):
            self.echo(handler, body)
        elif handler.path.endswith("/partial"):
            handler.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n{")
        self.handlers.put(handler)

    def run_scenario(self, scenario):
        return asyncio.run(asyncio.wait_for(scenario, WAIT_S))

    async def start(self, operation):
        """Start a request, and return its task and the server's handler once it has arrived."""
        task = asyncio.create_task(self.backend.request(operation))
        return task, await asyncio.to_thread(self.handlers.get, timeout=WAIT_S)

    def wait_until_closed(self, handler):
        wait_until(lambda: handler.rfile.closed, "the connection to close", timeout_s=WAIT_S)

    def test_cancelled_call_closes_its_connection_and_frees_its_slot(self):
        async def scenario():
            for operation in ("held", "partial"):
                task, handler = await self.start(operation)
                task.cancel()
                await asyncio.to_thread(self.wait_until_closed, handler)
                self.assertTrue(task.cancelled())
            await self.backend.request("echo")

        self.run_scenario(scenario())

    def test_call_that_is_cancelled_at_any_step_leaves_no_socket(self):
        listener = socket.create_server(("127.0.0.1", 0))
        self.addCleanup(listener.close)
        backend = AsyncBackend(f"http://127.0.0.1:{listener.getsockname()[1]}", timeout_s=3600)

        def read_each_connection_to_its_end():
            count = 0
            while select.select([listener], [], [], 0)[0]:
                with listener.accept()[0] as connection, connection.makefile("rb") as stream:
                    connection.settimeout(WAIT_S)
                    stream.read()
                count += 1
            return count

        async def scenario():
            for steps in range(20):
                task = asyncio.create_task(backend.request("a"))
                for _ in range(steps):
                    await asyncio.sleep(0)
                task.cancel()
                await asyncio.wait([task])
            return await asyncio.to_thread(read_each_connection_to_its_end)

        self.assertGreater(self.run_scenario(scenario()), 10)

    def test_each_loop_closes_its_connections_when_it_ends(self):
        for _ in range(2):
            self.run_scenario(self.backend.request("echo"))
            self.wait_until_closed(self.handlers.get(timeout=WAIT_S))

    def test_ended_loop_is_forgotten(self):
        async def scenario():
            await self.backend.request("echo")
            return weakref.ref(asyncio.get_running_loop())

        first_loop = self.run_scenario(scenario())
        self.run_scenario(scenario())
        gc.collect()
        self.assertIsNone(first_loop())

    def test_close_lets_a_running_request_finish(self):
        async def scenario():
            async with self.backend:
                task, handler = await self.start("held")
            handler.reply(200, b"{}")
            self.assertEqual(await task, {})
            await asyncio.to_thread(self.wait_until_closed, handler)

        self.run_scenario(scenario())

    def test_requests_beyond_the_limit_wait_for_a_connection(self):
        async def scenario():
            return await asyncio.gather(*(self.backend.request("echo") for _ in range(5)))

        self.assertEqual(len({reply["port"] for reply in self.run_scenario(scenario())}), 1)

    def test_wait_for_a_connection_is_bounded(self):
        self.patch(async_transport, "REQUESTS_MAX", 0)
        backend = AsyncBackend(self.serve(self.respond), timeout_s=0.05)
        error = self.assertRaises(errors.Unavailable, self.run_scenario, backend.request("echo"))
        self.assertEqual((error.outcome, self.handlers.qsize()), ("not_done", 0))

    def test_follower_of_a_job_does_not_hold_up_other_requests(self):
        async def scenario():
            follower, _ = await self.start("job.status")
            await self.backend.request("echo")
            self.assertFalse(follower.done())

        self.run_scenario(scenario())


class InputTestsMixin:
    """Input that is rejected without a request."""

    def test_arguments(self):
        backend = self.create(f"http://127.0.0.1:{free_port()}", secret="s" * 32)
        for words, attempt in (
            ("HTTP URL", lambda: self.create("ws://127.0.0.1:8080/ws")),
            ("HTTP URL", lambda: self.create(unused_url(), "ws://127.0.0.1:8080/ws")),
            ("positional arguments", lambda: self.create([unused_url()])),
            ("pass the key as api_key", lambda: self.create(unused_url(), PUBLISHER_KEY)),
            ("https://", lambda: self.create("https://localhost", unused_url(), tls=ssl.create_default_context())),
            ("line break", lambda: self.create(api_key="relay_x\n")),
            ("at least 32", lambda: self.create(secret="short")),
            ("timeout_s", lambda: self.create(timeout_s=0)),
            ("secret=", lambda: self.create().token("ann")),
            ("RS256", lambda: self.create(secret="s" * 32, algorithm="RS256").token("ann")),
            ("str()", lambda: backend.token(42)),
            ("list of patterns", lambda: backend.token("ann", permissions={"subscribe": "room.*"})),
            ("is a pattern", lambda: backend.subscription_token("ann", "chat.*", publish=True)),
            ("time zone", lambda: backend.enqueue("jobs", deliver_at=datetime.now())),
            ("not both", lambda: backend.enqueue("jobs", deliver_at=1, delay_s=1)),
        ):
            self.assertIn(words, str(self.assertRaises(errors.RelayError, attempt)))


class AsyncInputTests(InputTestsMixin, AsyncCase):
    def test_methods_and_parameters_are_those_of_backend(self):
        def parameters(cls):
            names = [name for name in dir(cls) if name == "__init__" or not name.startswith("_")]
            return {name: list(inspect.signature(getattr(cls, name)).parameters.values()) for name in names}

        self.assertEqual(parameters(AsyncBackend), parameters(Backend))

    def test_missing_extra_is_named(self):
        with mock.patch.dict(sys.modules, aiohttp=None):
            self.assertIn("async-backend extra", str(self.assertRaises(errors.ConfigError, AsyncBackend)))


class InputTests(InputTestsMixin, BlockingCase):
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
