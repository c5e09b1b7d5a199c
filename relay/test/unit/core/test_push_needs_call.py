"""Tests that a push to a procedure needs the permission ``call``, on the provider's node and on another one."""

from itertools import product

from relay.config import Config, PushRule
from relay.config.auth import Permit
from relay.test.support.clusters.message_cases import MessageTestCase
from relay.wire import kinds

SENDER = Permit(push=("**",), broadcast=("**",), call=("shop.price",))


class PushCase(MessageTestCase):
    sender_node = 1

    def start(self, **settings):
        self.cluster(2, Config(**settings))
        self.shop = self.all.connect(1, "shop")
        for name in ("shop.price", "shop.refund", "bank.*"):
            self.ask(self.shop, kinds.REGISTER, name)
        self.bystander = self.all.connect(1, "bob")
        self.all.cores[self.sender_node].permit = SENDER
        self.eve = self.all.connect(self.sender_node, "eve")
        self.targets = ({}, {"user": "shop"}, {"session": self.shop.connection.session.id})

    def push(self, name, **options):
        """Return "ok" or the error's name, and the names of the pushes that the provider has got."""
        reply = self.ask(self.eve, kinds.PUSH, name, **options)
        return reply.get(kinds.ERROR_NAME, "ok"), [message.name for message in self.shop.receive(kinds.PUSH)]


class SameNodeTests(PushCase):
    def test_push_runs_no_procedure_that_call_lacks(self):
        self.start()
        for target in self.targets:
            for name in ("shop.refund", "bank.pay"):
                self.assertEqual(self.push(name, **target), ("denied", []))

    def test_push_runs_a_procedure_that_call_allows(self):
        self.start()
        for target in self.targets:
            self.assertEqual(self.push("shop.price", **target), ("ok", ["shop.price"]))

    def test_direct_messages_need_no_call(self):
        self.start()
        self.assertEqual(self.push("hello", user="shop"), ("ok", ["hello"]))
        self.assertEqual(self.push("shop.refund", user="bob"), ("ok", []))

    def test_both_names_of_a_push_need_call(self):
        self.start()
        self.assertEqual(self.push("shop.refund", procedure="shop.price"), ("denied", []))
        self.assertEqual(self.push("shop.price", procedure="shop.refund"), ("denied", []))

    def test_sender_that_wants_no_count_is_told(self):
        self.start()
        self.assertEqual(self.push("shop.refund", user="shop", flags=kinds.NO_COUNT), ("denied", []))

    def test_push_with_a_rule_for_absent_users(self):
        self.start(pushes=(PushRule(pattern="shop.*", inbox="away"),))
        self.assertEqual(self.push("shop.refund", user="shop"), ("denied", []))

    def test_broadcast_skips_only_the_providers(self):
        self.start()
        self.assertEqual(self.push("shop.refund", all=True), ("ok", []))
        self.assertEqual([message.name for message in self.bystander.receive(kinds.PUSH)], ["shop.refund"])
        self.assertEqual(self.push("shop.price", all=True), ("ok", ["shop.price"]))

    def test_addressed_message_says_whether_its_sender_lacks_call(self):
        """The receiver may have a procedure of that name which the node does not hold, as a standby does."""
        self.start(pushes=(PushRule(pattern="shop.*", inbox="away"),))
        self.all.cores[self.sender_node].permit = Permit(push=("**",), broadcast=("**",), call=("bob", "*.price"))
        eve = self.all.connect(self.sender_node, "eve")
        direct = ({"user": "bob"}, {"session": self.bystander.connection.session.id})
        for kind, targets in (kinds.PUSH, (*direct, {"all": True})), (kinds.PULL, direct):
            for target, name in product(targets, ("till.price", "till.refund", "shop.price", "shop.sell")):
                eve.send(kind, name, **target)
                self.all.settle()
                (message,) = self.bystander.receive(kind)
                self.assertEqual(message.get(kinds.LACKS_CALL, False), not name.endswith("price"), (kind, target, name))

    def test_error_names_the_permission(self):
        self.start()
        error = self.ask(self.eve, kinds.PUSH, "shop.refund", user="shop")
        self.assertRegex(error.body.decode(), r"`call` for procedure shop\.refund")


class OtherNodeTests(SameNodeTests):
    sender_node = 2
