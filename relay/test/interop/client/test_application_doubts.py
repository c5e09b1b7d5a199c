"""Puts doubts to the samples that applications start from: the new project, the tutorial and several guides."""

import asyncio
import socket
import sys

import yaml
from click.testing import CliRunner

from relay.admin.auth import hash_of
from relay.backend import Backend
from relay.cli.new import new
from relay.test.support.doc_samples import SECRET, Setup, node_for
from relay.test.support.doubts import DoubtCase, Program, node_down, sample_with
from relay.test.support.paths import EXAMPLES
from relay.test.support.polling import TIMEOUT_S, wait_until
from relay.test.support.requirements import require
from relay.test.support.servers.browsers import Tab
from relay.test.support.servers.node_process import inherited

TOKENS = "auth: {jwt: [{algorithms: [HS256], secret: {env: TOKEN_KEY}, leeway_s: 0}]}\n"
API_KEY = "relay_" + "k" * 43
BACKEND_KEY = {"api": {"keys": [{"name": "backend", "role": "publish", "hash": hash_of(API_KEY)}]}}
REPORT_PROGRESS = """
console.warn = console.log;
window.EventSource = class extends EventSource {
  constructor(url) {
    super(url);
    this.addEventListener("position", () => console.log("stream has begun"));
  }
};
"""
NOTIFY_AND_MAIL = """
from types import SimpleNamespace

from django.conf import settings

from relay.backend import Backend

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}})
with transaction.atomic():
    notify(Backend("http://127.0.0.1:8080"), SimpleNamespace(pk=1), "shipped")
    transaction.on_commit(lambda: print("the mail was sent"))
"""


def backend_of(node):
    return Backend(node.page, api_key=API_KEY, secret=SECRET)


class NewProjectTests(DoubtCase):
    def start_project(self):
        """Start a node with the pages, channels and permissions of ``relay new``."""
        node = node_for(Setup(TOKENS))
        self.addCleanup(node.close)
        project = node.folder / "shop"
        CliRunner().invoke(new, [str(project)], catch_exceptions=False)
        settings = yaml.safe_load((project / "relay.yaml").read_text())
        node.config |= BACKEND_KEY | {"channels": settings["channels"]}
        node.config["auth"]["jwt"][0]["permissions"] = settings["auth"]["jwt"][0]["permissions"]
        node.config["listeners"][0]["http"] = {"files": str(project / "public")}
        return node.start()

    def assert_shows(self, tab, *texts):
        wait_until(lambda: tab.texts("#messages p") == list(texts), lambda: tab.texts("body"), interval_s=0.05)

    def test_page_shows_what_was_said_between_a_restart_and_its_return(self):
        node = self.start_project()
        backend = backend_of(node)
        network = self.network_to(node)
        tab = Tab()
        self.addCleanup(tab.close)
        backend.publish("chat", {"author": "bob", "text": "before"})
        tab.driver.get(f"{network.page}#token={backend.token('ann')}")
        self.assert_shows(tab, "before")

        with network.silent():
            node.kill()
            node.start()
            backend.publish("chat", {"author": "bob", "text": "meanwhile"})
        self.assert_shows(tab, "meanwhile")
        backend.publish("chat", {"author": "bob", "text": "after"})
        self.assert_shows(tab, "meanwhile", "after")


class TutorialTests(DoubtCase):
    async def test_worker_that_starts_before_the_node_waits_for_it(self):
        require("checkout")
        node = self.start_node(Setup(TOKENS), BACKEND_KEY)
        backend = backend_of(node)
        backend.enqueue("jobs.mentions", {"id": "1", "room": "design", "author": "ann", "text": "@bob hello"})
        variables = {"RELAY_HTTP_URL": node.page.rstrip("/"), "RELAY_API_KEY": API_KEY, "TOKEN_KEY": SECRET}
        variables["PYTHONPATH"] = str(EXAMPLES / "chat")
        worker = Program([sys.executable, "-B", "-m", "app.worker"], inherited() | variables)
        self.addCleanup(worker.close)

        with node_down(node), socket.create_server(("127.0.0.1", node.web)) as port:
            port.settimeout(TIMEOUT_S)
            worker.start()
            port.accept()[0].close()  # The worker's first attempt has now failed.

        bob = await self.connect(node, token=backend.token("bob"))
        mention = await asyncio.wait_for(anext(aiter(bob.consume("$inbox"))), TIMEOUT_S)
        self.assertEqual(mention.value["text"], "@bob hello")


class ServerSentEventsTests(DoubtCase):
    def setUp(self):
        self.node = node_for(Setup(TOKENS + "channels: [{pattern: news, history: {kind: durable}}]"))
        self.addCleanup(self.node.close)
        self.site = self.node.folder / "site"
        self.site.mkdir()
        self.node.config |= BACKEND_KEY
        self.node.config["listeners"][0]["http"] = {"files": str(self.site)}
        self.node.start()
        self.backend = backend_of(self.node)

    def offer_token(self):
        (self.site / "relay-token").write_text(self.backend.token("ann", permissions={"subscribe": ["news"]}))

    def test_page_with_a_ticket_gets_what_it_missed_in_two_outages(self):
        """The first comes before any message, and lasts until the page has failed to get a token."""
        self.offer_token()
        network = self.network_to(self.node)
        sample = sample_with("guides/server-sent-events.md", "/api/v1/ticket")
        page = self.open_page(REPORT_PROGRESS + sample.code, network)
        page.expect("stream has begun")

        with network.silent():
            (self.site / "relay-token").unlink()
            self.backend.publish("news", "first")
        page.expect("no token")
        self.offer_token()
        page.expect("first")

        with network.silent():
            self.backend.publish("news", "second")
        page.expect("second")
        self.assertEqual(page.log.count("first"), 1)


class PresenceTests(DoubtCase):
    async def test_member_without_info_is_announced(self):
        sample = sample_with("guides/presence.md", "onJoined")
        node = self.start_node(sample.setup)
        ann = self.start_program(sample.code, node, language="js")
        ann.expect("bob left")
        eve = await self.connect(node, user="eve")
        await eve.subscribe("room.1")
        await eve.close()
        ann.expect("eve left")
        self.assertIn("eve joined", ann.log)


class GameTests(DoubtCase):
    async def test_invitation_waits_for_a_player_whose_link_is_silent(self):
        node = self.start_node(sample_with("guides/games.md", 'print("race over:"').setup, BACKEND_KEY)
        node.environment["API_KEY"] = API_KEY
        network = self.network_to(node)
        await self.connect(network, user="ann")
        with network.silent():
            backend = self.start_program(sample_with("guides/games.md", '"invitation"').code, node)
            self.assertEqual(backend.process.wait(TIMEOUT_S), 0, backend.log)

        ann = await self.connect(node, user="ann")
        invitation = await asyncio.wait_for(anext(aiter(ann.consume("$inbox"))), TIMEOUT_S)
        room = await ann.rooms.join(invitation.value["room"], code=invitation.value["code"])
        self.assertEqual(room.state["cars"][room.member]["driver"], "ann")


class DjangoTests(DoubtCase):
    def test_transaction_s_other_callbacks_run_while_the_node_is_down(self):
        node = node_for(Setup())
        self.addCleanup(node.close)
        program = self.start_program(sample_with("guides/django.md", "on_commit").code + NOTIFY_AND_MAIL, node)
        self.assertEqual(program.process.wait(TIMEOUT_S), 0, program.log)
        self.assertIn("the mail was sent", program.log)
        self.assertIn("Unavailable", program.log)
