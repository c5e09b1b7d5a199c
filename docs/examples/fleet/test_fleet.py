"""Run these tests in this directory with: python -m twisted.trial test_fleet"""

from pathlib import Path

from twisted.internet import reactor
from twisted.trial.unittest import TestCase
from twisted.web.server import Site
from twisted.web.static import File

from relay.client.tx import connect
from relay.errors import ApplicationError, BadBody, Denied
from relay.testing import RelayServer

HERE = Path(__file__).resolve().parent


class FleetTests(TestCase):
    async def setUp(self):
        registry = reactor.listenTCP(0, Site(File(str(HERE / "registry")), timeout=None), interface="127.0.0.1")
        self.addCleanup(registry.stopListening)
        options = {"registry_url": f"http://127.0.0.1:{registry.getHost().port}", "summary_every_s": 0.1}
        self.server = RelayServer({"plugin_settings": {"fleet": options}}, config=HERE / "relay.yaml")
        self.addCleanup(self.server.close)
        self.server.start()
        self.ann = await self.log_in("ann", "fleet-demo")

    async def log_in(self, user, password):
        client = await connect(reactor, self.server.url, user=user, password=password)
        self.addCleanup(client.close)
        return client

    def log_in_as_pump(self):
        return self.log_in("pump-1", "8c2fb3606cf295a225c23ba9d341d5a6")

    async def test_command_waits_for_its_pump(self):
        await self.ann.call("fleet.commands.send", {"device": "pump-1", "speed": 50})
        pump = await self.log_in_as_pump()
        commands = await pump.subscribe("fleet.pump-1.commands", retained=True)
        self.assertEqual((await anext(commands)).value, {"speed": 50})

    async def test_invalid_commands_are_refused(self):
        for command, error in (
            ({"device": "pump-1", "speed": -1}, BadBody),
            ({"device": "../pump-1", "speed": 1}, BadBody),
            ({"device": "pump-1", "speed": 81}, ApplicationError),
            ({"device": "pump-9", "speed": 1}, ApplicationError),
        ):
            with self.assertRaises(error):
                await self.ann.call("fleet.commands.send", command)

    async def test_operator_cannot_bypass_the_checks(self):
        with self.assertRaises(Denied):
            await self.ann.publish("fleet.pump-1.commands", {"speed": 999})

    async def test_summary_names_a_low_battery(self):
        pump = await self.log_in_as_pump()
        await pump.publish("fleet.pump-1.telemetry", {"speed": 0, "battery": 5})
        summaries = await self.ann.subscribe("fleet.summary")
        summary = await anext(event.value async for event in summaries if event.value["devices"])
        self.assertEqual(summary, {"devices": 1, "low": ["pump-1"], "current": True})
