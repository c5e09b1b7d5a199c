"""The node holds nothing that the program has given up, and nothing of a lost session touches the next one."""

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred

from relay import errors
from relay.node.core import CoreService
from relay.rooms import Room
from relay.test.support.fixtures.outages import REQUEST_TIMEOUT_S, OutageCase


def ignore(message):
    pass


class ConnectedCase(OutageCase):
    def setUp(self):
        self.start(channels=[{"pattern": "chat", "history": {}}], queues=[{"pattern": "**", "backoff_s_min": 0.01}])
        self.connect_client()


class GivingUp:
    """Subclasses define ``join``, ``leave`` and ``is_held``."""

    async def join_and_wait(self):
        return await self.join()

    def cancel(self, coroutine):
        waiting = ensureDeferred(coroutine)
        waiting.cancel()
        self.failureResultOf(waiting, CancelledError)
        self.pass_time(0.1)

    def test_leave_is_sent_after_its_timeout(self):
        handle = self.wait(self.join())
        self.cut()
        error = self.assertRaises(errors.DeadlineExceeded, self.wait, self.leave(handle))
        self.assertEqual(error.outcome, "unknown")
        self.reconnect()
        self.assertFalse(self.is_held())

    def test_leave_is_sent_after_its_cancellation(self):
        handle = self.wait(self.join())
        self.cut()
        self.cancel(self.leave(handle))
        self.reconnect()
        self.assertFalse(self.is_held())

    def test_join_that_times_out_leaves_nothing(self):
        self.cut()
        self.assertRaises(errors.DeadlineExceeded, self.wait, self.join())
        self.flushLoggedErrors(errors.DeadlineExceeded)
        self.pass_time(REQUEST_TIMEOUT_S + 1)
        self.reconnect()
        self.assertFalse(self.is_held())

    def test_cancelled_join_leaves_nothing(self):
        self.cancel(self.join_and_wait())
        self.assertFalse(self.is_held())

    def test_ended_handle_does_not_end_its_successor(self):
        ended = self.wait(self.join())
        self.wait(self.leave(ended))
        self.wait(self.join())
        self.wait(self.leave(ended))
        self.assertTrue(self.is_held())

    def test_closing_says_that_an_unsent_join_was_not_done(self):
        self.cut()
        joining = ensureDeferred(self.join_and_wait())
        self.pass_time(0.1)
        ensureDeferred(self.client.close())
        self.wait(self.client.close())
        self.assertEqual(self.failureResultOf(joining, errors.ConnectionClosed).value.outcome, "not_done")
        self.flushLoggedErrors(errors.ConnectionClosed)


class GivingUpWithHandle(GivingUp):
    def test_kept_handle_survives_a_cancelled_wait(self):
        handle = self.join()
        self.cancel(handle.confirmed())
        self.wait(handle)
        del handle
        self.pass_time(0.1)
        self.assertTrue(self.is_held())

    def test_cancelled_entry_of_a_block_leaves_nothing(self):
        handle = self.join()
        self.cancel(handle.__aenter__())
        self.assertFalse(self.is_held())

    def test_leaving_ends_the_wait_for_the_confirmation(self):
        handle = self.join()
        waiting = ensureDeferred(handle.confirmed())
        self.wait(self.leave(handle))
        self.failureResultOf(waiting, errors.NotFound)


class SubscriptionTests(GivingUpWithHandle, ConnectedCase):
    def join(self):
        return self.client.subscribe("chat", ignore)

    def leave(self, handle):
        return handle.unsubscribe()

    def is_held(self):
        return "chat" in self.session_of(self.client).subscriptions

    def test_replay_is_not_preceded_by_an_earlier_subscriptions_event(self):
        publisher = self.connect()
        earlier = self.wait(self.client.subscribe("*", ignore))
        self.wait(publisher.publish("chat", 1))
        self.cut()
        self.wait(publisher.publish("chat", 2))
        earlier.cancel()
        seen = []
        self.client.subscribe("chat", lambda event: seen.append(event.value), since=0)
        self.reconnect()
        self.assertEqual(seen, [1, 2])

    def subscribe_behind_a_patterns_event(self, leaves_pattern):
        """Return what a replay of a channel without a history gets, if a pattern's event is still on its way."""
        publisher = self.connect()
        earlier = self.wait(self.client.subscribe("*", ignore))
        self.cut()
        self.wait(publisher.publish("plain", "earlier"))
        if leaves_pattern:
            earlier.cancel()
        seen = []
        self.client.subscribe("plain", lambda event: seen.append(event.value), last=5)
        self.reconnect()
        self.wait(publisher.publish("plain", "later"))
        return seen

    def test_replay_without_a_history_gets_no_earlier_event_of_a_pattern(self):
        self.assertEqual(self.subscribe_behind_a_patterns_event(leaves_pattern=False), ["later"])

    def test_replay_without_a_history_gets_no_event_of_a_pattern_that_was_left(self):
        self.assertEqual(self.subscribe_behind_a_patterns_event(leaves_pattern=True), ["later"])


class RegistrationTests(GivingUp, ConnectedCase):
    def join(self):
        return self.client.register("add", ignore)

    def leave(self, handle):
        return handle.unregister()

    def is_held(self):
        return "add" in self.session_of(self.client).registrations


