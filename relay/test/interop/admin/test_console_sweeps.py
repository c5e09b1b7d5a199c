"""Takes every action of the console through failures, and every page through a node that dies, in Chromium.

The pages and actions are found by following the console's own links and buttons, so a new one is tested too. If a new
action needs something to act on, ``Stock`` must provide it, or else the sweep reports that it never saw its operation.
"""

import json
import re
import time
from contextlib import AsyncExitStack
from importlib.resources import files
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlencode

from relay.admin.schema.catalog import OPERATIONS
from relay.client.aio import connect
from relay.client.tunnels.options import Exposure
from relay.client.tunnels.tunnels import Tunnels
from relay.test.support.fixtures.console import CHANGES, ConsoleCase, InCluster, OnRedis, WithWorkers
from relay.test.support.polling import wait_until
from relay.test.support.servers.browsers import Loop
from relay.test.tools.console_world import sign_in
from relay.util.ports import free_port

HOST = "127.0.0.1"
IRREVERSIBLE = {"cluster.remove"}
"""These are only refused here. ``test_admin_fanout_nodes`` changes the members of a cluster through the console."""
PAGES_WITHOUT_DATA = ("trace", "try", "tokens", "api")

OFFERED = """
const offered = () => {
  for (const each of document.querySelectorAll("main details")) each.open ||= Boolean(each.querySelector("form"));
  document.querySelector(".job-table tbody input:not(:checked)")?.click();
  return [...(document.querySelector("dialog[open]") ?? document).querySelectorAll("[data-action]:enabled")]
    .filter((button) => button.checkVisibility());
};
const labelOf = (button) => `${button.textContent.replace(/\\d+/, "N")}${button.type === "submit" ? " (form)" : ""}`;
"""
PRESS = (
    OFFERED
    + """
const [label, row, values, fault, isDouble, done] = arguments;
const rowOf = (button) => button.closest("[data-id]:not(button)")?.dataset.id ?? "";
const button = offered().findLast((each) => labelOf(each) === label && (row === null || rowOf(each) === row));
if (!button) return done(null);
const pressedRow = rowOf(button);

function press(target) {
  for (const field of target.form?.elements ?? []) {
    if (!(field.id in values) && !(field.required && !field.value)) continue;
    field.value = values[field.id] ?? "probe";
    field.dispatchEvent(new Event("input", { bubbles: true }));
  }
  target.click();
  if (isDouble) target.click();
}

function finish() {
  clearInterval(watching);
  document.removeEventListener("acted", finish);
  const secondClick = new MouseEvent("click", { detail: 2, bubbles: true, cancelable: true });
  if (isDouble && button.isConnected) button.dispatchEvent(secondClick);
  const notices = [...document.querySelectorAll(".notes p")].map((each) => [each.dataset.outcome, each.textContent]);
  const isAsking = () => Boolean(document.querySelector("#confirm-title"));
  setTimeout(() => done({ sent, notices, question, row: pressedRow, isAsking: isAsking() }), 30);
}

let question = "";
const watching = setInterval(() => {
  const dialog = [...document.querySelectorAll("dialog[open]")].at(-1);
  if (!dialog || dialog.contains(button)) return;
  const yes = dialog.querySelector("[value=yes]");
  if (yes) question = dialog.innerText;
  if (yes && yes.textContent !== "Send again") return press(yes);
  if (yes) dialog.close();
  setTimeout(finish, 30);
  clearInterval(watching);
}, 10);
document.addEventListener("acted", finish);
Object.assign(window, { sent: [], faults: [fault] });
press(button);
"""
)
"""Presses a button, fills in its form and confirms. It declines to send a message again."""
GREEN_PARTS = """
[...document.querySelectorAll("main .dot, main .link")].filter((each) => {
  const { backgroundColor, stroke } = getComputedStyle(each);
  return [backgroundColor, stroke].some((color) => ["rgb(21, 127, 69)", "rgb(76, 194, 126)"].includes(color));
}).length
"""


class Tally:
    def add(self, path: str) -> None:
        with open(path, "a") as file:
            file.write("x")


class Counter:
    name = "counter"

    def routes(self):
        return [Tally()]


