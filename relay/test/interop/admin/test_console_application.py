"""The Application page, a plugin on the Procedures page, and calling and subscribing on the Try page, in Chromium."""

import base64
import copy
import json
import signal
from typing import Annotated, Literal

import msgspec
from selenium.webdriver.support.select import Select
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.auth import hash_of
from relay.app import singleton
from relay.test.support.accessibility import violations
from relay.test.support.requirements import require
from relay.test.support.servers.browsers import DESKTOP, PHONE, Tab
from relay.test.support.servers.node_process import NodeProcess
from relay.test.tools.console_world import CONFIG, VIEWER, Talker, operate, sign_in

TENANT = "relay_of-somebody-in-another-realm"
MARKUP = "<img src=x onerror=alert(1)>"


class Orders:
    def place(self, item: str) -> None:
        raise ValueError(f"{item} is sold out")


class Shop:
    name = "shop"

    def routes(self):
        return [Orders()]

    def session_ended(self, session, reason):
        pass

    @singleton
    async def restock(self):
        await Deferred()


class Mailer:
    name = "mailer"

    async def start(self, node):
        for realm in ("default", "acme"):
            client = await node.connect(realm=realm)
            await client.consume("mail", lambda job: Deferred())


class ConsoleCase(SynchronousTestCase):
    def start(self, page, *key, **settings):
        require("chromium", "npm")
        config = copy.deepcopy(CONFIG) | {"handlers": {"plugins": [f"{__name__}:Shop"]}} | settings
        config["api"]["keys"].append({"name": "tenant", "role": "admin", "hash": hash_of(TENANT), "realm": "acme"})
        self.node = NodeProcess(config)
        self.addCleanup(self.node.close)
        self.node.start()
        self.tab = Tab()
        self.addCleanup(self.tab.close)
        sign_in(self.tab, self.node, page, *key)

    def wait_for(self, css, text):
        self.tab.wait(lambda: text in "".join(self.tab.texts(css)))

    def assert_accessible(self):
        for size in (DESKTOP, PHONE):
            self.tab.resize(*size)
            self.assertEqual(violations(self.tab), [])
            self.assertFalse(self.tab.scrolls_sideways())


class QueuePageTests(ConsoleCase):
    def test_consumers_are_named_by_their_plugin_except_for_a_tenant(self):
        self.start("queues/mail", workers=2, handlers={"plugins": [f"{__name__}:Mailer"]})
        self.tab.wait(lambda: self.tab.texts(".workers a") == ["plugin mailer"] * 2)
        sign_in(self.tab, self.node, "queues/mail", TENANT)
        self.tab.wait(lambda: self.tab.texts(".workers a") == ["a plugin"] * 2)

    def test_limit_that_holds_jobs_back_is_named(self):
        rules = [{"pattern": "mail", "running_max": 1}]
        self.start("queues", queues=rules, handlers={"plugins": [f"{__name__}:Mailer"]})
        for _ in range(2):
            operate(self.node, "enqueue", {"queue": "mail"})
        self.wait_for(".list tbody", "held back by running_max")
        self.tab.driver.execute_script("location.hash = '#/queues/mail'")
        self.wait_for(".queue .under", "Jobs are held back by running_max · at most 1 running")
        self.wait_for("[data-title='Next run']", "when running_max allows")
        self.wait_for(".workers a", "plugin mailer")

    def test_purging_full_results_lets_the_queue_go_on(self):
        rules = [{"pattern": "mail", "bytes_max": 3000, "held_bytes_max": 1500}]
        self.start("queues/mail", queues=rules)
        worker = Talker(self.node.stream, "worker")
        self.addCleanup(worker.close)
        worker.ask(kind="consume", name="mail", lease_ms=600_000)
        for _ in range(2):
            handle = operate(self.node, "enqueue", {"queue": "mail", "track": True})["handle"]
            worker.ask(kind="ack", name="mail", offset=worker.hear("push")["offset"], body={"result": "x" * 2000})
        self.wait_for(".queue .under", "No room for results")

        self.tab.one("[data-id^='Purge results']").click()
        self.tab.one("dialog .main").click()
        self.tab.wait(lambda: operate(self.node, "job.status", {"handle": handle})["state"] == "done")


class LoadingTests(ConsoleCase):
    def test_page_says_that_it_is_loading_until_the_first_answer(self):
        self.start("queues")
        note = "return getComputedStyle(document.querySelector('h1'), '::after').content"
        self.node.send(signal.SIGSTOP)
        self.node.wait_until(self.node.is_suspended)
        self.tab.driver.execute_script("location.hash = '#/network'")
        self.tab.wait(lambda: "Loading" in self.tab.driver.execute_script(note))
        self.node.send(signal.SIGCONT)
        self.tab.wait(lambda: self.tab.driver.execute_script(note) == "none")


