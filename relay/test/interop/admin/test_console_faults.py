"""Tests, in Chromium, that the console stays truthful and keeps what was typed when things go wrong."""

import base64
import json
import os
import re
import shlex
import subprocess
import sys
import time

from selenium.common.exceptions import WebDriverException
from selenium.webdriver import ActionChains
from selenium.webdriver.common.keys import Keys
from selenium.webdriver.support.wait import WebDriverWait

from relay.admin.auth import hash_of
from relay.client.aio import connect
from relay.test.support.fixtures.console import ConsoleCase, InCluster, OnRedis
from relay.test.support.paths import DOCS
from relay.test.support.polling import wait_until
from relay.test.support.requirements import require
from relay.test.support.servers.browsers import Loop
from relay.test.support.servers.node_process import NodeProcess
from relay.test.tools.console_world import BOSS, CONFIG, operate, sign_in

OTHER_ADMIN = "relay_of-another-one-who-may-everything"
TENANT = "relay_of-somebody-in-another-realm"
KEYS = [
    *CONFIG["api"]["keys"],
    {"name": "other", "role": "admin", "hash": hash_of(OTHER_ADMIN), "realm": "*"},
    {"name": "tenant", "role": "operate", "hash": hash_of(TENANT), "realm": "acme"},
]
INTERPRETERS = {
    "curl": ["bash", "-c"],
    "Python": [sys.executable, "-c"],
    "JavaScript": ["node", "--input-type=module", "-e"],
}


class FaultCase(ConsoleCase):
    """Each test covers several steps, because starting a node and a browser takes most of its time."""

    def start(self, page, key=BOSS, **settings):
        super().start(page, key, api={"keys": [dict(each) for each in KEYS]}, **settings)
        self.wait_until_loaded()

    def value_of(self, css):
        self.wait_for(css)
        return self.tab.one(css).get_property("value")

    def enter(self, css, *keys):
        self.wait_for(css)
        self.tab.one(css).send_keys(*keys)

    def fail_next(self, *faults):
        self.run_script("window.faults = arguments[0]", faults)

    def restart(self):
        self.node.kill()
        self.node.start()
        self.poll()

    def enqueue_delayed(self, count):
        for _ in range(count):
            self.operate("enqueue", queue="parcels", deliver_at=int(time.time() + 3600) * 1000)

    def jobs(self, state="", **request):
        return self.operate("queue.jobs", queue="parcels", state=state, **request)["jobs"]


class LoginTests(FaultCase):
    def test_buttons_follow_the_role_and_a_removed_key_is_named(self):
        self.start("users/ann", OTHER_ADMIN)
        self.wait_for("[data-id^=End]:enabled")
        self.node.config["api"]["keys"][2]["role"] = "read"
        self.node.write_config()
        self.operate("node.reload")
        self.poll()
        self.wait_for("[data-id^=End]:disabled[title*=operate]")

        del self.node.config["api"]["keys"][2]
        self.node.write_config()
        self.operate("node.reload")
        self.poll()
        self.wait_for(".door .failed", "removed")

    def test_notice_outlasts_a_restart_and_signing_out_reaches_other_tabs(self):
        self.start("queues/parcels")
        self.fail_next("lose")
        self.click("[data-id=pause]")
        self.notice()
        self.restart()
        self.enter_key()
        self.assertEqual(self.notice()[0], "unknown")

        first = self.tab.driver.current_window_handle
        self.tab.driver.switch_to.new_window("tab")
        self.tab.driver.get(f"{self.node.page}console")
        self.click("#sign-out")
        self.tab.driver.switch_to.window(first)
        self.wait_for("#key")


