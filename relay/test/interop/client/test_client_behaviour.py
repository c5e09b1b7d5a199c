"""Scenarios that every client must pass. Each is written once, and runs through the drivers in ``behaviour``."""

import asyncio

from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.client import connect
from relay.test.interop.client.behaviour.harness import in_asyncio, in_clients, node, sign
from relay.test.support.polling import until, until_response

ALL = ("python", "javascript", "go")
SHORT_LIFETIME_S = 4
"""A token's lifetime. The node asks for a new login token three seconds before the end."""


class HandlerTests(SynchronousTestCase):
    async def failure_of(self, caller, procedure, failure):
        with self.assertRaises(errors.RelayError) as caught:
            await caller.call(procedure, failure, timeout_s=10)
        self.assertNotIn(type(caught.exception), (errors.DeadlineExceeded, errors.ProviderLost), failure)
        self.assertLess(len(str(caught.exception)), caller.welcome.limits.frame_bytes_max)
        return caught.exception

    async def assert_outcomes(self, caller, procedure):
        for failure in ("nested call", "invalid request", "invalid result", "huge result"):
            error = await self.failure_of(caller, procedure, failure)
            self.assertEqual(error.outcome, "unknown", failure)
        self.assertIsInstance(await self.failure_of(caller, procedure, "nested call"), errors.NoProvider)
        self.assertEqual((await self.failure_of(caller, procedure, "own refusal")).outcome, "not_done")

    async def assert_answered(self, caller, procedure):
        for failure in ("huge error", "malformed error", "crash"):
            self.assertEqual((await self.failure_of(caller, procedure, failure)).outcome, "unknown", failure)
        error = await self.failure_of(caller, procedure, "invalid data")
        self.assertEqual(error.app_code, 1400)
        self.assertRegex(str(error), "bad quantity.*not valid JSON")
        self.assertEqual((await caller.call(procedure, "no failure")).value, "ok")

    @in_clients(*ALL)
    async def test_only_the_handlers_own_error_says_not_done(self, app):
        await app.connect()
        await app.run("register", name=app.name)
        await self.assert_outcomes(app.observer, app.name)

    @in_clients(*ALL)
    async def test_call_is_answered_whatever_the_handler_raises(self, app):
        await app.connect()
        await app.run("register", name=app.name)
        await self.assert_answered(app.observer, app.name)

    @in_asyncio
    async def test_only_a_plugins_own_error_says_not_done(self, client):
        await self.assert_outcomes(client, "failing.later")

    @in_asyncio
    async def test_arguments_that_do_not_fit_a_plugin_are_not_done(self, client):
        for procedure in ("failing.at_once", "failing.later"):
            error = await self.failure_of(client, procedure, {"not": "a string"})
            self.assertEqual((type(error), error.outcome), (errors.BadBody, "not_done"))

    @in_asyncio
    async def test_call_is_answered_whatever_a_plugin_raises(self, client):
        for procedure in ("failing.at_once", "failing.later"):
            await self.assert_answered(client, procedure)
        with self.assertRaisesRegex(errors.ApplicationError, "not valid JSON"):
            await client.publish("failing.hook", 1)
        await until(lambda: "handler failing.later failed" in node().log)


class PublishTests(SynchronousTestCase):
    @in_clients(*ALL)
    async def test_count_is_waived_only_on_request(self, app):
        await app.connect()
        await app.run("publish", name="failing.if_counted", value=1, no_count=True)
        with self.assertRaises(errors.ApplicationError):
            await app.run("publish", name="failing.if_counted", value=1)


