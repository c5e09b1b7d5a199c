"""What a synchronous application needs from a real node: jobs, logout and events about offline users."""

import asyncio
import atexit
import contextvars
import decimal
import functools
import json
import logging
import pickle
import queue
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, HTTPServer

from pydantic import BaseModel
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.admin.auth import hash_of
from relay.backend import AsyncBackend, Backend, Worker
from relay.client import ClientOptions, connect
from relay.test.support.polling import until, wait_until
from relay.testing import RelayServer
from relay.util.ports import free_port

WAIT_S = 20
LEASE_S = 1
PLAIN_KEY = "relay_" + "p" * 43
LOGOUT_KEY = "relay_" + "l" * 43
ACME_KEY = "relay_" + "a" * 43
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
        {"name": "acme", "hash": hash_of(ACME_KEY), "realm": "acme"},
        {"name": "logout", "hash": hash_of(LOGOUT_KEY), "may_log_out": True, "names": ["ann"]},
    ]
    server = RelayServer(
        {
            "api": {"keys": keys},
            "queues": [
                {"pattern": "jobs.**", "lease_s": LEASE_S, "backoff_s_min": 0},
                {"pattern": "single.*", "consumers_max": 1},
            ],
            "webhooks": [{"name": "app", "url": url, "secret": "a secret for webhooks", "events": ["offline_message"]}],
        }
    )
    atexit.register(server.close)
    return server.start()


class WorkerCase(SynchronousTestCase):
    def setUp(self):
        self.backend = node().backend
        self.queue = f"jobs.{self._testMethodName}"
        self.jobs = queue.Queue()
        self.may_finish = threading.Event()
        self.executor = ThreadPoolExecutor()
        self.addCleanup(self.executor.shutdown)
        self.addCleanup(self.may_finish.set)

    def create_worker(self, *urls, **options):
        return Worker(self.backend, *urls, **options)

    def start_worker(self, handler, *urls, threads=1, policy=None, **options):
        """Return a running worker, and the future of its ``run``."""
        worker = self.create_worker(*urls, **options)
        worker.job(self.queue, threads=threads, **(policy or {}))(handler)
        self.addCleanup(worker.stop)
        return worker, self.executor.submit(self.run_worker, worker)

    def run_worker(self, worker):
        worker.run()

    def block(self, job):
        self.jobs.put(job)
        self.may_finish.wait(WAIT_S)

    def next_job(self):
        job = self.jobs.get(timeout=WAIT_S)
        return job.value, job.deliveries


