"""The operations ``application.list`` and ``application.errors``, on a whole node."""

import contextlib
import io
from pathlib import Path

import msgspec
from autobahn.twisted.wamp import ApplicationSession
from autobahn.wamp import ApplicationError
from twisted.internet.defer import Deferred
from twisted.logger import Logger

from relay import errors
from relay.admin.auth import PERMISSIONS
from relay.admin.dispatcher import Caller
from relay.admin.schema.catalog import OPERATIONS
from relay.app import Context, PluginSettings, Secret, push, singleton
from relay.cli.admin_run import _print_reply
from relay.config.auth import Permit
from relay.core.permissions import permissions_for
from relay.node.admin import AdminService
from relay.node.core import CoreService
from relay.test.support.fixtures.in_process import InProcessCase

ADMIN = Caller(name="admin")
TENANT = Caller(name="tenant", realm="acme")


class Settings(msgspec.Struct):
    pin: Secret = Secret("")
    database: str = ""
    region: str = ""


class Orders:
    def __init__(self, plugin):
        self._plugin = plugin

    def fail(self, text: str):
        raise ValueError(text)

    async def fail_later(self):
        await self._plugin.node.publish("news", 1)
        raise KeyError("later")

    def refuse(self):
        raise errors.Denied("no")

    @push
    async def note(self):
        await self._plugin.gate

    async def consume(self, ctx: Context):
        client = await self._plugin.node.connect()
        await client.consume("jobs", lambda job: 1 / 0)


class Shop:
    name = "shop"
    settings = PluginSettings(Settings)

    def routes(self):
        return [Orders(self)]

    def start(self, node):
        self.node = node
        self.gate = Deferred()

    def before_publish(self, session, message):
        raise errors.Denied("no") if message.name == "refused" else OSError("the filter is down")

    @settings.changed
    def reconnect(self, previous):
        raise OSError("cannot reconnect")


class Reports:
    name = "reports"

    def __init__(self, work=None):
        self._work = work

    def start(self, node):
        self._node = node

    @singleton
    async def nightly(self):
        if self._work is not None:
            await self._work(await self._node.connect())
        await Deferred()


class Ticking:
    name = "ticking"

    def tick(self, now):
        raise errors.Unavailable("no store")


class Doorman:
    name = "doorman"

    def authenticate(self, hello, peer):
        raise LookupError(f"cannot check {hello.password}")


class Unstartable:
    name = "shop"

    def start(self, node):
        raise OSError("no database")


class Backend(ApplicationSession):
    async def onJoin(self, details):
        await self.register(self.divide, "app.divide")
        await self.register(self.refuse, "app.refuse")
        if self.config.extra:
            raise OSError(f"cannot log in with {self.config.extra['password']}")

    def divide(self, *_):
        return 1 / 0

    def refuse(self, *_):
        raise ApplicationError("app.error.no")


BACKEND = f"{__name__}.Backend"


class ApplicationCase(InProcessCase):
    def setUp(self):
        self.addCleanup(self.flushLoggedErrors)

    def ask(self, operation_name, /, caller=ADMIN, **fields):
        operation = OPERATIONS[operation_name]
        dispatcher = self.service.parts[CoreService].dispatcher
        return self.wait(dispatcher.execute(operation, operation.request(**fields), caller))

    def parts(self, **fields):
        return {part.name: part for part in self.ask("application.list", **fields).parts}

    def errors(self, **fields):
        return self.ask("application.errors", tracebacks=True, **fields).errors

    def summaries(self):
        return [(error.name, error.kind, error.source, error.message) for error in self.errors()]

    def call(self, name, *value):
        self.assertRaises(errors.RelayError, self.wait, self.connect().call(name, *value))