class DocumentTests(FaultCase):
    def setUp(self):
        self.start("overview")
        self.operate("kv.save", name="prices", text="tea", format="text")
        self.open("keys/prices?view=documents")
        self.enter("#document-text", " and ink")

    def stored(self):
        (listed,) = self.operate("kv.documents")["documents"]
        return self.operate("kv.document", name="prices")["text"], listed["version"]

    def test_draft_survives_for_its_own_key_until_it_signs_out(self):
        self.enter("#document-text", Keys.ESCAPE)
        self.wait_for_script("!document.querySelector('.detail')")
        self.open("keys/prices?view=documents")
        self.reload()
        self.assertEqual(self.value_of("#document-text"), "tea and ink")

        for key, text in ((OTHER_ADMIN, "tea"), (BOSS, "tea and ink")):
            self.restart()
            self.enter_key(key)
            self.assertEqual(self.value_of("#document-text"), text)

        self.sign_in_again()
        self.open("keys/prices?view=documents")
        self.assertEqual(self.value_of("#document-text"), "tea")
        self.assertEqual(self.run_script("return sessionStorage.length"), 0)

    def test_own_save_is_no_conflict_and_another_ones_loses_no_text(self):
        ActionChains(self.tab.driver, duration=0).double_click(self.tab.one("[data-id=Save]")).perform()
        self.assertEqual((self.notice()[0], self.stored()), ("done", ("tea and ink", 2)))

        self.enter("#document-text", "!")
        self.run_script("window.failing = ['kv.document']; window.faults = ['lose']")
        self.click("[data-id=Save]")
        self.wait_for(".notes [data-outcome=unknown]")
        self.enter("#document-text", "?")
        self.run_script("window.failing = []")
        self.poll()
        self.assertNotIn("Somebody else", self.tab.one(".detail").text)

        revision = self.operate("kv.document", name="prices")["revision"]
        self.operate("kv.save", name="prices", text="theirs", format="text", revision=revision)
        self.reload()
        self.wait_for(".document pre", "theirs")
        self.click(".document [role=status] button")
        self.click("[data-id=Save]")
        self.assertEqual((self.notice()[0], self.stored()), ("done", ("tea and ink!?", 5)))


class JobTests(FaultCase):
    def tick(self, *offsets):
        for offset in offsets:
            self.click(f"[aria-label='Select job {offset}']")

    def bury(self, offset, reason="no such street"):
        worker = self.connect("courier")
        self.operate("queue.run", queue="parcels", offset=offset)
        worker.ask(kind="consume", name="parcels")
        worker.ask(
            kind="nack", name="parcels", offset=worker.hear("push")["offset"], body={"dead": True, "reason": reason}
        )
        worker.ask(kind="unconsume", name="parcels")

    def test_ticks_survive_and_the_notice_names_each_job(self):
        self.start("queues/parcels?state=delayed")
        self.enqueue_delayed(4)
        self.poll()
        self.tick(1, 2, 3)
        self.run_script("window.failing = ['queue.jobs']")
        self.poll()
        self.wait_for(".stale .failed")
        self.bury(1)
        self.reload()
        self.wait_for(".bulk", "3 selected, including #1")

        self.fail_next(None, "lose")
        self.click(".bulk .bad")
        self.click("dialog .main")
        outcome, text = self.notice()
        self.assertEqual(outcome, "partly")
        self.assertRegex(text, r"#1 cancelled\. #2 may or may not be cancelled .* Not tried: #3\.")
        self.assertEqual((self.jobs("dead"), [job["offset"] for job in self.jobs()]), ([], [3, 4]))

    def test_search_leads_to_a_dead_letter_whose_reason_has_no_mark(self):
        self.start("queues/parcels?state=all")
        self.operate(
            "enqueue", queue="parcels", data=base64.b64encode(json.dumps("Müller").encode()).decode(), codec="json"
        )
        self.bury(1, "closed [public a7e0a7e0a7e0a7e0]")
        self.enter("#job-search", "müller", Keys.ENTER)
        self.click(".results .empty button")
        self.wait_for(".jobs .reason")
        self.assertEqual(self.tab.texts(".jobs .reason"), ["closed"])

    def test_compressed_job_is_readable_and_copied_once(self):
        self.start("queues/parcels")

        async def enqueue():
            async with await connect(self.node.tcp) as client:
                await client.enqueue("parcels", {"item": "tea" * 500}, filters=["gzip"])

        loop = Loop()
        self.addCleanup(loop.close)
        loop.run(enqueue())
        self.poll()
        self.click("[data-id='Edit a copy']")
        self.assertEqual(json.loads(self.value_of("#copy-body")), {"item": "tea" * 500})
        self.enter("#copy-name", "2", Keys.ESCAPE)
        self.wait_for_script("!document.querySelector('dialog')")

        self.click("[data-id='Edit a copy']")
        self.fail_next("lose")
        self.click("dialog .main")
        self.wait_for("dialog .failed", "may or may not")
        self.reload()
        self.click("[data-id='Edit a copy']")
        self.click("dialog .main")
        self.assertEqual(self.notice(), ("done", "The copy is job 2, from the earlier attempt."))
        original, copied = self.jobs()
        self.assertEqual((copied["body"], "2" in copied["name"]), (original["body"], True))