class WorkerTests(WorkerCase):
    def test_blocking_jobs_run_concurrently(self):
        barrier = threading.Barrier(3, timeout=WAIT_S)
        self.start_worker(lambda job: barrier.wait(), threads=2)
        for number in range(2):
            self.backend.enqueue(self.queue, number)

        barrier.wait()

    def end_of(self, handle):
        return list(self.backend.follow_job(handle, timeout_s=WAIT_S))[-1]

    def check_until_finished(self, job):
        self.jobs.put(job)
        while not self.may_finish.wait(0.02):
            job.check()

    def test_back_end_follows_progress_and_result(self):
        def export(job):
            job.progress({"percent": 40})
            self.block(job)
            return {"url": "/export.csv"}

        self.start_worker(export)
        for status in self.backend.follow_job(self.backend.enqueue(self.queue, track=True).handle, timeout_s=WAIT_S):
            if status.progress == {"percent": 40}:
                self.may_finish.set()
        self.assertEqual((status.state, status.result), ("done", {"url": "/export.csv"}))

    def test_row_is_converted_to_the_annotated_model_in_the_jobs_thread(self):
        class Export(BaseModel):
            thread: str

        class Row:
            owner = "private"
            thread = property(lambda self: threading.current_thread().name)

        def export(job) -> Export:
            return Row()

        self.start_worker(export)
        self.assertEqual(
            self.end_of(self.backend.enqueue(self.queue, track=True).handle).result, {"thread": self.queue}
        )

    def test_undeclared_result_is_withheld(self):
        with self.assertLogs("relay.client", "WARNING") as logs:
            self.start_worker(lambda job: "private")
            status = self.end_of(self.backend.enqueue(self.queue, track=True).handle)
        self.assertEqual((status.state, status.result), ("done", None))
        self.assertIn("track=True", logs.output[0])

    def test_repeated_job_has_the_same_handle(self):
        first, second = (self.backend.enqueue(self.queue, track=True, idempotency_key="7") for _ in range(2))
        self.assertEqual((second.repeated, second.handle), (True, first.handle))

    def test_unreachable_node_is_not_the_end_of_a_job(self):
        handle = self.backend.enqueue(self.queue, track=True).handle
        statuses = Backend(f"http://127.0.0.1:{free_port()}").follow_job(handle, timeout_s=0.2)
        self.assertEqual(next(statuses).state, "unknown")
        self.assertRaises(errors.DeadlineExceeded, next, statuses)

    def test_thread_notices_a_cancellation(self):
        self.start_worker(self.check_until_finished)
        job = self.backend.enqueue(self.queue, track=True, cancel_key="key")
        self.next_job()
        self.assertEqual(
            self.backend.cancel(self.queue, job.offset, cancel_key="key", running=True).outcome, "stopping"
        )
        self.assertEqual(self.end_of(job.handle).state, "cancelled")

    def test_thread_that_never_checks_finishes_a_cancelled_job(self):
        self.start_worker(self.block, policy={"cancellable": True})
        handle = self.backend.enqueue(self.queue, track=True).handle
        attempt = self.jobs.get(timeout=WAIT_S)._delivery._attempt
        self.backend.cancel_job(handle)
        wait_until(lambda: attempt._interruption, "the cancellation to reach the worker")
        self.may_finish.set()
        self.assertEqual(self.end_of(handle).state, "done")

    def test_time_limit_does_not_make_a_coroutine_cancellable(self):
        async def work(job):
            job.progress("started")
            await asyncio.to_thread(self.block, job)

        self.start_worker(work, policy={"time_limit_s": 60})
        handle = self.backend.enqueue(self.queue, track=True).handle
        reporter = self.jobs.get(timeout=WAIT_S)._delivery._reporter
        self.backend.cancel_job(handle)
        wait_until(lambda: reporter.interruption, "the cancellation to reach the worker")
        time.sleep(0.2)  # The job's own loop looks for an interruption several times.
        self.may_finish.set()
        self.assertEqual(self.end_of(handle).state, "done")

    def test_thread_notices_its_time_limit(self):
        with self.assertLogs(level="WARNING") as logs:
            self.start_worker(self.check_until_finished, policy={"time_limit_s": 0.2})
            self.backend.enqueue(self.queue, "work")
            self.assertEqual([self.next_job(), self.next_job()], [("work", 1), ("work", 2)])
        self.assertIn("time limit", logs.output[0])

    def test_coroutine_is_cancelled_at_its_time_limit(self):
        async def hang_once(job):
            if job.deliveries == 1:
                await asyncio.Event().wait()
            self.jobs.put(job)

        with self.assertLogs(level="WARNING"):
            self.start_worker(hang_once, policy={"time_limit_s": 0.3})
            self.backend.enqueue(self.queue, "work")
            self.assertEqual(self.next_job()[0], "work")

    def test_worker_ends_when_all_threads_ignore_their_time_limit(self):
        with self.assertLogs(level="ERROR"):
            options = ClientOptions(close_timeout_s=0.1)
            _, running = self.start_worker(self.block, policy={"time_limit_s": 0.1}, shutdown_s=0.1, options=options)
            self.backend.enqueue(self.queue, "work")
            self.assertRaises(errors.DeadlineExceeded, running.result, WAIT_S)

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

    def test_decimal_precision_does_not_pass_to_a_later_job(self):
        def handle(job):
            precision = decimal.getcontext().prec
            decimal.getcontext().prec = 3
            self.jobs.put(precision)

        worker = Worker(self.backend)
        worker.job(self.queue)(handle)
        self.addCleanup(worker.stop)
        with decimal.localcontext(prec=12):
            self.executor.submit(contextvars.copy_context().run, worker.run)
        for _ in range(2):
            self.backend.enqueue(self.queue, "sum")
            self.assertEqual(self.jobs.get(timeout=WAIT_S), 12)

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
        self.assertEqual(self.next_job(), ("slow", 2))

    def test_job_of_a_worker_that_fails_is_counted(self):
        worker, running = self.start_worker(self.block, shutdown_s=0.1, options=ClientOptions(close_timeout_s=0.1))
        self.backend.enqueue(self.queue, "slow")
        self.next_job()

        with self.assertLogs("relay.backend", "WARNING"):
            worker._fail(errors.Denied("another of its queues is forbidden"))
            self.assertRaises(errors.Denied, running.result, WAIT_S)

        self.start_worker(self.jobs.put)
        self.assertEqual(self.next_job(), ("slow", 2))

    def test_closed_loop_is_explained(self):
        loops = []

        async def use_first_loop(job):
            self.jobs.put(job)
            loops.append(asyncio.get_running_loop())
            if job.deliveries == 1:
                loops[0].call_soon(int)

        with self.assertLogs(level="ERROR") as logs:
            self.start_worker(use_first_loop)
            for value in range(2):
                self.backend.enqueue(self.queue, value)
            wait_until(lambda: logs.output, "the error")
        self.assertIn("worker.serve()", logs.output[0])

    def test_job_and_its_pickled_copy_decode_their_body(self):
        self.start_worker(self.jobs.put)
        self.backend.enqueue(self.queue, [1, 2])
        job = self.jobs.get(timeout=WAIT_S)
        self.assertEqual([each.decode(set[int]) for each in (job, pickle.loads(pickle.dumps(job)))], [{1, 2}] * 2)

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


