"""Gives the samples of ``docs/guides/fleet.md`` a bad day. ``test_fleet_example`` runs them in every deployment."""

import asyncio
import shutil
import signal
import subprocess
import sys

import yaml

from relay.test.support.doc_samples import with_ports
from relay.test.support.doubts import SHORT_TIMERS, DoubtCase, Program, node_down, outlast_autobahns_retries
from relay.test.support.paths import EXAMPLES
from relay.test.support.polling import TIMEOUT_S, until, wait_until
from relay.test.support.requirements import require
from relay.test.support.servers import browsers, npm
from relay.test.support.servers.node_process import NodeProcess, inherited
from relay.test.support.ways_of_reading import ways_into

EXAMPLE = EXAMPLES / "fleet"
PASSWORDS = {
    "ann": "fleet-demo",
    "pump-1": "8c2fb3606cf295a225c23ba9d341d5a6",
    "pump-2": "7d4e3b344438c98022d55c3eada38a40",
}
PASSWORDS["tester"] = PASSWORDS["pump-2"]


class FleetCase(DoubtCase):
    def setUp(self):
        require("checkout")
        self.node = node = NodeProcess()
        self.addCleanup(node.close)
        others = shutil.ignore_patterns("node_modules", "relay-data")
        shutil.copytree(EXAMPLE, node.folder, dirs_exist_ok=True, ignore=others)
        node.config |= yaml.safe_load(with_ports((EXAMPLE / "relay.yaml").read_text("utf-8"), node))
        node.config["plugin_settings"]["fleet"]["summary_every_s"] = 0.2
        users = node.config["auth"]["static"]
        users.append(users[-1] | {"name": "tester", "permissions": {"publish": ["fleet.**"]}})

    def log_in(self, user):
        return self.connect(self.node, user=user, password=PASSWORDS[user])


class PumpTests(FleetCase):
    def start_pump(self, target):
        """Start the example's pump, with more readings than one a second."""
        code = (EXAMPLE / "pump.py").read_text("utf-8").replace("time.sleep(1)", "print(state); time.sleep(0.1)")
        pump = Program([sys.executable, "-uc", code, "pump-1", PASSWORDS["pump-1"], str(target.stream)], inherited())
        self.addCleanup(pump.close)
        pump.start()
        return pump

    async def send_speed(self, speed):
        """Send pump-1 a command, and wait until the plugin has published it."""
        ann = await self.log_in("ann")
        witness = await self.log_in("pump-1")
        async with witness.subscribe("fleet.pump-1.commands") as commands:
            await ann.call("fleet.commands.send", {"device": "pump-1", "speed": speed})
            await asyncio.wait_for(anext(commands), TIMEOUT_S)

    async def test_command_to_a_pump_that_has_lost_its_power(self):
        self.node.start()
        network = self.network_to(self.node)
        ann = await self.log_in("ann")
        readings = await ann.subscribe("fleet.pump-1.telemetry")
        pump = self.start_pump(network)
        await asyncio.wait_for(anext(readings), TIMEOUT_S)

        with network.silent():
            await self.send_speed(10)
            pump.kill()
        pump.start()
        pump.expect("'speed': 10")

    async def test_pump_starts_while_the_node_is_down(self):
        self.node.start()
        await self.send_speed(50)
        with node_down(self.node, signal.SIGTERM):
            pump = self.start_pump(self.node)
            pump.expect("'speed': 0")
        pump.expect("'speed': 50")

    def test_back_end_calls_a_pump(self):
        self.node.start()
        code = with_ports((EXAMPLE / "blink.py").read_text("utf-8"), self.node)

        def blink():
            command = [sys.executable, "-c", code, "pump-1"]
            return subprocess.check_output(command, env=inherited(), text=True, timeout=TIMEOUT_S)

        self.assertEqual(blink(), "pump-1 is offline\n")
        self.start_pump(self.node)
        wait_until(lambda: blink() == "{'speed': 0}\n")

    async def test_pump_obeys_after_its_command_was_deleted(self):
        self.node.start()
        pump = self.start_pump(self.node)
        await self.send_speed(50)
        pump.expect("'speed': 50")

        tester = await self.log_in("tester")
        await tester.publish("fleet.pump-1.commands", b"", flags=["retained"])
        await self.send_speed(10)
        pump.expect("'speed': 10")


class PageTests(FleetCase):
    def open_fleet_page(self):
        tab = browsers.Tab()
        self.addCleanup(tab.close)
        tab.driver.get(self.node.page)
        tab.driver.execute_script(SHORT_TIMERS)
        for name, text in (("user", "ann"), ("password", f"{PASSWORDS['ann']}\n")):
            field = tab.one(f"#login [name={name}]")
            field.clear()
            field.send_keys(text)
        return tab

    async def report_speed(self, speed):
        pump = await self.log_in("pump-1")
        await pump.publish("fleet.pump-1.telemetry", {"speed": speed, "battery": 100}, flags=["retained"])

    async def test_page_refuses_commands_during_a_long_outage_and_then_recovers(self):
        require("npm", "chromium")
        library = "autobahn-browser"
        shutil.copytree(npm.packages(npm.AUTOBAHN) / library, self.node.folder / "web" / "node_modules" / library)
        self.node.start()
        await self.report_speed(10)
        tab = self.open_fleet_page()
        tab.wait(lambda: "10" in tab.texts("#pump-1 td"))

        with node_down(self.node):
            outlast_autobahns_retries(tab)
            tab.one("#pump-1 input").clear()
            tab.one("#pump-1 input").send_keys("50\n")
            tab.wait(lambda: tab.one("#pump-1 output").text == "Not sent: the connection is lost.")

        await self.report_speed(20)
        tab.wait(lambda: "20" in tab.texts("#pump-1 td"))


class SummaryTests(FleetCase):
    async def test_summary_covers_more_than_a_thousand_pumps(self):
        self.node.config["channels"][0]["history"]["kind"] = "memory"
        self.node.start()
        tester = await self.log_in("tester")
        for number in range(1001):
            reading = {"speed": 0, "battery": 5 if number == 1000 else 100}
            await tester.publish(f"fleet.pump-{number:04}.telemetry", reading, flags=["retained"], ack=False)

        ann = await self.log_in("ann")
        summaries = []
        await ann.subscribe("fleet.summary", lambda event: summaries.append(event.value))
        expected = {"devices": 1001, "low": ["pump-1000"], "current": True}
        await until(lambda: expected in summaries, lambda: summaries[-1:])

        await tester.publish("fleet.pump-1000.telemetry", b"")
        await until(lambda: summaries[-1] == {"devices": 1000, "low": [], "current": True}, lambda: summaries[-1:])


class AccessTests(FleetCase):
    async def ways_of(self, user, channel):
        async def publish():
            await self.tester.publish(channel, {"speed": 1, "battery": 100}, flags=["retained"])

        return await ways_into(self.clients[user], channel, publish)

    async def test_only_the_intended_readers_have_a_way_to_each_channel(self):
        self.node.start()
        self.tester = await self.log_in("tester")
        self.clients = {user: await self.log_in(user) for user in ("ann", "pump-1", "pump-2")}
        for channel, reader in (
            ("fleet.pump-1.commands", "pump-1"),
            ("fleet.pump-1.telemetry", "ann"),
            ("fleet.summary", "ann"),
        ):
            ways = {user: await self.ways_of(user, channel) for user in self.clients}
            self.assertLessEqual({"name", "last value"}, ways.pop(reader), channel)
            self.assertEqual(ways, {outsider: set() for outsider in ways}, channel)
