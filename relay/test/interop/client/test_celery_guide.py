"""Follows the guide to Celery and Channels from its file to production, with only the ports and hashes replaced."""

import asyncio
import os
from contextlib import chdir
from unittest import mock

import yaml
from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from relay.backend import Backend
from relay.channels import RelayChannelLayer
from relay.cli.main import cli
from relay.test.support.polling import TIMEOUT_S
from relay.test.support.servers.celery_site import CelerySite, guide_samples
from relay.test.support.servers.node_process import NodeProcess
from relay.util.ports import free_port

PLACEHOLDER = "sha256$" + "0" * 64


class GuideTests(SynchronousTestCase):
    def setUp(self):
        self.node = NodeProcess()
        self.addCleanup(self.node.close)
        self.enterContext(chdir(self.node.folder))
        self.password, self.hash = self.run_relay("config", "device-password").split()
        self.file = guide_samples("yaml")[0].replace(PLACEHOLDER, self.hash)

    def run_relay(self, *arguments):
        result = CliRunner().invoke(cli, arguments, standalone_mode=False, catch_exceptions=False)
        self.assertFalse(result.return_value, result.output)
        return result.stdout

    def with_free_ports(self, text):
        for port, free in ((8080, self.node.web), (7400, self.node.stream), (9080, free_port())):
            text = text.replace(f":{port}", f":{free}")
        return text

    def start_node(self, file):
        file = self.with_free_ports(file).replace("file: production/", f"file: {self.node.folder}/production/")
        self.node.config = yaml.safe_load(file) | {"data": str(self.node.folder / "data")}
        self.node.start()

    def read_settings(self):
        settings = {}
        with mock.patch.dict(os.environ, BROKER_PASSWORD=self.password, SHOP_CHANNELS_PASSWORD=self.password):
            for code in guide_samples("python"):
                if "import os" in code:
                    exec(self.with_free_ports(code), settings)
        return settings["CELERY_BROKER_URL"], settings["CHANNEL_LAYERS"]["default"]["CONFIG"]

    def assert_layer_works(self, config):
        async def send_to_group():
            layer = RelayChannelLayer(**config)
            try:
                channel = await layer.new_channel()
                await layer.group_add("room", channel)
                await layer.group_send("room", {"type": "hello"})
                return await asyncio.wait_for(layer.receive(channel), TIMEOUT_S)
            finally:
                await layer.close()

        self.assertEqual(asyncio.run(send_to_group()), {"type": "hello"})

    def test_settings_reach_the_node_of_the_file(self):
        self.start_node(self.file)
        broker_url, layer_config = self.read_settings()
        site = self.enterContext(CelerySite(broker_url))
        site.start_worker()
        site.send("record", "a")
        self.assertEqual(site.wait_for_runs(1), ["a"])
        self.assert_layer_works(layer_config)

    def test_production_has_new_passwords_and_its_keys_cannot_send_tasks(self):
        production = self.node.folder / "production"
        (production / "secrets").mkdir(parents=True)
        (self.node.folder / "relay.yaml").write_text(self.file)
        (production / "overrides.yaml").write_text(guide_samples("text")[0])
        self.password, new_hash = self.run_relay("config", "device-password").split()
        for name in ("celery", "channels"):
            (production / "secrets" / f"{name}.hash").write_text(f"{new_hash}\n")
        self.run_relay("production", "--name=relay.example.org")
        self.start_node((production / "node1.yaml").read_text())

        for name in ("backend", "operator"):
            with Backend(self.node.page, api_key=(production / "api-keys" / name).read_text().strip()) as backend:
                backend.enqueue("shop.celery.celery", "forged")
        broker_url, layer_config = self.read_settings()
        site = self.enterContext(CelerySite(broker_url))
        site.send("record", "a")
        self.assertEqual(site.app.control.purge(), 1)
        self.assert_layer_works(layer_config | {"urls": [self.node.websocket]})
