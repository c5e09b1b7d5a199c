"""Tests that hooks and tracing take only the messages that they apply to off the C fast path."""

from __future__ import annotations

from unittest import mock

import msgspec

from relay import errors
from relay.admin.dispatcher import Caller
from relay.admin.monitoring.message_trace import MessageTracer, TraceSubscriber
from relay.admin.schema.traces import Follow
from relay.config.api import Api
from relay.core.rpc import procedures
from relay.node.plugins import _check_plugin
from relay.test.campaigns.fastpath_fuzz import Sampler
from relay.test.support.fixtures.fastpath import ALL, PUBLISH, PUSH, SAFE, CallsCase, FastPathCase
from relay.wire import kinds


class Censor:
    name = "censor"

    def __init__(self, message_names):
        self.message_names = message_names
        self.seen = []

    def before_message(self, session, message):
        self.seen.append(message.name)
        return msgspec.structs.replace(message, body=b"***")


class Auditor:
    name = "auditor"

    def __init__(self, *message_names):
        self.message_names = message_names
        self.seen = []

    def before_publish(self, session, message):
        pass

    def after_message(self, session, message):
        self.seen.append(message.name)


def stream(first):
    """Return a call in three parts. The protocol ignores the names of the later ones."""
    parts = ((first.name, kinds.MORE), ("", kinds.MORE), ("other", 0))
    return [msgspec.structs.replace(first, name=name, flags=flags) for name, flags in parts]


def stream_routed_by_first(first):
    """Return a call in three parts, of which the later ones do not repeat the ``procedure`` field of the first."""
    parts = stream(first)
    parts[1].fields = None
    parts[2].fields = {kinds.PROCEDURE: "other"}
    return parts


class ScopedHookTests(FastPathCase):
    def add(self, *patterns):
        plugins = [Censor(patterns) for _ in self.twins.sides]
        for side, plugin in zip(self.twins.sides, plugins, strict=True):
            side.core.hooks.add(plugin)
        return plugins

    def test_only_matching_messages_reach_the_hook(self):
        self.assertEqual(self.python_path_kinds(), set())  # so that the routes are cached
        self.bob.take()
        plugins = self.add("room", "own.*")
        self.assertEqual(self.python_path_kinds(), {"publish", "handler"})
        self.assertEqual([message.body for message in self.bob.got], [b"1", b"hi", b"***"])
        self.assertEqual(self.bob.send(*self.answers(self.bob)), 0)
        self.assertEqual([plugin.seen for plugin in plugins], [["own.echo", "room"]] * 2)

    def test_plugin_without_patterns_still_sees_everything(self):
        self.add("other")
        self.twins.both(lambda side: side.core.hooks.add(Censor(None)))
        self.assertEqual(self.python_path_kinds(), ALL)
        self.assertEqual(self.bob.send(*self.answers(self.bob)), 1)

    def test_procedure_field_does_not_avoid_the_hook(self):
        self.add("add", "own.*")
        push = msgspec.structs.replace(PUSH, fields={kinds.PROCEDURE: "add"})
        self.ann.send(self.pull("other", procedure="add"), push, self.pull("other", procedure="own.echo"))
        self.assertEqual([message.body for message in self.bob.take() + self.ann.take()], [b"***"] * 3)

    def test_hooks_see_every_part_of_a_streamed_call(self):
        self.connect_clients(alone=True)
        auditor = Auditor("add")
        self.twins.sides[0].core.hooks.add(auditor)
        with mock.patch.object(procedures, "check_supported"):  # only WAMP providers accept such calls
            self.ann.send(*stream(self.pull()))
            self.assertEqual((len(self.bob.take()), auditor.seen), (3, ["add"] * 3))
            self.add("add")
            self.ann.send(*stream(self.pull()))
        self.assertEqual([message.body for message in self.bob.take()], [b"***"] * 3)

    def test_procedure_field_of_the_first_part_selects_every_part(self):
        self.connect_clients(alone=True)
        self.add("add")
        with mock.patch.object(procedures, "check_supported"):
            self.ann.send(*stream_routed_by_first(self.pull("other", procedure="add")))
        self.assertEqual([message.body for message in self.bob.take()], [b"***"] * 3)

    def test_durable_publications_that_do_not_match_stay_on_the_fast_path(self):
        self.ann.send(*SAFE)  # opens the store
        self.twins.both(lambda side: side.core.store())
        self.twins.both(lambda side: side.core.hooks.add(Auditor("other")))
        self.assertEqual(self.ann.send(*SAFE), 0)

    def test_invalid_patterns_are_rejected_at_start(self):
        for patterns in ("chat.**", [1], ["a.**.b"]):
            error = self.assertRaises(errors.ConfigError, _check_plugin, Censor(patterns))
            self.assertIn("message_names", str(error))


class RemoteScopedHookTests(CallsCase):
    def test_hook_sees_every_part_of_a_streamed_call(self):
        self.connect_clients(alone=True)
        plugin = Censor(["far"])
        self.twins.sides[0].core.hooks.add(plugin)
        self.ann_sends(*stream(self.pull("far")))
        self.assertEqual(plugin.seen, ["far"] * 3)

    def test_procedure_field_of_the_first_part_selects_every_part(self):
        self.connect_clients(alone=True)
        plugin = Censor(["far"])
        self.twins.sides[0].core.hooks.add(plugin)
        self.ann_sends(*stream_routed_by_first(self.pull("other", procedure="far")))
        self.assertEqual(plugin.seen, ["other"] * 3)


class LiveTraceTests(FastPathCase):
    def follow(self, tracer, **request):
        side = self.twins.sides[0]
        caller = Caller(name="test")
        subscriber = TraceSubscriber(Follow(**request), caller, side.core.hub)
        tracer.add_subscriber(subscriber)
        return subscriber

    def test_only_traced_names_leave_the_fast_path(self):
        self.connect_clients(alone=True)
        tracer = MessageTracer(self.twins.sides[0].core.hub, Api(), lambda: 0.0)
        self.follow(tracer, channel="other")
        self.assertEqual(self.python_path_kinds(), set())
        self.bob.take()
        room = self.follow(tracer, channel="room")
        add = self.follow(tracer, procedure="add")
        self.assertEqual(self.python_path_kinds(), {"publish", "pull"})
        self.assertEqual(self.bob.send(*self.answers(self.bob)), 1)
        self.assertEqual(
            [[trace.steps[-1].step for trace in subscriber.traces] for subscriber in (room, add)],
            [["delivered"], ["answered"]],
        )
        tracer.remove_subscriber(room)
        self.assertEqual(self.python_path_kinds(), {"pull"})


class SamplingTests(FastPathCase):
    def test_both_paths_sample_the_same_messages(self):
        samplers = [Sampler(side.core.hub) for side in self.twins.sides]
        messages = [msgspec.structs.replace((PUBLISH, PUSH)[n // 7 % 2], body=b"%d" % n) for n in range(1, 23)]
        self.assertEqual(self.ann.send(*messages), 4)
        self.assertEqual([sampler.sampled for sampler in samplers], [[b"5", b"10", b"15", b"20"]] * 2)

    def test_reply_to_a_sampled_call_is_observed(self):
        self.connect_clients(alone=True)
        Sampler(self.twins.sides[0].core.hub)
        self.assertEqual(self.ann.send(*(self.pull() for _ in range(9))), 1)
        self.assertEqual(self.bob.send(*self.answers(self.bob)), 1)
