"""What a synchronous application needs from a real node: jobs, logout and events about offline users."""

import asyncio
import atexit
import contextvars
import functools
import json
import logging
import queue
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, HTTPServer

from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.admin.auth import hash_of
from relay.backend import Backend, Worker
from relay.client import ClientOptions, connect
from relay.test.support.polling import until
from relay.testing import RelayServer
from relay.util.ports import free_port

WAIT_S = 20
LEASE_S = 1
PLAIN_KEY = "relay_" + "p" * 43
LOGOUT_KEY = "relay_" + "l" * 43
EVENTS = queue.Queue()
TENANT = contextvars.ContextVar("tenant", default="nobody")


class WebhookHandler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        for event in json.loads(body)["events"]:
            EVENTS.put(event)
        self.send_response_only(204)
        self.end_headers()


@functools.cache
def node():
    """Return the node that the tests share."""
    receiver = HTTPServer(("127.0.0.1", 0), WebhookHandler)
    threading.Thread(target=receiver.serve_forever, daemon=True).start()
    url = f"http://127.0.0.1:{receiver.server_port}/"
    keys = [
        {"name": "plain", "hash": hash_of(PLAIN_KEY)},
        {"name": "logout", "hash": hash_of(LOGOUT_KEY), "may_log_out": True, "names": ["ann"]},
    ]
    server = RelayServer(
        {
            "api": {"keys": keys},
            "queues": [{"pattern": "jobs.**", "lease_s": LEASE_S, "backoff_s_min": 0}],
            "webhooks": [{"name": "app", "url": url, "secret": "a secret for webhooks", "events": ["offline_message"]}],
        }
    )
    atexit.register(server.close)
    return server.start()


class WorkerTests(SynchronousTestCase):
    def setUp(self):
        self.backend = node().backend
        self.queue = f"jobs.{self._testMethodName}"
        self.jobs = queue.Queue()
        self.may_finish = threading.Event()
        self.executor = ThreadPoolExecutor()
        self.addCleanup(self.executor.shutdown)
        self.addCleanup(self.may_finish.set)

    def start_worker(self, handler, *urls, threads=1, **options):
        """Return a running worker, and the future of its ``run``."""
        worker = Worker(self.backend, *urls, **options)
        worker.job(self.queue, threads=threads)(handler)
        self.addCleanup(worker.stop)
        return worker, self.executor.submit(worker.run)

    def block(self, job):
        self.jobs.put(job)
        self.may_finish.wait(WAIT_S)

    def next_job(self):
        job = self.jobs.get(timeout=WAIT_S)
        return job.value, job.deliveries

    def test_blocking_jobs_run_concurrently(self):
        barrier = threading.Barrier(3, timeout=WAIT_S)
        self.start_worker(lambda job: barrier.wait(), threads=2)
        for number in range(2):
            self.backend.enqueue(self.queue, number)

        barrier.wait()

    def test_job_that_exits_is_retried(self):
        def exit_once(job):
            if job.deliveries == 1:
                raise SystemExit(1)
            self.jobs.put(job)

        with self.assertLogs(level="ERROR"):
            self.start_worker(exit_once)
            self.backend.enqueue(self.queue, "work")
            self.assertEqual(self.next_job(), ("work", 2))

    def test_variable_does_not_pass_to_a_later_job(self):
        def handle(job):
            self.jobs.put(TENANT.get())
            TENANT.set(job.value)

        self.start_worker(handle)
        for user in ("ann", "bob"):
            self.backend.enqueue(self.queue, user)
            self.assertEqual(self.jobs.get(timeout=WAIT_S), "nobody")

    def test_exception_is_logged_inside_its_context(self):
        def fail_once(job):
            TENANT.set(job.value)
            if job.deliveries == 1:
                raise LookupError("out of stock")

        tracker = logging.Handler(logging.ERROR)
        tracker.emit = lambda record: self.jobs.put((repr(record.exc_info[1].__cause__), TENANT.get()))
        self.patch(logging.root, "handlers", [tracker])
        self.start_worker(fail_once)
        self.backend.enqueue(self.queue, "ann")
        self.assertEqual(self.jobs.get(timeout=WAIT_S), ("LookupError('out of stock')", "ann"))

    def test_stopping_worker_renews_and_finishes_only_its_running_job(self):
        worker, running = self.start_worker(self.block)
        self.backend.enqueue(self.queue, "running")
        self.backend.enqueue(self.queue, "waiting")
        self.next_job()

        worker.stop()
        self.start_worker(self.jobs.put)
        self.assertEqual(self.next_job(), ("waiting", 1))
        time.sleep(2.5 * LEASE_S)
        self.assertFalse(running.done())

        self.may_finish.set()
        running.result(WAIT_S)
        self.backend.enqueue(self.queue, "later")
        self.assertEqual(self.next_job(), ("later", 1))

    def test_job_that_outlasts_the_shutdown_returns_to_its_queue(self):
        worker, running = self.start_worker(self.block, shutdown_s=0.1, options=ClientOptions(close_timeout_s=0.1))
        self.backend.enqueue(self.queue, "slow")
        self.next_job()

        with self.assertLogs("relay.backend", "WARNING"):
            worker.stop()
            running.result(WAIT_S / 2)

        self.start_worker(self.jobs.put)
        self.assertEqual(self.jobs.get(timeout=WAIT_S).value, "slow")

    def test_denied_queue_ends_the_worker(self):
        _, running = self.start_worker(self.jobs.put, token=node().token("eve", permissions={"consume": ["other"]}))
        self.assertRaises(errors.Denied, running.result, WAIT_S)

    def test_rejected_token_ends_the_worker(self):
        self.backend = Backend(node().http_url, secret="x" * 32)
        _, running = self.start_worker(self.jobs.put)
        self.assertRaises(errors.Unauthenticated, running.result, WAIT_S)

    def test_worker_waits_for_an_unreachable_node_until_it_is_stopped(self):
        worker, running = self.start_worker(self.jobs.put, f"tcp://127.0.0.1:{free_port()}")
        self.assertRaises(TimeoutError, running.result, 0.3)

        worker.stop()
        running.result(WAIT_S)


