"""Tests which frames take the C fast path (``relay.core.fastpath``), and that it behaves like the Python path."""

from __future__ import annotations

import contextlib
import gc
import sys
import tracemalloc
from collections import deque
from collections.abc import Callable
from typing import Any
from unittest import mock

import msgspec

from relay import errors
from relay.config import ChannelRule, Config, Limits, Timing
from relay.config.auth import Permit
from relay.config.queues import PushRule
from relay.core.fastpath import extension, route_cache
from relay.core.identity import Identity
from relay.core.observers import MessageObserver
from relay.core.permissions import permissions_for
from relay.core.sessions.connection import Connection
from relay.core.sessions.session import NO_RESUME_BUFFER
from relay.test.campaigns.fastpath_fuzz import Walk, mutate
from relay.test.support.fixtures.fastpath import ALL, PUBLISH, PUSH, SAFE, FastPathCase, request_with, session_of
from relay.test.support.models.fastpath_twins import Side, slots_of
from relay.wire import kinds, websocket
from relay.wire.message import Message


class TakenTests(FastPathCase):
    """After each read, the nodes with and without the fast path must have the same output and state."""

    def test_common_frames_take_fast_path(self) -> None:
        for ann, bob, resume in (("tcp", "ws", True), ("ws", "joined", True), ("joined", "ws", False)):
            self.connect_clients(ann, bob, resume)
            self.assertEqual(self.python_path_kinds(), set())
            self.assertEqual([message.kind for message in self.bob.got], [kinds.PULL, kinds.PUSH, kinds.EVENT])
            self.assertEqual(self.bob.send(*self.answers(self.bob)), 0)
            self.assertEqual([message.body for message in self.ann.take()], [b"1", b"2"])

    def test_acknowledged_pushes_and_publications(self) -> None:
        self.twins.client("json", "bob")
        self.assertEqual(self.ann.send(*(msgspec.structs.replace(message, seq=5) for message in (PUSH, PUBLISH))), 0)
        reached = [message.fields for message in self.ann.take()]
        self.assertEqual(reached, [{kinds.ADDRESSED: 2, kinds.REACHED: 2}, {kinds.REACHED: 1}])

    def test_call_with_deadline_expires_on_time(self) -> None:
        self.assertEqual(self.ann.send(self.pull(deadline_ms=100), self.pull(deadline_ms=100), self.pull()), 0)
        self.twins.both(lambda side: side.core.pass_time(0.2))
        self.twins.agree()
        ends = [message.get(kinds.ERROR_NAME) for message in self.ann.take()]
        self.assertEqual(ends, [errors.DeadlineExceeded().label] * 2)

    def test_several_providers_take_turns(self) -> None:
        others = [self.twins.client(form) for form in ("tcp", "json")]
        for provider in others:
            provider.send(request_with(kinds.REGISTER, "many", policy="round_robin"))
        self.assertEqual(self.ann.send(*(self.pull("many") for _ in range(4))), 0)
        self.assertEqual([len(self.answers(provider)) for provider in others], [2, 2])

    def test_handler_results_and_errors_match_python_path(self) -> None:
        names = ("echo", "upper", "tagged", "refuses", "later", "parts", "tells")
        self.assertEqual(self.ann.send(*(self.pull(f"own.{name}", b"a") for name in names)), 0)
        self.assertEqual(self.ann.send(self.pull("own.large", b"a" * 5000)), 0)
        self.assertEqual([message.kind for message in self.ann.take()].count(kinds.ERROR), 2)

        self.twins.both(lambda side: side.waiting.pop().callback(None))
        self.twins.agree()
        self.assertEqual([message.body for message in self.ann.take()], [b"a"])

    def test_handler_ends_its_caller(self) -> None:
        """The frames that follow the call are not handled."""
        doomed = self.twins.client("ws", "doomed")
        doomed.send(self.pull("own.closes"), PUSH)
        self.assertEqual(self.bob.take(), [])

    def test_slow_handler_is_answered_and_reported(self) -> None:
        self.assertEqual(self.ann.send(self.pull("own.slow")), 0)
        self.assertEqual([message.body for message in self.ann.take()], [b"1"])
        self.assertEqual([side.application._timer.slow_calls for side in self.twins.sides], [1, 1])

    def test_python_path_frame_keeps_its_place(self) -> None:
        odd = Message(kinds.PUSH, "m", b"odd", fields={kinds.USER: "bob", kinds.TTL_MS: 5000})
        self.assertEqual(self.ann.send(PUSH, odd, Message(kinds.PING), PUSH), 1)
        self.assertEqual([message.body for message in self.bob.take()], [b"hi", b"odd", b"hi"])

    def test_only_split_frame_leaves_fast_path(self) -> None:
        for form in ("tcp", "ws"):
            self.connect_clients(form)
            large = msgspec.structs.replace(PUSH, body=b"x" * 130)
            data = self.ann.written(large, large, large)
            for cut in range(9, len(data) // 3):
                before = self.twins.sides[0].routed
                self.ann.feed(data[:cut])
                self.ann.feed(data[cut:])
                self.assertLessEqual(self.twins.sides[0].routed - before, 1)
            self.twins.agree()

    def test_start_of_unmasked_frame_ends_the_connection(self) -> None:
        self.connect_clients("ws")
        self.ann.feed(websocket.server_frame(websocket.BINARY, b"x" * 100)[:10])
        self.twins.agree()
        self.assertIn(kinds.GOODBYE, [message.kind for message in self.ann.take()])

    def test_received_frames_are_acknowledged_once_per_iteration(self) -> None:
        """Once ``resume_ack_bytes`` have arrived, one pong covers all the frames of that reactor iteration."""
        self.connect_clients(config=Config(timing=Timing(resume_ack_bytes=500)))
        self.assertEqual(self.ann.send(*[PUSH] * 9, *(self.pull(name) for name in ("add", "own.echo") * 4)), 0)
        for _ in range(5):
            self.assertEqual(self.ann.send(PUSH), 0)
        self.assertEqual(
            [message.get(kinds.RECEIVED) for message in self.ann.got if message.kind == kinds.PONG], [17, 21]
        )

    def test_fast_path_frames_are_resent_on_resume(self) -> None:
        self.ann.send(self.pull(deadline_ms=9000), PUSH, PUBLISH)
        sent = self.bob.take()

        self.bob.received -= 3
        back = self.twins.client("json", "bob", was=self.bob)
        self.assertEqual(
            [(message.kind, message.seq, message.fields) for message in back.got[1:]],
            [(message.kind, message.seq, message.fields) for message in sent],
        )

    def test_empty_resume_buffer_is_released(self) -> None:
        self.bob.send(Message(kinds.PONG, fields={kinds.RECEIVED: self.bob.received}))
        self.twins.both(lambda side: side.core.pass_time(self.twins.config.timing.heartbeat_s * 0.6))
        self.assertEqual([session_of(side, "bob").unacked is NO_RESUME_BUFFER for side in self.twins.sides], [True] * 2)
        self.assertEqual(self.ann.send(PUSH), 0)
        self.assertEqual((len(session_of(self.twins.sides[0], "bob").unacked or ()), len(NO_RESUME_BUFFER)), (1, 0))

    def test_acknowledgements_release_buffered_frames(self):
        """Pongs that only acknowledge frames are handled in C, also between other frames, with Python's results."""
        in_python = []
        handle = Connection._handle_control_frame
        self.patch(
            Connection, "_handle_control_frame", lambda *args: (in_python.append(args[0].session), handle(*args))
        )

        for form in ("tcp", "ws", "browser"):
            self.connect_clients(bob=form)
            self.ann.send(PUSH, PUSH, PUSH)
            pongs = [Message(kinds.PONG, fields={kinds.RECEIVED: self.bob.received - left}) for left in (2, 1)]
            self.bob.send(pongs[0], PUBLISH, pongs[1], PUBLISH)
            session = session_of(self.twins.sides[0], "bob")
            self.assertEqual([in_python.count(session_of(side, "bob")) for side in self.twins.sides], [0, 2])
            self.assertEqual(session.acked, pongs[1].get(kinds.RECEIVED))
            self.assertEqual(len(session.unacked), session.sent - session.acked)

    def test_acknowledgement_counts_as_heartbeat(self):
        connections = [side.transports[self.bob.number].protocol.connection for side in self.twins.sides]
        for connection in connections:
            connection.heard = False
        self.bob.send(Message(kinds.PONG, fields={kinds.RECEIVED: self.bob.received}))
        self.assertEqual([connection.heard for connection in connections], [True, True])

    def test_impossible_acknowledgement_closes_connection(self):
        for count in (1000, 2**56 - 1, 2**64 - 1):
            self.connect_clients()
            self.bob.send(Message(kinds.PONG, fields={kinds.RECEIVED: count}))
            self.assertEqual([message.kind for message in self.bob.take()], [kinds.GOODBYE])

    def test_routes_are_bounded(self) -> None:
        with mock.patch.object(route_cache, "RULE_CACHE_MAX", 10):
            self.ann.send(*(Message(kinds.PUBLISH, f"c{number}") for number in range(25)))
        lane = self.twins.sides[0].core.gate.fast_path
        assert lane is not None
        self.assertEqual(len(lane.routes), 5)

    def test_channels_of_one_rule_do_not_share_a_permission(self):
        restricted = Identity("ann", "default", permissions_for(Permit(publish=("room",)), "ann"), "test")
        self.twins.both(lambda side: session_of(side, "ann").bind(restricted))
        self.assertEqual(self.ann.send(PUBLISH, Message(kinds.PUBLISH, "hall")), 1)
        self.assertEqual([message.get(kinds.ERROR_NAME) for message in self.ann.take()], ["denied"])

    def test_random_frames_match_python_path(self) -> None:
        routed = [0, 0]
        for seed in range(6):
            walk = Walk(seed)
            for _ in range(150):
                walk.step()
            routed = [before + side.routed for before, side in zip(routed, walk.twins.sides, strict=True)]
        self.assertLess(routed[0], routed[1] * 0.8)


class ChangeTests(FastPathCase):
    """The fast path's cached decisions must not survive a change."""

    def after(self, change: Callable[[Side], object]) -> set[str]:
        """Warm the caches, apply ``change``, and return the kinds of frames that then take the Python path."""
        self.assertEqual(self.python_path_kinds(), set())
        self.twins.both(change)
        return self.python_path_kinds()

    def after_reload(self, **sections: Any) -> set[str]:
        def reload(side: Side) -> None:
            side.core.hub.reconfigure(msgspec.structs.replace(side.core.hub.config, **sections))
            side.core.gate.apply_rate_limits()

        return self.after(reload)

    def test_reduced_permissions_apply(self) -> None:
        restricted = Identity("ann", "default", permissions_for(Permit(push=("eve",)), "ann"), "test")
        self.assertEqual(self.after(lambda side: session_of(side, "ann").bind(restricted)), ALL)
        self.assertEqual([message.get(kinds.ERROR_NAME) for message in self.ann.take()[-4:]], ["denied"] * 4)

    def test_permissions_after_a_reload(self) -> None:
        """Cached decisions are not used once a review has narrowed the session's permissions."""
        restricted = Identity("ann", "default", permissions_for(Permit(push=("eve",)), "ann"), "test")

        def reload(side):
            rights = side.core.sessions.rights
            rights.reviewers[""] = lambda identity: restricted
            rights.review(session_of(side, "ann"))

        self.assertEqual(self.after(reload), ALL)
        self.assertEqual([message.get(kinds.ERROR_NAME) for message in self.ann.take()[-4:]], ["denied"] * 4)

    def test_cached_permissions_are_not_shared(self) -> None:
        self.python_path_kinds()
        self.twins.both(lambda side: setattr(side.core, "permit", Permit(push=("ann",))))
        self.ann = self.twins.client("tcp", "eve")
        self.assertEqual(self.ann.send(Message(kinds.PUSH, "m", fields={kinds.USER: "ann"}), PUSH), 1)
        self.assertEqual(self.python_path_kinds(), ALL)

    def test_frames_after_bind_have_new_sender(self) -> None:
        self.twins.client().send(PUSH, request_with(kinds.BIND, "", user="eve"), PUSH)
        self.assertEqual([message.get(kinds.FROM_USER) for message in self.bob.take()], [None, "eve"])

    def test_changed_channel_and_push_rules_apply(self) -> None:
        rules = {"channels": (ChannelRule(pattern="room", timestamp=True),), "pushes": (PushRule(pattern="m"),)}
        self.assertEqual(self.after_reload(**rules), {"push", "publish"})

    def test_pending_call_limit_applies(self) -> None:
        """The call that warmed the caches is still pending."""
        self.assertEqual(self.after_reload(limits=Limits(pending_pulls_max=1)), {"pull", "handler"})

    def test_each_frame_counts_against_rate_limits(self) -> None:
        """A limit that is set later applies: the first of the four frames uses up its burst."""
        self.assertEqual(self.after_reload(limits=Limits(frames_per_s_max=1, rate_burst_s=1)), ALL - {"pull"})

    def test_python_evicts_from_resume_buffer(self) -> None:
        self.connect_clients(config=Config(timing=Timing(resume_bytes_max=1000, resume_ack_bytes=500)))
        for _ in range(5):
            self.python_path_kinds()
        self.assertLessEqual(session_of(self.twins.sides[0], "bob").unacked_bytes, 1000)
        self.assertIn("pull", self.python_path_kinds())

    def test_message_hooks_are_honoured(self) -> None:
        hooks: dict[str, tuple[Any, set[str]]] = {
            "before_message": (lambda session, message: message, ALL),
            "after_message": (lambda session, message: None, ALL),
            "before_publish": (lambda session, message: message, {"publish"}),
        }
        for name, (hook, expected) in hooks.items():
            self.connect_clients()
            self.assertEqual(self.after(lambda side: setattr(side.core.hooks, name, hook)), expected)  # noqa: B023

    def test_tracing_applies_only_while_observed(self) -> None:
        observer = MessageObserver()
        self.assertEqual(self.after(lambda side: side.core.hub.observers.add(observer)), ALL)
        self.twins.both(lambda side: side.core.hub.observers.remove(observer))
        self.assertEqual(self.python_path_kinds(), set())

    def test_frames_wait_for_durable_publication(self) -> None:
        for behind in (PUSH, PUBLISH, self.pull()):
            self.ann.send(SAFE[0], behind, SAFE[0])
            self.assertEqual(self.bob.take(), [])
            self.twins.both(lambda side: side.core.store())
            self.twins.agree()
            self.assertEqual(len(self.bob.take()), 1)
        self.assertEqual(self.python_path_kinds(), set())

    def test_fast_path_works_in_cluster(self) -> None:
        """Messages stay on the fast path in a cluster, which asks where else they must go."""
        results = {
            "find_providers": 0,
            "push_route": None,
            "event_route": None,
            "choose_provider": 0,
            "find_possible": 0,
            "send_event": 0,
        }
        remote_nodes = mock.Mock(
            has_shared_subscriptions=False, **{f"{name}.return_value": result for name, result in results.items()}
        )
        self.assertEqual(self.after(lambda side: side.core.add_collaborators(remote_nodes=remote_nodes)), set())
        self.assertEqual([getattr(remote_nodes, name).call_count for name in results], [1] * 6)

    def test_migrating_sessions_use_python_path(self) -> None:
        for user, expected in (("ann", ALL), ("bob", ALL - {"handler"})):
            self.connect_clients()
            self.assertEqual(
                self.after(lambda side, user=user: setattr(session_of(side, user), "migration", mock.Mock())), expected
            )

    def test_departed_member_or_provider_gets_nothing(self) -> None:
        self.python_path_kinds()
        self.bob.send(request_with(kinds.UNREGISTER, "add"), request_with(kinds.UNSUBSCRIBE, "room"))
        self.bob.take()
        self.assertEqual(self.python_path_kinds(), {"pull"})
        self.assertEqual([message.kind for message in self.bob.take()], [kinds.PUSH])

    def test_shared_and_filtered_subscriptions_apply(self) -> None:
        for request in (
            request_with(kinds.SUBSCRIBE, "$group.g.room"),
            request_with(kinds.SUBSCRIBE, "*", skip_own=True),
        ):
            self.connect_clients()
            self.python_path_kinds()
            self.ann.send(request)
            self.assertEqual(self.python_path_kinds(), {"publish"})

    def test_replaced_handler_is_used(self) -> None:
        other = mock.Mock()
        taken = self.after(lambda side: side.core.hub.add_local_providers({"own.echo": other, "add": other}))
        self.assertEqual((taken, other.pull.call_count), ({"pull", "handler"}, 4))

    def test_stopped_handlers_are_not_called(self) -> None:
        self.after(lambda side: side.application.stop())
        self.assertEqual(self.ann.take()[-1].body, b"the node is stopping")

    def test_slow_receiver_policy_applies(self) -> None:
        paused = self.after(lambda side: side.transports[self.bob.number].producer.pauseProducing())
        self.assertEqual(paused, ALL - {"handler"})

    def test_lost_or_ended_receiver_is_handled(self) -> None:
        ends: tuple[Callable[[Side], object], ...] = (
            lambda side: side.transports[self.bob.number].lose(),
            lambda side: side.core.sessions.connections[session_of(side, "bob")].close(kinds.DRAIN),
            lambda side: session_of(side, "bob").close(kinds.EXPIRED),
        )
        for end in ends:
            self.connect_clients()
            self.assertLessEqual({"pull", "push"}, self.after(end))

    def test_frames_after_sender_ends_are_dropped(self) -> None:
        self.after(lambda side: session_of(side, "ann").close(kinds.EXPIRED))
        self.assertEqual(
            [message.kind for message in self.bob.take()], [kinds.PULL, kinds.PUSH, kinds.EVENT, kinds.CANCEL]
        )


class SafetyTests(FastPathCase):
    """The C code validates its input and does not leak."""

    def test_wrong_arguments_raise_type_error(self) -> None:
        assert extension.spread is not None and extension.release is not None
        gate = self.twins.sides[0].core.gate
        calls: Any = (
            (extension.run, (gate.fast_path, next(iter(gate.connections)), b"", 10, False), range(5)),
            (extension.spread, (PUSH, {}, None, None, 0, len, 10, {}, []), (1, 7, 8)),
            (extension.release, (deque(), 0, len), (0, 1)),
        )
        for function, valid_args, positions in calls:
            function(*valid_args)
            self.assertRaises(TypeError, function, *valid_args[1:])
            for position in positions:
                self.assertRaises(TypeError, function, *valid_args[:position], object(), *valid_args[position + 1 :])

    def test_invalid_slot_value_at_most_raises(self) -> None:
        self.connect_clients(alone=True)
        self.python_path_kinds()
        core = self.twins.sides[0].core
        ann, bob = (session_of(self.twins.sides[0], user) for user in ("ann", "bob"))
        assert core.gate.fast_path is not None
        peer: Any = bob.peer
        self.pending: Any = bob.incoming_calls[1]
        instances: Any = (
            core.hub,
            core.hub.metrics,
            *core.gate.fast_path.routes.values(),
            core.gate.fast_path,
            *core.gate.connections,
            ann,
            bob,
            ann.realm,
            peer,
            peer.outbox,
            bob.registrations["add"],
            ann.realm.procedures["add"],
            self.pending,
        )

        delivered = core.hub.metrics.delivered
        for instance in instances:
            for name in slots_of(instance.__class__):
                for replacement in ([], [object()], [-1], [2**80]):
                    self.run_with_invalid_slot(instance, name, replacement)
        self.assertGreater(core.hub.metrics.delivered - delivered, 500, "most slots are not in the lane's way")

    def run_with_invalid_slot(self, instance: Any, name: str, replacement: Any) -> None:
        """Run the fast path while a slot holds the one item of ``replacement``, or is unset if that is empty."""
        gate = self.twins.sides[0].core.gate
        lane = gate.fast_path
        (ann, bob) = gate.connections
        pending = self.pending
        pending.done = False
        pending.caller.outgoing_calls = {pending.seq: pending}
        pending.provider.incoming_calls = {1: pending}
        for session in (pending.caller, pending.provider):
            session.unacked = deque()
            session.unacked_bytes = session.received_bytes = 0
        reads = (
            (ann, self.ann.written(self.pull(), self.pull("own.echo"), PUSH, PUBLISH), False),
            (bob, self.bob.written(Message(kinds.REPLY, seq=1)), True),
        )

        before = [getattr(instance, name)] if hasattr(instance, name) else []
        if replacement:
            setattr(instance, name, *replacement)
        elif before:
            delattr(instance, name)

        with mock.patch.object(type(ann), "receive", lambda connection, message: None):
            for connection, data, masked in reads:
                with contextlib.suppress(TypeError, AttributeError, ValueError, OverflowError, IndexError):
                    self.assertIn(extension.run(lane, connection, data, 1000, masked), (0, len(data)))

        if before:
            setattr(instance, name, *before)

    def test_dialect_bug_loses_only_one_message(self) -> None:
        self.connect_clients(bob="json", alone=True)
        side = self.twins.sides[0]
        peer: Any = session_of(side, "bob").peer
        encode = peer.encode

        def failing_encode(message: Message) -> Any:
            if message.body == b"bad":
                raise ZeroDivisionError
            return encode(message)

        peer.encode = failing_encode
        self.ann.send(request_with(kinds.SUBSCRIBE, "room"))
        self.assertEqual(self.ann.send(*(Message(kinds.PUBLISH, "room", body) for body in (b"a", b"bad", b"b"))), 0)
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)
        self.assertEqual([message.body for message in self.bob.take()], [b"a", b"b"])
        self.assertFalse(side.transports[self.ann.number].ended)

    def test_mutated_frames_raise_nothing(self) -> None:
        self.assertGreater(mutate(1, 1500), 3000)

    def test_no_leak(self) -> None:
        self.connect_clients(alone=True, config=Config(limits=Limits(frames_per_s_max=10**6, bytes_per_s_max=10**9)))
        members = [self.bob, *(self.twins.client(form) for form in ("tcp", "browser", "json", "json"))]
        for member in members:
            member.send(
                request_with(kinds.SUBSCRIBE, "room"), request_with(kinds.REGISTER, "many", policy="round_robin")
            )

        def round_() -> None:
            names = ("add", "add", "many", "many", "own.echo", "own.upper", "own.refuses", "a..b")
            notifications = (PUSH, PUBLISH, PUBLISH, msgspec.structs.replace(PUBLISH, seq=1000))
            tagged = Message(kinds.PUBLISH, "room", b"[1]", kinds.JSON, 0, 1001, {kinds.METADATA: {"key": "value"}})
            members[2].send(tagged, PUBLISH)
            self.ann.send(*(self.pull(name, b"a" * 300, deadline_ms=5000) for name in names), *notifications)
            for member in (*members, self.ann):
                member.send(*self.answers(member), Message(kinds.PONG, fields={kinds.RECEIVED: member.received}))

        side = self.twins.sides[0]
        ann, bob = session_of(side, "ann"), session_of(side, "bob")
        held = (ann, bob, ann.sender, bob.peer, side.core.hub, ann.identity.permissions, bob.registrations["add"])

        def measure() -> tuple[int, list[int]]:
            for _ in range(50):
                round_()
            gc.collect()
            return tracemalloc.get_traced_memory()[0], [sys.getrefcount(tracked) for tracked in held]

        tracemalloc.start()
        self.addCleanup(tracemalloc.stop)
        for _ in range(4):  # On Python 3.15, memory takes this long to level off.
            measure()
        (before, counts) = measure()
        (after, later) = measure()
        self.assertLess(after - before, 1200)  # an int of each round would be 1600
        self.assertEqual(later, counts)