class Stock:
    """Gives the console's actions something to act on, and measures what they have changed."""

    def __init__(self, case):
        self._case = case
        self._operate = case.operate
        self._clients = []
        self._tunnel = AsyncExitStack()
        self._loop = Loop()
        case.addCleanup(self._loop.close)
        case.addCleanup(lambda: self._loop.run(self._tunnel.aclose()))
        self.calls = case.node.folder / "calls"
        self.calls.touch()
        self.values = {
            "try-name": "orders.1",
            "say": "tea",
            "document-text": "[2]",
            "config-text": "limits: {}",
            "confirm-text": "acme",  # A realm's name, which also serves as a user and as a reason.
            "drain-over": "3600",
            "logger": "relay.probe",
            "listener-settings": f"address: tcp:{free_port()}:interface={HOST}",
        }
        """What to type into the fields, by ID."""
        for name in ("y-stopped", "z-running"):
            self._operate("listener.start", listener=name, settings=f"address: tcp:{free_port()}:interface={HOST}")
        self._restorations = 0

    def restore(self):
        operate = self._operate
        self._restorations += 1
        operate("drain.cancel")
        for listener in self._listening() - {"web", "stream", "z-running"}:
            operate("listener.stop", listener=listener)
        if "z-running" not in self._listening():
            operate("listener.start", listener="z-running")
        operate("logger.set", logger="relay.other", level="error")
        operate("logger.reset", logger="relay.probe")
        operate("channel.purge", channel="orders.1")
        operate("publish", channel="orders.1", text="tea", retained=True)
        operate("channel.subscribe", channel="orders.1", user="ann")
        operate("channel.unsubscribe", channel="orders.1", user="acme")
        if self._case.has_keys:
            operate("kv.save", name="prices", text="[1]", revision=sum(each["revision"] for each in self._documents()))
        self.values["token"] = operate("token.issue", user="bob")["token"]
        self.values["listener-name"] = f"new{self._restorations}"
        operate("publish", realm="acme", channel="orders.1", text="tea", retained=True)
        self._restore_sessions()
        self._restore_jobs()
        if not operate("tunnel.list")["tunnels"]:
            self._loop.run(self._open_tunnel())

    def _restore_sessions(self):
        self._operate("session.end", user="ann")
        for client in self._clients:
            client.close()
        self._clients = [self._case.connect("ann"), self._case.connect("zoe")]

    def _restore_jobs(self):
        operate = self._operate
        for queue in ("parcels", "refunds"):
            for operation in ("purge", "remove", "resume", "forget"):
                operate(f"queue.{operation}", queue=queue)
        worker = self._clients[1]
        worker.ask(kind="consume", name="refunds")
        operate("enqueue", queue="refunds", text="ink")
        worker.ask(kind="nack", name="refunds", offset=worker.hear("push")["offset"], body={"dead": True})
        worker.ask(kind="unconsume", name="refunds")
        operate("queue.pause", queue="refunds")
        operate("enqueue", queue="parcels", text="tea", deliver_at=int(time.time() + 3600) * 1000)

    async def _open_tunnel(self):
        await self._tunnel.aclose()
        node = self._case.node
        client = await self._tunnel.enter_async_context(await connect(node.tcp, user="laptop"))
        tunnels = await self._tunnel.enter_async_context(Tunnels(client))
        await tunnels.expose(Exposure(kind="tcp", name="web", target=f"{HOST}:{node.web}"))

    def _listening(self):
        return {
            each["listener"] for each in self._operate("listener.list")["listeners"] if each["state"] == "listening"
        }

    def _documents(self):
        return self._operate("kv.documents")["documents"] if self._case.has_keys else []

    def measure(self):
        """Return the node's state as numbers."""
        operate = self._operate
        user = operate("user.show", user="ann")
        state = {
            "acme": len(operate("retained.list", realm="acme")["values"]),
            "calls": self.calls.stat().st_size,
            "publications": len(operate("channel.history", channel="orders.1")["messages"]),
            "last values": len(operate("retained.list")["values"]),
            "memberships": len(user["memberships"] + operate("user.show", user="acme")["memberships"]),
            "saves": sum(each["version"] for each in self._documents()),
            "listeners": len(self._listening()),
            "loggers": len(operate("logger.list")["loggers"]),
            "valid tokens": operate("token.check", token=self.values["token"])["valid"],
            "draining": operate("drain.show")["state"] != "open",
        }
        if not state["draining"]:  # Otherwise clients leave by themselves.
            state |= {"sessions": user["sessions"], "tunnels": len(operate("tunnel.list")["tunnels"])}
        queues = {each["queue"]: each for each in operate("queue.list")["queues"]}
        for name in ("parcels", "refunds"):
            state |= {f"{name} {key}": queues.get(name, {}).get(key, 0) for key in ("waiting", "dead", "paused")}
        state["delayed"] = len(operate("queue.jobs", queue="parcels", state="delayed")["jobs"])
        return state

    def changes_since(self, before):
        return {key: value - before[key] for key, value in self.measure().items() if value != before.get(key, value)}


