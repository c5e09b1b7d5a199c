"""Builds the assistant of the guide to streamed answers, and runs it on two nodes behind nginx, in Chromium.

All files, settings and commands come from the guide. The tests only decide when its model may produce each token.
"""

import re

from selenium.webdriver.support.expected_conditions import alert_is_present
from twisted.trial.unittest import SynchronousTestCase

from relay.test.support import polling
from relay.test.support.doc_samples import DOCS, samples
from relay.test.support.requirements import require
from relay.test.support.servers import npm
from relay.test.support.servers.browsers import Tab
from relay.test.support.servers.front_proxy import start_balancer
from relay.test.support.shipped.recipes import command_in
from relay.test.support.shipped.site import Node, Site

GUIDE = "guides/streamed-answers.md"
PACKAGES = npm.REACT | npm.VITE | npm.OPENAPI_TYPESCRIPT
ANSWER = "You asked: Why? Reload this page while I write, and no word will be missing."
WORDS = ANSWER.split()
GATED_MODEL = """
from pathlib import Path

GATES = Path({gates!r})
generate_freely = generate


async def generate(question):
    run = len(list(GATES.glob("*.started"))) + 1
    (GATES / f"{{run}}.started").touch()
    count = 0
    try:
        async for text in generate_freely(question):
            count += 1
            while not (GATES / f"{{run}}.{{count}}").exists():
                if (GATES / f"{{run}}.fail").exists():
                    raise ConnectionError("the model is down")
                await asyncio.sleep(0.02)
            yield f"{{run}}:{{text}}"
    finally:
        (GATES / f"{{run}}.ended").touch()
"""
"""Is appended to the guide's model. It numbers its runs from 1, and marks each token with that number."""


class AssistantCase(SynchronousTestCase):
    def setUp(self):
        require("checkout")
        self.site = Site()
        self.addCleanup(self.site.close)
        self.project = self.site.directory / "assistant"
        self.gates = self.site.directory / "gates"
        self.gates.mkdir()

        blocks = list(samples(DOCS / GUIDE))
        self.site.shell(command_in(GUIDE, "relay new"))
        self._write_files(blocks)
        self._configure(blocks)
        self._build(blocks)
        for host in (1, 2):
            self.site.add_node("assistant/relay.yaml", host=host)
        self.site.on_all_nodes(Node.start)
        self._log_in(start_balancer(self, [node.port_of("http") for node in self.site.nodes]))

    def _write_files(self, blocks):
        (self.project / "web").mkdir()
        for name, content in blocks[-1].setup.files:
            (self.project / name).write_text(content)
        with (self.project / "model.py").open("a") as model:
            model.write(GATED_MODEL.format(gates=str(self.gates)))

    def _configure(self, blocks):
        file = self.project / "relay.yaml"
        kept = re.sub(r"^(channels|handlers):\n( .*\n)+", "", file.read_text(), flags=re.MULTILINE)
        [proxies] = re.findall(r"`(proxies: .*?)`", (DOCS / GUIDE).read_text("utf-8"))
        kept = kept.replace("    http:", f"    {proxies}\n    http:")
        [procedure] = re.findall(r"add `(\S+)` to the permission `call`", (DOCS / GUIDE).read_text("utf-8"))
        kept = kept.replace("call: [", f"call: [{procedure}, ")
        added = "".join(block.code for block in blocks if block.language == "yaml")
        [existing_rules] = re.findall(r"^channels:\n(?: .*\n)+", file.read_text(), flags=re.MULTILINE)
        added = added.replace("channels:\n", existing_rules)
        redis = self.site.start_redis()
        file.write_text(kept + added.replace(":6379", f":{redis.port}"))

    def _build(self, blocks):
        # The packages are beside the project, because each node gets a copy of that.
        npm.install(self.site.directory, PACKAGES)
        [commands] = [block.code for block in blocks if "vite build" in block.code]
        # StrictMode repeats effects only in React's development build.
        self.site.shell(f"export NODE_ENV=development npm_config_offline=true\n{commands}", "assistant")

    def _log_in(self, port):
        self.token = self.site.nodes[0].relay("token", "create", "ann@example.org").strip()
        self.tab = Tab()
        self.addCleanup(self.tab.close)
        self.tab.driver.get(f"http://127.0.0.1:{port}/assistant/")
        self.paste_token()

    def paste_token(self):
        driver = self.tab.driver
        self.tab.wait(lambda: alert_is_present()(driver))
        driver.switch_to.alert.send_keys(self.token)
        driver.switch_to.alert.accept()

    def ask(self, question="Why?"):
        # React empties the form once the previous question has been sent.
        self.tab.wait(lambda: self.tab.one("input").get_property("value") == "")
        self.tab.one("input").send_keys(f"{question}\n")

    def allow(self, run, tokens):
        """Let a run of the model go on until it has produced this many tokens."""
        for count in range(1, tokens + 1):
            (self.gates / f"{run}.{count}").touch()

    def assert_shows(self, status, run=0, tokens=0):
        """Wait until the page has this status, and exactly the first tokens of that run."""
        expected = ["".join(f"{run}:{word} " for word in WORDS[:tokens]), status]

        def shown():
            return self.tab.texts("article, [role=status]")

        def describe():
            logs = "\n".join(node.log for node in self.site.nodes)
            return f"{expected} instead of {shown()}\n{self.tab.complaints()}\n{logs}"

        polling.wait_until(lambda: shown() == expected, describe, interval_s=0.1)
