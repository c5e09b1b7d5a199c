"""Tests for message tracing: the recorded steps, who may view them, and the cost when tracing is off."""

from __future__ import annotations

import gzip
from types import SimpleNamespace

import msgspec
from msgspec import UNSET
from twisted.internet.defer import CancelledError, Deferred

from relay.admin.dispatcher import ALL_PERMISSIONS, Caller
from relay.admin.handlers.traces import TraceOperations
from relay.admin.monitoring.message_trace import TIMEOUT_S, WAITING_MAX, TraceSubscriber
from relay.admin.schema.traces import Follow, ReplyShown, TraceShown
from relay.config.api import Api as ApiConfig
from relay.config.auth import Auth, Permit, Procedures
from relay.core.permissions import permissions_for
from relay.errors import BadBody, LimitExceeded
from relay.test.support.fixtures.admin_resource import OverResource
from relay.test.support.fixtures.api import ApiCase
from relay.util.redaction import MASK
from relay.wire import kinds
from relay.wire.message import Message

TRACE_HOOKS = ("on_accepted", "on_stored", "on_delivered", "on_sent")


class Follower:
    """Collects the traces that match a filter."""

    def __init__(self, traces: TraceOperations, realm="default", permissions=ALL_PERMISSIONS, **filters) -> None:
        self.received: list[TraceShown] = []
        self._source = traces.follow(Follow(**filters), Caller(name="test", realm=realm, permissions=permissions))
        self._done = Deferred.fromCoroutine(self._read())

    async def _read(self) -> None:
        async for trace in self._source:
            self.received.append(trace)

    def stop(self) -> None:
        self._done.addErrback(lambda failure: failure.trap(CancelledError))
        self._done.cancel()


