"""Tests for the console in Chromium: signing in, searching sessions, managing queues and tracing messages."""

from __future__ import annotations

import json
import os
import re
import shutil
import socket
import subprocess
import tempfile
import time
from importlib.resources import files
from pathlib import Path

from selenium.webdriver.common.keys import Keys
from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.requirements import require
from relay.test.support.servers import browsers, npm
from relay.test.support.servers.node_process import NodeProcess
from relay.test.tools.console_types import declarations
from relay.test.tools.console_world import BOSS, CONFIG, PAGES, VIEWER, Talker, operate, sign_in
from relay.util.ports import free_port

CONSOLE = Path(str(files("relay") / "admin" / "console"))
CHECKED = (
    "--allowJs",
    "--checkJs",
    "--strict",
    "--noEmit",
    "--skipDefaultLibCheck",
    "--target",
    "es2022",
    "--module",
    "es2022",
    "--moduleResolution",
    "bundler",
    "--lib",
    "es2023,dom,dom.iterable",
)
SESSIONS = int(os.environ.get("RELAY_TEST_SESSIONS", "800"))
"""The number of sessions to search among. The limit on open files must allow it."""
PLACES = {"settings": "Configuration", "api": "API", "refusals": "Rejections"}
HTML_NAME = "<img src=x onerror=alert(1)> שרה"


class FileTests(SynchronousTestCase):
    def test_console_is_self_contained(self):
        written = [path.read_text("utf-8") for path in CONSOLE.iterdir()]
        links = {link for text in written for link in re.findall(r"https?://[^\s\"']+", text)}
        self.assertEqual(links, {"http://www.w3.org/2000/svg"})

    def test_console_refers_to_no_file_of_the_manual(self):
        """An installed copy does not have them."""
        self.assertEqual([path.name for path in CONSOLE.iterdir() if "docs/" in path.read_text("utf-8")], [])

    def test_console_type_checks(self):
        require("npm")
        compiler = npm.packages(npm.TYPESCRIPT) / "typescript" / "bin" / "tsc"
        with tempfile.TemporaryDirectory() as folder:
            shutil.copytree(CONSOLE, folder, dirs_exist_ok=True)
            (Path(folder) / "operations.d.ts").write_text(declarations())
            command = ["node", str(compiler), *CHECKED, *map(str, Path(folder).glob("*.js"))]
            result = subprocess.run(command, capture_output=True, text=True, check=False)
        self.assertEqual(result.stdout + result.stderr, "")


class ConsoleCase(SynchronousTestCase):
    def make_config(self):
        return CONFIG

    def make_node(self):
        return NodeProcess(self.make_config())

    def setUp(self):
        require("chromium")
        self.node = self.make_node()
        self.addCleanup(self.node.close)
        self.node.start()
        self.tab = browsers.Tab()
        self.addCleanup(self.tab.close)

    def connect(self, user: str, device: str) -> socket.socket:
        client = socket.create_connection(("127.0.0.1", self.node.stream))
        self.addCleanup(client.close)
        hello = {"kind": "hello", "body": {"user": user, "device": device}}
        client.sendall(json.dumps(hello).encode() + b"\n")
        client.settimeout(browsers.WAIT_S)
        # Wait for the welcome, because a busy node may otherwise start the sessions in another order.
        client.recv(1, socket.MSG_PEEK)
        return client

    def wait_for(self, css: str, text: str) -> None:
        """Wait until exactly one element matches ``css``, and has this text."""
        self.tab.wait(lambda: self.tab.texts(css) == [text])

    def press_keys(self, *keys: str) -> None:
        self.tab.driver.switch_to.active_element.send_keys(*keys)