def while_connected(token, action=lambda: None):
    """Return the result of ``action``, which is called while a client is connected with ``token``."""

    async def run():
        async with await connect(node().url, token=token):
            return await asyncio.to_thread(action)

    return asyncio.run(run())


class LogoutTests(SynchronousTestCase):
    def setUp(self):
        self.backend = self.enterContext(Backend(node().http_url, api_key=LOGOUT_KEY))

    def test_sessions_are_closed(self):
        self.assertEqual(while_connected(node().token("ann"), lambda: self.backend.log_out("ann")), 1)

    def test_only_earlier_tokens_are_revoked(self):
        earlier = node().token("ann")
        self.backend.log_out("ann")
        later = node().token("ann")

        self.assertRaises(errors.Unauthenticated, while_connected, earlier)
        while_connected(later)

    def test_client_with_whole_second_tokens_reconnects(self):
        issued = []

        def fetch_token():
            issued.append(int(time.time()))
            return node().token("ann", iat=issued[-1])

        async def run():
            async with await connect(node().url, token=fetch_token) as client:
                session = client.welcome.session
                await asyncio.sleep(1 - time.time() % 1)  # The next token then has the second of the logout.
                await asyncio.to_thread(self.backend.log_out, "ann")
                await until(lambda: client.welcome.session != session)

        time.sleep(1)  # Another test may have logged ann out in this second.
        asyncio.run(run())
        self.assertGreater(issued[-1], issued[0])

    def test_result_names_the_realm(self):
        self.assertEqual(self.backend.log_out("ann").realm, "default")

    def test_key_is_limited_to_its_realm(self):
        self.assertRaises(errors.Denied, self.backend.log_out, "ann", realm="acme")

    def test_key_needs_the_setting(self):
        with Backend(node().http_url, api_key=PLAIN_KEY) as backend:
            error = self.assertRaises(errors.Denied, backend.log_out, "ann")
        self.assertIn("may_log_out", str(error))

    def test_key_is_limited_to_its_names(self):
        self.assertRaises(errors.Denied, self.backend.log_out, "bob")

    def test_key_cannot_revoke_by_token_id(self):
        self.assertRaises(errors.Denied, self.backend.request, "token.revoke", token="b7c1")


class OfflineMessageTests(SynchronousTestCase):
    def push(self, text, **options):
        return node().backend.push("chat", text, user=self._testMethodName, level=1, **options)

    def next_text(self):
        return EVENTS.get(timeout=WAIT_S)["message"].get("text")

    def test_event_describes_the_message(self):
        offset = self.push("Lunch?").offset

        event = EVENTS.get(timeout=WAIT_S)
        self.assertEqual((event["event"], event["user"]), ("offline_message", self._testMethodName))
        self.assertEqual(event["message"], {"name": "chat", "offset": offset, "text": "Lunch?"})

    def test_connected_user_causes_no_event(self):
        while_connected(node().token(self._testMethodName), lambda: self.push("online"))
        self.push("offline")

        self.assertEqual(self.next_text(), "offline")

    def test_retry_causes_no_second_event(self):
        for text in ("first", "first", "second"):
            self.push(text, idempotency_key=text)

        self.assertEqual([self.next_text(), self.next_text()], ["first", "second"])

    def test_long_body_is_omitted(self):
        self.push("x" * 5000)
        self.assertIsNone(self.next_text())
