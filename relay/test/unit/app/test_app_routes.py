"""Tests for routing names to handler methods."""

from __future__ import annotations

from typing import Any

from zope.interface.verify import verifyObject

from relay.app import Context, alias, call, pull, push, route, unknown
from relay.errors import ConfigError, NoProvider
from relay.interfaces import ILocalProvider, IResponder
from relay.test.support.fakes_app import FakeResponder
from relay.test.support.fixtures.app import AppTestCase
from relay.wire import kinds
from relay.wire.message import Message


class Home:
    _seen: list[str]

    def __init__(self) -> None:
        self._seen = []

    def test(self) -> str:
        return "test"

    def getUser2(self) -> str:  # noqa: N802 - the case is what is tested
        return "user"

    @route("short")
    def a_long_name(self) -> str:
        return "short"

    @alias("old.name", "older.name")
    def now(self) -> str:
        return "now"

    @call
    @route("both")
    def both_pulled(self) -> str:
        return "pulled"

    @push
    @route("both")
    def both_pushed(self) -> None:
        self._seen.append("pushed")

    @pull
    def only_pull(self) -> str:
        return "pull"

    @push
    def only_push(self) -> None:
        self._seen.append("only push")

    @staticmethod
    def fixed() -> str:
        return "fixed"

    @property
    def attribute(self) -> str:
        raise AssertionError("properties are no routes, and not read")

    def _helper(self) -> str:
        raise AssertionError("not a route")


@route("")
class Bare:
    def here(self) -> None:
        return None


@route("page")
class Renamed(Bare):
    def there(self) -> None:
        return None


class HTTPPage:
    prefix = "group"

    def here(self) -> None:
        return None


class RouteTests(AppTestCase):
    def setUp(self):
        super().setUp()
        self.home = Home()
        self.app.add(self.home, "group")

    def test_route_names_derive_from_class_and_method(self):
        self.assertEqual(
            set(self.app.providers()),
            {
                "group.home.test",
                "group.home.get_user2",
                "group.home.short",
                "group.home.now",
                "old.name",
                "older.name",
                "group.home.both",
                "group.home.only_pull",
                "group.home.only_push",
                "group.home.fixed",
            },
        )
        for name, expected in [
            ("group.home.test", "test"),
            ("group.home.get_user2", "user"),
            ("group.home.short", "short"),
            ("old.name", "now"),
            ("older.name", "now"),
            ("group.home.fixed", "fixed"),
        ]:
            self.assertEqual(self.result(name), expected)
        verifyObject(ILocalProvider, self.provider("old.name"))
        verifyObject(IResponder, FakeResponder())

    def test_calls_and_pushes_have_separate_routes(self):
        self.assertEqual(self.result("group.home.both"), "pulled")
        self.push("group.home.both")
        self.push("group.home.only_push")
        self.assertEqual(self.home._seen, ["pushed", "only push"])

        error = self.call("group.home.only_push").error
        self.assertIsInstance(error, NoProvider)
        assert error is not None
        self.assertFalse(error.temporary)
        self.assertRaises(NoProvider, self.push, "group.home.only_pull")

    def test_class_prefix_can_be_changed_or_omitted(self):
        self.app.add(Renamed(), "a")
        self.app.add(Bare(), "b")
        self.assertLessEqual({"a.page.here", "a.page.there", "b.here"}, set(self.app.providers()))

    def test_plugin_routes_use_their_prefix(self):
        class Plugin:
            name = "p"

            def routes(self) -> list[object]:
                return [HTTPPage()]

        self.app.use([object(), Plugin()])
        self.assertIn("group.http_page.here", self.app.providers())

    def test_invalid_route_aborts_startup(self):
        class Generator:
            def numbers(self) -> Any:
                yield 1

        class Stars:
            def numbers(self, *args: int) -> None:
                return None

        class PushedStream:
            @push
            async def numbers(self) -> Any:
                yield 1

        class Unresolved:
            def numbers(self, x: "Nowhere") -> None:  # type: ignore[name-defined]  # noqa: F821
                return None

        class Reserved:
            @alias("$own.numbers")
            def numbers(self) -> None:
                return None

        for wrong in (Generator(), Stars(), PushedStream(), Unresolved(), Reserved(), Home):
            error = self.assertRaises(ConfigError, self.app.add, wrong)
            self.assertIn("Home" if wrong is Home else "numbers", str(error))
        for prefix in ("a.*", "x" * 255, "a\n"):
            self.assertRaises(ConfigError, self.app.add, Home(), prefix)

        error = self.assertRaises(ConfigError, self.app.add, Home(), "group")
        self.assertIn("group.home", str(error))


class Unknowns:
    def __init__(self) -> None:
        self.seen: list[str] = []

    def known(self) -> str:
        return "known"

    @push
    def only_push(self) -> None:
        return None

    @unknown
    @pull
    def other(self, ctx: Context) -> str:
        return f"unknown {ctx.message.name}"

    @unknown
    @push
    def other_push(self, ctx: Context) -> None:
        self.seen.append(ctx.message.name)


@route("")
class Everything:
    @unknown
    @pull
    def rest(self, ctx: Context) -> str:
        return f"rest {ctx.message.name}"


class UnknownTests(AppTestCase):
    def test_no_fallback_without_unknown_handlers(self):
        self.assertIsNone(self.app.unknown())

    def test_fallback_handles_names_below_its_class(self):
        handlers = Unknowns()
        self.app.add(handlers, "p")
        self.assertEqual(self.result("p.unknowns.known"), "known")
        self.assertEqual(self.result("p.unknowns.x.y"), "unknown p.unknowns.x.y")
        self.assertEqual(self.result("p.unknowns.only_push"), "unknown p.unknowns.only_push")
        self.push("p.unknowns.z")
        self.assertEqual(handlers.seen, ["p.unknowns.z"])

        for name in ("p.unknowns", "p.unknownsx", "q", "p.other.x"):
            self.assertIsInstance(self.call(name).error, NoProvider)
            self.assertRaises(NoProvider, self.push, name)

    def test_longest_fallback_prefix_wins(self):
        self.app.add(Everything())
        self.app.add(Unknowns())
        self.assertEqual(self.result("unknowns.x"), "unknown unknowns.x")
        self.assertEqual(self.result("other"), "rest other")
        provider = self.app.unknown()
        assert provider is not None
        verifyObject(ILocalProvider, provider)

    def test_requested_procedure_name_counts(self):
        self.app.add(Unknowns())
        answer = FakeResponder()
        provider = self.app.unknown()
        assert provider is not None
        provider.pull(self.session, Message(kinds.PULL, "seen", fields={kinds.PROCEDURE: "unknowns.x"}), answer)
        self.assertEqual(answer.replies[0][0], b"unknown seen")


class ListingTests(AppTestCase):
    def test_only_names_that_answer_calls_are_listed(self):
        class Stock:
            @alias("old.count")
            def count(self): ...

            @push
            def sold(self): ...

            @unknown
            def other(self): ...

        class Shop:
            name = "shop"

            def routes(self):
                return [Stock()]

        self.app.use([Shop()])
        self.app.add(Home())
        self.assertEqual(self.app.plugin_by_procedure, {"stock.count": "shop", "old.count": "shop"})
