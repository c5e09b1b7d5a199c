"""The Celery broker, with real nodes and workers, and the configuration of its guide."""

import asyncio
import gc
import signal
import subprocess
import sys
import time
from functools import partial

import jwt
from celery import chain
from celery.app.task import Context
from kombu import Connection, Exchange, Queue
from kombu.common import Broadcast
from kombu.exceptions import OperationalError
from twisted.trial.unittest import SynchronousTestCase

from relay.bench.certificates import make_certificate
from relay.celery import receivers, routing
from relay.client import connect
from relay.errors import BadBody, Denied
from relay.test.support.polling import TIMEOUT_S, wait_until
from relay.test.support.servers.celery_site import PASSWORD, CelerySite, broker_url, guide_config
from relay.test.support.servers.node_process import NodeProcess, running
from relay.test.support.servers.redis_process import RedisProcess
from relay.util.ports import free_port

SECRET = "the secret that signs the browsers' tokens"
BROWSER_PERMISSIONS = {"publish": ["room.**"], "subscribe": ["room.**"], "push": ["**"], "call": ["**"]}
DEFAULT_QUEUE = "shop.celery.celery"

FORKING_SERVER = """
import os, sys
from relay.test.support.celery_tasks import record

record.delay("before")
if os.fork() == 0:
    record.delay("child")
    sys.exit()
assert os.wait()[1] == 0
record.delay("after")
"""


SERVER_WITHOUT_FORK_HOOKS = """
import os
from kombu import Queue
from relay.celery.session import BrokerUnavailable
from relay.test.support.celery_tasks import app, record
from relay.test.support.hookless_fork import fork_without_hooks

record.delay("before")
connection = app.connection()
connection.Consumer([Queue("replies")]).consume()
if fork_without_hooks() == 0:
    record.delay("child")
    try:
        connection.drain_events()
    except BrokerUnavailable:
        os._exit(0)
assert os.wait()[1] == 0
record.delay("after")
"""


def sign_token(**claims):
    return jwt.encode(
        {"sub": "ann", "realm": "shop", "exp": int(time.time()) + 600, **claims}, jwt.Key.load(SECRET, "HS256")
    )


class BrokerCase(SynchronousTestCase):
    def create_node(self, **rule):
        """Prepare a node for two sites and their browsers. ``rule`` applies to the default queue."""
        config = guide_config()
        # All are in one realm, where only their permissions keep them apart.
        config["auth"]["static"] += [user | {"realm": "shop"} for user in guide_config("blog")["auth"]["static"]]
        config["auth"]["jwt"] = [{"algorithms": ["HS256"], "secret": SECRET, "permissions": BROWSER_PERMISSIONS}]
        config["user_budget"] = {"frame_bytes_max": "16KiB"}  # As in the file that relay init writes.
        config["queues"].append({"pattern": DEFAULT_QUEUE, **rule})
        self.node = NodeProcess(config)
        self.addCleanup(self.node.close)
        return self.node

    def create_site(self, url=None, **settings):
        site = CelerySite(url or broker_url(self.node), **settings)
        self.addCleanup(site.close)
        return site

    def start(self, **rule):
        self.create_node(**rule).start()
        return self.create_site()

    def connect(self):
        connection = Connection(broker_url(self.node))
        self.addCleanup(connection.close)
        return connection

    def request(self, function, **login):
        """Return the result of ``function(client)``. By default, the client has the site's login."""

        async def run():
            async with await connect(self.node.tcp, **login or {"user": "shop-celery", "password": PASSWORD}) as client:
                return await function(client)

        return asyncio.run(run())

    def info(self, queue=DEFAULT_QUEUE):
        return self.request(lambda client: client.queue(queue, "info"))

    def wait_for_info(self, queue=DEFAULT_QUEUE, **expected):
        wait_until(lambda: expected.items() <= self.info(queue).items(), lambda: self.info(queue), interval_s=0.1)

    def assert_refused(self, cause, function, *args, **kwargs):
        error = self.assertRaises(OperationalError, function, *args, **kwargs)
        self.assertIn(cause, str(error))