class IdentityTests(SynchronousTestCase):
    async def publish_offline(self, app):
        """Queue the values 1 and 2, and return the task that waits for the confirmation of the first."""
        await app.run("subscribe", name=app.name)
        await app.go_offline()
        pending = app.run("publish", name=app.name, value=1)
        await app.run("publish", name=app.name, value=2, no_ack=True)
        return pending

    async def assert_discarded(self, app, pending, new_user):
        with self.assertRaises(errors.Unauthenticated) as caught:
            await pending
        self.assertEqual(caught.exception.outcome, "not_done")
        await app.until(lambda: errors.Unauthenticated.code in app.events["notice"])
        await app.run("publish", name=app.name, value=3)
        self.assertEqual(await app.published(), [(new_user, 3)])

    @in_clients(*ALL, variants=("same user", "other user"))
    async def test_queued_messages_enter_a_new_session_only_for_the_same_user(self, app, variant):
        app.login.lifetime_s = SHORT_LIFETIME_S
        await app.connect()
        pending = await self.publish_offline(app)
        # This precedes the expiry, because a client may fetch its next token while it is still offline.
        app.login.recover()
        if variant == "other user":
            app.login.user = "bob"
        await app.until(app.has_left)

        app.go_online()
        if variant == "other user":
            await self.assert_discarded(app, pending, "bob")
        else:
            await pending
            await app.run("publish", name=app.name, value=3)
            self.assertCountEqual(await app.published(), [(app.name, 1), (app.name, 2), (app.name, 3)])

    @in_clients(*ALL)
    async def test_resumed_session_keeps_its_user(self, app):
        await app.connect()
        pending = await self.publish_offline(app)
        app.login.user = "bob"
        app.go_online()
        await pending
        self.assertEqual({user for user, _ in await app.published()}, {app.name})

    # The Go client has neither bind nor wills.
    @in_clients("python", "javascript")
    async def test_messages_and_will_are_discarded_if_the_bound_user_is_lost(self, app):
        await app.connect()
        await app.run("bind", value=sign("carol", SHORT_LIFETIME_S))
        will_channel = f"{app.name}.will"
        await app.run("set_will", name=will_channel, value=0)
        pending = await self.publish_offline(app)
        await app.until(app.has_left)
        app.go_online()
        await self.assert_discarded(app, pending, app.name)

        await app.go_offline()
        await asyncio.sleep(0.5)  # A will would be published at once.
        senders = {event.sender_user for event in (await app.observer.history(will_channel)).events}
        self.assertEqual(senders, {"carol"})


class AssignedUserTests(SynchronousTestCase):
    """A plugin names a guest's first session ``ann``. That session is lost while the value 1 is unsent."""

    async def assign(self, app, user):
        await app.observer.call("naming.assign", {"device": app.name, "user": user})

    async def log_in(self, app):
        await self.assign(app, "ann")
        await app.connect(token=sign(""))
        await app.run("subscribe", name=app.name)

    async def hold_hook(self, app, wait_s=3600):
        await app.observer.call("naming.limit_wait", wait_s)
        await app.observer.call("naming.hold", app.name)

    async def return_as(self, app, user):
        await app.go_offline()
        await app.run("publish", name=app.name, value=1, no_ack=True)
        await app.end_session()
        await self.assign(app, user)
        app.go_online()
        await app.until(lambda: app.events["connected"][-1])
        await app.run("publish", name=app.name, value=2, no_ack=True)

    async def assert_published(self, app, user, values):
        await app.run("publish", name=app.name, value=3)
        self.assertEqual(await app.published(), [(user, value) for value in values])
        is_discarded = 1 not in values
        await app.until(lambda: (errors.Unauthenticated.code in app.events["notice"]) == is_discarded)

    @in_clients(*ALL, variants=("ann", "bob", ""))
    async def test_only_the_same_user_or_nobody_sends_the_message(self, app, user):
        await self.log_in(app)
        await app.go_offline()
        app.go_online()  # The welcome of a resumed session has the assigned name, which must not count as the login.
        await self.return_as(app, user)
        await self.assert_published(app, user, [2, 3] if user == "bob" else [1, 2, 3])

    @in_clients(*ALL, variants=("ann", "bob"))
    async def test_messages_wait_for_a_slow_hook(self, app, user):
        await self.log_in(app)
        await self.hold_hook(app)
        await self.return_as(app, user)
        await app.observer.call("naming.release", app.name)
        await self.assert_published(app, user, [2, 3] if user == "bob" else [1, 2, 3])

    @in_clients(*ALL)
    async def test_message_is_discarded_if_the_hook_takes_too_long(self, app):
        await self.log_in(app)
        await self.hold_hook(app, wait_s=0.1)
        await self.return_as(app, "ann")
        await self.assert_published(app, "", [2, 3])

    @in_clients("python", "javascript")
    async def test_client_that_binds_does_not_wait_for_the_hook(self, app):
        await self.log_in(app)
        await app.run("bind", value=sign("carol"))
        await self.hold_hook(app)
        await self.return_as(app, "")
        await self.assert_published(app, "carol", [1, 2, 3])