class PageTests(FaultCase):
    def publish(self, count):
        self.operate("batch", steps=[{"publish": {"channel": "orders.1", "text": "tea"}}] * count)
        self.poll()

    def offsets(self):
        return self.run_script("return [...document.querySelectorAll('.said [data-id]')].map((li) => +li.dataset.id)")

    def test_history_has_no_unmarked_gap(self):
        self.start("channels/orders.1")
        self.publish(60)
        self.click("[data-id='Show older']")
        wait_until(lambda: len(self.offsets()) == 40)
        self.publish(5)
        wait_until(lambda: self.offsets() == list(range(65, 20, -1)), self.offsets)
        self.run_script("window.isHidden = true")
        self.wait_for_script("!pending")
        self.publish(30)
        self.run_script("window.isHidden = false")
        self.poll()
        self.wait_for(".said .warn", "are not shown")

    def test_clearing_a_history_says_that_the_last_value_goes_too(self):
        self.start("channels/orders.1")
        self.publish(1)
        self.click("[data-id^='Clear history']")
        self.wait_for("dialog", "last value")

    def test_views_are_in_the_url(self):
        self.start("constructor")
        self.assertEqual(self.tab.texts("h1"), ["Overview"])
        typed = {
            "log": {".search": "listen"},
            "refusals": {".search": "denied"},
            "api": {".search": "purge"},
            "try": {"#try-name": "news", "#try-value": " ", "#try-metadata": '{"a": "b"}'},
        }
        for page, fields in typed.items():
            self.open(page)
            for css, text in fields.items():
                self.enter(css, text)
            values = [self.value_of(css) for css in fields]
            address = self.run_script("return location.hash.slice(2)")
            self.open("rooms")
            self.open(address)
            self.assertEqual([self.value_of(css) for css in fields], values)
        self.click("#sign-out")
        self.assertEqual(self.run_script("return location.hash"), "#/try")

    def test_failures_are_shown_and_dialogs_end_with_their_page(self):
        self.start("retained")
        steps = [{"publish": {"channel": f"lamp.{number}", "text": "on", "retained": True}} for number in range(150)]
        self.operate("batch", steps=steps)
        self.poll()
        self.wait_for(".under", "at least 101")
        failing = "window.failing = ['retained.list']; document.querySelector('.csv').click()"
        self.run_script(failing)
        self.assertEqual(self.notice(), ("refused", "“CSV” was not done: The node is not responding."))
        self.open("channels/lamp.1")
        self.open("retained")
        self.wait_for(".under", "State unknown")

        self.open("maintenance")
        self.enter("#drain-to", "b.example", Keys.ENTER)
        self.click("dialog .main")
        self.assertIn("such as wss://b.example", self.notice()[1])
        self.enter("#drain-to", Keys.ENTER)
        self.wait_for("dialog")
        self.open("rooms")
        self.wait_for_script("!document.querySelector('dialog')")

    def test_check_is_a_preview(self):
        self.start("settings")
        self.node.config["limits"] = {"frame_bytes_max": 100_000}
        self.node.write_config()
        self.click("[data-id='Check the file']")
        self.wait_for(".note", "Not applied yet")

    def test_trace_says_that_nobody_received_and_sends_the_same_again(self):
        self.start("trace?channel=news")
        message = {"channel": "news", "text": "tea", "retained": True, "metadata": {"shop": "north"}}
        wait_until(lambda: self.operate("publish", **message) and self.tab.texts(".ways .end"), interval_s=0.2)
        self.assertEqual(self.tab.texts(".ways .end")[0], "no receivers")

        self.operate("retained.delete", channel="news")
        self.click(".ways li:last-child summary")
        self.click(".way a[href*=try]")
        self.click("[data-id=Send]")
        self.notice()
        request = dict(self.run_script("return requests"))["publish"]
        self.assertEqual({name: json.loads(request)[name] for name in message}, message)

    def test_facts_stay_readable(self):
        """The properties of a room are such a list inside a value."""
        self.start("tokens")
        layout = """
        const facts = Object.assign(document.createElement("dl"), { className: "facts" });
        facts.innerHTML = "<div><dt>Committed entries</dt><dd>1,234,567</dd></div>";
        facts.innerHTML += "<div><dd><div><div>a</div><div>b</div></div></dd></div>";
        document.querySelector(".cards .card").append(facts);
        const parts = [facts.querySelector("dd"), ...facts.querySelectorAll("dd div div")];
        const [number, one, two] = parts.map((each) => each.getBoundingClientRect());
        return [number.height < 30, one.bottom <= two.top];
        """
        self.assertEqual(self.run_script(layout), [True, True])