class ListTests(ApplicationCase):
    def test_plugin_has_its_procedures_and_hooks(self):
        self.start(Shop(), Ticking())
        shop = self.parts()["shop"]
        names = ("orders.consume", "orders.fail", "orders.fail_later", "orders.note", "orders.refuse")
        self.assertEqual((shop.code, shop.procedures, shop.hooks), (f"{__name__}:Shop", names, ("before_publish",)))

    def test_plugin_that_is_still_starting(self):
        shop = Shop()
        shop.start = lambda node: started
        started = Deferred()
        self.start(shop)
        self.assertEqual([instance.state for instance in self.parts()["shop"].instances], ["starting"])
        started.callback(None)
        self.assertEqual([instance.state for instance in self.parts()["shop"].instances], ["running"])

    def test_task_and_the_procedures_of_its_client(self):
        self.start(Shop(), Reports(lambda client: client.register("reports.latest", print)))
        self.wait_until(lambda: self.parts()["reports"].procedures == ("reports.latest",))
        self.assertEqual([(task.task, task.state) for task in self.parts()["reports"].tasks], [("nightly", "running")])

    def test_components_of_one_class_are_told_apart(self):
        self.start(components=[{"classname": BACKEND}, {"classname": BACKEND, "realm": "other"}])
        procedures = {name: part.procedures for name, part in self.parts().items()}
        self.assertEqual(procedures, {f"{BACKEND} [{index}]": ("app.divide", "app.refuse") for index in (0, 1)})

    def test_search_finds_a_procedure(self):
        self.start(Shop(), Ticking())
        self.assertEqual(list(self.parts(search="ORDERS.fail")), ["shop"])

    def test_pages(self):
        self.start(Shop(), Ticking())
        first = self.ask("application.list", limit=1)
        self.assertEqual([first.parts[0].name, *self.parts(after=first.next)], ["shop", "ticking"])

    def test_node_counts_the_procedures_of_plugins(self):
        self.start(Shop())
        node = self.ask("node.show")
        self.assertEqual((node.procedures, node.plugin_procedures), (0, 4))

    def test_procedure_list_has_them_only_on_request(self):
        self.start(Shop())
        self.assertEqual(self.ask("procedure.list").procedures, ())
        self.assertEqual([row.plugin for row in self.ask("procedure.list", plugins=True).procedures], ["shop"] * 4)

    def test_unanswered_calls_are_pending_in_their_own_realm(self):
        answer = Deferred()

        class Stock:
            async def count(self):
                return await answer

        def pending(caller):
            return [row.pending for row in self.ask("procedure.list", caller, plugins=True).procedures]

        shop = Shop()
        shop.routes = lambda: [Stock()]
        self.start(shop)
        call = Deferred.fromCoroutine(
            self.service.parts[CoreService].dispatcher.execute_by_name("call", {"name": "stock.count"})
        )
        self.assertEqual((pending(ADMIN), pending(TENANT)), ([1], [0]))
        answer.callback(1)
        self.wait(call)
        self.assertEqual(pending(ADMIN), [0])