class RefreshTests(SynchronousTestCase):
    async def assert_next_session_uses_refreshed_token(self, app, user):
        await app.run("refresh", value=sign(user, jti="refreshed"))
        await app.go_offline()
        await app.end_session()
        app.go_online()
        await app.run("publish", name=app.name, value=1)
        reply = await app.observer.call("$admin.session.show", {"session": await app.run("session")})
        session = reply.value["session"]
        self.assertEqual((session["user"], session["token"]), (user, "refreshed"))

    @in_clients(*ALL)
    async def test_token_replaces_that_of_the_login(self, app):
        await app.connect(token=sign(app.name))
        await self.assert_next_session_uses_refreshed_token(app, app.name)

    @in_clients("python", "javascript")
    async def test_token_replaces_that_of_a_bind(self, app):
        await app.connect(token=sign(app.name))
        await app.run("bind", value=sign("carol"))
        await self.assert_next_session_uses_refreshed_token(app, "carol")


class ProviderTests(SynchronousTestCase):
    @in_clients(*ALL)
    async def test_displaced_provider_is_told_when_it_resumes(self, app):
        await app.connect()
        await app.run("provide", name=app.name)
        session = await app.run("session")
        await app.go_offline()
        connected = {"device": app.name, "state": "connected"}
        await until_response(
            lambda: app.observer.call("$admin.session.list", connected), lambda reply: not reply.value.get("sessions")
        )

        async with await connect(node().tcp, token=sign(app.name)) as restarted:
            await restarted.register(app.name, lambda call: "restarted")
            app.go_online()
            await app.until(lambda: app.events["notice"] == [errors.Conflict.code])
            self.assertEqual(await app.run("session"), session)
            self.assertEqual((await app.observer.call(app.name)).value, "restarted")

    async def assert_gets_name_after(self, app, rival):
        await app.until(lambda: app.events["notice"] + app.events["ended"])
        await asyncio.sleep(1.2)  # The client asks again several times, but tells the program only once.
        await rival.close()
        await app.until(lambda: app.events["connected"][-1])
        session = {"session": await app.run("session")}
        await until_response(
            lambda: app.observer.call("$admin.session.show", session), lambda reply: reply.value.get("procedures")
        )
        self.assertEqual((app.events["notice"], app.events["ended"]), ([errors.Conflict.code], []))

    async def start_rival(self, app):
        rival = await connect(node().tcp, token=sign(app.name))
        await rival.register(app.name, lambda call: "rival")
        return rival

    @in_clients(*ALL)
    async def test_first_registration_fails_if_its_name_is_taken(self, app):
        await app.connect()
        async with await self.start_rival(app):
            with self.assertRaises(errors.Conflict):
                await app.run("provide", name=app.name)

    @in_clients("python", "javascript")
    async def test_first_registration_can_wait_for_its_name_beyond_the_timeout(self, app):
        url = f"ws://127.0.0.1:{app.network.port}/ws"
        timeouts = {"timeout_ms": 30_000, "request_timeout_ms": 3000}
        await app.run("connect", url=url, device=app.name, token=sign(app.name), **timeouts)
        async with await self.start_rival(app) as rival:
            providing = app.run("provide", name=app.name, waits=True)
            await app.until(lambda: app.events["notice"] or providing.done())
            await app.go_offline()
            await asyncio.sleep(4)
            self.assertFalse(providing.done())
            app.go_online()
            await self.assert_gets_name_after(app, rival)
        await providing

    @in_clients(*ALL, variants=("resumed session", "new session"))
    async def test_registration_waits_for_a_name_that_it_has_lost(self, app, variant):
        await app.connect()
        await app.run("provide", name=app.name)
        await app.go_offline()
        connected = {"device": app.name, "state": "connected"}
        await until_response(
            lambda: app.observer.call("$admin.session.list", connected), lambda reply: not reply.value.get("sessions")
        )
        if variant == "new session":
            await app.end_session()
        async with await self.start_rival(app) as rival:
            app.go_online()
            await self.assert_gets_name_after(app, rival)