class PoolTests(BrokerCase):
    def check_pool(self, pool):
        """The worker receives tasks, sends a retry, a chain's next task and results, and stops cleanly."""
        self.create_node().start()
        site = self.create_site(result_backend="rpc://")
        worker = site.start_worker(pool=pool, concurrency=2)
        result = chain(site.app.signature("retry_once", ["a"]), site.app.signature("record")).delay()
        self.addCleanup(site.app.backend.result_consumer.stop)
        self.assertEqual(result.get(TIMEOUT_S), "a")
        self.wait_for_info(waiting=0)
        self.assertEqual(worker.stop(), 0)
        self.assertEqual(site.runs(), ["a", "a"])
        self.assertNotIn("Traceback", worker.log)

    def test_prefork(self):
        self.check_pool("prefork")

    def test_threads(self):
        self.check_pool("threads")

    def test_solo(self):
        self.check_pool("solo")

    def test_gevent(self):
        self.check_pool("gevent")

    def test_forked_child_and_its_parent_both_send(self):
        site = self.start()
        subprocess.run([sys.executable, "-c", FORKING_SERVER], env=site.environment, check=True, timeout=TIMEOUT_S)
        self.assertEqual(self.info()["waiting"], 3)

    def test_child_sends_and_does_not_wait_for_its_parents_consumer_after_a_fork_without_hooks(self):
        site = self.start()
        command = [sys.executable, "-c", SERVER_WITHOUT_FORK_HOOKS]
        subprocess.run(command, env=site.environment, check=True, timeout=TIMEOUT_S)
        self.assertEqual(self.info()["waiting"], 3)

    def test_growing_pool_takes_more_tasks(self):
        site = self.start()
        site.start_worker("--prefetch-multiplier=1", pool="prefork", concurrency=1)
        for label in "abc":
            site.send("hold", label)
        self.wait_for_info(leased=1)
        site.app.control.pool_grow(1)
        self.wait_for_info(leased=2)


class SchedulingTests(BrokerCase):
    def test_lower_priority_numbers_run_first(self):
        site = self.start()
        for priority in (9, 6, 5, 3, 2, None):
            site.send("record", priority, priority=priority)
        site.start_worker(pool="solo")
        self.assertEqual(site.wait_for_runs(6), ["2", "None", "5", "3", "9", "6"])

    def test_node_holds_a_countdown(self):
        site = self.start()
        site.send("record", "later", countdown=3600)
        now = site.send("record", "now")
        self.assertEqual(self.connect().SimpleQueue("celery").get(timeout=TIMEOUT_S).headers["id"], now.id)

    def test_ordering_key_holds_back_only_its_own_tasks(self):
        site = self.start()
        site.start_worker()
        site.send("hold", "first", headers={"ordering_key": 17})
        site.send("hold", "second", headers={"ordering_key": 17})
        site.send("hold", "other", headers={"ordering_key": 18})
        self.assertCountEqual(site.wait_for_runs(2), ["first", "other"])
        self.assertEqual(self.info()["leased"], 2)
        site.finish("first")
        self.assertEqual(site.wait_for_runs(3)[2], "second")

    def test_queue_limit_holds_across_workers(self):
        site = self.start()
        site.start_worker()
        site.start_worker(name="two")
        for label in "abc":
            site.send("hold", label, queue="exports")
        self.wait_for_info("shop.celery.exports", leased=2, held_by="running_max")
        site.finish("a")
        self.assertCountEqual(site.wait_for_runs(3), "abc")

    def test_beat_sends_tasks(self):
        self.create_node().start()
        site = self.create_site(beat_schedule={"tick": {"task": "record", "args": ["tick"], "schedule": 0.2}})
        site.spawn("beat")
        message = self.connect().SimpleQueue("celery").get(timeout=TIMEOUT_S)
        self.assertEqual(message.headers["task"], "record")

    def test_rejected_task_is_requeued_or_becomes_a_dead_letter(self):
        site = self.start()
        site.start_worker(pool="prefork", concurrency=1)
        site.send("reject", "a")
        self.wait_for_info(dead=1)
        self.assertEqual(site.runs(), ["a", "a"])

    def test_unread_reply_expires(self):
        self.start()
        self.connect().Producer().publish("result", routing_key="caller", correlation_id="1")
        page = self.request(lambda client: client.queue("shop.celery.caller", "peek"))
        self.assertIn("expires_at", page["messages"][0])