class Place(NamedTuple):
    """A page, and the position of the row whose details are open, in the order of the rows' texts."""

    page: str
    row: int | None = None


class Action(NamedTuple):
    """A button, and those that must be pressed before it appears."""

    place: Place
    labels: tuple[str, ...]


class SweepCase(ConsoleCase):
    has_keys = True

    def setUp(self):
        hook = {"name": "shop", "url": f"http://{HOST}:{free_port()}/", "secret": "a secret of 16 bytes"}
        self.start_nodes(
            handlers={"plugins": [f"{__name__}:Counter"]},
            tunnels={"interface": HOST, "quota": {"ports": [free_port()]}},
            webhooks=[hook],
        )
        self.stock = Stock(self)
        self.stock.restore()
        sign_in(self.tab, self.node, "overview")

    def links(self, css):
        links = "[...document.querySelectorAll(arguments[0])].sort((one, two) => one.text.localeCompare(two.text))"
        return self.run_script(f"return {links}.map((link) => link.hash.slice(2))", css)

    def rows(self):
        return self.links(".list tbody a[data-row]")

    def go(self, place):
        self.open("schedules")  # Otherwise the page would keep its state.
        self.open(place.page)
        if place.row is not None:
            self.open(self.rows()[place.row])

    def visit_places(self):
        """Open each page and the details of its first rows, and yield the place."""
        call = {"what": "call", "name": "tally.add", "value": json.dumps(str(self.stock.calls))}
        pages = [*self.links("nav.places a"), f"try?{urlencode(call)}"]
        pages = [page for page in pages if self.has_keys or page != "keys"]
        for page in pages:
            self.open(page)
            pages += [link for link in self.links(".tools a, .views a, .scope a") if link not in pages]
            yield Place(page)
            for number, row in enumerate(self.rows()[:2]):
                self.open(row)
                yield Place(page, number)


class ActionSweep:
    def offered(self, place, before=()):
        """Return the actions that the page offers, each under a key that identifies it."""
        labels = self.run_script(f"{OFFERED} return offered().map(labelOf)")
        kind = re.sub(r"^retained$", "channels", place.page.partition("&")[0])
        return {(kind, label): Action(place, (*before, label)) for label in labels}

    def press(self, label, fault=None, row=None, is_double=False):
        values = self.stock.values
        if "what=call" in self.tab.driver.current_url:
            values = {}
        pressed = self.tab.driver.execute_async_script(PRESS, label, row, values, fault, is_double)
        self.wait_until_loaded()
        return pressed

    def prepare(self, action):
        """Bring the node and the page to where the action is offered, and return the node's state."""
        self.stock.restore()
        self.go(action.place)
        for label in action.labels[:-1]:
            self.press(label)
        return self.stock.measure()

    def count_done(self, operations):
        """Count the lines of the audit log that say that one of the operations was done."""
        audited = [name for name in set(operations) if OPERATIONS[name].permission != "publish"]
        return sum(len(re.findall(rf"key ops from [\d.]+: {name} .*: done", self.node.log)) for name in audited)

    def assert_outcome(self, pressed, outcome):
        self.assertEqual([each for each, _ in pressed["notices"]], [outcome], pressed)

    def check_refusal(self, action):
        before = self.prepare(action)
        pressed = self.press(action.labels[-1], "refuse")
        if pressed["sent"]:
            self.assert_outcome(pressed, "refused")
            self.assertIn("needs the permission", pressed["notices"][0][1])
        if pressed["question"]:
            self.assertRegex(pressed["question"], r"(In realm (default|acme)|For all realms), (on|through) node \S+")
        self.assertEqual(self.stock.changes_since(before), {})
        return pressed["sent"]

    def check_double_click(self, action, operations):
        """Return what the action changes."""
        self.sign_in_again()
        before = self.prepare(action)
        done_before = self.count_done(operations)
        pressed = self.press(action.labels[-1], is_double=True)
        self.assert_outcome(pressed, "done")
        self.assertEqual((pressed["sent"], pressed["isAsking"]), (operations, False))
        changes = self.stock.changes_since(before)
        if OPERATIONS[operations[0]].permission == "publish":
            self.assertEqual(list(changes.values()), [1])
        else:
            wait_until(lambda: self.count_done(operations) == done_before + len(operations), "the audit line")
        return changes

    def check_lost_reply(self, action, changes):
        before = self.prepare(action)
        address = self.run_script("return location.hash.slice(2)")
        pressed = self.press(action.labels[-1], "lose")
        self.assert_outcome(pressed, "unknown")
        self.assertEqual(self.stock.changes_since(before), changes)

        self.sign_in_again()
        self.open(address)
        if action.labels[:-1] == ("Edit a copy",):
            self.press("Edit a copy")
        self.press(action.labels[-1], row=pressed["row"])
        self.assertEqual(self.stock.changes_since(before), changes, "the repetition has changed something")

    def test_every_action_reports_what_has_happened(self):
        actions = {}
        for place in self.visit_places():
            actions = self.offered(place) | actions
        waiting = [action for action in actions.values() if action.labels[0] not in ("CSV", "JSON")]
        seen = set()
        for action in waiting:
            try:
                operations = self.check_refusal(action)
                seen.update(operations)
                is_repeatable = operations and IRREVERSIBLE.isdisjoint(operations)
                changes = self.check_double_click(action, operations) if is_repeatable else None
                for key, further in self.offered(action.place, action.labels).items():
                    if actions.setdefault(key, further) is further and further.labels[-1] not in ("CSV", "JSON"):
                        waiting.append(further)
                if is_repeatable:
                    self.check_lost_reply(action, changes)
            except Exception as error:
                error.add_note(f"in {action}")
                raise

        source = "".join(path.read_text("utf-8") for path in Path(str(files("relay") / "admin/console")).glob("*.js"))
        named = {name for name in CHANGES if re.search(rf'(send\(|for\w+: )"{name}"', source)}
        self.assertEqual(named - seen - self.absent_operations, set())
        self.assertEqual([line for line in self.tab.complaints() if "Uncaught" in line], [])