class ErrorSourceTests(ApplicationCase):
    def test_handler(self):
        self.start(Shop())
        self.call("orders.fail", "sold out")
        self.assertEqual(self.summaries(), [("shop", "handler", "orders.fail", "ValueError: sold out")])
        self.assertEqual(self.parts()["shop"].errors, 1)

    def test_asynchronous_handler_has_its_traceback(self):
        self.start(Shop())
        self.call("orders.fail_later")
        self.assertIn('raise KeyError("later")', self.errors()[0].traceback)

    def test_refusal_whose_data_cannot_be_encoded(self):
        """The caller gets the error without its data, which is a bug that only this list reveals."""

        class Coupons:
            def redeem(self):
                raise errors.ApplicationError("expired", data=object())

        shop = Shop()
        shop.routes = lambda: [Coupons()]
        self.start(shop)
        self.call("coupons.redeem")
        [error] = self.errors()
        self.assertEqual((error.name, error.kind, error.source), ("shop", "handler", "coupons.redeem"))

    def test_refusals_are_no_errors(self):
        self.start(Shop(), components=[{"classname": BACKEND}])
        self.call("orders.refuse")
        self.call("app.refuse", 1)
        self.assertRaises(errors.Denied, self.wait, self.connect_outside().publish("refused", 1))
        self.assertEqual(self.summaries(), [])

    def test_push_handler_whose_error_reaches_nobody(self):
        shop = Shop()
        self.start(shop)
        self.wait(self.connect().push("orders.note"))
        shop.gate.errback(errors.Unavailable("no store"))
        self.assertEqual(self.summaries(), [("shop", "handler", "orders.note", "Unavailable: no store")])

    def test_hook(self):
        self.start(Shop())
        self.assertRaises(errors.Refused, self.wait, self.connect_outside().publish("news", 1))
        self.assertEqual(self.summaries(), [("shop", "hook", "before_publish", "OSError: the filter is down")])

    def test_notification_hook_whose_error_reaches_nobody(self):
        self.start(Ticking())
        self.wait_until(self.errors)
        self.assertEqual(self.summaries(), [("ticking", "hook", "tick", "Unavailable: no store")])

    def test_authenticator_without_the_password(self):
        self.start(Doorman())
        self.assertRaises(errors.RelayError, self.connect_outside, user="ann", password="correct horse")
        self.assertEqual(self.summaries(), [("doorman", "hook", "authenticate", "LookupError: cannot check ********")])

    def test_settings_listener(self):
        self.start(Shop())
        self.reload(plugin_settings={"shop": {"region": "north"}})
        self.assertEqual(self.summaries(), [("shop", "hook", "settings.changed", "OSError: cannot reconnect")])

    def test_task(self):
        self.start(Reports(lambda client: [][0]))
        self.wait_until(self.errors)
        self.assertEqual(self.summaries(), [("reports", "task", "nightly", "IndexError: list index out of range")])
        self.assertIn("in nightly", self.errors()[0].traceback)

    def test_consumer_belongs_to_the_plugin_whose_handler_opened_its_client(self):
        self.start(Shop(), Reports())
        client = self.connect()
        self.wait(client.call("orders.consume"))
        self.wait(client.enqueue("jobs", 1))
        self.wait_until(self.errors)
        self.assertEqual(self.summaries(), [("shop", "consumer", "jobs", "ZeroDivisionError: division by zero")])

    def test_consumer_that_iterates(self):
        async def work(client):
            await client.enqueue("jobs", 1)
            async for job in client.consume("jobs"):
                with contextlib.suppress(errors.NotFound):
                    async with job:
                        raise errors.NotFound("no customer")

        self.start(Reports(work), Shop())
        self.wait_until(self.errors)
        self.assertEqual(self.summaries(), [("reports", "consumer", "jobs", "NotFound: no customer")])

    def test_provider_that_the_embedding_program_has_registered(self):
        self.start()
        self.wait(self.connect().register("divide", lambda call: 1 / 0))
        self.call("divide")
        self.assertEqual(
            [row[:3] for row in self.summaries()], [("node.connect()", "callback", "the provider of divide")]
        )
        self.assertEqual(self.parts()["node.connect()"].procedures, ("divide",))

    def test_procedure_of_a_component(self):
        self.start(components=[{"classname": BACKEND}])
        self.call("app.divide", 1)
        self.assertEqual(
            self.summaries(), [(BACKEND, "component", "a procedure", "ZeroDivisionError: division by zero")]
        )
        self.assertIn("in divide", self.errors()[0].traceback)

    def test_component_that_fails_to_join_without_its_password(self):
        self.start(components=[{"classname": BACKEND, "extra": {"password": "hunter2"}}])
        self.wait_until(self.errors)
        self.assertEqual(self.summaries(), [(BACKEND, "component", "onJoin", "OSError: cannot log in with ********")])

    def test_failed_start_is_shown_by_the_next_process_only(self):
        data = self.mktemp()
        self.start(Unstartable(), data=data)
        self.stop()
        self.start(Shop(), data=data)
        self.assertEqual(self.summaries(), [("shop", "start", "start", "OSError: no database")])
        self.stop()
        self.start(Shop(), data=data)
        self.assertEqual(self.summaries(), [])

    def test_damaged_record_of_a_failed_start_is_ignored(self):
        data = Path(self.mktemp())
        data.mkdir(parents=True)
        (data / "start-errors-0.json").write_text("[{")
        self.start(Shop(), data=str(data))
        self.assertEqual(self.summaries(), [])

    def test_pages_begin_with_the_most_recent(self):
        self.start(Shop())
        self.call("orders.fail", "first")
        self.pass_time(0.1)
        self.call("orders.fail_later")
        first = self.ask("application.errors", limit=1)
        sources = [error.source for error in (*first.errors, *self.errors(after=first.next))]
        self.assertEqual(sources, ["orders.fail_later", "orders.fail"])