class RoutingTests(BrokerCase):
    def test_sender_follows_a_binding_that_only_the_worker_declares(self):
        site = self.start()
        site.start_worker("--queues=media")
        site.send("record", "a", exchange="files", routing_key="image.png")
        self.assertEqual(site.wait_for_runs(1), ["a"])

    def test_broadcast_task_runs_on_every_worker(self):
        site = self.start()
        site.start_worker()
        site.start_worker(name="two")
        site.send("record", "a", queue=Broadcast("everyone"))
        self.assertEqual(site.wait_for_runs(2), ["a", "a"])

    def test_task_for_a_deleted_queue_is_refused(self):
        site = self.start()
        queue = Queue("old", Exchange("files"), "old", channel=self.connect().default_channel)
        queue.declare()
        site.send("record", "a", exchange="files", routing_key="old")
        queue.delete()
        self.assert_refused("no stored queue is bound", site.send, "record", "b", exchange="files", routing_key="old")

    def test_too_many_bindings_are_refused_instead_of_skipped(self):
        self.patch(routing, "_BINDINGS_MAX", 1)
        site = self.start()
        queues = [Queue(name, Exchange("files"), "key") for name in "ab"]
        self.assert_refused("bindings", site.send, "record", exchange="files", routing_key="key", declare=queues)

    def test_bindings_from_before_a_change_of_type_are_named(self):
        site = self.start()
        Queue("old", Exchange("changed"), "old", channel=self.connect().default_channel).declare()
        queue = Queue("new", Exchange("changed", "topic"), "new.#")
        self.assert_refused("topic exchange changed still has bindings", site.send, "record", queue=queue)

    def test_headers_exchange_is_refused(self):
        self.start()
        self.assert_refused("use direct, topic or fanout", Exchange("x", "headers", self.connect().channel()).declare)

    def test_binary_body_is_unchanged(self):
        self.start()
        queue = self.connect().SimpleQueue("bytes")
        queue.put(b"\xff\0")
        self.assertEqual(queue.get(timeout=TIMEOUT_S).body, b"\xff\0")

    def test_get_takes_one_message_while_another_is_unacknowledged(self):
        self.start()
        queue = self.connect().SimpleQueue("letters")
        for text in "abc":
            queue.put(text)
        self.assertEqual([wait_until(queue.queue.get).payload for _ in range(2)], ["a", "b"])
        self.assertEqual(queue.qsize(), 1)

    def test_unread_broadcasts_are_bounded(self):
        self.patch(receivers, "BROADCASTS_MAX", 1)
        self.start()
        connection = self.connect()
        queue = Broadcast("news")(connection.default_channel)
        queue.declare()
        with self.assertLogs("relay.celery"):
            for text in "ab":
                connection.Producer().publish(text, exchange="news")
            queue.queue_declare()  # Its response follows the messages.
        self.assertEqual(queue.get().payload, "a")
        self.assertIsNone(queue.get())