class ApplicationPageTests(ConsoleCase):
    def cause_error(self):
        client = Talker(self.node.stream)
        self.addCleanup(client.close)
        client.ask(kind="pull", name="orders.place", body=MARKUP)
        self.wait_for(".errors .reason", f"ValueError: {MARKUP} is sold out")

    def test_admin_sees_where_a_plugin_runs_and_waits_and_its_traceback(self):
        self.start("application", workers=2)
        self.wait_for(".parts", "running on this node, workers 0, 1")
        self.wait_for(".parts", "restock running on this node, worker 0")
        self.cause_error()
        self.tab.one(".errors summary").click()
        self.assertIn("in place", self.tab.one(".errors pre").text)
        self.assertEqual(self.tab.texts("main img"), [])

        self.wait_for(".running", "shop · task restock")
        self.tab.one(".running summary").click()
        self.assertIn("await Deferred()", self.tab.one(".running pre").text)
        self.assert_accessible()

    def test_overview_asks_for_attention_to_a_current_error(self):
        self.start("application", VIEWER)
        self.cause_error()
        self.tab.driver.execute_script("location.hash = '#/overview'")
        self.wait_for(".attention p", "shop last raised an error")
        self.assertEqual(self.tab.texts(".attention h2"), ["Needs attention"])
        self.assertEqual(self.tab.texts(".attention a[href='#/application']"), ["Recent application errors"])
        self.assert_accessible()

        sign_in(self.tab, self.node, "overview", TENANT)
        self.wait_for(".attention h2", "Nothing needs attention")
        self.assertEqual(self.tab.texts(".attention p"), [])

    def test_overview_only_mentions_an_old_error(self):
        self.start("application", VIEWER)
        self.cause_error()
        self.tab.driver.execute_script("const { now } = Date; Date.now = () => now() + 3_600_000")
        self.tab.driver.execute_script("location.hash = '#/overview'")
        self.wait_for(".attention p", "shop last raised an error")
        self.assertEqual(self.tab.texts(".attention h2"), ["Nothing needs attention"])

    def test_in_process_session_is_labelled_once_on_a_phone(self):
        self.start("sessions", handlers={"plugins": [f"{__name__}:Mailer"]})
        self.wait_for(".who .narrow", "in-process")
        self.assertEqual(max(text.count("in-process") for text in self.tab.texts(".who .narrow")), 1)

    def test_retrying_job_is_counted_in_the_list_and_on_its_tab(self):
        self.start("queues", queues=[{"pattern": "mail", "backoff_s_min": 600, "backoff_s_max": 600}])
        worker = Talker(self.node.stream, "worker")
        self.addCleanup(worker.close)
        worker.ask(kind="consume", name="mail")
        operate(self.node, "enqueue", {"queue": "mail", "text": "tea"})
        worker.ask(kind="nack", name="mail", offset=worker.hear("push")["offset"])
        self.wait_for(".list tbody", "1 retrying")
        self.tab.driver.execute_script("location.hash = '#/queues/mail'")
        self.wait_for(".tabs [data-id=retrying]", "Retrying 1")

    def test_other_keys_see_less(self):
        self.start("application", VIEWER)
        self.cause_error()
        self.assertEqual(self.tab.texts(".errors pre"), [])
        sign_in(self.tab, self.node, "application", TENANT)
        self.wait_for(".failed", "an API key for one realm cannot see it")

    def test_lock_of_a_task_is_held_by_a_named_node(self):
        self.start("keys?view=locks", node_name="alpha")
        self.wait_for(".list tbody", "node alpha")
        self.tab.driver.execute_script("location.hash = '#/keys?view=leases'")
        self.wait_for(".list tbody", "the lock singleton.shop.restock")

    def test_procedures_of_a_plugin_are_listed_and_counted(self):
        self.start("procedures/orders.place")
        self.wait_for(".list tbody", "plugin shop")
        self.wait_for(".list .under", "1 procedure")
        self.wait_for(".detail a[href*=application]", "plugin shop")


class Prices:
    def total(self, item: Literal["rum", "tea"], count: Annotated[int, msgspec.Meta(ge=3)] = 3) -> str:
        """Add up an order."""
        return f"{count} of {item}"

    def currency(self) -> str:
        return "euro"


class Till:
    name = "till"

    def routes(self):
        return [Prices()]


class Category(msgspec.Struct):
    name: Annotated[str, msgspec.Meta(max_length=80, description=MARKUP)]
    children: "list[Category]" = []


class Catalog:
    def find(self, depth: Annotated[int, msgspec.Meta(gt=0)] | None, words: tuple[str, ...] = ()) -> Category:
        """Find a category.

        Hidden ones are skipped.
        """


