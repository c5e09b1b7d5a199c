"""An interface that is written for type checkers is an ordinary zope interface at run time."""

from twisted.trial.unittest import SynchronousTestCase
from zope.interface import Attribute, Invalid
from zope.interface.verify import verifyObject

from relay.interfaces import IConnectableNode, INode, implementer
from relay.interfaces.typed import TypedInterface, ZopeInterface


class IGreeter(TypedInterface, metaclass=ZopeInterface):
    language: str = Attribute("The language of the greetings.")

    def greet(self, name, loud=False):
        """Greet a person."""


class InterfaceTests(SynchronousTestCase):
    def create(self, **members):
        return implementer(IGreeter)(type("Greeter", (), members))()

    def test_implementation_is_accepted(self):
        self.assertTrue(verifyObject(IGreeter, self.create(language="en", greet=lambda self, name, loud=False: None)))

    def test_wrong_signature_is_refused(self):
        self.assertRaises(Invalid, verifyObject, IGreeter, self.create(language="en", greet=lambda self: None))

    def test_methods_have_no_self(self):
        self.assertEqual(IGreeter["greet"].getSignatureString(), "(name, loud=False)")

    def test_application_can_extend_it_as_usual(self):
        class IShop(INode):
            def sell(item):  # noqa: N805 - a zope interface
                """Sell an item."""

        self.assertEqual((IShop.extends(INode), IShop["sell"].getSignatureString()), (True, "(item)"))

    def test_members_for_type_checkers_are_not_required(self):
        self.assertEqual(list(IConnectableNode.names()), ["connect"])
        self.assertEqual(INode["publish"].getSignatureString(), "(realm, message)")