class InterestTests(SynchronousTestCase):
    """What holds for both subscriptions and registrations."""

    @in_clients(*ALL, variants=("subscribe", "provide"))
    async def test_restoring_is_retried_after_a_temporary_error(self, app, command):
        await app.connect()
        await app.run(command, name=app.name)
        await app.go_offline()
        await app.end_session()
        await app.observer.call("stalling.refuse_next_join", app.name)
        app.go_online()
        await app.until(lambda: app.events["connected"][-1])

        session = {"session": await app.run("session")}
        counted = "subscriptions" if command == "subscribe" else "registrations"
        await until_response(
            lambda: app.observer.call("$admin.session.show", session), lambda reply: reply.value["session"].get(counted)
        )
        self.assertEqual(app.events["ended"], [])

    @in_clients(*ALL, variants=("subscribe", "provide"))
    async def test_it_ends_with_the_reason_when_the_client_closes_for_good(self, app, command):
        app.login.lifetime_s = SHORT_LIFETIME_S
        await app.connect()
        await app.run(command, name=app.name)
        app.login.state = "signed out"
        await app.until(lambda: app.events["ended"] == [errors.Unauthenticated.code])


class ConsumerTests(SynchronousTestCase):
    @in_clients(*ALL, variants=("close", "stop"))
    async def test_jobs_in_flight_return_uncounted(self, app, command):
        await app.connect()
        await app.run("consume", name=app.name)
        [link] = app.network.links
        link.far.transport.pause_reading()
        for number in range(3):
            await app.observer.enqueue(app.name, number)
        await until_response(lambda: app.observer.queue(app.name, "info"), lambda info: info["leased"] == 3)

        stopping = app.run(command)
        await until_response(lambda: app.observer.queue(app.name, "info"), lambda info: not info["consumers"])
        link.far.transport.resume_reading()
        await stopping
        await app.run("close")

        received = []
        await app.observer.consume(app.name, lambda job: received.append((job.value, job.deliveries)))
        await app.until(lambda: len(received) == 3)
        self.assertCountEqual(received, [(0, 1), (1, 1), (2, 1)])
        self.assertEqual(app.events["job"], [])


class TokenTests(SynchronousTestCase):
    @in_clients(*ALL)
    async def test_first_tokens_are_retried(self, app):
        steps = ((app.login, "html", app.connect), (app.channel_tokens, "down", app.subscribe_with_tokens))
        for endpoint, state, start in steps:
            endpoint.state = state
            pending = start()
            await app.until(lambda endpoint=endpoint: endpoint.failures)
            endpoint.recover()
            await pending

    @in_clients(*ALL)
    async def test_failed_refresh_is_retried_within_the_session(self, app):
        app.login.lifetime_s = SHORT_LIFETIME_S
        await app.connect()
        app.login.state = "down"
        issued = app.login.issued
        session = await app.run("session")
        await app.until(lambda: app.login.failures)

        app.login.recover()
        await app.until(lambda: app.login.issued > issued)
        await app.run("publish", name=app.name, value=1)
        self.assertEqual(await app.run("session"), session)

    async def assert_resumes_after_expiry(self, app, endpoint, state):
        endpoint.lifetime_s = SHORT_LIFETIME_S
        await app.connect(timeout_ms=5000)
        await app.subscribe_with_tokens()
        endpoint.state = state
        await app.until(app.has_left)
        await app.observer.publish(app.name, 1)
        await asyncio.sleep(0.5)  # Let the request that follows the expiry fail too.

        endpoint.recover()
        await app.until(lambda: app.events["event"] == [1])
        await app.observer.publish(app.name, 2)
        await app.until(lambda: app.events["event"] == [1, 2])
        self.assertEqual(app.events["ended"] + app.events["closed"], [])

    @in_clients(*ALL, variants=("down", "html", "hanging"))
    async def test_login_outage_beyond_the_expiry_loses_nothing(self, app, state):
        await self.assert_resumes_after_expiry(app, app.login, state)

    @in_clients(*ALL, variants=("down", "hanging"))
    async def test_subscription_outage_beyond_the_expiry_loses_nothing(self, app, state):
        await self.assert_resumes_after_expiry(app, app.channel_tokens, state)

    @in_clients(*ALL)
    async def test_signed_out_is_not_retried(self, app):
        for endpoint, start in ((app.login, app.connect), (app.channel_tokens, app.subscribe_with_tokens)):
            endpoint.state = "signed out"
            with self.assertRaises(errors.Unauthenticated):
                await start()
            self.assertEqual(endpoint.failures, 1)
            endpoint.recover()
            await start()

    @in_clients(*ALL, variants=("closed", "ended"))
    async def test_signing_out_closes_the_client_or_ends_the_subscription(self, app, event):
        endpoint = app.login if event == "closed" else app.channel_tokens
        endpoint.lifetime_s = SHORT_LIFETIME_S
        await app.connect()
        await app.subscribe_with_tokens()
        endpoint.state = "signed out"
        await app.until(lambda: app.events[event] == [errors.Unauthenticated.code])
        await app.until(app.has_left)
        self.assertEqual(endpoint.failures, 1)


