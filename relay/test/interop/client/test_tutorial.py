"""Tests for the tutorial and its chat application, ``docs/examples/chat``."""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import urllib.request
import uuid
from pathlib import Path

from selenium.common.exceptions import TimeoutException
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.auth import hash_of
from relay.backend import Backend
from relay.client import connect
from relay.test.support.doc_samples import DOCS, SECRET, Setup, samples
from relay.test.support.doubts import DoubtCase, Program
from relay.test.support.paths import EXAMPLES
from relay.test.support.requirements import require
from relay.test.support.servers import browsers, npm
from relay.test.support.servers.node_process import inherited
from relay.test.support.ways_of_reading import WAYS_BY_NAME, ways_into
from relay.testing._process import responds_ok, spawn, wait_for_startup
from relay.util.ports import free_port

CHAT = EXAMPLES / "chat"
PAGES = sorted((DOCS / "getting-started").glob("tutorial*.md"))
PACKAGES = npm.REACT | npm.TYPESCRIPT | npm.VITE
TIMEOUT_S = 120
API_KEY = "relay_" + "k" * 43


def copy_example(target):
    """Copy the example without the files that running it leaves behind."""
    generated = [line.rstrip("/") for line in (CHAT / ".gitignore").read_text().split()]
    shutil.copytree(CHAT, target, ignore=shutil.ignore_patterns(*generated, ".ruff_cache"))


def contents(directory):
    return {str(path.relative_to(directory)): path.read_text() for path in directory.rglob("*") if path.is_file()}


class TutorialCase(SynchronousTestCase):
    def setUp(self):
        require("checkout")
        self.scratch = Path(tempfile.mkdtemp(prefix="relay-tutorial-"))
        self.addCleanup(shutil.rmtree, self.scratch)
        self.project = self.scratch / "example"
        copy_example(self.project)


class PageTests(TutorialCase):
    def test_production_writes_the_secrets_that_the_last_page_names(self):
        page = DOCS / "getting-started" / "tutorial-deployment.md"
        [commands] = [sample.code for sample in samples(page) if "relay production" in sample.code]
        (self.project / ".venv").symlink_to(sys.prefix)
        result = subprocess.run(["sh", "-ec", commands], cwd=self.project, capture_output=True, text=True, check=True)
        self.assertNotIn("user_budget", result.stderr)
        self.assertIn("https://chat.example.com", (self.project / "production" / "node1.yaml").read_text())
        named = re.findall(r"production/[\w./-]+", page.read_text("utf-8"))
        self.assertEqual([(self.project / name).is_file() for name in named], [True] * 3)

    def test_following_the_pages_recreates_the_example(self):
        """The first page's commands and the files that the pages show add up to the example, byte for byte."""
        [commands] = [
            sample.code
            for page in PAGES
            for sample in samples(page)
            if sample.language == "sh" and "mkdir" in sample.code
        ]
        commands = commands.replace("~/src/relay", shlex.quote(str(DOCS.parent)))
        subprocess.run(["sh", "-ec", commands], cwd=self.scratch, check=True)
        for page in PAGES:
            for name, code in list(samples(page))[-1].setup.files:
                self.assertIn(f"`{name}`:\n\n<!-- file {name} -->", page.read_text(), "the reader must see the name")
                (self.scratch / "chat" / name).write_text(code)
        built = contents(self.scratch / "chat")
        example = contents(self.project)
        del example["README.md"]
        self.assertEqual(sorted(built), sorted(example))
        for name, text in example.items():
            self.assertEqual(built[name], text, name)

    def test_pages_have_no_unchecked_code(self):
        for page in PAGES:
            pattern = r"^(.*)\n```(?:python|tsx?|ini)$"
            for before in re.findall(pattern, page.read_text(), re.MULTILINE):
                self.assertRegex(before, "^<!-- file ", page.name)

    def test_package_json_has_the_versions_that_are_tested(self):
        package = json.loads((CHAT / "web" / "package.json").read_text())
        dependencies = package["dependencies"] | package["devDependencies"]
        self.assertEqual(dependencies, PACKAGES | {"relay-messaging": "file:../vendor/relay-messaging.tgz"})
        self.assertEqual(package["scripts"]["build"], "tsc --strict && vite build")