class ControlTests(BrokerCase):
    def test_new_worker_learns_what_is_revoked(self):
        site = self.start()
        site.start_worker("--queues=media")
        revoked = site.send("record", "revoked")
        site.send("record", "kept")
        site.app.control.revoke(revoked.id, reply=True, limit=1, timeout=TIMEOUT_S)
        site.start_worker(name="two", mingle=True)
        self.wait_for_info(waiting=0)
        self.assertEqual(site.runs(), ["kept"])

    def test_event_reports_an_expired_task(self):
        site = self.start()
        expired = site.send("record", "a", expires=0.01)
        events = []
        receiver = site.app.events.Receiver(self.connect(), {"*": events.append}, routing_key="task.#")
        with receiver.consumer_context(wakeup=False) as (connection, _, _):
            site.start_worker("--task-events")
            connection.drain_events(timeout=TIMEOUT_S)
        self.assertEqual([(event["type"], event["uuid"]) for event in events], [("task-revoked", expired.id)])

    def test_purge_counts_the_deleted_tasks(self):
        site = self.start()
        site.send("record", "a")
        self.assertEqual(site.app.control.purge(), 1)

    def test_purge_deletes_delayed_tasks(self):
        site = self.start()
        site.send("record", "a", countdown=3600)
        self.assertEqual(self.connect().SimpleQueue("celery").qsize(), 1)
        self.assertEqual(site.app.control.purge(), 1)

    def runs_after_old_revocation(self, **environment):
        """Revoke a task 29 days ago, restart the worker, and return what has run once the task was due."""
        site = self.start()
        site.environment |= environment
        statedb = f"--statedb={site.folder / 'state'}"
        worker = site.start_worker(statedb, "--queues=media")
        arguments = {"task_id": site.send("record", "revoked").id, "hours": 29 * 24}
        self.assertTrue(
            site.app.control.broadcast("revoke_hours_ago", arguments, reply=True, limit=1, timeout=TIMEOUT_S)
        )
        self.assertEqual(worker.stop(), 0)
        site.start_worker(statedb)
        self.wait_for_info(waiting=0)
        return site.runs()

    def test_revocation_outlasts_the_longest_delay(self):
        self.assertEqual(self.runs_after_old_revocation(), [])

    def test_sites_own_time_for_revocations_applies(self):
        self.assertEqual(self.runs_after_old_revocation(CELERY_WORKER_REVOKE_EXPIRES="10800"), ["revoked"])


class ResultTests(BrokerCase):
    """The ``rpc://`` backend. This process stores the results itself, as a worker would."""

    def setUp(self):
        self.create_node().start()
        self.site = self.create_site(result_backend="rpc://")

    def store(self, result, value, state="SUCCESS"):
        request = Context(reply_to=self.site.app.thread_oid, correlation_id=result.id)
        self.site.app.backend.store_result(result.id, value, state, request=request)

    def get_a_result(self):
        result = self.site.send("record")
        self.store(result, "first")
        self.assertEqual(result.get(TIMEOUT_S), "first")
        self.addCleanup(self.site.app.backend.result_consumer.stop)

    def test_polling_finds_a_result_after_a_get(self):
        self.get_a_result()
        result = self.site.send("record")
        self.store(result, "second")
        wait_until(result.ready)
        self.assertEqual((result.state, result.result, result.get(TIMEOUT_S)), ("SUCCESS", "second", "second"))

    def test_get_finds_a_result_that_polling_has_passed_over(self):
        self.get_a_result()
        passed_over, polled = self.site.send("record"), self.site.send("record")
        self.store(passed_over, "a")
        self.store(polled, "b")
        wait_until(polled.ready)
        self.assertEqual(passed_over.get(TIMEOUT_S), "a")

    def check_state_can_be_read_repeatedly(self):
        result = self.site.send("record")
        self.store(result, {"done": 1}, "PROGRESS")
        wait_until(lambda: result.state == "PROGRESS")
        self.assertEqual({result.state for _ in range(20)}, {"PROGRESS"})  # That is more than deliveries_max.
        self.store(result, "last")
        wait_until(result.successful)

    def test_state_can_be_read_repeatedly(self):
        self.check_state_can_be_read_repeatedly()

    def test_state_can_be_read_repeatedly_after_a_get(self):
        self.get_a_result()
        self.check_state_can_be_read_repeatedly()

    def test_state_does_not_have_to_be_delivered_again_after_a_get(self):
        self.get_a_result()
        result = self.site.send("record")
        self.store(result, {"done": 1}, "PROGRESS")
        wait_until(lambda: result.state == "PROGRESS")
        self.request(lambda client: client.queue(f"shop.celery.{self.site.app.thread_oid}", "pause"))
        self.assertEqual([result.state for _ in range(3)], ["PROGRESS"] * 3)