class ConsumerTests(GivingUpWithHandle, ConnectedCase):
    def join(self):
        return self.client.consume("jobs", ignore)

    def leave(self, handle):
        return handle.stop()

    def is_held(self):
        return self.service.parts[CoreService].router.queues.sessions.consumes(self.session_of(self.client))


class BindTimeoutTests(ConnectedCase):
    def bind_during_outage(self, timeout_s, outage_s):
        self.cut()
        binding = ensureDeferred(self.client.bind(timeout_s=timeout_s))
        self.pass_time(outage_s)
        self.reconnect()
        return binding

    def test_longer_timeout_is_waited_for(self):
        self.successResultOf(self.bind_during_outage(REQUEST_TIMEOUT_S + 2, REQUEST_TIMEOUT_S + 1))

    def test_longer_timeout_ends_the_wait(self):
        binding = self.bind_during_outage(REQUEST_TIMEOUT_S + 1, REQUEST_TIMEOUT_S + 2)
        self.failureResultOf(binding, errors.DeadlineExceeded)

    def test_shorter_timeout_ends_the_wait(self):
        self.failureResultOf(self.bind_during_outage(1, 2), errors.DeadlineExceeded)


class ClosingTests(ConnectedCase):
    def test_closing_before_the_welcome_ends_the_session(self):
        session = self.session_of(self.client)
        self.cut()
        self.is_offline = False
        self.dial(self.protocol)
        self.wait(self.client.close())
        self.assertTrue(session.ended)

    def test_cancelled_connect_leaves_no_session(self):
        connecting = ensureDeferred(self.open_outside())
        connecting.cancel()
        self.failureResultOf(connecting, CancelledError)
        self.pass_time(0.1)
        self.assertEqual(self.hub.metrics.sessions_ended, 1)


class Notes(Room):
    pattern = "notes.*"

    def asked(self, member, name, value):
        return member.id


class EndedSeatTests(OutageCase):
    def setUp(self):
        self.start(rooms={"classes": [f"{__name__}:Notes"]})
        self.connect_client()
        self.room = self.wait(self.client.rooms.create("notes.*"))
        self.wait(self.connect().rooms.join(self.room.name))

    def test_request_is_not_made_from_a_newer_seat(self):
        self.wait(self.room.leave())
        self.wait(self.client.rooms.join(self.room.name))
        self.assertRaises(errors.NotFound, self.wait, self.room.ask("who"))

    def test_seat_that_ends_while_it_is_regained_is_not_kept(self):
        rooms = self.client.rooms
        pull = rooms.pull

        def end_and_pull(*arguments):
            self.room.end("left")
            return pull(*arguments)

        self.patch(rooms, "pull", end_and_pull)
        self.lose_session()
        self.reconnect()
        self.pass_time(1)
        self.assertEqual(rooms.joined, {})


class LostJobTests(ConnectedCase):
    def take_job_and_lose_session(self):
        self.wait(self.client.enqueue("jobs", "first"))
        self.consumer = self.wait(self.client.consume("jobs"))
        job = self.wait(anext(self.consumer))
        self.lose_session()
        self.pass_time(0.1)
        return job

    def restart_without_data(self):
        self.stop()
        clock = self.clock
        self.patch(self, "create_clock", lambda: clock)
        self.start()

    def test_unsent_ack_settles_the_same_job_in_the_next_session(self):
        acknowledging = ensureDeferred(self.take_job_and_lose_session().ack())
        self.reconnect()
        self.successResultOf(acknowledging)
        self.assertEqual(self.hub.metrics.queue_acked, 1)

    def test_unsent_ack_does_not_settle_another_job_with_its_offset(self):
        job = self.take_job_and_lose_session()
        self.restart_without_data()
        self.wait(self.connect().enqueue("jobs", "second"))
        acknowledging = ensureDeferred(job.ack())
        self.reconnect()
        self.assertEqual(self.wait(anext(self.consumer)).offset, job.offset)
        self.failureResultOf(acknowledging, errors.NotFound)
        self.assertEqual(self.hub.metrics.queue_acked, 0)

    def test_unsent_renewal_does_not_succeed_for_another_job_with_its_offset(self):
        job = self.take_job_and_lose_session()
        self.restart_without_data()
        self.wait(self.connect().enqueue("jobs", "second"))
        renewing = ensureDeferred(job.renew())
        self.reconnect()
        self.failureResultOf(renewing, errors.NotFound)

    def test_unsent_nack_does_not_return_the_next_delivery(self):
        returning = ensureDeferred(self.take_job_and_lose_session().nack(delay_s=60))
        self.reconnect()
        self.failureResultOf(returning, errors.NotFound)
        self.wait(self.wait(anext(self.consumer)).ack())

    def test_progress_is_not_shown_for_another_job_with_its_offset(self):
        jobs = []
        finished = [Deferred(), Deferred()]

        def work(job):
            jobs.append(job)
            return finished[job.value]

        self.wait(self.client.consume("jobs", work, track=True))
        self.wait(self.client.enqueue("jobs", 0, track=True))
        self.lose_session()
        self.restart_without_data()
        second = self.wait(self.connect().enqueue("jobs", 1, track=True))
        self.reconnect()
        jobs[0].progress("of the first")
        self.pass_time(1)
        self.assertIsNone(self.wait(self.client.job_status(second.handle)).progress)
        for deferred in finished:
            deferred.callback(None)
