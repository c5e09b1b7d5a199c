"""Tests for calls to procedures, users and sessions on other nodes (``relay.core.rpc.remote_calls``)."""

from __future__ import annotations

from contextvars import ContextVar
from types import SimpleNamespace
from typing import Any

from msgspec.structs import replace

from relay import app, errors
from relay.config import Handlers
from relay.config.auth import Permit
from relay.core.permissions import permissions_for
from relay.test.support.clusters.message_cases import CallTestCase
from relay.test.support.fixtures.core import FakeClient
from relay.test.support.fixtures.wamp import WampClient, WampNode
from relay.test.support.samples.wamp_codes import (
    CALL,
    CANCEL,
    ERROR,
    GOODBYE,
    INTERRUPT,
    INVOCATION,
    REGISTER,
    REGISTERED,
    RESULT,
    YIELD,
)
from relay.test.support.samples.wamp_options import PARTS
from relay.wire import kinds
from relay.wire.message import Message


class ProcedureTests(CallTestCase):
    def test_remote_provider_streams_replies_in_order(self):
        provider = self.provider(2)
        seq = self.pull(metadata={"k": "v"}, deadline_ms=5000)
        (request,) = provider.receive(kinds.PULL)
        self.assertEqual((request.name, request.body, request.get(kinds.FROM_USER)), ("add", b"?", "ann"))
        self.assertEqual((request.get(kinds.METADATA), request.get(kinds.DEADLINE_MS)), ({"k": "v"}, 5000))

        self.reply(provider, request, b"1", flags=kinds.MORE)
        self.reply(provider, request, b"2", flags=kinds.MORE)
        self.reply(provider, request, b"3")
        replies = [(message.body, message.flags & kinds.MORE) for message in self.ann.inbox if message.seq == seq]
        self.assertEqual(replies, [(b"1", 1), (b"2", 1), (b"3", 0)])
        self.assert_no_pending_calls()

    def test_streamed_call_is_refused_by_plain_provider(self):
        provider = self.provider(2)
        answer = self.ann.reply_to(self.pull(flags=kinds.MORE))
        self.assertEqual(self.code(answer), errors.Unsupported.code)
        self.assertEqual(provider.receive(kinds.PULL), [])
        self.assert_no_pending_calls()

    def test_provider_error_reaches_caller(self):
        provider = self.provider(2)
        seq = self.pull()
        (request,) = provider.receive(kinds.PULL)
        provider.send(kinds.ERROR, "", b"no", codec=kinds.TEXT, seq=request.seq, error=1234)
        self.all.settle()
        answer = self.ann.reply_to(seq)
        self.assertEqual((self.code(answer), answer.body), (1234, b"no"))
        self.assert_no_pending_calls()

    def test_cancel_reaches_remote_provider(self):
        provider = self.provider(2)
        seq = self.pull()
        (request,) = provider.receive(kinds.PULL)
        self.ann.send(kinds.CANCEL, seq=seq)
        self.all.settle()
        self.assertEqual(self.code(self.ann.reply_to(seq)), errors.Cancelled.code)
        self.assertEqual([message.seq for message in provider.receive(kinds.CANCEL)], [request.seq])

        self.pull()
        provider.receive()
        self.all.cores[1].sessions.close(self.ann.connection.session, kinds.KICKED)
        self.all.settle()
        self.assertEqual(len(provider.receive(kinds.CANCEL)), 1)
        self.assert_no_pending_calls()

    def test_callers_node_enforces_deadline(self):
        provider = self.provider(2)
        seq = self.pull(deadline_ms=300)
        self.all.settle(0.5)
        self.assertEqual(self.code(self.ann.reply_to(seq)), errors.DeadlineExceeded.code)
        self.assertEqual([message.kind for message in provider.receive()], [kinds.PULL, kinds.CANCEL])
        self.assert_no_pending_calls()

    def test_outcome_depends_on_when_provider_left(self):
        provider = self.provider(2)
        seq = self.pull()
        provider.core.sessions.close(provider.connection.session, kinds.KICKED)
        self.all.settle()
        answer = self.ann.reply_to(seq)
        self.assertEqual((self.code(answer), answer.get(kinds.OUTCOME)), (errors.ProviderLost.code, "unknown"))
        self.assertEqual(self.code(self.ann.reply_to(self.pull())), errors.NoProvider.code)
        self.assert_no_pending_calls()

    def test_falls_back_to_the_handler_for_unknown_names(self):
        """A call that finds no provider on the other node after all is treated as if there had been none."""
        provider = self.provider(2)
        self.ann.core.hub.fallback_provider = SimpleNamespace(
            pull=lambda session, message, answer: answer.reply(b"unknown", kinds.RAW)
        )
        provider.send(kinds.UNREGISTER, "add")
        seq = self.ann.send(kinds.PULL, "add")
        self.assertIn(seq, self.session.outgoing_calls)  # the first node has not yet learned that the provider is gone
        self.all.settle()
        self.assertEqual(self.ann.reply_to(seq).body, b"unknown")
        self.assert_no_pending_calls()

    def test_handler_for_unknown_names_gets_the_variables_of_the_hook_after_that_detour(self):
        tenant = ContextVar("tenant", default=b"nobody")

        @app.route("")
        class Fallback:
            @app.unknown
            def anything(self) -> bytes:
                return tenant.get()

        def before_message(session, message):
            tenant.set(message.body)

        provider = self.provider(2)
        core = self.ann.core
        core.hooks.use([SimpleNamespace(name="shop", before_message=before_message)])
        application = app.Application(core.node, Handlers(), core.clock, core.hub.metrics, core.hooks.host)
        application.add(Fallback())
        core.hub.fallback_provider = application.unknown()
        provider.send(kinds.UNREGISTER, "add")
        seqs = [self.ann.send(kinds.PULL, "add", body) for body in (b"acme", b"zenith")]
        self.all.settle()
        self.assertEqual([self.ann.reply_to(seq).body for seq in seqs], [b"acme", b"zenith"])

    def test_user_on_another_node_does_not_run_a_denied_procedure(self):
        provider = self.provider(2, user="shop")
        self.ann.core.permit = Permit(call=("shop",), push=("shop",))
        eve = self.all.connect(1, "eve")
        for kind in (kinds.PULL, kinds.PUSH):
            self.assertEqual(self.code(self.ask(eve, kind, "add", user="shop")), errors.Denied.code)
            eve.send(kind, "hello", user="shop")
            self.all.settle()
            self.assertEqual([message.name for message in provider.receive()], ["hello"])

    def test_node_is_lost(self):
        """The caller gets ``ProviderLost``, and the call is cancelled at the provider."""
        provider = self.provider(2)
        seq = self.pull()
        self.all.partition(1)
        answer = self.ann.reply_to(seq)
        self.assertEqual((self.code(answer), answer.get(kinds.OUTCOME)), (errors.ProviderLost.code, "unknown"))
        self.assertEqual([message.kind for message in provider.receive()], [kinds.PULL, kinds.CANCEL])
        self.assert_no_pending_calls()

    def test_link_back_is_lost(self):
        """Only the provider's node notices and drops the call. The caller learns of it when the link returns."""
        self.provider(2)
        seq = self.pull()
        self.all.transports[2].cut(1)
        self.all.transports[2].link(1)
        self.all.settle()
        self.assertEqual(self.code(self.ann.reply_to(seq)), errors.ProviderLost.code)
        self.assert_no_pending_calls()

    def test_call_permission_applies_to_remote_providers(self):
        self.provider(2)
        identity = self.ann.connection.session.identity
        object.__setattr__(identity, "permissions", permissions_for(Permit(), "ann"))
        self.assertEqual(self.code(self.ann.reply_to(self.pull())), errors.Denied.code)

    def test_push_reaches_remote_provider(self):
        provider = self.provider(2)
        answer = self.ask(self.ann, kinds.PUSH, "add", b"x")
        self.assertEqual((answer.get(kinds.ADDRESSED), answer.get(kinds.REACHED)), (1, 1))
        self.assertEqual([message.body for message in provider.receive(kinds.PUSH)], [b"x"])

    def test_remote_users_and_sessions_can_be_called(self):
        bob = self.all.connect(3, "bob")
        for target in ({"user": "bob"}, {"session": bob.connection.session.id}):
            seq = self.pull("how", **target)
            (request,) = bob.receive(kinds.PULL)
            self.reply(bob, request, b"fine")
            self.assertEqual(self.ann.reply_to(seq).body, b"fine")
        self.assertEqual(self.code(self.ann.reply_to(self.pull("how", user="eve"))), errors.NoReceiver.code)
        self.assert_no_pending_calls()


