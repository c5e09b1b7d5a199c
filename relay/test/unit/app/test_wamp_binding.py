"""Tests that a WAMP call binds to a handler's parameters as a Python call would."""

from __future__ import annotations

import inspect
from inspect import Parameter
from typing import Any

from hypothesis import given
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.app import Application, Context
from relay.config import Handlers
from relay.dialects.wamp.payload import to_json_value
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.fakes_app import FakeNode
from relay.test.support.fixtures.app import Point
from relay.test.support.fixtures.wamp import ERROR, WampNode
from relay.test.support.samples.wamp_codes import CALL, RESULT
from relay.wire import kinds
from relay.wire._call_fields import FROM_WAMP
from relay.wire.events import Event
from relay.wire.message import Message

TEXTS = st.text("abc é", max_size=3)
VALUES = {
    int: st.integers(-9, 9),
    str: TEXTS,
    bool: st.booleans(),
    bytes: st.binary(max_size=3),
    list[int]: st.lists(st.integers(0, 9), max_size=2),
    dict[str, int]: st.dictionaries(st.sampled_from("xy"), st.integers(0, 9), min_size=1),
    Parameter.empty: st.integers(0, 9) | TEXTS | st.none(),
}
NAMES = ("a", "b", "c", "d")


@st.composite
def signatures(draw):
    count = draw(st.integers(1, len(NAMES)))
    positional_count = draw(st.integers(0, count))
    required_count = draw(st.integers(0, count))
    # A lone ``bytes`` parameter receives the body as it is.
    types = [type_ for type_ in VALUES if count > 1 or type_ is not bytes]
    parameters = []
    for index, name in enumerate(NAMES[:count]):
        type_ = draw(st.sampled_from(types))
        kind = Parameter.POSITIONAL_OR_KEYWORD if index < positional_count else Parameter.KEYWORD_ONLY
        default = Parameter.empty if index < required_count else draw(VALUES[type_])
        parameters.append(Parameter(name, kind, default=default, annotation=type_))
    return inspect.Signature(parameters)


@st.composite
def calls(draw):
    """Draw a signature, and args and kwargs of the right types. A required argument may be missing."""
    signature = draw(signatures())
    parameters = list(signature.parameters.values())
    positional_max = sum(parameter.kind == Parameter.POSITIONAL_OR_KEYWORD for parameter in parameters)
    args_count = draw(st.integers(0, positional_max))
    args = [draw(VALUES[parameter.annotation]) for parameter in parameters[:args_count]]
    named = [parameter for parameter in parameters[args_count:] if draw(st.integers(0, 3))]
    return signature, args, {parameter.name: draw(VALUES[parameter.annotation]) for parameter in named}


def takes_precedence(signature, args, kwargs):
    """Return whether the call has one of the forms that the manual lists before Python's binding."""
    first, *others = signature.parameters.values()
    if others:
        has_defaults = all(parameter.default is not Parameter.empty for parameter in (first, *others))
        return has_defaults and not kwargs and len(args) == 1 and isinstance(args[0], dict)
    return not args and not kwargs and first.annotation in (str, dict[str, int], Parameter.empty)


class Greeter:
    def greet(self, name: str, loud: bool = False) -> list[Any]:
        return [name, loud]

    def typed(self, name: str) -> list[Any]:
        return [name]

    def untyped(self, name):
        return [name]

    def with_context(self, name: str, ctx: Context, loud: bool = False) -> list[Any]:
        return [name, ctx.route]

    def point(self, point: Point) -> list[Any]:
        return [point.x, point.y]

    def total(self, numbers: list[int]) -> list[Any]:
        return numbers

    def move(self, point: Point, fast: bool = False) -> list[Any]:
        return [point.x, fast]


def add_handlers(core, handlers):
    application = Application(FakeNode(), Handlers(), core.clock, core.hub.metrics)
    application.add(handlers)
    core.hub.add_local_providers(application.providers())