class TerminalLinkTests(ConsoleCase):
    def make_node(self):
        return super().make_node().on_terminal()

    def test_session_is_found_and_disconnected_by_keyboard(self):
        """Signs in with the link from the terminal. A user name that contains HTML is shown as text."""
        tab = self.tab
        users = [f"user{number}" for number in range(SESSIONS)]
        for user in users:
            self.connect(user, "scanner")
        html_named_client = self.connect(HTML_NAME, "phone")
        self.node.wait_until(lambda: "console#relay_" in self.node.log)
        (link,) = re.findall(r"http://\S+/console#relay_[\w-]+", self.node.log)
        tab.driver.get(link)
        tab.wait(lambda: tab.texts("h1") == ["Overview"])
        self.assertNotIn("relay_", tab.driver.current_url)
        tab.wait(lambda: len(tab.texts(".plot .stroke")) == 11)
        tab.wait(lambda: any(text.startswith(f"Sessions{SESSIONS + 1:,}") for text in tab.texts(".chart")))

        tab.driver.get(self.node.page + "console#/sessions")
        tab.wait(lambda: tab.texts(".sheet .who > bdi")[:1] == [HTML_NAME])
        self.press_keys("/")
        searched = users[SESSIONS // 10 - 3]  # ten others begin with this name
        self.press_keys(searched)
        tab.wait(lambda: len(tab.texts(".sheet tbody tr")) == 11)
        self.assertEqual(tab.texts(".sheet .who > bdi")[0], searched)
        self.press_keys(Keys.CONTROL + "a")
        self.press_keys("שרה")
        tab.wait(lambda: tab.texts(".sheet .who > bdi") == [HTML_NAME])
        tab.one(".sheet tbody a").send_keys(Keys.ENTER)
        tab.wait(lambda: tab.texts(".detail h2 bdi") == [HTML_NAME])
        linked = tab.driver.current_url

        tab.wait(lambda: tab.one(".actions .bad").is_enabled())
        tab.one(".actions .bad").send_keys(Keys.ENTER)
        tab.wait(lambda: "does not reconnect automatically" in tab.one("dialog").text)
        tab.one("dialog input").send_keys("closing time", Keys.ENTER)
        tab.wait(lambda: "has ended" in tab.one(".detail").text)
        self.assertEqual(tab.texts(".sheet tbody tr"), [])
        received = b""
        while data := html_named_client.recv(65536):
            received += data
        self.assertIn(b"closing time", received)
        # A periodic refresh that is in flight while the session ends rightly gets 404, which the browser logs.
        late_refresh = re.compile(r"/session\.show .* status of 404")
        self.assertEqual([line for line in tab.complaints() if not late_refresh.search(line)], [])

        tab.driver.get("about:blank")
        tab.driver.get(linked)
        tab.wait(lambda: "has ended" in tab.one(".detail").text)

        sign_in(tab, self.node, "sessions", VIEWER)
        tab.wait(lambda: tab.texts(".sheet .who > bdi")[:2] == [users[-1], users[-2]])
        tab.one("[name=user]").send_keys(Keys.ENTER)
        tab.wait(lambda: tab.texts(".sheet .who > bdi")[:2] == ["user0", "user1"])
        tab.one(".pages button:last-child").send_keys(Keys.ENTER)
        tab.wait(lambda: tab.texts(".sheet .who > bdi")[:2] == ["user100", "user101"])
        tab.one(".sheet tbody a").click()
        tab.wait(lambda: "is read-only" in tab.one(".detail").text)
        self.assertFalse(tab.one(".actions .bad").is_enabled())


class ConsoleTests(ConsoleCase):
    def test_lists_update_without_disturbing_the_user(self):
        """Rows appear and move while the focus, the selected text and the scroll position stay."""
        tab = self.tab
        node = self.node
        talker = Talker(node.stream, "ann")
        self.addCleanup(talker.close)
        for number in range(10, 70):
            talker.ask(kind="publish", name=f"orders.{number}", body=1)
        talker.ask(kind="subscribe", name=HTML_NAME)
        sign_in(tab, node, "channels?sort=-members")
        tab.wait(lambda: len(tab.texts(".sheet tbody a")) == 61)
        self.assertEqual(tab.texts(".sheet tbody a")[0], HTML_NAME)
        self.assertEqual(tab.texts("[data-id='orders.40'] td")[:2], ["0", "1"], "no subscribers, one stored")
        state = "return [document.activeElement.dataset.row, String(getSelection()), scrollY]"
        before = tab.driver.execute_script(
            "const link = document.querySelector('[data-row=\"orders.40\"]'); link.focus();"
            f"getSelection().selectAllChildren(link); {state}"
        )
        self.assertEqual(before[:2], ["orders.40"] * 2)
        self.assertEqual(before[2] > 0, True)
        talker.ask(kind="publish", name="orders.40", body=2)
        tab.wait(lambda: tab.texts("[data-id='orders.40'] td")[:2] == ["0", "2"])
        self.assertEqual(tab.driver.execute_script(state), before)
        talker.ask(kind="subscribe", name="orders.40")
        tab.wait(lambda: "orders.40" in tab.texts(".sheet tbody a")[:2])
        self.assertEqual(tab.driver.execute_script(state)[:2], before[:2])
        self.assertEqual(tab.complaints(), [])

    def test_overview_shows_overload(self):
        self.node.config["limits"] = {"buffer_bytes_max": 1_000_000}
        # Only the node's memory budget may disconnect the client.
        self.node.config["slow"] = {"queue_bytes_max": 1 << 30, "stalled_s_max": 600}
        self.node.write_config()
        operate(self.node, "node.reload", {})
        stalled = Talker(self.node.stream, "ann")
        self.addCleanup(stalled.close)
        stalled.ask(kind="subscribe", name="news")

        def publish_and_check_shedding():
            operate(self.node, "publish", {"channel": "news", "text": "x" * 200_000})
            return self.node.metrics()['relay_overload_total{action="disconnected"}']

        self.node.wait_until(publish_and_check_shedding)
        sign_in(self.tab, self.node, "overview")

        self.tab.wait(lambda: "slow clients are disconnected" in "".join(self.tab.texts(".attention .bad")))
        self.assertEqual(self.tab.texts(".attention h2"), ["Needs attention"])

    def test_drain_asks_for_confirmation(self):
        tab = self.tab
        client = self.connect("ann", "phone")
        sign_in(tab, self.node, "maintenance")
        tab.wait(lambda: "1 client connected" in tab.one(".progress").text)
        tab.one("form button.main").click()
        tab.wait(lambda: "1 client is asked" in tab.one("dialog").text and "503" in tab.one("dialog").text)
        tab.one("dialog button.main").click()
        tab.wait(lambda: "All clients have left" in tab.one(".progress").text)
        received = b""
        while data := client.recv(65536):
            received += data
        self.assertIn(b'"drain"', received)
        next(
            button for button in tab.driver.find_elements("css selector", "main button") if "again" in button.text
        ).click()
        tab.wait(lambda: "connected" in tab.one(".progress").text)
        self.connect("bob", "phone").recv(1024)
        cells = tab.driver.execute_async_script(
            "const done = arguments[1]; import('./console/list.js').then(({cell}) => done(arguments[0].map(cell)))",
            ["=1+1", "@me", "-3", 'a "b"', 7, " +1", "ann"],
        )
        expected = ['"\'=1+1"', '"\'@me"', '"\'-3"', '"a ""b"""', "7", '"\' +1"', '"ann"']
        self.assertEqual(cells, expected, "no name may become a formula")
        self.assertEqual(tab.complaints(), [])

    def test_wrong_key_is_reported_and_sign_out_clears(self):
        tab = self.tab
        tab.driver.get(self.node.page + "console#/sessions")
        tab.wait(lambda: tab.texts("h1") == ["relay console"])
        tab.one("#key").send_keys("relay_wrong", Keys.ENTER)
        tab.wait(lambda: "unknown API key" in tab.one(".failed").text)
        self.assertIn("not its name or hash", tab.one(".failed").text)
        tab.one("#key").send_keys(VIEWER, Keys.ENTER)
        tab.wait(lambda: tab.texts("h1") == ["Sessions"])
        tab.one("#sign-out").click()
        tab.wait(lambda: tab.texts("h1") == ["relay console"])
        self.assertIsNone(tab.driver.execute_script("return localStorage.getItem('relay-console')"))

    def test_page_that_redraws_does_not_undo_a_navigation(self):
        tab = self.tab
        sign_in(tab, self.node, "settings")
        tab.wait(lambda: bool(tab.texts("#changed")))
        # The old page draws itself before the browser announces the new address, as when a response arrives just then.
        tab.driver.execute_script("location.hash = '#/sessions'; document.querySelector('#changed').click()")
        self.assertEqual(tab.driver.execute_script("return location.hash"), "#/sessions")
        tab.wait(lambda: tab.texts("h1") == ["Sessions"])

    def test_unsaved_configuration_is_checked(self):
        tab = self.tab
        sign_in(tab, self.node, "settings")
        tab.wait(lambda: bool(tab.texts("details summary")))
        tab.one("details summary").click()
        tab.one("#config-text").send_keys("limits:\n  frame_byte_max: 1\nauth:\n  jwt: {secret: hunter2}\n")
        tab.one("details .main").click()
        tab.wait(lambda: bool(tab.texts(".form .failed")))
        unknown, secret = tab.one(".form .failed").text.splitlines()
        self.assertIn(":2: limits.frame_byte_max", unknown)
        self.assertIn(":4: auth.jwt", secret)
        self.assertNotIn("hunter2", secret)
        tab.one("#config-text").clear()
        tab.one("#config-text").send_keys("[limits]\nframe_bytes_max = 100000\n")
        tab.one("details .main").click()
        tab.wait(lambda: "limits.frame_bytes_max" in "".join(tab.texts("[role=status] code")))

        self.node.config["auth"] = {"allow_anonymous": True}
        self.node.write_config()
        operate(self.node, "node.reload", {})
        tab.driver.get(self.node.page + "console#/tokens")
        tab.wait(lambda: tab.texts("button:disabled") == ["Create token"])
        self.assertIn("auth.jwt", tab.texts("button:disabled + small")[0])

    def test_one_job_is_found_cancelled_or_run(self):
        tab = self.tab
        courier = Talker(self.node.stream, HTML_NAME, "van")
        self.addCleanup(courier.close)
        courier.ask(kind="consume", name="reminders")
        tomorrow_ms = int(time.time() + 86_400) * 1000
        texts = [f"remind {number}" for number in range(1, 22)] + [HTML_NAME]
        for text in texts:
            operate(self.node, "enqueue", {"queue": "reminders", "text": text, "deliver_at": tomorrow_ms})

        sign_in(tab, self.node, "queues/reminders")
        self.wait_for(".workers a", HTML_NAME)
        self.assertEqual(tab.texts(".jobs .line"), texts[:20])
        tab.one(".jobs .pages button:last-child").send_keys(Keys.ENTER)
        tab.wait(lambda: tab.texts(".jobs .line") == texts[20:])

        tab.one("#job-search").send_keys("שרה", Keys.ENTER)
        self.wait_for(".jobs .line", HTML_NAME)
        tab.one("#job-all").send_keys(Keys.SPACE)
        tab.one(".bulk .bad").send_keys(Keys.ENTER)
        self.assertEqual(tab.texts("dialog button"), ["Keep the job", "Cancel the job"])
        tab.one("dialog .main").click()
        self.wait_for(".jobs .empty", "No match among 21 jobs.")

        tab.one("#job-search").send_keys(Keys.CONTROL + "a", Keys.NULL, "#7", Keys.ENTER)
        self.wait_for(".jobs .line", "remind 7")
        tab.one("#job-all").send_keys(Keys.SPACE)
        tab.one(".jobs [data-id='Retry now']").send_keys(Keys.ENTER)
        self.assertEqual(courier.hear("push")["text"], "remind 7")
        tab.wait(lambda: len(tab.texts(".jobs .line")) == 20)
        tab.one(".tabs [data-id=running]").send_keys(Keys.ENTER)
        self.wait_for(".jobs .line", "remind 7")
        tab.one("#job-all").send_keys(Keys.SPACE)
        self.assertEqual((tab.texts(".bulk button:enabled"), tab.complaints()), ([], []))

    def test_last_value_is_found_and_deleted(self):
        tab = self.tab
        for channel in ("lamp.attic", "lamp.hall"):
            operate(self.node, "publish", {"channel": channel, "text": HTML_NAME, "retained": True})

        sign_in(tab, self.node, "channels")
        tab.wait(lambda: tab.texts(".sheet tbody a") == ["lamp.attic", "lamp.hall"])
        tab.one(".tools a").click()
        tab.wait(lambda: tab.texts(".sheet .line") == [HTML_NAME] * 2)
        tab.one(".sheet tbody a").send_keys(Keys.ENTER)
        self.wait_for(".retained .value", HTML_NAME)
        tab.one(".retained .bad").send_keys(Keys.ENTER)
        tab.one("dialog .main").click()
        self.wait_for(".sheet tbody a", "lamp.hall")
        tab.wait(lambda: not tab.texts(".retained .value"))  # The panel has its own request.
        self.assertEqual(tab.complaints(), [])

    def test_operator_tasks_work_on_every_page(self):
        """Requeues a dead letter, traces a message, creates a token, and opens every page without errors."""
        tab = self.tab
        node = self.node
        courier = Talker(node.stream, "courier", "van")
        self.addCleanup(courier.close)
        courier.ask(kind="consume", name="parcels")
        operate(node, "push", {"name": "deliver", "queue": "parcels", "text": HTML_NAME})
        parcel = courier.hear("push")
        why = {"dead": True, "reason": "no such street"}
        courier.ask(kind="nack", name="parcels", offset=parcel["offset"], body=why)

        sign_in(tab, node, "overview")
        self.wait_for(".attention li", "parcels has 1 dead letter")
        tab.driver.get(node.page + "console#/queues")
        tab.wait(lambda: tab.texts(".sheet tbody a") == ["parcels"])
        tab.one(".sheet tbody a").send_keys(Keys.ENTER)
        tab.wait(lambda: tab.texts(".jobs .reason") == ["no such street"])
        self.assertEqual(tab.texts(".jobs .line"), [HTML_NAME])
        tab.one("[data-id^='Retry all dead']").send_keys(Keys.ENTER)
        tab.wait(lambda: "1 job will run again" in "".join(tab.texts("dialog")))
        tab.one("dialog .main").click()
        tab.wait(lambda: not tab.texts(".jobs .reason"))
        self.assertEqual(courier.hear("push")["offset"], parcel["offset"])
        in_an_hour_ms = int(time.time() + 3600) * 1000
        operate(node, "enqueue", {"name": "later", "queue": "parcels", "text": "x", "deliver_at": in_an_hour_ms})
        tab.one(".tabs [data-id=all]").click()
        tab.wait(lambda: tab.texts(".jobs [data-title=State]") == ["running", "delayed"])

        tab.driver.get(node.page + "console#/trace?channel=orders.*")
        tab.wait(lambda: tab.texts(".trace .tools .main") == [] and "Waiting" in tab.one(".trace .under").text)
        courier.ask(kind="subscribe", name="orders.1")
        tab.driver.switch_to.new_window("tab")
        tab.driver.get(node.page + "console#/channels/orders.1")
        tab.wait(lambda: tab.texts("#say") == [""])
        tab.one("#say").send_keys('{"order": 17}')
        tab.one(".say button").click()
        tab.wait(lambda: tab.texts(".detail .line") == ['{"order":17}'])
        tab.driver.switch_to.window(tab.driver.window_handles[0])
        tab.wait(lambda: "publish" in tab.texts(".ways .kind"))
        self.assertEqual(tab.texts(".ways .kind")[0], "publish")
        tab.one(".ways summary").send_keys(Keys.ENTER)
        tab.wait(lambda: bool(tab.texts(".way th")))
        steps = ["accepted", "stored at offset 1", "delivered to 1 session", "replied with offset 1"]
        self.assertEqual(tab.texts(".way th"), steps)

        tab.driver.get(node.page + "console#/tokens")
        tab.wait(lambda: bool(tab.texts("#token-user")))
        tab.one("#token-user").send_keys("שרה", Keys.ENTER)
        tab.wait(lambda: "שרה" in tab.texts("dd bdi"))

        courier.tell(kind="register", name="price.of")
        tab.driver.get(node.page + "console#/try?what=call&name=price.of")
        tab.wait(lambda: bool(tab.texts("#try-value")))
        tab.one("#try-value").clear()
        tab.one("#try-value").send_keys("the \\'blue\\' \"שרה\" one")
        tab.one(".form .main").click()
        call = courier.hear("pull")
        courier.tell(kind="reply", seq=call["seq"], body={"cents": 250})
        tab.wait(lambda: '"cents": 250' in tab.one(".answer").text)
        require("curl", "node")
        for number, command in enumerate((["bash", "-c"], ["python3", "-c"], ["node", "--input-type=module", "-e"])):
            tab.driver.execute_script("document.getElementsByName('language')[arguments[0]].click()", number)
            code = tab.one(".code").text
            environment = {"PATH": os.environ["PATH"], "RELAY_API_KEY": BOSS}
            program = subprocess.Popen(
                [*command, code], env=environment, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
            )
            again = courier.hear("pull")
            self.assertEqual(again["text"], call["text"])
            courier.tell(kind="reply", seq=again["seq"], body={"cents": 250})
            self.assertIn("250", program.communicate()[0])

        ticket = operate(node, "ticket", {})["ticket"]
        state = tab.driver.execute_async_script(
            "const source = new EventSource(arguments[0]); source.onopen = () => arguments[1]('open');"
            "source.onerror = () => { source.close(); arguments[1]('refused'); };",
            f"./api/v1/trace?channel=a&ticket={ticket}",
        )
        self.assertEqual(state, "open")

        logged = [line["text"] for line in operate(node, "node.log", {"limit": 1000})["lines"]]
        self.assertIn("listening on", "\n".join(logged).partition("is running")[0], "the ports are opened first")

        for page in PAGES:
            tab.driver.get(f"{node.page}console#/{page}")
            place = page.partition("?")[0]
            self.wait_for(".places [aria-current]", PLACES.get(place, place.title()))
            tab.wait(lambda: tab.texts(".failed:not([hidden])") == [] and "\u00a0" not in tab.texts(".under"))
        self.assertEqual(tab.complaints(), [])


class MenuTests(ConsoleCase):
    def make_config(self):
        return CONFIG | {"tunnels": {"host": "127.0.0.1", "interface": "127.0.0.1"}}

    def setUp(self):
        super().setUp()
        self.tab.resize(1360, 657)
        sign_in(self.tab, self.node, "overview")

    def test_unused_features_are_reached_through_help(self):
        unused = ["Rooms", "Webhooks", "Cluster", "Bridges", "Application"]
        self.tab.wait(lambda: self.tab.texts(".places a[hidden]") == unused)
        self.tab.one("#help").click()
        self.assertEqual(self.tab.texts("dialog .names a"), unused)
        self.tab.one("dialog .names a").click()
        self.wait_for(".places [aria-current]:not([hidden])", "Rooms")

    def test_whole_menu_fits_a_low_window(self):
        overflow = self.tab.driver.execute_script(
            "const menu = document.querySelector('.places');"
            "for (const link of menu.querySelectorAll('a')) link.hidden = false;"
            "return menu.scrollHeight - menu.clientHeight"
        )
        self.assertEqual(overflow, 0)


class TraceTests(ConsoleCase):
    def trace(self, query):
        """Start a trace of one kind. Publish, enqueue and register until it shows something, and return the names."""
        client = Talker(self.node.stream, "ann")
        self.addCleanup(client.close)
        sign_in(self.tab, self.node, f"trace?{query}")

        def send_everything():
            client.ask(kind="publish", name="news")
            client.ask(kind="push", name="mail", queue="mail")
            client.ask(kind="register", name="price.of")
            return len(self.tab.texts(".ways .what")) > 3

        self.tab.wait(send_everything)
        return set(self.tab.texts(".ways .what"))

    def test_kind_without_a_name_shows_only_that_kind(self):
        names = [self.trace(f"{kind}=") for kind in ("channel", "queue", "procedure")]
        self.assertEqual(names, [{"news"}, {"mail"}, {"price.of"}])

    def test_rows_are_in_the_order_of_their_times(self):
        """The call began first, but its trace ends last."""
        provider = Talker(self.node.stream, "till")
        caller = Talker(self.node.stream, "ann")
        self.addCleanup(provider.close)
        self.addCleanup(caller.close)
        provider.ask(kind="register", name="price.of")
        sign_in(self.tab, self.node, "trace?user=ann")
        self.tab.wait(lambda: caller.ask(kind="publish", name="before") and self.tab.texts(".ways .what"))

        caller.tell(kind="pull", name="price.of", seq=1000)
        call = provider.hear("pull")
        time.sleep(0.01)  # Times are in milliseconds.
        caller.ask(kind="publish", name="meanwhile")
        provider.tell(kind="reply", seq=call["seq"])
        self.tab.wait(lambda: "price.of" in self.tab.texts(".ways .what"))
        self.assertEqual(self.tab.texts(".ways .what")[:2], ["meanwhile", "price.of"])


class QueuePageTests(ConsoleCase):
    def make_config(self):
        return CONFIG | {"queues": [{"pattern": "parcels", "backoff_s_min": 3600, "backoff_s_max": 3600}]}

    def fail_jobs(self, *dead):
        """Enqueue a job for each argument and let it fail, for good if the argument is true. Then open the page."""
        courier = Talker(self.node.stream, "courier")
        self.addCleanup(courier.close)
        courier.ask(kind="consume", name="parcels")
        for is_dead in dead:
            operate(self.node, "enqueue", {"queue": "parcels", "text": "tea"})
            offset = courier.hear("push")["offset"]
            courier.ask(kind="nack", name="parcels", offset=offset, body={"dead": is_dead, "reason": HTML_NAME})
        courier.ask(kind="unconsume", name="parcels")
        sign_in(self.tab, self.node, "queues/parcels")
        self.tab.wait(lambda: len(self.tab.texts(".jobs .reason")) == len(dead))

    def select(self, *offsets):
        for offset in offsets:
            self.tab.one(f"[aria-label='Select job {offset}']").click()

    def jobs(self, state=""):
        return operate(self.node, "queue.jobs", {"queue": "parcels", "state": state})["jobs"]

    def test_retrying_job_shows_its_attempts_error_and_next_run(self):
        self.fail_jobs(False)
        state, attempts, error, next_run = self.tab.texts(".jobs td[data-title]")
        self.assertEqual((state, attempts, error), ("retrying", "1", HTML_NAME))
        self.assertRegex(next_run, r"^in \d")

    def test_progress_and_counts_are_shown(self):
        courier = Talker(self.node.stream, "courier")
        self.addCleanup(courier.close)
        courier.ask(kind="consume", name="parcels", credits=2, lease_ms=600_000)
        for progress in ({"percent": 40}, HTML_NAME):
            operate(self.node, "enqueue", {"queue": "parcels", "track": True})
            offset = courier.hear("push")["offset"]
            courier.ask(kind="renew", name="parcels", offset=offset, body={"progress": progress})
        for deliver_at in (0, 0, int(time.time() + 3600) * 1000):
            operate(self.node, "enqueue", {"queue": "parcels", "deliver_at": deliver_at})

        sign_in(self.tab, self.node, "queues/parcels")
        self.wait_for(".tabs [data-id=waiting]", "Waiting 2")
        self.wait_for(".tabs [data-id=delayed]", "Delayed 1")
        self.tab.wait(lambda: self.tab.texts("[data-title=Progress] small") == ["percent: 40", f'"{HTML_NAME}"'])
        self.assertEqual(self.tab.one(".jobs progress").get_property("value"), 40)

    def test_only_the_selected_jobs_are_cancelled(self):
        self.fail_jobs(False, False, False)
        self.select(1, 3)
        self.tab.one(".bulk .bad").click()
        self.tab.one("dialog .main").click()
        self.wait_for(".notes p", "2 jobs cancelled.")
        self.assertEqual([job["offset"] for job in self.jobs()], [2])

    def test_only_the_selected_dead_letters_are_retried(self):
        self.fail_jobs(True, True, True)
        self.select(1, 3)
        self.tab.one("[data-id='Retry now']").click()
        self.wait_for(".notes p", "2 jobs due now.")
        self.assertEqual([job["offset"] for job in self.jobs("dead")], [2])

    def test_edited_copy_keeps_the_other_fields(self):
        kept = {"name": "ship", "priority": 1, "ordering_key": "ann", "metadata": {"tenant": "north"}}
        operate(self.node, "enqueue", {"queue": "parcels", "text": "tea", "cancel_key": "secret", **kept})
        sign_in(self.tab, self.node, "queues/parcels")
        self.wait_for(".jobs .line", "tea")
        self.tab.one("[data-id='Edit a copy']").click()
        self.tab.one("#copy-body").send_keys(Keys.END, "pot")
        self.tab.one("dialog .main").click()
        self.wait_for(".notes p", "The copy is job 2.")
        jobs = [{name: job[name] for name in ("text", *kept)} for job in self.jobs()]
        self.assertEqual(jobs, [{"text": "tea", **kept}, {"text": "teapot", **kept}])


class ConfiguredWorkTests(ConsoleCase):
    def make_config(self):
        sink = {"name": "export", "channel": "orders.*"}
        return CONFIG | {
            "schedules": [{"name": "report", "cron": "@yearly", "queue": "reports"}],
            "bridges": [{"kind": "nats", "servers": [f"127.0.0.1:{free_port()}"], "sinks": [sink]}],
        }

    def test_schedule_and_disconnected_bridge_are_shown(self):
        tab = self.tab
        operate(self.node, "publish", {"channel": "orders.1", "text": "tea"})
        sign_in(tab, self.node, "overview")
        self.wait_for(".attention li", "Bridge export is down, with a backlog of 1")
        tab.one(".attention a").click()
        tab.wait(lambda: "refused" in "".join(tab.texts(".detail .reason")))

        tab.driver.get(self.node.page + "console#/queues")
        tab.wait(lambda: tab.texts(".tools a") == ["Schedules"])
        tab.one(".tools a").click()
        self.wait_for(".sheet tbody a", "report")
        self.assertIn("UTC", tab.texts(".sheet tbody td"))
        tab.one(".sheet tbody a").send_keys(Keys.ENTER)
        self.wait_for(".detail [data-id='Queue'] a", "reports")
        self.assertRegex(tab.texts(".detail [data-id='Next run'] dd")[0], r"^in \d")
        self.assertEqual((tab.texts(".places [aria-current]"), tab.complaints()), (["Queues"], []))