class PrivateRoomTests(DoubtCase):
    """Runs the example's configuration and back end, with the Python client in the browser's place."""

    def setUp(self):
        require("checkout")
        keys = [{"name": "backend", "role": "publish", "hash": hash_of(API_KEY)}]
        self.node = self.start_node(Setup((CHAT / "relay.yaml").read_text()), {"api": {"keys": keys}})
        self.port = free_port()
        variables = {"RELAY_HTTP_URL": self.node.page, "RELAY_API_KEY": API_KEY, "TOKEN_KEY": SECRET}
        command = [sys.executable, "-B", "-m", "uvicorn", f"--app-dir={CHAT}", f"--port={self.port}", "app.api:app"]
        back_end = Program(command, inherited() | variables)
        self.addCleanup(back_end.close)
        back_end.start()
        back_end.wait_until(lambda: responds_ok(self.port, "/api/users"))

    def post(self, user, path, body=None):
        headers = {"Content-Type": "application/json", "X-Demo-User": user}
        request = urllib.request.Request(f"http://127.0.0.1:{self.port}/api/{path}", json.dumps(body).encode(), headers)
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=TIMEOUT_S) as response:
            return json.load(response)

    async def write_in_payroll(self):
        await asyncio.to_thread(self.post, "ann", "rooms/payroll/messages", {"id": str(uuid.uuid4()), "text": "Hello"})

    async def test_member_of_another_room_has_no_way_in(self):
        permissions = {"subscribe": ["**"], "presence": ["**"]}
        token = Backend(self.node.page, secret=SECRET).token("auditor", permissions=permissions)
        async with await connect(self.node.websocket, token=token) as auditor:
            ways = await ways_into(auditor, "room.payroll", self.write_in_payroll)
            self.assertLessEqual(WAYS_BY_NAME | {"pattern"}, ways)

        async with await connect(self.node.websocket, token=self.post("bob", "token")) as bob:
            await bob.subscribe("room.design", lambda event: None, token=self.post("bob", "rooms/design/token"))
            self.assertEqual(await ways_into(bob, "room.payroll", self.write_in_payroll), set())