class MaskingTests(ApplicationCase):
    def setUp(self):
        super().setUp()
        settings = {"pin": "a/b'c", "database": "postgres://shop:p%40ssw0rd@db/shop", "region": "north-america"}
        self.start(Shop(), plugin_settings={"shop": settings})

    def shown(self, text):
        self.pass_time(1.1)
        self.call("orders.fail", text)
        (error,) = self.errors(name="shop", limit=1)
        self.assertTrue(error.traceback.endswith(f"{error.message}\n"))
        return error.message.removeprefix("ValueError: ")

    def test_secret_setting(self):
        self.assertEqual(self.shown("a/b'c or a%2Fb%27c in north-america"), "******** or ******** in north-america")

    def test_password_in_a_setting_that_is_a_url(self):
        self.assertEqual(self.shown("p@ssw0rd is wrong"), "******** is wrong")

    def test_credential_that_is_no_setting(self):
        self.assertEqual(self.shown("GET https://ann:tiger@example.com/"), "GET https://********@example.com/")

    def test_new_and_former_secret_after_a_reload(self):
        self.reload(plugin_settings={"shop": {"pin": "7391"}})
        self.assertEqual(self.shown("7391 and a/b'c"), "******** and ********")

    def test_reason_that_is_stored_with_a_job(self):
        client = self.connect()
        self.wait(client.consume("jobs", lambda job: {}["a/b'c"]))
        self.wait(client.enqueue("jobs", 1))
        self.wait_until(self.errors)
        self.settle()
        job = msgspec.json.encode(self.ask("queue.job", queue="jobs", offset=1)).decode()
        self.assertIn(r"KeyError: \"********\"", job)

    def test_log_lines_of_the_api(self):
        Logger(observer=self.service.parts[AdminService].log_buffer).error("wrong pin a/b'c")
        self.assertEqual(self.ask("node.log").lines[-1].text, "wrong pin ********")


class AccessTests(ApplicationCase):
    def setUp(self):
        super().setUp()
        self.start(Shop())
        self.call("orders.fail", "sold out")

    def test_tracebacks_need_the_admin_role(self):
        for role in ("read", "operate"):
            caller = Caller(name=role, permissions=PERMISSIONS[role])
            self.assertRaises(errors.Denied, self.errors, caller=caller)
            self.assertEqual([error.traceback for error in self.ask("application.errors", caller).errors], [""])

    def test_tenant_is_refused(self):
        self.assertRaises(errors.Denied, self.ask, "application.list", TENANT)
        self.assertRaises(errors.Denied, self.ask, "application.errors", TENANT)
        self.assertRaises(errors.Denied, self.ask, "application.running", TENANT)

    def test_tenant_sees_the_procedures_but_not_their_plugin(self):
        self.assertEqual([row.plugin for row in self.ask("procedure.list", TENANT, plugins=True).procedures], ["*"] * 4)

    def test_key_sees_only_the_procedures_among_its_names(self):
        caller = Caller(name="key", name_permissions=permissions_for(Permit(call=("orders.fail",)), ""))
        self.assertEqual(self.parts(caller=caller)["shop"].procedures, ("orders.fail",))


class CommandTests(ApplicationCase):
    def printed(self, operation, **fields):
        with contextlib.redirect_stdout(io.StringIO()) as output:
            _print_reply(msgspec.json.decode(msgspec.json.encode(self.ask(operation, **fields))))
        return output.getvalue()

    def test_list(self):
        self.start(Reports())
        self.wait_until(lambda: "  task        nightly: running\n" in self.printed("application.list"))

    def test_running_work(self):
        self.start(Reports())
        self.assertEqual(self.printed("application.running"), "nothing has been running for that long\n")
        self.wait_until(lambda: "  reports  task nightly\n" in self.printed("application.running"))
        self.assertIn("      await Deferred()\n", self.printed("application.running"))

    def test_traceback_cannot_control_the_terminal(self):
        self.start(Shop())
        self.call("orders.fail", "\x1b[2J")
        printed = self.printed("application.errors", tracebacks=True)
        self.assertIn("  shop  handler orders.fail\n  Traceback (most recent call last):\n", printed)
        self.assertIn(r"ValueError: \u001b[2J", printed)
