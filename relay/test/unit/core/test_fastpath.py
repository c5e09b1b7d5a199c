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
from relay.test.support.fixtures.fastpath import ALL, PUBLISH, PUSH, SAFE, LaneCase, asking, session_of
from relay.test.support.models.fastpath_twins import Side, slots_of
from relay.wire import kinds
from relay.wire.message import Message


class TakenTests(LaneCase):
    """What takes the lane. After each read both nodes have written the same bytes, and have the same state."""

    def test_common_frames_take_fast_path(self) -> None:
        """Pulls, replies, pushes and publications, over TCP and WebSocket, with and without resume."""
        for ann, bob, resume in (("tcp", "ws", True), ("ws", "joined", True), ("joined", "ws", False)):
            self.meet(ann, bob, resume)
            self.assertEqual(self.long_ways(), set())
            self.assertEqual([each.kind for each in self.bob.got], [kinds.PULL, kinds.PUSH, kinds.EVENT])
            self.assertEqual(self.bob.send(*self.answers(self.bob)), 0)
            self.assertEqual([each.body for each in self.ann.take()], [b"1", b"2"])

    def test_acknowledged_pushes_and_publications(self) -> None:
        """Also pushes and publications that ask how many they have reached."""
        self.twins.client("json", "bob")
        self.assertEqual(self.ann.send(*(msgspec.structs.replace(each, seq=5) for each in (PUSH, PUBLISH))), 0)
        reached = [each.fields for each in self.ann.take()]
        self.assertEqual(reached, [{kinds.ADDRESSED: 2, kinds.REACHED: 2}, {kinds.REACHED: 1}])

    def test_call_with_deadline_expires_on_time(self) -> None:
        """A pull with a deadline takes it, and ends at that time."""
        self.assertEqual(self.ann.send(self.pull(deadline_ms=100), self.pull(deadline_ms=100), self.pull()), 0)
        self.twins.both(lambda side: side.core.pass_time(0.2))
        self.twins.agree()
        ends = [each.get(kinds.ERROR_NAME) for each in self.ann.take()]
        self.assertEqual(ends, [errors.DeadlineExceeded().label] * 2)

    def test_several_providers_take_turns(self) -> None:
        """They take turns, also when one of them speaks JSON."""
        others = [self.twins.client(form) for form in ("tcp", "json")]
        for each in others:
            each.send(asking(kinds.REGISTER, "many", policy="round_robin"))
        self.assertEqual(self.ann.send(*(self.pull("many") for _ in range(4))), 0)
        self.assertEqual([len(self.answers(each)) for each in others], [2, 2])

    def test_handler_results_and_errors_match_python_path(self) -> None:
        """Whatever a handler without a context gives or raises, now or later."""
        names = ("echo", "upper", "tagged", "refuses", "later", "parts", "tells")
        self.assertEqual(self.ann.send(*(self.pull(f"own.{name}", b"a") for name in names)), 0)
        self.assertEqual(self.ann.send(self.pull("own.large", b"a" * 5000)), 0)
        self.assertEqual([each.kind for each in self.ann.take()].count(kinds.ERROR), 2)
        self.twins.both(lambda side: side.waiting.pop().callback(None))
        self.twins.agree()
        self.assertEqual([each.body for each in self.ann.take()], [b"a"])

    def test_handler_ends_its_caller(self) -> None:
        """What the caller has sent behind that pull is not carried out."""
        doomed = self.twins.client("ws", "doomed")
        doomed.send(self.pull("own.closes"), PUSH)
        self.assertEqual(self.bob.take(), [])

    def test_slow_handler_is_answered_and_reported(self) -> None:
        """It is answered, and reported."""
        self.assertEqual(self.ann.send(self.pull("own.slow")), 0)
        self.assertEqual([each.body for each in self.ann.take()], [b"1"])
        self.assertEqual([side.application._timer.slow for side in self.twins.sides], [1, 1])

    def test_python_path_frame_keeps_its_place(self) -> None:
        """A frame that goes the long way takes none with it, and keeps its place."""
        odd = Message(kinds.PUSH, "m", b"odd", fields={kinds.USER: "bob", kinds.TTL_MS: 5000})
        self.assertEqual(self.ann.send(PUSH, odd, Message(kinds.PING), PUSH), 1)
        self.assertEqual([each.body for each in self.bob.take()], [b"hi", b"odd", b"hi"])

    def test_only_split_frame_leaves_fast_path(self) -> None:
        """Wherever a read ends, only the frame that it ends in may go the long way."""
        for form in ("tcp", "ws"):
            self.meet(form)
            large = msgspec.structs.replace(PUSH, body=b"x" * 130)
            data = self.ann.written(large, large, large)
            for cut in range(9, len(data) // 3):
                before = self.twins.sides[0].routed
                self.ann.feed(data[:cut])
                self.ann.feed(data[cut:])
                self.assertLessEqual(self.twins.sides[0].routed - before, 1)
            self.twins.agree()

    def test_received_frames_are_acknowledged_once_per_iteration(self) -> None:
        """Once ``resume_ack_bytes`` have arrived, one pong covers all the frames of that reactor iteration."""
        self.meet(config=Config(timing=Timing(resume_ack_bytes=500)))
        self.assertEqual(self.ann.send(*[PUSH] * 9, *(self.pull(name) for name in ("add", "own.echo") * 4)), 0)
        for _ in range(5):
            self.assertEqual(self.ann.send(PUSH), 0)
        self.assertEqual([each.get(kinds.RECEIVED) for each in self.ann.got if each.kind == kinds.PONG], [17, 21])

    def test_fast_path_frames_are_resent_on_resume(self) -> None:
        """What the lane has sent is sent again after a resume, also in another form."""
        self.ann.send(self.pull(deadline_ms=9000), PUSH, PUBLISH)
        sent = self.bob.take()
        self.bob.received -= 3
        back = self.twins.client("json", "bob", was=self.bob)
        self.assertEqual(
            [(each.kind, each.seq, each.fields) for each in back.got[1:]],
            [(each.kind, each.seq, each.fields) for each in sent],
        )

    def test_empty_resume_buffer_is_released(self) -> None:
        """A session whose client has everything gives back what it has kept frames in, until the next one."""
        self.bob.send(Message(kinds.PONG, fields={kinds.RECEIVED: self.bob.received}))
        self.twins.both(lambda side: side.core.pass_time(self.twins.config.timing.heartbeat_s * 0.6))
        self.assertEqual([session_of(side, "bob").unacked is NO_RESUME_BUFFER for side in self.twins.sides], [True] * 2)
        self.assertEqual(self.ann.send(PUSH), 0)
        self.assertEqual((len(session_of(self.twins.sides[0], "bob").unacked or ()), len(NO_RESUME_BUFFER)), (1, 0))

    def test_acknowledgements_release_buffered_frames(self):
        """Pongs that only acknowledge frames are handled in C, also between other frames, with Python's results."""
        in_python = []
        handle = Connection._connection_frame
        self.patch(Connection, "_connection_frame", lambda *args: (in_python.append(args[0].session), handle(*args)))
        for form in ("tcp", "ws", "browser"):
            self.meet(bob=form)
            self.ann.send(PUSH, PUSH, PUSH)
            pongs = [Message(kinds.PONG, fields={kinds.RECEIVED: self.bob.received - left}) for left in (2, 1)]
            self.bob.send(pongs[0], PUBLISH, pongs[1], PUBLISH)
            session = session_of(self.twins.sides[0], "bob")
            self.assertEqual([in_python.count(session_of(side, "bob")) for side in self.twins.sides], [0, 2])
            self.assertEqual(session.acked, pongs[1].get(kinds.RECEIVED))
            self.assertEqual(len(session.unacked), session.sent - session.acked)

    def test_acknowledgement_counts_as_heartbeat(self):
        connections = [side.transports[self.bob.number].protocol.connection for side in self.twins.sides]
        for each in connections:
            each.heard = False
        self.bob.send(Message(kinds.PONG, fields={kinds.RECEIVED: self.bob.received}))
        self.assertEqual([each.heard for each in connections], [True, True])

    def test_impossible_acknowledgement_closes_connection(self):
        for count in (1000, 2**56 - 1, 2**64 - 1):
            self.meet()
            self.bob.send(Message(kinds.PONG, fields={kinds.RECEIVED: count}))
            self.assertEqual([each.kind for each in self.bob.take()], [kinds.GOODBYE])

    def test_routes_are_bounded(self) -> None:
        """Whatever names a client makes up."""
        with mock.patch.object(route_cache, "NAMES_KNOWN_MAX", 10):
            self.ann.send(*(Message(kinds.PUBLISH, f"c{number}") for number in range(25)))
        lane = self.twins.sides[0].core.gate.lane
        assert lane is not None
        self.assertEqual(len(lane.routes), 5)

    def test_random_frames_match_python_path(self) -> None:
        """Random frames, some of them mutated, among random changes; many take the lane."""
        routed = [0, 0]
        for seed in range(6):
            walk = Walk(seed)
            for _ in range(150):
                walk.step()
            routed = [before + side.routed for before, side in zip(routed, walk.twins.sides, strict=True)]
        self.assertLess(routed[0], routed[1] * 0.8)


class ChangeTests(LaneCase):
    """What the lane has found out before does not outlast a change."""

    def after(self, change: Callable[[Side], object]) -> set[str]:
        """What goes the long way behind ``change``, of all that has taken the lane before."""
        self.assertEqual(self.long_ways(), set())
        self.twins.both(change)
        return self.long_ways()

    def configured(self, **sections: Any) -> set[str]:
        """The same behind a reload."""

        def reload(side: Side) -> None:
            side.core.hub.reconfigure(msgspec.structs.replace(side.core.hub.config, **sections))
            side.core.gate.reconfigured()

        return self.after(reload)

    def test_reduced_permissions_apply(self) -> None:
        """A new identity may do less."""
        less = Identity("ann", "default", permissions_for(Permit(push=("eve",)), "ann"), "test")
        self.assertEqual(self.after(lambda side: session_of(side, "ann").bind(less)), ALL)
        self.assertEqual([each.get(kinds.ERROR_NAME) for each in self.ann.take()[-4:]], ["denied"] * 4)

    def test_permissions_after_a_reload(self) -> None:
        """Cached decisions are not used once a review has narrowed the session's permissions."""
        less = Identity("ann", "default", permissions_for(Permit(push=("eve",)), "ann"), "test")

        def reload(side):
            rights = side.core.sessions.rights
            rights.reviewers[""] = lambda identity: less
            rights.review(session_of(side, "ann"))

        self.assertEqual(self.after(reload), ALL)
        self.assertEqual([each.get(kinds.ERROR_NAME) for each in self.ann.take()[-4:]], ["denied"] * 4)

    def test_cached_permissions_are_not_shared(self) -> None:
        """What one session was allowed another is not; nor a push to another user."""
        self.long_ways()
        self.twins.both(lambda side: setattr(side.core, "permit", Permit(push=("ann",))))
        self.ann = self.twins.client("tcp", "eve")
        self.assertEqual(self.ann.send(Message(kinds.PUSH, "m", fields={kinds.USER: "ann"}), PUSH), 1)
        self.assertEqual(self.long_ways(), ALL)

    def test_frames_after_bind_have_new_sender(self) -> None:
        """Frames behind a bind in the same read have the new sender."""
        self.twins.client().send(PUSH, asking(kinds.BIND, "", user="eve"), PUSH)
        self.assertEqual([each.get(kinds.FROM_USER) for each in self.bob.take()], [None, "eve"])

    def test_changed_channel_and_push_rules_apply(self) -> None:
        """Of channels and of pushes."""
        rules = {"channels": (ChannelRule(pattern="room", timestamp=True),), "pushes": (PushRule(pattern="m"),)}
        self.assertEqual(self.configured(**rules), {"push", "publish"})

    def test_pending_call_limit_applies(self) -> None:
        """One is under way already."""
        self.assertEqual(self.configured(limits=Limits(pending_pulls_max=1)), {"pull", "handler"})

    def test_each_frame_counts_against_rate_limits(self) -> None:
        """A limit that is set later applies: the first of the four frames uses up its burst."""
        self.assertEqual(self.configured(limits=Limits(frames_per_s_max=1, rate_burst_s=1)), ALL - {"pull"})

    def test_python_evicts_from_resume_buffer(self) -> None:
        """Where old frames have to make room, Python finds them."""
        self.meet(config=Config(timing=Timing(resume_bytes_max=1000, resume_ack_bytes=500)))
        for _ in range(5):
            self.long_ways()
        self.assertLessEqual(session_of(self.twins.sides[0], "bob").unacked_bytes, 1000)
        self.assertIn("pull", self.long_ways())

    def test_message_hooks_are_honoured(self) -> None:
        """Each of those that see messages."""
        hooks: dict[str, tuple[Any, set[str]]] = {
            "before_message": (lambda session, message: message, ALL),
            "after_message": (lambda session, message: None, ALL),
            "before_publish": (lambda session, message: message, {"publish"}),
        }
        for name, (hook, expected) in hooks.items():
            self.meet()
            self.assertEqual(self.after(lambda side: setattr(side.core.hooks, name, hook)), expected)  # noqa: B023

    def test_tracing_applies_only_while_observed(self) -> None:
        """While there is a witness, and no longer."""
        witness = MessageObserver()
        self.assertEqual(self.after(lambda side: side.core.hub.observers.add(witness)), ALL)
        self.twins.both(lambda side: side.core.hub.observers.remove(witness))
        self.assertEqual(self.long_ways(), set())

    def test_frames_wait_for_durable_publication(self) -> None:
        """Frames behind a durable publication keep their place."""
        for behind in (PUSH, PUBLISH, self.pull()):
            self.ann.send(SAFE[0], behind, SAFE[0])
            self.assertEqual(self.bob.take(), [])
            self.twins.both(lambda side: side.core.store())
            self.twins.agree()
            self.assertEqual(len(self.bob.take()), 1)
        self.assertEqual(self.long_ways(), set())

    def test_fast_path_works_in_cluster(self) -> None:
        """Messages stay on the fast path in a cluster, which asks where else they must go."""
        results = {"candidates": 0, "push_route": None, "event_route": None, "choose": 0, "find": 0, "publish": 0}
        remote_nodes = mock.Mock(grouped=False, **{f"{name}.return_value": each for name, each in results.items()})
        self.assertEqual(self.after(lambda side: side.core.add_collaborators(remote_nodes=remote_nodes)), set())
        self.assertEqual([getattr(remote_nodes, name).call_count for name in results], [1] * 6)

    def test_migrating_sessions_use_python_path(self) -> None:
        """Neither from a session that moves nor to one."""
        for user, expected in (("ann", ALL), ("bob", ALL - {"handler"})):
            self.meet()
            self.assertEqual(self.after(lambda side: setattr(session_of(side, user), "moving", mock.Mock())), expected)  # noqa: B023

    def test_departed_member_or_provider_gets_nothing(self) -> None:
        """Who has left gets nothing."""
        self.long_ways()
        self.bob.send(asking(kinds.UNREGISTER, "add"), asking(kinds.UNSUBSCRIBE, "room"))
        self.bob.take()
        self.assertEqual(self.long_ways(), {"pull"})
        self.assertEqual([each.kind for each in self.bob.take()], [kinds.PUSH])

    def test_shared_and_filtered_subscriptions_apply(self) -> None:
        """Members that do not take every event."""
        for request in (asking(kinds.SUBSCRIBE, "$group.g.room"), asking(kinds.SUBSCRIBE, "*", skip_own=True)):
            self.meet()
            self.long_ways()
            self.ann.send(request)
            self.assertEqual(self.long_ways(), {"publish"})

    def test_replaced_handler_is_used(self) -> None:
        """One that has taken the name."""
        other = mock.Mock()
        taken = self.after(lambda side: side.core.hub.provide({"own.echo": other, "add": other}))
        self.assertEqual((taken, other.pull.call_count), ({"pull", "handler"}, 4))

    def test_stopped_handlers_are_not_called(self) -> None:
        """The node stops: no further one is called."""
        self.after(lambda side: side.application.stop())
        self.assertEqual(self.ann.take()[-1].body, b"the node is stopping")

    def test_slow_receiver_policy_applies(self) -> None:
        """Its frames wait one by one, where its policy applies."""
        paused = self.after(lambda side: side.transports[self.bob.number].producer.pauseProducing())
        self.assertEqual(paused, ALL - {"handler"})

    def test_lost_or_ended_receiver_is_handled(self) -> None:
        """Lost, sent away by a drain, or ended as when its token has expired."""
        ends: tuple[Callable[[Side], object], ...] = (
            lambda side: side.transports[self.bob.number].lose(),
            lambda side: side.core.sessions.connections[session_of(side, "bob")].close(kinds.DRAIN),
            lambda side: session_of(side, "bob").close(kinds.EXPIRED),
        )
        for end in ends:
            self.meet()
            self.assertLessEqual({"pull", "push"}, self.after(end))

    def test_frames_after_sender_ends_are_dropped(self) -> None:
        """What comes behind its end reaches nobody."""
        self.after(lambda side: session_of(side, "ann").close(kinds.EXPIRED))
        self.assertEqual([each.kind for each in self.bob.take()], [kinds.PULL, kinds.PUSH, kinds.EVENT, kinds.CANCEL])


class SafetyTests(LaneCase):
    """The compiled code takes nothing on trust, and leaves nothing behind."""

    def test_wrong_arguments_raise_type_error(self) -> None:
        """Each wrong one is a ``TypeError``."""
        assert extension.spread is not None and extension.release is not None
        gate = self.twins.sides[0].core.gate
        calls: Any = (
            (extension.run, (gate.lane, next(iter(gate.connections)), b"", 10, False), range(5)),
            (extension.spread, (PUSH, {}, None, None, 0, len, 10, {}, []), (1, 7, 8)),
            (extension.release, (deque(), 0, len), (0, 1)),
        )
        for function, right, places in calls:
            function(*right)
            self.assertRaises(TypeError, function, *right[1:])
            for place in places:
                self.assertRaises(TypeError, function, *right[:place], object(), *right[place + 1 :])

    def test_invalid_slot_value_at_most_raises(self) -> None:
        """Whichever slot of whichever object is empty or holds something else: an exception at worst."""
        self.meet(alone=True)
        self.long_ways()
        core = self.twins.sides[0].core
        ann, bob = (session_of(self.twins.sides[0], user) for user in ("ann", "bob"))
        assert core.gate.lane is not None
        peer: Any = bob.peer
        self.pending: Any = bob.pending[1]
        things: Any = (
            core.hub,
            core.hub.metrics,
            *core.gate.lane.routes.values(),
            core.gate.lane,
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
        for thing in things:
            for name in slots_of(thing.__class__):
                for odd in ([], [object()], [-1], [2**80]):
                    self.spoil(thing, name, odd)
        self.assertGreater(core.hub.metrics.delivered - delivered, 500, "most slots are not in the lane's way")

    def spoil(self, thing: Any, name: str, odd: Any) -> None:
        """Have the lane read frames of each kind while that slot is ``odd``; the long way is cut off."""
        gate = self.twins.sides[0].core.gate
        lane, (ann, bob) = gate.lane, gate.connections
        pending = self.pending
        pending.done = False
        pending.caller.calls, pending.provider.pending = {pending.seq: pending}, {1: pending}
        for each in (pending.caller, pending.provider):
            each.unacked, each.unacked_bytes, each.received_bytes = deque(), 0, 0
        reads = (
            (ann, self.ann.written(self.pull(), self.pull("own.echo"), PUSH, PUBLISH), False),
            (bob, self.bob.written(Message(kinds.REPLY, seq=1)), True),
        )
        before = [getattr(thing, name)] if hasattr(thing, name) else []
        if before or odd:
            setattr(thing, name, *odd) if odd else delattr(thing, name)
        with mock.patch.object(type(ann), "receive", lambda connection, message: None):
            for connection, data, masked in reads:
                with contextlib.suppress(TypeError, AttributeError, ValueError, OverflowError, IndexError):
                    self.assertIn(extension.run(lane, connection, data, 1000, masked), (0, len(data)))
        if before:
            setattr(thing, name, *before)

    def test_dialect_bug_loses_only_one_message(self) -> None:
        """It costs that one message: neither those behind it, which count as arrived, nor their sender's connection."""
        self.meet(bob="json", alone=True)
        side = self.twins.sides[0]
        peer: Any = session_of(side, "bob").peer
        encode = peer.encode

        def mistaken(message: Message) -> Any:
            if message.body == b"bad":
                raise ZeroDivisionError
            return encode(message)

        peer.encode = mistaken
        self.ann.send(asking(kinds.SUBSCRIBE, "room"))
        self.assertEqual(self.ann.send(*(Message(kinds.PUBLISH, "room", body) for body in (b"a", b"bad", b"b"))), 0)
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)
        self.assertEqual([each.body for each in self.bob.take()], [b"a", b"b"])
        self.assertFalse(side.transports[self.ann.number].ended)

    def test_mutated_frames_raise_nothing(self) -> None:
        """Nothing is raised, and nothing logged."""
        self.assertGreater(mutate(1, 1500), 3000)

    def test_no_leak(self) -> None:
        """Neither memory nor references."""
        self.meet(alone=True, config=Config(limits=Limits(frames_per_s_max=10**6, bytes_per_s_max=10**9)))
        members = [self.bob, *(self.twins.client(form) for form in ("tcp", "browser", "json", "json"))]
        for each in members:
            each.send(asking(kinds.SUBSCRIBE, "room"), asking(kinds.REGISTER, "many", policy="round_robin"))

        def round_() -> None:
            names = ("add", "add", "many", "many", "own.echo", "own.upper", "own.refuses", "a..b")
            told = (PUSH, PUBLISH, PUBLISH, msgspec.structs.replace(PUBLISH, seq=1000))
            tagged = Message(kinds.PUBLISH, "room", b"[1]", kinds.JSON, 0, 1001, {kinds.METADATA: {"key": "value"}})
            members[2].send(tagged, PUBLISH)
            self.ann.send(*(self.pull(name, b"a" * 300, deadline_ms=5000) for name in names), *told)
            for each in (*members, self.ann):
                each.send(*self.answers(each), Message(kinds.PONG, fields={kinds.RECEIVED: each.received}))

        side = self.twins.sides[0]
        ann, bob = session_of(side, "ann"), session_of(side, "bob")
        held = (ann, bob, ann.sender, bob.peer, side.core.hub, ann.identity.permissions, bob.registrations["add"])

        def measured() -> tuple[int, list[int]]:
            for _ in range(50):
                round_()
            gc.collect()
            return tracemalloc.get_traced_memory()[0], [sys.getrefcount(each) for each in held]

        tracemalloc.start()
        self.addCleanup(tracemalloc.stop)
        measured()
        measured()
        (before, counts), (after, later) = measured(), measured()
        self.assertLess(after - before, 1200)  # an int of each round would be 1600
        self.assertEqual(later, counts)