class ApplicationTests(TutorialCase):
    def spawn(self, name, *command):
        """Start a program in the project, with its output in the file ``name``."""
        with (self.scratch / name).open("wb") as log:
            process = spawn(command, log, cwd=self.project, env=inherited())
        self.addCleanup(process.wait, TIMEOUT_S)
        self.addCleanup(process.terminate)
        return process

    def output(self, name):
        return (self.scratch / name).read_text()

    def install(self):
        """Provide what ``./install`` would, from this environment and the npm cache, because it takes minutes."""
        npm.install(self.project / "web", PACKAGES)
        python = self.project / ".venv" / "bin" / "python"
        python.parent.mkdir(parents=True)
        python.write_text(f'#!/bin/sh\nexec {shlex.quote(sys.executable)} "$@"\n')
        python.chmod(0o755)

    def browser(self):
        tab = browsers.Tab()
        self.addCleanup(tab.close)
        return tab

    def expect(self, tab, css, texts):
        """Wait until the elements that match ``css`` have exactly these texts."""
        with contextlib.suppress(TimeoutException):
            tab.wait(lambda: tab.texts(css) == texts)
        self.assertEqual(tab.texts(css), texts, self.output("start"))

    def sign_in(self, tab, user):
        tab.driver.get(self.url)
        self.expect(tab, ".sign-in a", ["ann", "bob", "cleo"])
        tab.one(f"a[href='?user={user}']").click()
        self.expect(tab, "[role=status]", ["connected"])

    def say(self, tab, text):
        tab.one("form input").send_keys(text + "\n")
        tab.wait(lambda: tab.one("form input").get_property("value") == "")

    def post(self, user, room, text):
        body = json.dumps({"id": str(uuid.uuid4()), "text": text}).encode()
        headers = {"Content-Type": "application/json", "X-Demo-User": user}
        request = urllib.request.Request(f"{self.url}api/rooms/{room}/messages", body, headers)
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=TIMEOUT_S).close()

    def test_two_users_chat(self):
        """``./start`` type-checks, builds and runs the application, two browsers use it, and its own tests pass."""
        require("npm", "chromedriver")
        self.install()
        ports = free_port(), free_port()
        self.url = f"http://127.0.0.1:{ports[0]}/"
        start = self.spawn("start", "./start", f"--port={ports[0]}", f"--relay-port={ports[1]}")
        tests = self.spawn("pytest", sys.executable, "-m", "pytest", "-W", "error")
        ann = self.browser()
        bob = self.browser()
        self.assertEqual(tests.wait(TIMEOUT_S), 0, self.output("pytest"))
        failure = wait_for_startup(start, lambda: f"The chat is at {self.url}" in self.output("start"), TIMEOUT_S)
        self.assertIsNone(failure, self.output("start"))

        # History comes in pages of 20.
        earlier = [f"message {number}" for number in range(25)]
        for text in earlier:
            self.post("cleo", "general", text)
        self.sign_in(ann, "ann")
        self.expect(ann, ".messages li p", earlier[5:])
        older = ann.one(".messages > button")
        ann.driver.execute_script("arguments[0].scrollIntoView()", older)  # WebDriver cannot scroll a reversed column.
        older.click()
        self.expect(ann, ".messages li p", earlier)
        self.expect(ann, ".messages > button", [])

        # A mention waits for a user who is offline.
        ann.one("nav button:nth-of-type(2)").click()
        self.expect(ann, ".messages > p", ["No messages yet."])
        self.expect(ann, ".online li", ["ann"])
        self.say(ann, "@bob <b>ready</b>?")
        self.sign_in(bob, "bob")
        self.expect(bob, "nav button", ["# general", "# design"])
        self.expect(bob, ".mentions button", ["ann in #design @bob <b>ready</b>?"])
        bob.one(".mentions button").click()
        self.expect(bob, ".mentions button", [])

        # Both see each other, and each other's messages.
        self.expect(bob, ".messages li p", ["@bob <b>ready</b>?"])
        self.say(bob, "Yes, @ann")
        for tab in (ann, bob):
            self.expect(tab, ".online li", ["ann", "bob"])
            self.expect(tab, ".messages li p", ["@bob <b>ready</b>?", "Yes, @ann"])
        self.expect(ann, ".mentions span", ["Yes, @ann"])

        # A reload stays in the room.
        ann.driver.refresh()
        self.expect(ann, ".room h1", ["# design"])
        self.expect(ann, ".messages li p", ["@bob <b>ready</b>?", "Yes, @ann"])
        self.expect(ann, ".online li", ["ann", "bob"])

        # Each mention is acknowledged when it arrives, so none may be dropped from the list.
        for number in range(60):
            self.post("cleo", "general", f"@bob {number}")
        bob.wait(lambda: len(bob.texts(".mentions button")) == 60, TIMEOUT_S)

        # A user who switches rooms leaves the list of names.
        bob.one("nav button").click()
        self.expect(ann, ".online li", ["ann"])
        self.assertEqual(ann.complaints() + bob.complaints(), [])

        for tab in (ann, bob):
            tab.driver.get("about:blank")
        start.send_signal(signal.SIGINT)
        self.assertEqual(start.wait(TIMEOUT_S), 0, self.output("start"))
        self.assertNotIn("Traceback", self.output("start"))
        for port in ports:
            socket.create_server(("127.0.0.1", port)).close()  # This fails if a server is still listening.