class BindingTests(SynchronousTestCase):
    def setUp(self):
        self.node = WampNode()
        add_handlers(self.node.core, Greeter())
        self.client = self.node.client()

    def result(self, method, *args, **kwargs):
        reply = self.client.ask(CALL, {}, f"greeter.{method}", args, kwargs)
        self.assertEqual(reply[0], RESULT, reply)
        return reply[3][0]

    def refusal(self, method, *args, **kwargs):
        reply = self.client.ask(CALL, {}, f"greeter.{method}", args, kwargs)
        self.assertEqual(reply[0], ERROR, reply)
        self.assertEqual(reply[4], "wamp.error.invalid_argument")
        return reply[5][0]

    @given(calls().filter(lambda call: not takes_precedence(*call)))
    def test_generated_handler_gets_what_python_binds(self, call):
        signature, args, kwargs = call
        received = []

        def run(self, *args, **kwargs):
            bound = signature.bind(*args, **kwargs)
            bound.apply_defaults()
            received.append(bound.arguments)

        parameters = signature.parameters.values()
        run.__signature__ = signature.replace(parameters=[Parameter("self", Parameter.POSITIONAL_ONLY), *parameters])
        run.__annotations__ = {each.name: each.annotation for each in parameters if each.annotation is not each.empty}
        handlers = type("Generated", (), {"run": run})()
        add_handlers(self.node.core, handlers)

        reply = self.client.ask(CALL, {}, "generated.run", to_json_value(args), to_json_value(kwargs))

        try:
            handlers.run(*args, **kwargs)
        except TypeError:
            self.assertEqual((reply[0], received), (ERROR, []))
        else:
            self.assertEqual(reply[0], RESULT, reply)
            through_wamp, through_python = received
            self.assertEqual(repr(through_wamp), repr(through_python))

    def test_one_argument_goes_to_the_first_of_several_parameters(self):
        self.assertEqual(self.result("greet", "Ann"), ["Ann", False])

    def test_context_is_not_counted_as_a_position(self):
        self.assertEqual(self.result("with_context", "Ann"), ["Ann", "greeter.with_context"])

    def test_internal_mark_of_a_wamp_call_is_not_among_its_fields(self):
        message = Message(kinds.PULL, "greet", fields={FROM_WAMP: True, kinds.DEADLINE_MS: 5})
        self.assertEqual(Event(message).fields, {"deadline_ms": 5})

    def test_lone_parameter_can_be_named(self):
        self.assertEqual(self.result("typed", name="Ann"), ["Ann"])
        self.assertEqual(self.result("untyped", name="Ann"), ["Ann"])
        self.assertEqual(self.result("point", point={"x": 1}), [1, 0])

    def test_untyped_parameter_gets_other_kwargs_as_a_dictionary(self):
        self.assertEqual(self.result("untyped", name="Ann", age=3), [{"name": "Ann", "age": 3}])

    def test_kwargs_fill_one_struct(self):
        self.assertEqual(self.result("point", x=1, y=2), [1, 2])

    def test_args_fill_one_list(self):
        self.assertEqual(self.result("total", 1, 2), [1, 2])

    def test_one_dictionary_fills_several_parameters(self):
        self.assertEqual(self.result("greet", {"name": "Ann", "loud": True}), ["Ann", True])

    def test_dictionary_that_does_not_fill_them_is_the_first_argument(self):
        self.assertEqual(self.result("move", {"x": 1}), [1, False])

    def test_refusal_describes_the_form_that_the_caller_meant(self):
        self.assertIn("got `int` - at `$.name`", self.refusal("greet", 5))
        self.assertIn("got `int` - at `$.name`", self.refusal("greet", {"name": 5}))
        self.assertIn("at `$.point.x`", self.refusal("move", {"x": "1"}))
        self.assertIn("at `$.x`", self.refusal("point", x="1"))
        self.assertIn("Expected `str`, got `int`", self.refusal("typed", name=5))

    def test_other_protocols_still_need_an_object(self):
        client = self.node.core.connect()
        reply = client.reply_to(client.send(kinds.PULL, "greeter.greet", b'"Ann"', codec=kinds.JSON))
        self.assertEqual(reply.get(kinds.ERROR_NAME), "bad_body")

    def test_relay_client_with_the_wamp_codec_can_name_the_parameter(self):
        client = self.node.core.connect()
        body = b'{"args":[],"kwargs":{"name":"Ann"}}'
        reply = client.reply_to(client.send(kinds.PULL, "greeter.typed", body, codec=kinds.WAMP))
        self.assertEqual((reply.body, reply.codec), (b'["Ann"]', kinds.JSON))


class ClusterTests(SynchronousTestCase):
    def test_call_binds_on_every_node(self):
        cluster = MessageCluster(2)
        for core in cluster.cores.values():
            add_handlers(core, Greeter())
            client = WampNode(core).client()
            cluster.settle()
            self.assertEqual(client.ask(CALL, {}, "greeter.greet", ["Ann"])[3], [["Ann", False]])