class ChosenNodeTests(InCluster, FaultCase):
    def choose(self, number):
        self.wait_for(f"select[aria-label=Node] option[value='{number}']")
        self.tab.one(f"select[aria-label=Node] option[value='{number}']").click()
        self.wait_for_script(f"location.hash.includes('node={number}')")

    def test_page_has_the_data_of_the_chosen_node_or_none(self):
        self.start("maintenance")
        self.choose(2)
        self.reload()
        self.wait_for(".under", "node n2 (2)")
        self.click("form [data-id^=Drain]")
        self.wait_for("dialog h2", "Drain node n2 (2)?")

        self.open("log?node=3")
        self.wait_for(".lines", f"(pid {self.nodes[2].pid})")
        self.nodes[2].kill()
        self.nodes[2].start()
        self.wait_for(".lines .break", "restarted")
        self.wait_for(".lines", f"(pid {self.nodes[2].pid})")

        self.nodes[2].kill()
        for page, rows in (("maintenance", ".more tbody tr"), ("settings", ".settings"), ("log", ".lines li")):
            self.open(page)
            self.wait_for(rows)
            self.choose(3)
            self.wait_for("main .stale .failed")
            self.assertEqual((self.tab.texts(rows), self.tab.texts("main [data-action]:enabled")), ([], []))


class SeparateQueueTests(OnRedis, FaultCase):
    def test_job_that_only_another_node_has_is_shown_and_cancelled(self):
        self.start("queues/parcels")
        operate(self.nodes[1], "enqueue", {"queue": "parcels"})
        self.click("[aria-label='Select job 1']")
        self.click(".bulk .bad")
        self.click("dialog .main")
        self.assertEqual(self.notice(), ("done", "1 job cancelled."))
        self.assertEqual(operate(self.nodes[1], "queue.jobs", {"queue": "parcels"})["jobs"], [])


class RealmTests(FaultCase):
    def setUp(self):
        self.start("queues")
        for realm in ("default", "acme"):
            self.operate("enqueue", realm=realm, queue=f"{realm}-jobs")

    def choose_realm(self, name):
        self.enter("#realm", Keys.CONTROL + "a", Keys.NULL, name, Keys.ENTER)
        self.wait_for_arrival(name)

    def wait_for_arrival(self, name):
        """Wait for the page of a realm. A query can fail while the browser is between two pages."""
        shown = "return [new URLSearchParams(location.search).get('realm') ?? 'default', window.realm?.value]"
        wait = WebDriverWait(self.tab.driver, 60, poll_frequency=0.05, ignored_exceptions=[WebDriverException])
        wait.until(lambda driver: driver.execute_script(shown) == [name, name])

    def test_back_names_the_earlier_realm_and_each_realm_keeps_its_form(self):
        self.open("try")
        self.enter("#try-name", "orders.1")
        self.choose_realm("acme")
        self.assertEqual(self.value_of("#try-name"), "")
        self.choose_realm("default")
        self.assertEqual(self.value_of("#try-name"), "orders.1")
        self.tab.driver.back()
        self.wait_for_arrival("acme")

    def test_back_shows_no_form_of_an_earlier_login(self):
        self.open("try")
        self.enter("#try-name", "orders.1", Keys.ENTER)
        self.assertEqual(self.notice(), ("done", "Stored at offset 1."))
        self.open("queues")
        self.click("#sign-out")
        self.enter_key(TENANT)
        self.tab.driver.back()
        self.assertEqual((self.value_of("#try-name"), self.run_script("return location.hash")), ("", "#/try"))

    def test_operator_chooses_a_realm_which_every_request_names(self):
        self.enter("#realm", Keys.CONTROL + "a", Keys.NULL, "acme", Keys.ENTER)
        self.wait_for(".sheet tbody a", "acme-jobs")
        self.assertTrue(self.tab.driver.current_url.endswith("/console?realm=acme#/queues"))
        self.click(".sheet tbody a")
        self.click("[data-id='Purge …']")
        self.wait_for("dialog .scope", "In realm acme")
        self.click("dialog .main")
        self.assertEqual(self.notice(), ("done", "1 job deleted."))
        self.assertEqual(len(self.operate("queue.jobs", queue="default-jobs")["jobs"]), 1)

        self.open("try")
        self.assertIn('"realm":"acme"', self.tab.one("pre.code").text)
        for page in ("overview", "sessions", "keys", "log", "application"):
            self.open(page)
            self.assertEqual(self.tab.texts("main .stale"), [], page)
        requests = [each for each in self.run_script("return requests") if each[0] not in ("whoami", "realm.list")]
        self.assertEqual({json.loads(body)["realm"] for _, body in requests}, {"acme"})

    def test_deletion_needs_the_name_and_a_tenant_stays_in_its_realm(self):
        self.open("realms/acme")
        self.click("[data-id^=Delete]")
        self.wait_for("dialog", "1 job")
        self.enter("#confirm-text", "acm", Keys.ENTER)
        self.assertEqual(self.run_script("return [sent, document.querySelector('dialog').open]"), [[], True])
        self.enter("#confirm-text", "e", Keys.ENTER)
        self.assertEqual(self.notice()[0], "done")
        self.assertEqual([realm["name"] for realm in self.operate("realm.list")["realms"]], ["default"])

        self.tab.driver.get(f"{self.node.page}console?realm=globex#/queues")
        self.click("#sign-out")
        self.enter_key(TENANT)
        self.assertIn("your key belongs to acme", self.notice()[1])
        self.assertEqual((self.tab.texts(".scope strong"), self.tab.texts("#realm")), (["acme"], []))