class ServingTests(WorkerCase):
    def run_worker(self, worker):
        async def serve():
            self.task = asyncio.current_task()
            await worker.serve()

        asyncio.run(serve())

    def run_two_jobs(self, handler):
        self.start_worker(handler)
        for user in ("ann", "bob"):
            self.backend.enqueue(self.queue, user)
        return [self.jobs.get(timeout=WAIT_S) for _ in range(2)]

    async def note_loop(self, job):
        self.jobs.put(asyncio.get_running_loop())

    def test_coroutines_run_on_the_callers_loop(self):
        self.assertEqual(self.run_two_jobs(self.note_loop), [self.task.get_loop()] * 2)

    def test_coroutine_behind_a_decorator_runs_on_that_loop_too(self):
        def decorated(job):
            return self.note_loop(job)

        self.assertEqual(self.run_two_jobs(decorated), [self.task.get_loop()] * 2)

    def test_jobs_share_a_thread_but_not_their_variables(self):
        def handle(job):
            self.jobs.put((threading.current_thread(), TENANT.get()))
            TENANT.set(job.value)

        first, second = self.run_two_jobs(handle)
        self.assertEqual(first, second)

    def test_threads_end_with_the_worker(self):
        worker, _ = self.start_worker(lambda job: self.jobs.put(threading.current_thread()))
        self.backend.enqueue(self.queue)
        thread = self.jobs.get(timeout=WAIT_S)
        worker.stop()
        wait_until(lambda: not thread.is_alive(), "the thread to end")

    def test_coroutine_that_exits_is_retried(self):
        async def exit_once(job):
            if job.deliveries == 1:
                raise SystemExit(1)
            self.jobs.put(job)

        with self.assertLogs(level="ERROR"):
            self.start_worker(exit_once)
            self.backend.enqueue(self.queue, "work")
            self.assertEqual(self.next_job(), ("work", 2))

    def test_cancellation_is_an_orderly_stop(self):
        async def hang(job):
            self.jobs.put(job)
            try:
                await asyncio.Future()
            finally:
                await asyncio.sleep(0)
                self.jobs.put((job.interruption, self.task.done()))

        _, running = self.start_worker(hang, shutdown_s=0.1)
        self.backend.enqueue(self.queue, "slow")
        self.next_job()
        with self.assertLogs("relay.backend", "WARNING"):
            self.task.get_loop().call_soon_threadsafe(self.task.cancel)
            self.assertIsInstance(running.exception(WAIT_S), asyncio.CancelledError)
        self.assertEqual(self.jobs.get(timeout=WAIT_S), ("shutdown", False))
        self.start_worker(self.jobs.put)
        self.assertEqual(self.next_job(), ("slow", 2))


class RealmTests(WorkerCase):
    def test_worker_works_in_its_back_ends_realm(self):
        self.backend.enqueue(self.queue, "another realm's")
        self.backend = self.backend.realm("acme")
        self.start_worker(self.jobs.put)
        self.backend.enqueue(self.queue, "work")
        job = self.jobs.get(timeout=WAIT_S)
        self.assertEqual((job.realm, job.value), ("acme", "work"))

    def test_key_for_another_realm_ends_the_worker(self):
        for key, realm in ((ACME_KEY, ""), (PLAIN_KEY, "acme")):
            self.backend = Backend(node().http_url, api_key=key, secret=node().secret)
            self.backend = self.backend.realm(realm) if realm else self.backend
            _, running = self.start_worker(self.jobs.put)
            error = self.assertRaises(errors.ConfigError, running.result, WAIT_S)
            self.assertIn("backend.realm('acme')", str(error))