class TraceTests(ApiCase):
    def setUp(self) -> None:
        super().setUp()
        self.traces = TraceOperations(self.dispatcher, self.core.hub, ApiConfig(traces_max=2, traced_per_s_max=20))
        self.use(ApiConfig(this_machine="operate"))
        self.ann = self.core.connect("ann")
        self.bob = self.core.connect("bob")

    def follow(self, **filters: str) -> Follower:
        follower = Follower(self.traces, **filters)
        self.addCleanup(follower.stop)
        return follower

    def steps(self, trace: TraceShown) -> list[tuple[str, int]]:
        return [(step.step, step.count) for step in trace.steps]

    def test_metadata_is_masked_unless_it_is_a_publications_and_no_secret(self):
        follower = self.follow()
        metadata = {"shop": "north", "password": "hunter2"}
        self.json("publish", msgspec.json.encode({"channel": "news", "metadata": metadata}))
        self.json("push", msgspec.json.encode({"name": "hi", "user": "ann", "metadata": metadata}))
        self.core.clock.advance(1)
        shown = {trace.kind: trace.metadata for trace in follower.received}
        self.assertEqual(shown, {"publish": metadata | {"password": MASK}, "push": dict.fromkeys(metadata, MASK)})

    def trace_refused_call(self, name, **procedures):
        self.bob.send(kinds.REGISTER, name)
        hub = self.core.hub
        auth = Auth(procedures=msgspec.convert(procedures, Procedures))
        hub.config = msgspec.structs.replace(hub.config, auth=auth)
        follower = self.follow()
        self.ann.send(kinds.PULL, name, {"x-session": "in the arguments"})
        (call,) = self.bob.receive(kinds.PULL)
        self.bob.send(kinds.ERROR, "", b"in the error", seq=call.seq)
        self.core.pass_time(0.1)
        return repr(follower.received)

    def test_ordinary_call_is_shown(self):
        shown = self.trace_refused_call("app.add", authenticator="app.decide")
        self.assertIn("in the arguments", shown)
        self.assertIn("in the error", shown)

    def test_call_of_the_authenticator_is_hidden(self):
        shown = self.trace_refused_call("app.decide", authenticator="app.decide")
        self.assertIn("refused", shown)
        self.assertNotIn("in the", shown)

    def test_call_of_one_methods_authenticator_is_hidden(self):
        shown = self.trace_refused_call("app.decide", authenticators=[{"method": "ticket", "procedure": "app.decide"}])
        self.assertNotIn("in the", shown)

    def trace_key_write(self, client, **caller):
        follower = self.follow(**caller)
        client.send(kinds.PULL, "$raft.put", {"key": "database", "value": "its address"})
        self.core.pass_time(0.1)
        self.assertIn("$raft.put", repr(follower.received))
        return repr(follower.received)

    def test_value_of_a_key_is_hidden_from_an_operator(self):
        self.assertNotIn("its address", self.trace_key_write(self.ann, permissions=ALL_PERMISSIONS - {"admin"}))

    def test_value_of_a_key_is_hidden_from_a_tenants_admin(self):
        self.assertNotIn("its address", self.trace_key_write(self.core.connect("eve", realm="acme"), realm="acme"))

    def test_value_of_a_key_is_shown_to_an_admin(self):
        self.assertIn("its address", self.trace_key_write(self.ann))

    def trace_error(self, name, caller):
        """Return what ``caller`` sees of a call that fails with an error that quotes its arguments."""

        def pull(session, message, answer):
            answer.fail(BadBody("cannot parse the password"))

        self.core.hub.add_local_providers({name: SimpleNamespace(pull=pull)})
        self.core.hub.system_procedure_guards[name.partition(".")[0]] = lambda session, name: None
        stream = self.traces.follow(Follow(), caller.in_realm("default"))
        first = Deferred.fromCoroutine(self.next_of(stream))
        self.ann.send(kinds.PULL, name, {"text": "the password"})
        self.core.pass_time(0.1)
        trace = self.successResultOf(first)
        self.successResultOf(Deferred.fromCoroutine(self.close(stream)))
        self.assertEqual(trace.outcome, "refused")
        return repr(trace)

    async def next_of(self, stream):
        return await anext(stream)

    async def close(self, stream):
        await stream.aclose()

    def test_error_of_a_privileged_procedure_is_hidden_from_an_operator(self):
        operator = Caller(name="operator", permissions=ALL_PERMISSIONS - {"admin"})
        for name in ("$config.put", "$raft.put", "$keys.orders.put", "$backup.read", "$admin.kv.save"):
            self.assertNotIn("the password", self.trace_error(name, operator))

    def test_error_of_a_privileged_procedure_is_shown_to_an_admin(self):
        self.assertIn("cannot parse the password", self.trace_error("$config.put", Caller(name="admin")))

    def test_document_is_hidden_from_an_admin_whose_names_lack_documents(self):
        names = permissions_for(Permit(subscribe=("$config.**", "$admin.**", "config.prices")), "")
        for name in ("$config.put", "$admin.kv.save"):
            self.assertNotIn("the password", self.trace_error(name, Caller(name="admin", name_permissions=names)))

    def trace_reply(self, name, reply, before_reply=lambda: None, **caller):
        """Return what a trace shows of the reply to a call of ``name``."""
        self.core.hub.add_local_providers({name: SimpleNamespace(pull=lambda *call: calls.append(call))})
        self.core.hub.system_procedure_guards["$own"] = lambda session, name: None
        calls = []
        follower = self.follow(**caller)
        seq = self.ann.send(kinds.PULL, name)
        before_reply()
        self.assertEqual(len(calls), 1)
        session = calls[0][0]
        codec = kinds.JSON if isinstance(reply, bytes) else kinds.TEXT
        body = reply if isinstance(reply, bytes) else reply.encode()
        session.send(Message(kinds.REPLY, "", body, codec, seq=seq))
        self.core.pass_time(0.1)
        (trace,) = follower.received
        self.assertEqual(trace.outcome, "done")
        return trace.reply

    def use_authenticator(self, name):
        auth = Auth(procedures=Procedures(authenticator=name))
        self.core.hub.config = msgspec.structs.replace(self.core.hub.config, auth=auth)

    def test_reader_sees_only_the_size_of_a_reply(self):
        shown = self.trace_reply("app.get", b"private", permissions=frozenset(["read"]))
        self.assertEqual(shown, ReplyShown(size=7))

    def test_reply_is_shown(self):
        self.assertEqual(self.trace_reply("app.add", b'{"sum":3}'), ReplyShown(size=9, body={"sum": 3}))

    def test_large_reply_is_omitted(self):
        self.assertEqual(self.trace_reply("app.add", "x" * 5000), ReplyShown(size=5000))

    def test_token_in_a_reply_is_masked(self):
        token = "eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiJhbm4ifQ.c2lnbmF0dXJlLW9mLXRoZS10b2tlbg"
        self.assertNotIn("c2lnbmF0", self.trace_reply("app.login", token).text)

    def test_reply_of_the_authenticator_is_hidden(self):
        self.use_authenticator("app.decide")
        self.assertIsNone(self.trace_reply("app.decide", "the secret"))

    def test_reply_is_hidden_if_the_procedure_has_become_the_authenticator(self):
        self.assertIsNone(self.trace_reply("app.decide", "the secret", lambda: self.use_authenticator("app.decide")))

    def test_reply_is_hidden_if_a_hook_has_redirected_the_call(self):
        def redirect():
            (trace,) = self.traces._tracer._awaiting_reply.values()
            call = Message(kinds.PULL, "app.add", fields={kinds.FOLLOWED: trace})
            self.traces._tracer.hooked("rename", (call,), Message(kinds.PULL, "$raft.get"), 0)

        self.assertIsNone(self.trace_reply("app.add", "the secret", redirect))

    def test_reply_of_a_system_procedure_is_hidden(self):
        self.assertIsNone(self.trace_reply("$own.get", "the secret"))

    def test_publish_trace_shows_each_step(self):
        follower = self.follow(channel="room.*")
        self.bob.send(kinds.SUBSCRIBE, "room.1")
        self.ann.send(kinds.PUBLISH, "room.1", {"text": "hi"})
        self.ann.send(kinds.PUBLISH, "other", {"text": "hi"})
        self.ann.send(kinds.PUBLISH, "room.1", b"quiet", seq=0)
        self.core.pass_time(0.1)

        _, first, second = follower.received
        self.assertEqual((first.kind, first.name, first.user, first.outcome), ("publish", "room.1", "ann", "done"))
        self.assertEqual(self.steps(first), [("accepted", 0), ("delivered", 1), ("answered", 0)])
        self.assertEqual((first.body, first.size), ({"text": "hi"}, 13))
        self.assertEqual(self.steps(second), [("accepted", 0), ("delivered", 1)])

        (event, _) = self.bob.receive(kinds.EVENT)
        self.assertEqual(event.body, b'{"text":"hi"}')
        self.assertEqual(set(event.fields or ()), {kinds.FROM_USER, kinds.FROM_SESSION})

    def test_tokens_are_never_shown(self):
        follower = self.follow(user="ann")
        self.ann.send(kinds.SUBSCRIBE, "a", {"token": "hunter2"})
        self.ann.send(kinds.SUBSCRIBE, "b", b"\x81\xa5token\xa7hunter2", codec=kinds.MSGPACK)
        self.ann.send(kinds.PULL, "login", {"args": [{"ticket": "hunter2"}, "eyJhbGci.hunter2.x"]}, codec=kinds.WAMP)
        self.ann.send(kinds.LAST_VALUES, "a", {"view": 1, "open": True, "token": "hunter2"})  # It is not traced.
        self.ann.send(kinds.BIND, "", {"token": "hunter2"})
        self.core.pass_time(TIMEOUT_S + 2)
        self.assertEqual([trace.kind for trace in follower.received], ["subscribe", "subscribe", "call", "bind"])
        self.assertNotIn("hunter2", str(follower.received))

    def test_compressed_body_is_omitted(self):
        follower = self.follow(user="ann")
        body = gzip.compress(b'{"password": "hunter2"}')
        self.ann.send(kinds.PUBLISH, "a", body, filters=(kinds.GZIP,))
        self.core.pass_time(0.1)
        (trace,) = follower.received
        self.assertEqual((trace.size, trace.body, trace.text, trace.data), (len(body), UNSET, UNSET, UNSET))

    def test_names_of_a_key_apply_to_queue_and_procedure(self):
        caller = Caller(name="test", name_permissions=permissions_for(Permit(subscribe=("public.*",)), ""))
        subscriber = TraceSubscriber(Follow(), caller.in_realm("default"), self.core.hub)
        for field in (kinds.QUEUE, kinds.PROCEDURE):
            for target, is_visible in (("public.in", True), ("secret.in", False)):
                push = Message(kinds.PUSH, "public.job", fields={field: target})
                self.assertIs(subscriber.matches_sender("default", push, "ann", "s"), is_visible)

    def test_trace_id_comes_from_traceparent(self):
        follower = self.follow(channel="a")
        for text in (f"00-{'1' * 32}-{'2' * 16}-00", "x"):
            self.ann.send(kinds.PUBLISH, "a", traceparent=text)
        self.core.pass_time(0.1)
        self.assertEqual([trace.trace_id for trace in follower.received], ["1" * 32, ""])

    def test_durable_publication_trace_shows_offset(self):
        follower = self.follow(user="ann")
        self.bob.send(kinds.SUBSCRIBE, "durable.1")
        self.core.store()
        self.ann.send(kinds.PUBLISH, "durable.1", b"x")
        self.core.pass_time(0.1)
        self.assertEqual(follower.received, [])

        self.core.store()
        self.core.pass_time(0.1)
        (trace,) = follower.received
        self.assertEqual(self.steps(trace), [("accepted", 0), ("stored", 1), ("delivered", 1), ("answered", 1)])

    def test_call_trace_shows_provider_and_result(self):
        self.bob.send(kinds.REGISTER, "price")
        follower = self.follow(procedure="price")
        provider = self.follow(user="bob")
        self.ann.send(kinds.PULL, "price")
        (call,) = self.bob.receive(kinds.PULL)
        self.bob.send(kinds.REPLY, "", b"5", seq=call.seq)
        self.ann.send(kinds.PULL, "price", deadline_ms=60_000)
        self.core.pass_time(0.1)

        (answered,) = follower.received
        self.assertEqual([trace.user for trace in provider.received], ["ann"], "who follows the provider sees it, too")
        self.assertEqual([step.step for step in answered.steps], ["accepted", "sent", "answered"])
        self.assertIn("bob", answered.steps[1].about)

        self.bob.send(kinds.UNREGISTER, "price")
        self.ann.send(kinds.PULL, "price")
        self.core.pass_time(0.1)
        refused = follower.received[-1]
        self.assertEqual(refused.outcome, "refused")
        self.assertIn("no provider", refused.steps[-1].about)

    def test_following_user_shows_incoming_messages(self):
        follower = self.follow(user="bob")
        self.bob.send(kinds.SUBSCRIBE, "a", seq=0)
        self.ann.send(kinds.PUBLISH, "a", b"1")
        self.ann.send(kinds.PUSH, "note", b"2", user="bob")
        self.json("publish/a", b"3")
        self.core.hub.deliver(Message(kinds.EVENT, "a", b"4"), [self.bob.connection.session])
        self.core.pass_time(1.5)
        names = sorted((trace.kind, trace.user) for trace in follower.received if trace.kind != "subscribe")
        self.assertEqual(names, [("event", ""), ("event", ""), ("event", "ann"), ("push", "ann")])

    def test_api_messages_are_traced(self):
        follower = self.follow(channel="a")
        self.json("publish/a", b"3")
        self.core.pass_time(0.1)
        (trace,) = follower.received
        self.assertEqual(([step.step for step in trace.steps], trace.user), (["accepted", "delivered", "answered"], ""))

    def test_tracing_is_off_without_followers(self):
        hub = self.core.hub
        self.assertFalse(any(getattr(hub, name) for name in TRACE_HOOKS))
        first = self.follow()
        second = self.follow()
        self.assertRaises(LimitExceeded, self.traces.follow, Follow(), Caller(name="third"))

        first.stop()
        self.assertIsNotNone(hub.on_accepted)
        second.stop()
        self.assertFalse(any(getattr(hub, name) for name in TRACE_HOOKS))

    def test_traces_are_rate_limited(self):
        """Skipped traces are counted, and reported with the next one."""
        follower = self.follow()
        for _ in range(50):
            self.ann.send(kinds.PUBLISH, "a")
        self.core.pass_time(1.5)
        self.ann.send(kinds.PUBLISH, "a")
        self.core.pass_time(0.1)
        self.assertEqual((len(follower.received), sum(trace.skipped for trace in follower.received)), (21, 30))
        self.assertLess(20, WAITING_MAX)

    def test_traces_stay_within_realm(self):
        follower = Follower(self.traces, "tenant")
        self.addCleanup(follower.stop)
        self.ann.send(kinds.PUBLISH, "a")
        self.core.pass_time(0.1)
        self.assertEqual(follower.received, [])

    def test_unanswered_call_is_shown_after_timeout(self):
        self.bob.send(kinds.REGISTER, "slow")
        follower = self.follow(procedure="slow")
        self.ann.send(kinds.PULL, "slow", deadline_ms=600_000)
        self.traces._tracer.now = lambda: 1e9  # The tracer does not use the fake clock.
        self.core.pass_time(1.5)
        self.assertEqual([trace.outcome for trace in follower.received], ["waiting"])
        self.assertGreater(TIMEOUT_S, 1)

    def test_traces_stream_as_server_sent_events(self):
        self.send("trace?channel=a", method="GET")
        self.ann.send(kinds.PUBLISH, "a", {"n": 1})
        self.core.pass_time(0.1)
        head, _, body = self.talk.transport.value().partition(b"\r\n\r\n")
        self.assertIn(b"text/event-stream", head)
        self.assertIn(b'data: {"number":1', body)

        self.talk.transport.lose()
        self.assertIsNone(self.core.hub.on_accepted)


class TraceTestsOverResource(OverResource, TraceTests):
    pass