class RestartTests(BrokerCase):
    """Workers without ``acks_late``, whose one slot is taken while further tasks are prefetched."""

    def start_busy_worker(self, pool, labels="ab", node_workers=1, stop_max_s=3600, store="sqlite", **settings):
        """Start the node and the worker. By default, the node stops only when no worker has a job."""
        self.create_node().config["timing"]["stop_max_s"] = stop_max_s
        self.node.config["workers"] = node_workers
        self.node.config["store"] = {"kind": store}
        self.node.start()
        site = self.create_site(task_acks_late=False, **settings)
        # Celery's main loop would retry a heartbeat until the node is back, and start nothing meanwhile.
        options = ["--without-heartbeat", "--prefetch-multiplier=200", "--loglevel=INFO"]
        self.worker = site.start_worker(*options, pool=pool, concurrency=1)
        site.send("hold", "running")
        site.wait_for_runs(1)
        for label in labels:
            site.send("record", label)
        self.wait_for_info(ready=0)
        return site

    def check_tasks_wait_for_the_node(self, site, labels="ab"):
        site.finish("running")
        self.worker.wait_until(lambda: self.worker.log.count("has returned to its queue") == len(labels))
        self.assertEqual(site.runs(), ["running"])
        self.node.start()
        site.wait_for_runs(1 + len(labels))
        self.wait_for_info(waiting=0)
        self.assertEqual(site.runs(), ["running", *labels])
        wait_until(lambda: site.app.control.inspect(limit=1).reserved() == {"one@test": []})
        self.assertNotIn("Traceback", self.worker.log)

    def check_pool(self, pool, labels="ab", node_workers=1):
        site = self.start_busy_worker(pool, labels, node_workers)
        self.assertEqual(self.node.stop(), 0)
        self.check_tasks_wait_for_the_node(site, labels)

    def test_prefork_with_more_tasks_than_fit_on_the_stack(self):
        self.check_pool("prefork", [str(number) for number in range(190)])

    def test_threads(self):
        self.check_pool("threads")

    def test_solo(self):
        self.check_pool("solo")

    def test_gevent(self):
        self.check_pool("gevent")

    def test_node_with_worker_processes(self):
        self.check_pool("threads", node_workers=2)

    def check_tasks_run_without_the_node(self, site):
        self.worker.wait_until(lambda: "No connection to relay" in self.worker.log)
        site.finish("running")
        self.assertEqual(site.wait_for_runs(3), ["running", "a", "b"])

    def test_worker_keeps_its_tasks_if_the_connection_is_lost_without_notice(self):
        site = self.start_busy_worker("threads")
        self.node.kill()
        self.check_tasks_run_without_the_node(site)

    def test_worker_keeps_its_tasks_in_an_outage_that_follows_a_restart(self):
        site = self.start_busy_worker("threads")
        self.assertEqual(self.node.stop(), 0)
        self.node.start()
        self.worker.wait_until(lambda: self.worker.log.count("] received") == 5)
        outages = self.worker.log.count("No connection to relay")
        self.node.kill()
        self.worker.wait_until(lambda: self.worker.log.count("No connection to relay") > outages)
        self.check_tasks_run_without_the_node(site)

    def test_worker_keeps_its_tasks_if_the_queue_ends_with_the_node(self):
        site = self.start_busy_worker("threads", stop_max_s=2, store="memory")
        self.node.stop()
        self.check_tasks_run_without_the_node(site)

    def check_keeps_its_tasks(self, **attributes):
        site = self.start_busy_worker("threads", stop_max_s=2, task_annotations={"pause": attributes})
        self.node.stop()
        self.check_tasks_run_without_the_node(site)

    def test_worker_with_one_acks_late_task_keeps_its_tasks(self):
        self.check_keeps_its_tasks(acks_late=True)

    def test_worker_with_a_strategy_of_its_own_keeps_its_tasks(self):
        self.check_keeps_its_tasks(Strategy="celery.worker.strategy.default")

    def test_other_clients_get_no_notice(self):
        self.create_node().start()

        async def collect_pushes(client):
            pushes = []
            client.on_push("**", pushes.append)
            client.on_push("$node.stopping", pushes.append)
            await asyncio.to_thread(self.node.stop)
            await asyncio.to_thread(wait_until, lambda: client.state != "ready")
            return pushes

        self.assertEqual(self.request(collect_pushes), [])


