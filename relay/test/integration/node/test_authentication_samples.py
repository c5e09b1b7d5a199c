"""Adds the samples of the authentication guide to the files that ``relay init`` writes, and logs in with them."""

import asyncio
import copy
import json
import re
import tempfile
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import jwt
import yaml
from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase
from websockets.sync.client import connect as open_websocket

from relay.cli import init
from relay.cli.config_check import examine
from relay.cli.main import cli
from relay.client.aio import connect
from relay.errors import Denied, RelayError
from relay.test.support.paths import DOCS
from relay.test.support.polling import TIMEOUT_S, wait_until
from relay.test.support.requirements import require
from relay.test.support.servers.node_process import NodeProcess
from relay.util.ports import free_port

ENVIRONMENT = {"TOKEN_KEY": "the key with which the back end signs tokens"}
PASSWORD = "correct horse battery staple"


class LoginView(BaseHTTPRequestHandler):
    """An application's view, which knows one session cookie."""

    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        is_known = (self.headers["Cookie"], self.headers["Accept-Language"]) == ("sessionid=known", "fr")
        body = b'{"user": "carol"}' if is_known else b"{}"
        self.send_response(200 if is_known else 401)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *arguments):
        """Keep the test's output clean."""


def add(settings, sample):
    """Merge ``sample`` into ``settings`` as a reader does: sections are joined, and lists get further entries."""
    for name, value in sample.items():
        if isinstance(value, dict):
            add(settings.setdefault(name, {}), value)
        elif isinstance(value, list):
            settings.setdefault(name, []).extend(value)
        else:
            settings[name] = value


def relay(*arguments, **options):
    result = CliRunner().invoke(cli, arguments, env=ENVIRONMENT, catch_exceptions=False, **options)
    assert result.exit_code == 0, result.output
    return result.stdout


def run_as(node, action, **credentials):
    async def run():
        async with await connect(node.tcp, **credentials) as client:
            await action(client)
            return client.welcome.user

    return asyncio.run(run())


class SampleTests(SynchronousTestCase):
    def setUp(self):
        require("checkout")
        view = ThreadingHTTPServer(("127.0.0.1", 0), LoginView)
        threading.Thread(target=view.serve_forever, args=(0.05,), daemon=True).start()
        self.addCleanup(view.server_close)
        self.addCleanup(view.shutdown)

        self.guide = (DOCS / "guides" / "authentication.md").read_text("utf-8")
        password_hash = relay("config", "password", input=f"{PASSWORD}\n{PASSWORD}\n").split()[-1]
        text = self.guide.replace("scrypt$…", password_hash).replace(":8001/", f":{view.server_port}/")
        self.samples = [yaml.safe_load(block) for block in re.findall(r"```yaml\n(.*?)```", text, re.DOTALL)]

    def start(self, samples, *init_options):
        """Run ``relay init``, add ``samples``, and start every node of the file on free ports."""
        path = Path(self.enterContext(tempfile.TemporaryDirectory())) / "relay.yaml"
        self.patch(init, "check_ports", lambda config: ())
        output = relay("init", str(path), *init_options)
        self.operator_key = re.findall(r"relay_[\w-]{20,}", output)[-1]
        self.earlier_token = relay("token", "create", "bob", "--config", str(path)).strip()

        settings = yaml.safe_load(path.read_text())
        for sample in samples:
            add(settings, sample)

        link_ports = [free_port() for _ in settings.get("cluster", {"peers": [None]})["peers"]]
        nodes = [
            self.create_node(copy.deepcopy(settings), number, link_ports) for number in range(1, len(link_ports) + 1)
        ]
        nodes[0].write_config()
        errors, notes = examine(str(nodes[0].file), ENVIRONMENT)
        self.assertEqual((errors, [note for note in notes if "auth." in note]), ([], []))
        for node in nodes:
            node.start()
        wait_until(lambda: self.can_log_in(nodes[0], self.earlier_token), "the file's own tokens to work")
        return nodes[0]

    def create_node(self, settings, number, link_ports):
        del settings["data"]
        node = NodeProcess(settings)
        self.addCleanup(node.close)
        node.environment = ENVIRONMENT
        for listener, port in zip(node.config["listeners"], (node.web, node.stream), strict=True):
            listener["address"] = f"tcp:{port}:interface=127.0.0.1"
        if "cluster" in settings:
            node.config["cluster"] |= {"node": number, "listen": f"tcp:{link_ports[number - 1]}:interface=127.0.0.1"}
            for peer, port in zip(node.config["cluster"]["peers"], link_ports, strict=True):
                peer["address"] = f"tcp:127.0.0.1:{port}"
        return node

    def can_log_in(self, node, token):
        try:
            return run_as(node, lambda client: client.subscribe("lobby"), token=token)
        except RelayError as error:
            if not error.temporary:
                raise
            return False

    def check_jwt(self, node):
        """Create the token with the command that follows the sample."""
        (command,) = re.findall(r"`relay (token create [^`]*)`", self.guide)[-1:]
        token = relay(*command.split(), "--config", str(node.file)).strip()
        self.assertEqual(run_as(node, lambda client: client.subscribe("news"), token=token), "ann")
        self.assertRaises(Denied, run_as, node, lambda client: client.subscribe("user.bob.mail"), token=token)

    def check_static(self, node):
        def publish(client):
            return client.publish("devices.sensor-1.temperature", 21)

        self.assertEqual(run_as(node, publish, user="sensor-1", password=PASSWORD), "sensor-1")
        self.assertRaises(RelayError, run_as, node, publish, user="sensor-1", password="a wrong one")

    def check_http(self, node):
        def greet(cookie):
            headers = {"Cookie": cookie, "Accept-Language": "fr"}
            options = {"subprotocols": ["relay.v1.json"], "origin": node.page.rstrip("/"), "proxy": None}
            with open_websocket(node.websocket, additional_headers=headers, **options) as socket:
                socket.send('{"kind": "hello", "body": {}}')
                return json.loads(socket.recv(TIMEOUT_S))

        welcome = greet("sessionid=known")
        self.assertEqual((welcome["kind"], welcome["body"].get("user")), ("welcome", "carol"))
        self.assertEqual(greet("sessionid=other")["kind"], "goodbye")

    def check(self, sample, node):
        """A new kind of sample fails here until it has a method."""
        for authenticator in sample["auth"]:
            getattr(self, f"check_{authenticator}")(node)

    def test_each_sample_works_alone_on_a_single_node(self):
        self.assertNotEqual(self.samples, [])
        for sample in self.samples:
            node = self.start([sample])
            self.check(sample, node)
            node.stop()

    def test_all_samples_work_together_in_a_cluster(self):
        node = self.start(self.samples, "--nodes", "3")
        for sample in self.samples:
            self.check(sample, node)
        self.check_revocation(node)

    def check_revocation(self, node):
        """Run the guide's commands with the operator's key from ``relay init``."""
        token_id = jwt.decode(self.earlier_token, options={"verify_signature": False})["jti"]
        commands = re.findall(r"^    relay (.*?) +#", self.guide, re.MULTILINE)
        self.assertNotEqual(commands, [])
        for command in commands:
            arguments = command.replace("ann", "bob").replace(" ID", f" -- {token_id}").split()
            relay(*arguments[:2], "--url", node.tcp, "--token", self.operator_key, *arguments[2:])
        self.assertRaises(RelayError, run_as, node, lambda client: client.subscribe("lobby"), token=self.earlier_token)