class ChannelTests(SynchronousTestCase):
    @in_clients(*ALL)
    async def test_info_updates_travel_in_both_directions(self, app):
        await app.connect()
        await app.run("subscribe", name=app.name, value="here")
        events = []
        watcher = await app.observer.subscribe(app.name, events.append, presence=True, info="idle")
        await watcher.set_info({"typing": True})
        await app.until(lambda: app.events["updated"] == [{"typing": True}])

        with self.assertRaises(errors.LimitExceeded):
            await app.run("set_info", value="x" * 2000)
        await app.run("set_info", value="away")
        await app.until(lambda: [member.info for member in watcher.members] == ["away", {"typing": True}])
        self.assertEqual(events, [])  # Nobody has left or joined, and the watcher did not ask for updated events.

    @in_clients(*ALL)
    async def test_since_zero_replays_from_the_beginning(self, app):
        for number in range(3):
            await app.observer.publish(app.name, number)
        await app.connect()
        self.assertIs(await app.run("subscribe", name=app.name, replay="since"), True)
        await app.until(lambda: app.events["event"] == [0, 1, 2])


class OverlapTests(SynchronousTestCase):
    """A program subscribes to a pattern, and then to one of its channels."""

    async def publish(self, app, *values, **options):
        for value in values:
            await app.observer.publish(f"{app.name}.a", value, **options)

    async def subscribe_to_pattern(self, app):
        await app.connect()
        await app.run("subscribe", name=f"{app.name}.*")

    async def assert_received(self, app, by_pattern, by_name):
        """Publish the value 9, and compare what each subscription has received before it."""
        await self.publish(app, 9)
        await app.until(lambda: app.events["event"].count(9) == 2)
        self.assertEqual(app.received, {f"{app.name}.*": [*by_pattern, 9], f"{app.name}.a": [*by_name, 9]})

    @in_clients(*ALL)
    async def test_pattern_does_not_get_its_events_again_from_a_replay(self, app):
        await self.subscribe_to_pattern(app)
        await self.publish(app, 1, 2)
        await app.run("subscribe", name=f"{app.name}.a", replay="last")
        await self.assert_received(app, by_pattern=[1, 2], by_name=[1, 2])

    @in_clients(*ALL)
    async def test_pattern_does_not_get_older_events_from_a_replay(self, app):
        await self.publish(app, 1, 2)
        await asyncio.sleep(0.002)  # The node orders publications and later subscriptions by whole milliseconds.
        await self.subscribe_to_pattern(app)
        await app.run("subscribe", name=f"{app.name}.a", replay="last")
        await self.assert_received(app, by_pattern=[], by_name=[1, 2])

    @in_clients(*ALL)
    async def test_pattern_does_not_get_a_last_value(self, app):
        await self.subscribe_to_pattern(app)
        await self.publish(app, 1, flags=["retained"])
        await app.run("subscribe", name=f"{app.name}.a", replay="retained")
        await self.assert_received(app, by_pattern=[1], by_name=[1])

    async def miss_last_values(self, app, *values):
        """Subscribe to a pattern with its last values, and lose the session while ``values`` are published."""
        await app.connect()
        await app.run("subscribe", name=f"{app.name}.*", replay="retained")
        await self.publish(app, 1, flags=["retained"])
        await app.until(lambda: app.events["event"])
        await app.go_offline()
        await app.end_session()
        await self.publish(app, *values, flags=["retained"])

    @in_clients(*ALL)
    async def test_last_value_does_not_overtake_missed_events(self, app):
        await self.miss_last_values(app, 2, 3)
        await self.publish(app, 4)
        app.go_online()
        await app.until(lambda: 4 in app.events["event"])
        self.assertEqual(app.events["event"], [1, 2, 3, 3, 4])

    @in_clients(*ALL)
    async def test_last_value_of_a_new_channel_arrives_in_a_new_session(self, app):
        await self.miss_last_values(app)
        await app.observer.publish(f"{app.name}.b", 2, flags=["retained"])
        app.go_online()
        await app.until(lambda: 2 in app.events["event"])

    @in_clients(*ALL)
    async def test_last_value_follows_the_last_missed_event(self, app):
        await self.miss_last_values(app, 2, 3)
        app.go_online()
        await app.until(lambda: app.events["event"].count(3) == 2)
        self.assertEqual(app.events["event"], [1, 2, 3, 3])

    @in_clients(*ALL, variants=("last", "newest"))
    async def test_replay_in_a_new_session_is_separate_from_the_recovery_of_the_pattern(self, app, replay):
        await self.subscribe_to_pattern(app)
        await self.publish(app, 1)
        await app.until(lambda: app.events["event"])
        await app.go_offline()
        await app.end_session()
        await self.publish(app, 2, 3)

        subscribing = app.run("subscribe", name=f"{app.name}.a", replay=replay)
        await app.run("ping")
        app.go_online()
        await subscribing
        await self.assert_received(app, by_pattern=[1, 2, 3], by_name=[1, 2, 3] if replay == "last" else [3])


