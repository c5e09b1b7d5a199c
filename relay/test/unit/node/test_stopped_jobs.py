"""Tests that an orderly stop is not charged to the jobs that it cuts short."""

import contextlib

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import deferLater
from zope.interface import implementer

from relay.client.options import ClientOptions
from relay.core.queues import settlement
from relay.interfaces import IRelayPlugin
from relay.node.admission import AdmissionService
from relay.test.support.fixtures.in_process import Gate, InProcessCase


@implementer(IRelayPlugin)
class Plugin:
    name = "shop"

    def __init__(self, stop):
        self.stop = stop


class StoppedJobCase(InProcessCase):
    def start_node(self, stop=None, count_stops=False, **settings):
        self.events = []
        self.pool = Deferred()
        plugin = Plugin(stop or (lambda: self.events.append("stop")))
        rule = {"pattern": "*", "deliveries_max": 1, "count_stops": count_stops}
        self.start(plugin, queues=[rule], timing={"unready_s": 0}, **settings)

    def begin_job(self, client, handler, **options):
        consumer = self.wait(client.consume("jobs", handler, **options))
        self.wait(self.connect().enqueue("jobs"))
        self.pass_time(0.1)
        return consumer

    def assert_released(self):
        metrics = self.hub.metrics
        self.assertEqual((metrics.queue_returned, metrics.queue_dead, metrics.queue_acked), (1, 0, 0))

    async def work(self, job):
        try:
            await self.pool
        finally:
            self.events.append(job.interruption)


class PluginTests(StoppedJobCase):
    def close_pool(self):
        self.pool.errback(OSError("the pool is closed"))

    def test_job_cleans_up_before_the_plugin_stops(self):
        async def work(job):
            try:
                await self.work(job)
            except CancelledError:
                await deferLater(self.clock, 1)
                self.events.append("cleaned up")

        self.start_node()
        self.begin_job(self.connect(), work)
        self.stop()
        self.assertEqual(self.events, ["shutdown", "cleaned up", "stop"])
        self.assert_released()

    def test_error_after_stop_has_begun_is_logged_but_not_counted(self):
        async def outlast_the_cancellation(job):
            with contextlib.suppress(CancelledError):
                await Deferred()
            await self.pool

        self.start_node(self.close_pool)
        self.begin_job(self.connect(), outlast_the_cancellation)
        self.stop()
        self.assertEqual(len(self.flushLoggedErrors(OSError)), 1)
        self.assert_released()

    def test_error_within_the_time_for_jobs_is_counted(self):
        self.start_node()
        self.begin_job(self.connect(), self.work)
        self.clock.callLater(1, self.close_pool)
        self.stop()
        self.flushLoggedErrors(OSError)
        self.assertEqual(self.hub.metrics.queue_dead, 1)

    def test_block_that_is_cancelled_during_the_stop_is_not_counted(self):
        async def read(consumer):
            async with await anext(consumer):
                await self.pool

        self.start_node()
        reading = Deferred.fromCoroutine(read(self.begin_job(self.connect(), None)))
        self.clock.callLater(1, reading.cancel)
        self.stop()
        self.failureResultOf(reading, CancelledError)
        self.assert_released()

    def test_unsettled_job_is_not_counted(self):
        self.start_node()
        self.begin_job(self.connect(), lambda job: None, ack="explicit")
        self.stop()
        self.assert_released()


class OutsideTests(StoppedJobCase):
    def send_clients_away(self):
        self.service.parts[AdmissionService].admission.draining.disconnect_clients(0, "reconnect")

    def test_session_that_a_stop_ends_is_not_counted(self):
        self.start_node()
        self.begin_job(self.connect_outside(ClientOptions(resume=False)), Gate())
        self.stop()
        self.assert_released()

    def test_session_that_a_drain_ends_is_not_counted(self):
        self.start_node()
        self.begin_job(self.connect_outside(ClientOptions(resume=False)), Gate())
        self.send_clients_away()
        self.settle()
        self.assert_released()

    def test_next_handler_sees_the_delivery_that_a_drain_cut_short(self):
        self.start_node()
        consumer = self.begin_job(self.connect_outside(ClientOptions(resume=False)), Gate())
        self.wait(consumer.stop())
        self.send_clients_away()
        self.settle()
        self.wait(self.connect().consume("jobs", lambda job: self.events.append(job.deliveries)))
        self.pass_time(0.1)
        self.assertEqual(self.events, [2])

    def test_session_that_has_resumed_is_counted_again(self):
        self.start_node()
        client = self.connect_outside()
        self.begin_job(client, lambda job: None, ack="explicit")
        self.send_clients_away()
        self.wait_until(lambda: self.session_of(client).peer is not None and client.state == "ready")
        self.wait(client.close())
        self.settle()
        self.assertEqual(self.hub.metrics.queue_dead, 1)

    def test_close_releases_the_job_of_a_handler_with_explicit_acks(self):
        """``relay queue consume`` has such a handler."""
        self.start_node()
        client = self.connect_outside()
        self.begin_job(client, self.work, ack="explicit")
        self.wait(client.close(release_jobs=True))
        self.assert_released()

    def test_close_releases_the_job_of_a_plain_handler_without_cancelling_it(self):
        self.start_node()
        client = self.connect_outside()
        self.wait(self.begin_job(client, self.work).stop())
        self.wait(client.close(release_jobs=True))
        self.assert_released()
        self.assertEqual(self.events, [])

    def test_plain_close_is_counted_and_interrupts_no_handler(self):
        """A program also closes its client when a job has crashed it."""
        self.start_node()
        client = self.connect_outside()
        self.begin_job(client, self.work, cancellable=True)
        self.wait(client.close())
        self.settle()
        self.assertEqual(self.hub.metrics.queue_dead, 1)
        self.assertEqual(self.events, [])