class SampleTests(FaultCase):
    def run_samples(self, get_environment):
        """Run the code of each kind of request in each language, as the page shows it."""
        require("curl", "node")
        worker = self.connect("")
        worker.ask(kind="register", name="news")
        for what, reply in (("publish", "reached"), ("push", "offset"), ("call", "250"), ("subscribe", "subscribed")):
            environment = None
            for language, interpreter in INTERPRETERS.items():
                self.open(f"try?what={what}&name=news&queue=mail&value=it's&language={language}")
                environment = environment or {"PATH": os.environ["PATH"], **get_environment()}
                command = [*interpreter, self.tab.texts("pre.code")[0]]
                with subprocess.Popen(
                    command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
                ) as program:
                    if what == "call":
                        call = worker.hear("pull")
                        worker.tell(kind="reply", seq=call["seq"], text=f"{call['text']} 250")
                    printed = next((line for line in program.stdout if "{" in line), "")
                    program.kill()
                self.assertIn(reply, printed, language)

    def make_key(self, command):
        """Run a command that adds a key, reload the node, and return the key."""
        arguments = shlex.split(command.replace("FILE", str(self.node.file)).replace("NAME", f"key{time.time_ns()}"))
        printed = subprocess.check_output([sys.executable, "-m", "relay", *arguments[1:]], text=True)
        self.operate("node.reload")
        return printed.split()[0]

    def test_samples_work_with_the_key_that_the_page_says_to_make(self):
        self.start("try")
        self.run_samples(lambda: {"RELAY_API_KEY": self.make_key(self.tab.texts(".actions small code")[0])})

    def test_samples_work_on_a_node_without_keys(self):
        require("chromium")
        self.node = NodeProcess({"auth": CONFIG["auth"]}).on_terminal()
        self.addCleanup(self.node.close)
        self.node.start()
        self.open_browser()
        self.tab.driver.get(f"{self.node.page}console")
        self.wait_for(".door .about", "prints a link")
        self.node.wait_until(lambda: "console#relay_" in self.node.log)
        self.tab.driver.get(re.search(r"http://\S+/console#relay_[\w-]+", self.node.log)[0])
        self.wait_until_loaded()
        self.run_samples(dict)

    def test_key_from_the_manual_lists_keys(self):
        self.start("overview")
        manual = (DOCS / "deployment/console.md").read_text()
        command = re.search(r"relay key api operator .*--add-to", manual)[0]
        sign_in(self.tab, self.node, "keys", self.make_key(f"{command} FILE"))
        self.wait_for(".list .under", "0 keys")

    def test_examples_of_the_api_page_are_valid_requests(self):
        require("curl")
        self.start("api")
        self.wait_for(".reference pre")
        # These take long, or need what only the user can fill in: a job's handle, or a confirmation.
        left_out = re.compile(r"/(node\.restart|node\.profile|job\.status|job\.cancel|realm\.delete)'")
        samples = [text for text in self.tab.texts(".reference pre") if not left_out.search(text)]
        script = "\n".join(f"{sample} --silent" for sample in samples)
        environment = {"PATH": os.environ["PATH"], "RELAY_API_KEY": BOSS}
        replies = subprocess.check_output(["bash", "-c", script], env=environment, text=True).splitlines()
        invalid = [
            (sample[-30:], reply) for sample, reply in zip(samples, replies, strict=True) if '"status":422' in reply
        ]
        self.assertFalse(invalid)