class Library:
    name = "library"

    def routes(self):
        return [Catalog()]


class CallTests(ConsoleCase):
    def test_fields_constraints_and_result_are_shown(self):
        self.start("procedures/catalog.find", handlers={"plugins": [f"{__name__}:Library"]})
        self.wait_for(".signature", "Hidden ones are skipped.")
        lines = self.tab.one(".signature").text.splitlines()
        self.assertIn("depth integer | null required, > 0", lines)
        self.assertIn("words array of string optional", lines)
        self.assertIn("name string required, length ≤ 80", lines)
        self.assertIn(MARKUP, lines)

        self.tab.one(".signature details:not([open]) summary").click()
        self.wait_for(".signature details details details", "length ≤ 80")
        self.assert_accessible()

        self.tab.one(".detail a[href*=try]").click()
        self.wait_for(".card.signature", "length ≤ 80")
        self.tab.one("#try-name").send_keys("er")
        self.assertFalse(self.tab.one(".signature").is_displayed())

    def test_procedures_are_listed_with_examples_that_work(self):
        self.start("try?what=call&name=prices.total", handlers={"plugins": [f"{__name__}:Till"]})
        self.wait_for("#try-summary", "Add up an order.")
        picker = Select(self.tab.one("#try-procedures"))
        self.assertEqual([option.text for option in picker.options[1:]], ["prices.currency", "prices.total"])
        self.assertEqual(json.loads(self.tab.one("#try-value").get_property("value")), {"item": "rum", "count": 3})
        self.tab.one("form button.main").click()
        self.wait_for(".answer", "3 of rum")

        picker.select_by_value("prices.currency")
        self.assertEqual(self.tab.one("#try-value").get_property("value"), "")
        self.tab.one("form button.main").click()
        self.wait_for(".answer", "euro")
        self.assert_accessible()


class SubscribeTests(ConsoleCase):
    def subscribe(self, *key, **settings):
        self.start("try?what=subscribe&name=news.*", *key, **settings)
        self.tab.one("form button.main").click()
        self.wait_for(".subscription [role=status]", "Subscribed to news.*")
        self.assertEqual(operate(self.node, "channel.show", {"channel": "news.*"})["members"], 1)

    def test_events_are_shown_exactly_and_as_text(self):
        self.subscribe(VIEWER)
        exact = '{"order":1724442618569203714,"2":1.10,"2":-0}'
        operate(
            self.node,
            "publish",
            {"channel": "news.1", "data": base64.b64encode(exact.encode()).decode(), "codec": "json"},
        )
        operate(self.node, "publish", {"channel": "news.2", "text": MARKUP, "metadata": {"from": MARKUP}})
        operate(self.node, "publish", {"channel": "news.3", "data": "AP8="})
        self.tab.wait(lambda: self.tab.texts(".subscription .line") == ["2 B of binary data", MARKUP, exact])
        self.tab.driver.execute_script(
            "for (const each of document.querySelectorAll('.subscription details')) each.open = true"
        )
        self.tab.wait(lambda: self.tab.texts(".subscription .value")[:2] == ["00 ff", MARKUP])
        self.assertEqual(self.tab.texts("main img"), [])
        self.assert_accessible()

    def test_details_of_a_channel_lead_to_watching_it(self):
        self.start("channels/news")
        self.wait_for(".detail a[href*=subscribe]", "Watch")
        self.tab.one(".detail a[href*=subscribe]").click()
        self.wait_for("form button.main", "Subscribe")
        self.tab.one("form button.main").click()
        self.wait_for(".subscription [role=status]", "Subscribed to news.")

    def test_list_is_bounded_and_leaving_unsubscribes(self):
        self.subscribe()
        steps = [{"publish": {"channel": "news.1", "body": number}} for number in range(250)]
        operate(self.node, "batch", {"steps": steps})
        self.wait_for(".subscription", "250 events, of which the last 200 are shown")
        self.assertEqual(self.tab.texts(".subscription .line"), [str(number) for number in range(249, 49, -1)])
        self.tab.driver.execute_script("location.hash = '#/users'")
        self.tab.wait(lambda: operate(self.node, "channel.show", {"channel": "news.*"})["members"] == 0)

    def test_subscription_ends_when_the_key_loses_the_channel(self):
        self.subscribe(VIEWER)
        self.node.config["api"]["keys"][1]["names"] = ["weather.**"]
        self.node.write_config()
        self.node.signal(signal.SIGHUP)
        self.wait_for(".subscription [role=status]", "Not subscribed: the API key was changed or removed")
        self.tab.wait(lambda: operate(self.node, "channel.show", {"channel": "news.*"})["members"] == 0)