class CountedStopTests(StoppedJobCase):
    def setUp(self):
        super().setUp()
        self.start_node(count_stops=True)

    def assert_dead_letters(self, count):
        self.settle()
        self.assertEqual(self.hub.metrics.queue_dead, count)

    def test_stop_of_a_worker_counts(self):
        client = self.connect_outside()
        self.begin_job(client, self.work, cancellable=True)
        self.wait(client.close(release_jobs=True))
        self.assert_dead_letters(1)

    def test_stop_of_a_plugin_s_node_counts(self):
        self.begin_job(self.connect(), self.work)
        self.stop()
        self.assert_dead_letters(1)

    def test_stop_that_ends_a_worker_s_session_counts(self):
        self.begin_job(self.connect_outside(ClientOptions(resume=False)), Gate())
        self.stop()
        self.assert_dead_letters(1)

    def test_stop_counts_although_the_worker_s_session_is_resumable(self):
        self.begin_job(self.connect_outside(), Gate())
        self.stop()
        self.assert_dead_letters(1)

    def test_job_that_no_handler_has_seen_does_not_count(self):
        client = self.connect_outside()
        self.begin_job(client, None)
        self.wait(client.close(release_jobs=True))
        self.assert_dead_letters(0)


class RepeatedStopTests(StoppedJobCase):
    def setUp(self):
        super().setUp()
        self.patch(settlement, "FREE_SHUTDOWNS_MAX", 2)
        self.start_node()
        self.wait(self.connect().enqueue("jobs"))

    def stop_a_worker(self, interrupts=False):
        """Return the number of dead letters afterwards."""
        client = self.connect_outside()
        consumer = self.wait(client.consume("jobs", lambda job: Deferred()))
        self.pass_time(0.1)
        if interrupts:
            self.wait(consumer.stop())
            client._driver.running_jobs.interrupt_all()
        self.wait(client.close(release_jobs=True))
        self.pass_time(0.1)
        return self.hub.metrics.queue_dead

    def test_job_that_outlasts_too_many_stops_fails(self):
        self.assertEqual([self.stop_a_worker() for _ in range(3)], [0, 0, 1])

    def test_handler_sees_the_deliveries_that_stops_cut_short(self):
        self.stop_a_worker()
        self.stop_a_worker(interrupts=True)
        self.wait(self.connect().consume("jobs", lambda job: self.events.append(job.deliveries)))
        self.pass_time(0.1)
        self.assertEqual(self.events, [3])

    def test_job_that_is_interrupted_too_often_fails(self):
        self.assertEqual([self.stop_a_worker(interrupts=True) for _ in range(3)], [0, 0, 1])

    def test_stop_of_the_node_is_never_counted(self):
        self.stop_a_worker()
        self.stop_a_worker()
        self.wait(self.connect().consume("jobs", self.work))
        self.pass_time(0.1)
        self.stop()
        self.assertEqual(self.hub.metrics.queue_dead, 0)

    def test_count_survives_when_the_queue_is_loaded_from_the_store_again(self):
        self.stop_a_worker()
        self.stop_a_worker()
        registry = self.service.parts[AdmissionService].admission.router.queues.registry
        registry.queues.clear()
        registry.store.states(registry.take_over)
        self.pass_time(0.1)
        self.assertEqual(self.stop_a_worker(), 1)


class FrozenNodeTests(StoppedJobCase):
    def setUp(self):
        super().setUp()
        self.start_node()
        self.hub.clock_watch.detects_freezes = True
        self.pass_time(0.5)

    def freeze(self):
        self.clock.advance(3)
        self.settle()

    def test_worker_can_acknowledge_after_the_freeze(self):
        self.begin_job(self.connect_outside(), self.work, lease_s=2)
        self.freeze()
        self.pool.callback(None)
        self.pass_time(0.1)
        self.assertEqual((self.hub.metrics.queue_acked, self.hub.metrics.queue_dead), (1, 0))

    def test_job_of_a_plugin_is_not_spared(self):
        self.begin_job(self.connect(), None, lease_s=2)
        self.freeze()
        self.assertEqual(self.hub.metrics.queue_dead, 1)