class AllRealmsTests(WorkerCase):
    """The jobs are in the realm of ``backend``, and the workers serve all realms."""

    def setUp(self):
        super().setUp()
        self.backend = node().backend.realm("acme")
        self.all_realms = node().backend.realm("*")

    def create_worker(self, *urls, **options):
        return Worker(self.all_realms, *urls, **options)

    end_of = WorkerTests.end_of
    check_until_finished = WorkerTests.check_until_finished
    test_blocking_jobs_run_concurrently = WorkerTests.test_blocking_jobs_run_concurrently
    test_progress_and_result = WorkerTests.test_back_end_follows_progress_and_result
    test_cancellation = WorkerTests.test_thread_notices_a_cancellation
    test_time_limit = WorkerTests.test_thread_notices_its_time_limit
    test_ignored_time_limit = WorkerTests.test_worker_ends_when_all_threads_ignore_their_time_limit
    test_retry = WorkerTests.test_job_that_exits_is_retried
    test_lease_during_a_stop = WorkerTests.test_stopping_worker_renews_and_finishes_only_its_running_job
    test_job_that_outlasts_the_shutdown = WorkerTests.test_job_that_outlasts_the_shutdown_returns_to_its_queue

    def test_backlog_does_not_starve_a_new_tenant(self):
        for _ in range(4):
            self.backend.enqueue(self.queue)
        self.start_worker(self.block)
        self.next_job()
        self.all_realms.realm("globex").enqueue(self.queue)
        self.may_finish.set()
        realms = [self.jobs.get(timeout=WAIT_S).realm for _ in range(4)]
        self.assertIn("globex", realms[:2])

    def test_sessions_end_when_the_realm_is_idle(self):
        self.backend = self.all_realms.realm(self.queue)
        self.start_worker(self.jobs.put)
        self.backend.enqueue(self.queue)
        self.next_job()
        wait_until(lambda: not self.backend.request("session.list")["sessions"], "the session to end")

    def test_refused_realm_does_not_stop_the_others(self):
        def note_realm(job):
            self.jobs.put(job.realm)

        async def hold_the_only_place():
            async with await connect(
                node().url, token=self.backend.token("ann", permissions={"consume": ["**"]})
            ) as ann:
                await (await ann.consume(self.queue, credits=1)).__anext__()
                self.start_worker(note_realm)
                await until(lambda: logs.output, "the warning")
                self.all_realms.realm("globex").enqueue(self.queue)
                return await asyncio.to_thread(self.jobs.get, timeout=WAIT_S)

        self.queue = "single.refused"
        for _ in range(2):
            self.backend.enqueue(self.queue)
        with self.assertLogs("relay.backend", "WARNING") as logs:
            self.assertEqual(asyncio.run(hold_the_only_place()), "globex")
        self.assertIn("in the realm acme", logs.output[0])

    def test_asynchronous_back_end(self):
        self.all_realms = AsyncBackend(node().http_url, api_key=node().api_key, secret=node().secret).realm("*")
        self.start_worker(self.jobs.put)
        self.backend.enqueue(self.queue)
        self.assertEqual(self.jobs.get(timeout=WAIT_S).realm, "acme")

    def test_wrong_secret_ends_the_worker(self):
        self.all_realms = Backend(node().http_url, api_key=node().api_key, secret="x" * 32).realm("*")
        _, running = self.start_worker(self.jobs.put)
        self.assertRaises(errors.Unauthenticated, running.result, WAIT_S)

    def test_token_is_refused(self):
        self.assertRaises(errors.ConfigError, self.create_worker, token=node().token("eve"))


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

    def test_earlier_subscription_token_is_of_no_use_after_a_new_login(self):
        earlier = node().backend.subscription_token("ann", "chat.team")

        async def subscribe():
            async with await connect(node().url, token=node().token("ann", permissions={})) as client:
                await client.subscribe("chat.team", token=earlier)

        asyncio.run(subscribe())
        self.backend.log_out("ann")
        with self.assertRaisesRegex(errors.RelayError, "revoked"):
            asyncio.run(subscribe())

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

    def test_retry_repeats_the_event_with_its_id(self):
        for text in ("first", "first", "second"):
            self.push(text, idempotency_key=text)

        first, retried, second = (EVENTS.get(timeout=WAIT_S) for _ in range(3))
        self.assertEqual([event["message"]["text"] for event in (first, retried, second)], ["first", "first", "second"])
        self.assertEqual([retried["id"] == first["id"], second["id"] == first["id"]], [True, False])

    def test_long_body_is_omitted(self):
        self.push("x" * 5000)
        self.assertIsNone(self.next_text())