class PartsTests(CallTestCase):
    """WAMP progressive calls to a callee on another node."""

    def setUp(self) -> None:
        super().setUp()
        self.caller = WampNode(self.all.cores[1]).client()
        self.callee = WampNode(self.all.cores[2]).client(PARTS)
        self.callee.send(REGISTER, 1, {}, "p")
        self.assertEqual(self.received_by(self.callee)[0][0], REGISTERED)

    def received_by(self, client: WampClient) -> list[list[Any]]:
        """Let all messages arrive, and return those for ``client``."""
        self.all.settle()
        return client.receive()

    def test_parts_arrive_in_order_as_one_call(self) -> None:
        self.caller.send(CALL, 7, {"progress": True, "receive_progress": True}, "p", [1])
        ((_, request, _, details, args),) = self.received_by(self.callee)
        self.assertEqual((details, args), ({"progress": True, "receive_progress": True}, [1]))
        self.callee.send(YIELD, request, {"progress": True}, ["a"])
        self.assertEqual(self.received_by(self.caller), [[RESULT, 7, {"progress": True}, ["a"]]])

        self.caller.send(CALL, 7, {"progress": True}, "p", [2])
        self.caller.send(CALL, 7, {}, "p", [3])
        invocations = self.received_by(self.callee)
        self.assertEqual([message[1] for message in invocations], [request, request])
        self.assertEqual([message[3:] for message in invocations], [[{"progress": True}, [2]], [{}, [3]]])

        self.callee.send(YIELD, request, {}, ["end"])
        self.assertEqual(self.received_by(self.caller), [[RESULT, 7, {}, ["end"]]])
        self.assert_no_pending_calls()

    def test_parts_after_reply_are_dropped(self) -> None:
        self.caller.send(CALL, 7, {"progress": True}, "p")
        self.callee.send(ERROR, INVOCATION, self.received_by(self.callee)[0][1], {}, "com.enough")
        self.caller.send(CALL, 7, {"progress": True}, "p")
        self.assertEqual(self.received_by(self.caller)[0][4], "com.enough")
        self.caller.send(CALL, 7, {}, "p")
        self.assertEqual((self.received_by(self.caller), self.received_by(self.callee)), ([], []))

        self.caller.send(CALL, 8, {"progress": True}, "p")
        self.caller.send(CALL, 8, {"progress": True}, "p")
        self.caller.send(CANCEL, 8, {})
        self.assertEqual([message[0] for message in self.received_by(self.callee)], [INVOCATION, INVOCATION, INTERRUPT])
        self.assert_no_pending_calls()

    def test_parts_follow_a_call_that_is_redirected(self) -> None:
        for node in (1, 3):
            with self.subTest(node=node):
                gone, successor = (WampNode(self.all.cores[each]).client(PARTS) for each in (2, node))
                for callee in (gone, successor):
                    callee.send(REGISTER, 1, {"invoke": "first"}, f"q{node}")
                    self.all.settle(0.1)
                    callee.receive()
                gone.send(GOODBYE, {}, "wamp.close.normal")

                for number in (1, 2, 3):
                    self.caller.send(CALL, node, {"progress": number < 3}, f"q{node}", [number])
                invocations = self.received_by(successor)
                self.assertEqual([message[4] for message in invocations], [[1], [2], [3]])
                successor.send(YIELD, invocations[0][1], {})
                self.assertEqual(self.received_by(self.caller), [[RESULT, node, {}]])

    def send_large_parts(self, is_accepted: bool) -> list[list[Any]]:
        """Send more than ``limits.pending_bytes_max`` in one call, and return what the caller receives."""
        hub = self.all.cores[1].hub
        hub.reconfigure(replace(hub.config, limits=replace(hub.config.limits, pending_bytes_max=4000)))
        self.caller.send(CALL, 7, {"progress": True}, "p")
        if is_accepted:
            self.all.settle()
        for _ in range(5):
            self.caller.send(CALL, 7, {"progress": True}, "p", ["x" * 1000])
        return self.received_by(self.caller)

    def test_parts_are_limited_until_the_call_is_accepted(self) -> None:
        (error,) = self.send_large_parts(is_accepted=False)
        self.assertIn("limits.pending_bytes_max", str(error))
        self.assertEqual(self.callee.receive()[-1][0], INTERRUPT)
        self.assertEqual({session.pending_call_bytes for session in self.all.cores[1].hub.sessions.values()}, {0})

    def test_parts_of_an_accepted_call_are_not_limited(self) -> None:
        self.assertEqual(self.send_large_parts(is_accepted=True), [])
        self.assertEqual(len(self.callee.receive()), 6)

    def callee_of_one_call(self, node: int) -> WampClient:
        callee = WampNode(self.all.cores[node]).client()
        callee.send(REGISTER, 1, {"invoke": "first", "concurrency": 1}, "q")
        self.received_by(callee)
        return callee

    def test_busy_provider_on_another_node_is_reported_as_busy(self) -> None:
        self.callee_of_one_call(2)
        self.caller.send(CALL, 1, {}, "q")
        self.caller.send(CALL, 2, {}, "q")
        (error,) = self.received_by(self.caller)
        self.assertEqual(error[4], "crossbar.error.max_concurrency_reached")

    def test_node_whose_provider_is_busy_is_skipped(self) -> None:
        callees = [self.callee_of_one_call(node) for node in (2, 3)]
        self.caller.send(CALL, 1, {}, "q")
        self.caller.send(CALL, 2, {}, "q")
        self.assertEqual([len(self.received_by(callee)) for callee in callees], [1, 1])

    def test_call_that_another_nodes_providers_decline_has_its_own_uri(self) -> None:
        callee = WampNode(self.all.cores[2]).client()
        callee.send(REGISTER, 1, {"invoke": "roundrobin"}, "q")
        self.received_by(callee)
        self.caller.send(CALL, 1, {}, "q")
        (invocation,) = self.received_by(callee)
        callee.send(ERROR, INVOCATION, invocation[1], {}, "wamp.error.unavailable")
        (error,) = self.received_by(self.caller)
        self.assertEqual(error[4], "wamp.error.no_available_callee")

    def test_unavailable_provider_is_skipped(self) -> None:
        callees = {}
        for name, node in (("a", 1), ("b", 1), ("c", 2), ("d", 3)):
            callees[name] = client = WampNode(self.all.cores[node]).client()
            client.send(REGISTER, 1, {"invoke": "roundrobin"}, "q")
            self.assertEqual(self.received_by(client)[0][0], REGISTERED)

        for request in range(1, 5):  # each call starts with a different callee
            self.caller.send(CALL, request, {}, "q", [request])
            untried = dict(callees)
            while untried:
                received = {name: self.received_by(callee) for name, callee in untried.items()}
                (name,) = [name for name in untried if received[name]]
                invocations = received[name]
                self.assertEqual([message[4] for message in invocations], [[request]])
                del untried[name]
                self.assertEqual(self.received_by(self.caller), [])
                if request == 4 and not untried:
                    callees[name].send(YIELD, invocations[0][1], {}, [name])
                else:
                    callees[name].send(ERROR, INVOCATION, invocations[0][1], {}, "wamp.error.unavailable")

            answer = self.received_by(self.caller)[0]
            if request < 4:
                self.assertEqual(answer[4], "wamp.error.no_available_callee")
            else:
                self.assertEqual(answer[:2], [RESULT, 4])

        self.assertEqual([self.received_by(callee) for callee in callees.values()], [[], [], [], []])
        self.assert_no_pending_calls()