class PageSweep:
    def each_tab(self, tabs):
        """Show one tab at a time. A headless browser would let them all poll at once."""
        for handle, address in tabs.items():
            self.tab.driver.switch_to.window(handle)
            self.run_script("window.isHidden = false")
            self.poll()
            yield address
            self.run_script("window.isHidden = true")

    def test_every_page_says_that_its_node_is_dead_and_recovers(self):
        addresses = [self.tab.driver.current_url for place in self.visit_places() if not place.row]
        tabs = {}
        green_parts = 0
        for address in addresses:
            self.run_script("window.isHidden = true")
            self.tab.driver.switch_to.new_window("tab")
            self.intercept()
            self.tab.driver.get(address)
            self.wait_until_loaded()
            green_parts += self.run_script(f"return {GREEN_PARTS.strip()}")
            tabs[self.tab.driver.current_window_handle] = self.tab.driver.current_url
        self.assertGreater(green_parts, 0)

        self.node.kill()
        for address in self.each_tab(tabs):
            self.wait_for(".banner:not([hidden])", "not responding")
            if not address.partition("#/")[2].startswith(PAGES_WITHOUT_DATA):
                self.wait_for("main .stale .failed", "may be out of date")
                self.wait_for(".under", "State unknown")
                self.wait_for_script("!document.querySelector('main [data-action]:enabled')")
            self.wait_for_script(f"{GREEN_PARTS.strip()} === 0")

        self.node.start()
        self.wait_until_well()
        for address in self.each_tab(tabs):
            self.wait_for_script("!document.querySelector('.banner.stale')")
            if self.tab.texts("#key"):
                self.assertEqual(len(self.nodes), 1, "another node has the login")
                self.enter_key()
            # An open row's item may have gone with the node, which its panel then says.
            self.wait_for_script("!document.querySelector('main > .stale, .list.stale')")
            self.assertEqual(self.tab.driver.current_url, address)
        self.assertEqual([line for line in self.tab.complaints() if "Uncaught" in line], [])


class NodeTests(ActionSweep, PageSweep, SweepCase):
    absent_operations = frozenset(("cluster.transfer",))


class ClusterTests(InCluster, ActionSweep, PageSweep, SweepCase):
    absent_operations = frozenset()


class WorkerTests(WithWorkers, NodeTests):
    pass


class RedisTests(OnRedis, NodeTests):
    has_keys = False
    absent_operations = NodeTests.absent_operations | {"kv.save"}