class FaultTests(BrokerCase):
    def test_killed_workers_tasks_go_to_another(self):
        site = self.start(absence_s=0.2, lease_s=3600)
        first = site.start_worker(pool="prefork", concurrency=1)
        site.send("hold", "running")
        site.send("record", "prefetched")
        site.wait_for_runs(1)
        first.kill()
        site.start_worker(name="two")
        self.assertCountEqual(site.wait_for_runs(3), ["running", "running", "prefetched"])

    def test_task_outlasts_its_lease_although_it_blocks_the_worker(self):
        site = self.start(lease_s=3, deliveries_max=1)
        site.start_worker(pool="solo")
        site.send("pause", "long", 5)
        self.wait_for_info(waiting=0, dead=0)
        self.assertEqual(site.runs(), ["long"])

    def test_stopping_worker_finishes_its_task_and_returns_the_others(self):
        site = self.start(deliveries_max=1, count_stops=True)
        worker = site.start_worker(pool="prefork", concurrency=1)
        site.send("hold", "running")
        site.send("record", "prefetched")
        site.wait_for_runs(1)
        worker.send(signal.SIGTERM)
        worker.wait_until(lambda: "Warm shutdown" in worker.log)
        site.finish("running")
        wait_until(lambda: not worker.running)
        # Celery may have started the second task before it noticed the signal.
        self.wait_for_info(waiting=2 - len(site.runs()), leased=0, dead=0)

    def test_worker_keeps_its_task_and_its_commands_through_a_crash_of_the_node(self):
        site = self.start()
        site.start_worker(concurrency=1)
        site.send("hold", "running")
        site.send("record", "waiting")
        site.wait_for_runs(1)
        self.node.kill()
        self.node.start()
        self.wait_for_info(leased=2)
        wait_until(lambda: site.app.control.ping(limit=1))
        site.finish("running")
        self.wait_for_info(waiting=0)
        self.assertEqual(site.runs(), ["running", "waiting"])

    def test_retry_after_a_timeout_stores_the_task_once(self):
        self.create_node().start()
        site = self.create_site(broker_connection_timeout=1)
        site.send("record", "a")
        self.node.send(signal.SIGSTOP)
        wait_until(self.node.is_suspended)
        site.send("record", "b", retry_policy={"errback": lambda *_: self.node.send(signal.SIGCONT)})
        self.assertEqual(self.info()["waiting"], 2)

    def test_foreign_job_becomes_a_dead_letter(self):
        self.start()
        self.request(lambda client: client.enqueue(DEFAULT_QUEUE, {"to": "ann"}))
        connection = self.connect()
        with connection.Consumer([Queue("celery")]), self.assertLogs("relay.celery", "ERROR"):
            connection.drain_events(timeout=TIMEOUT_S)
        self.wait_for_info(dead=1)

    def test_dropped_connection_is_closed(self):
        self.start()
        client = Connection(broker_url(self.node)).connect().session.client
        gc.collect()
        wait_until(lambda: client.state == "closed")