class PolicyTests(CallTestCase):
    def distribution(self, providers: dict[int, FakeClient], pulls: int = 60, **more: Any) -> list[int]:
        """Make ``pulls`` calls, reply to them all, and return how many each provider received."""
        counts = dict.fromkeys(providers, 0)
        for _ in range(pulls):
            seq = self.pull(**more)
            for node, provider in providers.items():
                for request in provider.receive(kinds.PULL):
                    counts[node] += 1
                    self.reply(provider, request)
            self.assertEqual(self.ann.reply_to(seq).kind, kinds.REPLY)
            self.ann.inbox.clear()
        self.assert_no_pending_calls()
        return list(counts.values())

    def test_round_robin_spans_nodes(self):
        providers = {node: self.provider(node, policy="round_robin") for node in (1, 2, 3)}
        second = self.provider(3, user="second", policy="round_robin")
        self.assertEqual(self.distribution({**providers, 4: second}), [15, 15, 15, 15])

    def test_weighted_policy_follows_weights(self):
        providers = {node: self.provider(node, policy="weighted", weight=node) for node in (1, 2, 3)}
        self.assertEqual(self.distribution(providers), [10, 20, 30])

    def test_random_policy_reaches_all_providers(self):
        providers = {node: self.provider(node, policy="random") for node in (1, 2, 3)}
        self.assertGreater(min(self.distribution(providers)), 8)

    def test_least_pending_avoids_slow_provider(self):
        providers = {node: self.provider(node, policy="least_pending") for node in (2, 3)}
        for _ in range(20):
            self.pull()
        counts = [len(provider.receive(kinds.PULL)) for provider in providers.values()]
        self.assertEqual(counts, [10, 10])

    def test_least_pending_counts_all_names_of_pattern(self):
        providers = {node: self.provider(node, "add.*", policy="least_pending") for node in (2, 3)}
        for number in range(20):
            self.pull(f"add.n{number}")
        counts = [len(provider.receive(kinds.PULL)) for provider in providers.values()]
        self.assertEqual(counts, [10, 10])

    def test_sticky_key_agrees_across_nodes(self):
        providers = {node: self.provider(node, policy="sticky") for node in (1, 2, 3)}
        callers = [self.ann, self.all.connect(2, "bob"), self.all.connect(3, "eve")]
        used_nodes = set()
        for key in "abcdefghij":
            nodes = set()
            for caller in callers:
                caller.send(kinds.PULL, "add", ordering_key=key)
                self.all.settle()
                nodes |= {node for node, provider in providers.items() if provider.receive(kinds.PULL)}
            self.assertEqual(len(nodes), 1)
            used_nodes |= nodes
        self.assertGreater(len(used_nodes), 1)

    def test_single_provider_is_unique_in_cluster(self):
        self.provider(2)
        self.provider(2, "shared", policy="random")
        other = self.all.connect(3)
        for name, policy in (("add", "single"), ("add", "random"), ("shared", "single")):
            answer = self.ask(other, kinds.REGISTER, name, {"policy": policy})
            self.assertEqual(self.code(answer), errors.Conflict.code)

    def test_narrowest_pattern_wins_across_nodes(self):
        wide, narrow = self.provider(1, "math.**"), self.provider(2, "math.add")
        middle = self.provider(3, "math.*")
        for name, provider in (("math.add", narrow), ("math.sub", middle), ("math.a.b", wide)):
            self.pull(name)
            self.assertEqual(len(provider.receive(kinds.PULL)), 1, name)

    def test_longest_prefix_wins_across_nodes(self):
        providers = {}
        for node, (name, prefix) in enumerate((("math.*", ""), ("math.*", "math.a"), ("math.*", "math.ad")), 1):
            providers[prefix] = guest = self.all.connect(node)
            fields = {kinds.NAME_PREFIX: prefix} if prefix else None
            guest.connection.receive(Message(kinds.REGISTER, name, seq=1, fields=fields))
            self.all.settle()
            self.assertEqual(guest.reply_to(1).kind, kinds.REPLY)

        for name, prefix in (("math.sub", ""), ("math.abs", "math.a"), ("math.add", "math.ad")):
            self.pull(name)
            self.assertEqual(len(providers[prefix].receive(kinds.PULL)), 1, name)

    def test_first_and_last_policies_span_nodes(self):
        for policy, order in (("first", (2, 3, 1)), ("last", (1, 3, 2))):
            providers = {}
            for node in (2, 3, 1):
                providers[node] = self.provider(node, policy, f"{policy}{node}", policy=policy)
                self.all.clock.advance(1)
            for node in order:
                self.pull(policy)
                self.assertEqual(len(providers[node].receive(kinds.PULL)), 1, (policy, node))
                self.ask(providers[node], kinds.UNREGISTER, policy)

    def test_disconnected_provider_is_skipped(self):
        gone = self.provider(2, policy="round_robin", user="gone")
        gone.connection.session.unacked = None
        other = self.provider(3, policy="round_robin")
        local = self.provider(1, policy="round_robin")
        gone.connection.session.peer = None
        counts = self.distribution({3: other, 1: local}, 30)
        self.assertEqual(sum(counts), 30)
        self.assertGreater(min(counts), 8)