class WaitingLastValueTests(SynchronousTestCase):
    """A last value waits for a backfill, which is then abandoned. The channel's history keeps two events."""

    async def publish(self, app, *values, **options):
        for value in values:
            await app.observer.publish(f"{app.name}.short", value, **options)

    async def lose_session(self, app):
        await app.go_offline()
        await app.end_session()

    async def receive_first_event(self, app, **options):
        await app.connect()
        await app.run("subscribe", name=f"{app.name}.*", **options)
        await self.publish(app, 1)
        await app.until(lambda: app.events["event"])

    async def reconnect_and_stall(self, app):
        """Let the client start a new session, and wait until it has tried to fetch the missed events."""

        async def has_refused():
            return (await app.observer.call("stalling.has_refused", f"{app.name}.short")).value

        await app.observer.call("stalling.begin", f"{app.name}.short")
        app.go_online()
        await app.until(has_refused)

    @in_clients("python", "javascript")
    async def test_it_is_requested_again_in_a_new_session(self, app):
        await self.receive_first_event(app)
        await self.lose_session(app)
        await self.publish(app, 2, flags=["retained"])
        await self.publish(app, 3)
        await self.reconnect_and_stall(app)
        await app.run("subscribe", name=f"{app.name}.short", replay="newest and retained")
        await app.run("ping")  # The last value follows the reply.

        await self.lose_session(app)
        await self.publish(app, 4, 5, flags=["retained"])
        app.go_online()
        await app.until(lambda: 5 in app.received[f"{app.name}.short"])

    @in_clients("python", "javascript")
    async def test_it_survives_a_subscription_by_name_that_fails_to_recover(self, app):
        await self.receive_first_event(app, replay="retained")
        await self.lose_session(app)
        await self.publish(app, 2, 3, 4, flags=["retained"])
        await self.reconnect_and_stall(app)

        await app.run("subscribe", name=f"{app.name}.short")
        await self.publish(app, 5)
        await app.until(lambda: app.events["event"].count(5) == 2)
        self.assertEqual(app.received[f"{app.name}.*"], [1, 4, 5])
        self.assertEqual(app.received[f"{app.name}.short"], [5])

    @in_clients("python", "javascript")
    async def test_it_survives_the_replay_for_a_subscription_by_name(self, app):
        await self.receive_first_event(app, replay="retained")
        await self.lose_session(app)
        await self.publish(app, 2, 3, flags=["retained"])
        await self.reconnect_and_stall(app)

        await app.run("subscribe", name=f"{app.name}.short", replay="newest")
        await app.observer.call("stalling.end", f"{app.name}.short")
        await app.until(lambda: 3 in app.events["event"])  # Another event would push 2 out of the history.
        await self.publish(app, 4)
        await app.until(lambda: app.events["event"].count(4) == 2)
        self.assertEqual(app.received[f"{app.name}.*"], [1, 2, 3, 3, 4])
        self.assertEqual(app.received[f"{app.name}.short"], [3, 4])