class TopologyTests(BrokerCase):
    """``test_celery_kills`` covers a cluster."""

    def check_routing_and_control(self, *nodes):
        site = self.create_site(broker_read_url=broker_url(nodes[0]), url=broker_url(nodes[-1]))
        site.start_worker()
        site.send("record", "a", exchange="files", routing_key="image.png")
        self.assertEqual(site.wait_for_runs(1), ["a"])

    def test_worker_processes(self):
        self.check_routing_and_control(self.enterContext(running(guide_config() | {"workers": 2})))

    def test_two_nodes_on_redis(self):
        redis = RedisProcess()
        self.addCleanup(redis.close)
        config = guide_config() | {"store": {"kind": "redis"}, "redis": {"address": redis.start().address}}
        self.check_routing_and_control(*(self.enterContext(running(config)) for _ in range(2)))

    def test_node_that_may_lack_bindings_routes_events_but_no_tasks(self):
        redis = RedisProcess()
        self.addCleanup(redis.close)
        config = guide_config() | {"redis": {"address": redis.start().address}}
        self.node = self.enterContext(running(config))
        connection = Connection(broker_url(self.node), connect_timeout=1)
        self.addCleanup(connection.close)
        queue = Queue("images", Exchange("files", "topic"), "image.*", channel=connection.default_channel)
        queue.declare()
        publish = partial(connection.Producer().publish, {}, "image.png", exchange="files")

        redis.end(signal.SIGKILL)
        wait_until(lambda: self.request(lambda client: client.last_values("shop.celery.**")).stale)
        self.assert_refused("may lack an exchange's bindings", publish, headers={"task": "record"})
        publish(delivery_mode="transient")


class ErrorTests(BrokerCase):
    def test_node_is_down(self):
        site = self.start()
        site.send("record", "a")
        self.node.kill()
        self.assert_refused(f"127.0.0.1:{self.node.stream}", site.send, "record", "b")

    def test_wrong_password(self):
        self.create_node().start()
        site = self.create_site(broker_url(self.node, login="shop-celery:wrong"))
        self.assert_refused("unauthenticated", site.send, "record", "a")

    def test_full_queue(self):
        site = self.start(messages_max=1)
        site.send("record", "a")
        self.assert_refused("messages_max", site.send, "record", "b")

    def test_oversized_task(self):
        site = self.start()
        self.assert_refused("frame_bytes_max", site.send, "record", "a" * 2**20)

    def test_task_above_the_workers_limit(self):
        self.create_node().config["limits"]["frame_bytes_max"] = "32MiB"
        self.node.start()
        self.assert_refused("workers accept at most", self.create_site().send, "record", "a" * 2**24)

    def test_message_of_exactly_the_workers_limit_arrives(self):
        self.create_node().config["limits"]["frame_bytes_max"] = "32MiB"
        self.node.start()
        connection = self.connect()
        connection.connect_timeout = TIMEOUT_S
        queue = connection.SimpleQueue("large", serializer="json")
        queue.put("")
        envelope_bytes = len(self.request(lambda client: anext(client.consume("shop.celery.large"))).body)
        self.assertEqual(queue.get(timeout=TIMEOUT_S).payload, "")
        text = "a" * (2**24 - envelope_bytes)
        queue.put(text)
        self.assertTrue(queue.get(timeout=TIMEOUT_S).payload == text)

    def test_countdown_is_too_long(self):
        site = self.start()
        self.assert_refused("delay_s_max", site.send, "record", "a", countdown=31 * 86_400)

    def test_urls_with_and_without_tls(self):
        url = broker_url(self.create_node())
        self.assert_refused("different schemes", Connection([url, url.replace("relay:", "relays:")]).connect)

    def test_consumer_learns_that_it_has_lost_its_permission(self):
        self.start()
        connection = self.connect()
        connection.Consumer([Queue("celery")]).consume()
        self.node.config["auth"]["static"][0]["permissions"]["consume"] = []
        self.node.write_config()
        self.node.signal(signal.SIGHUP)
        self.assert_refused("denied", connection.drain_events, timeout=TIMEOUT_S)


class AccessTests(BrokerCase):
    def check_is_kept_out(self, **login):
        self.start().send("record", "a")
        names = routing.Routing("shop.celery")
        channels = [
            names.channel_name("celery.pidbox", ""),
            names.channel_name("reply.celery.pidbox", "caller"),
            names.channel_name("celeryev", "task.sent"),
            "shop.celery.binding.celery.celery.celery",
        ]

        async def try_everything(client):
            attempts = [
                client.enqueue(DEFAULT_QUEUE, "forged"),
                client.consume(DEFAULT_QUEUE),
                client.queue(DEFAULT_QUEUE, "peek"),
                client.subscribe("**"),
                *(client.subscribe(channel) for channel in channels),
                *(client.publish(channel, "forged") for channel in channels),
            ]
            return await asyncio.gather(*attempts, return_exceptions=True)

        self.assertEqual({type(result) for result in self.request(try_everything, **login)}, {Denied})

    def test_browser_can_neither_read_nor_forge(self):
        self.check_is_kept_out(token=sign_token())

    def test_second_site_can_neither_read_nor_forge(self):
        self.check_is_kept_out(user="blog-celery", password=PASSWORD)

    def test_direct_message_does_not_pass_for_a_command(self):
        """Browsers may often send direct messages to any user, and can name them like a channel."""
        site = self.start()
        connection = self.connect()
        commands = connection.SimpleQueue(site.app.control.mailbox.get_queue("one@test"), no_ack=True)
        channel = routing.Routing("shop.celery").channel_name("celery.pidbox", "")
        forged = {"body": "forged", "properties": {"delivery_info": {}}}
        pushed = self.request(lambda client: client.push(channel, forged, user="shop-celery"), token=sign_token())
        self.assertEqual(pushed.reached, 1)
        site.app.control.broadcast("ping")
        self.assertEqual(commands.get(timeout=TIMEOUT_S).payload["method"], "ping")

    def test_two_sites_share_a_node(self):
        shop = self.start()
        blog = self.create_site(broker_url(self.node, login=f"blog-celery:{PASSWORD}", prefix="blog.celery"))
        blog.start_worker(pool="solo")
        shop.send("record", "shop")
        blog.send("record", "blog")
        self.assertEqual(blog.wait_for_runs(1), ["blog"])
        self.assertEqual(shop.app.control.ping(), [])

    def test_site_is_exempt_from_the_users_budget(self):
        self.start().send("record", "a" * 500_000)
        self.assertEqual(self.info()["waiting"], 1)

    def test_direct_message_cannot_name_a_queue(self):
        self.start()
        with self.assertRaises((BadBody, Denied)):
            self.request(
                lambda client: client.push("task", user="shop-celery", queue=DEFAULT_QUEUE), token=sign_token()
            )

    def test_token_logs_in(self):
        self.create_node().start()
        token = sign_token(permissions=guide_config()["auth"]["static"][0]["permissions"])
        self.create_site(broker_url(self.node, login=f":{token}")).send("record", "a")
        self.assertEqual(self.info()["waiting"], 1)

    def test_tls_verifies_the_node(self):
        node = self.create_node()
        certificate, key = make_certificate(str(node.folder))
        port = free_port()
        listener = {"name": "secure", "address": f"tcp:{port}:interface=127.0.0.1", "protocols": ["relay"]}
        node.config["listeners"].append(listener | {"tls": {"certificate": certificate, "key": key}})
        node.start()
        url = f"relays://shop-celery:{PASSWORD}@127.0.0.1:{port}/shop.celery"
        self.assert_refused("certificate", Connection(url).ensure_connection, max_retries=0)
        self.create_site(url, broker_use_ssl={"ca": certificate}).send("record", "a")
        self.assertEqual(self.info()["waiting"], 1)
