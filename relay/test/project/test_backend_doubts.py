"""Gives the samples of the guides to direct messages, plugins, keys, queues and webhooks a bad day."""

import asyncio
import hmac
import io
import json
import socket
import sys
import time
import urllib.request
from contextlib import redirect_stdout
from datetime import datetime
from types import SimpleNamespace
from urllib.parse import urlsplit
from zoneinfo import ZoneInfo

import attrs
import yaml

from relay.backend import to_segment
from relay.client.coordination.elections import Election
from relay.core.queues import schedule_progress
from relay.test.support.doc_samples import SECRET, Setup, with_ports
from relay.test.support.doubts import DoubtCase, Program, definitions, node_down, sample_with
from relay.test.support.paths import EXAMPLES
from relay.test.support.polling import TIMEOUT_S, until
from relay.test.support.requirements import require
from relay.test.support.servers.node_process import NodeProcess, backdate_schedules, inherited

NO_RESUMPTION = {"timing": {"resume_window_s": 0}}
RINGING_PLUGIN = """
from relay.interfaces import IRelayPlugin, implementer


@implementer(IRelayPlugin)
class Phone:
    name = "phone"

    def start(self, node):
        self.node = node

    def routes(self):
        return [Calls(self)]


class Calls:
    def __init__(self, phone):
        self._phone = phone

    async def ring(self, ctx, user: str) -> str:
        return await ring(self._phone.node, user)
"""
"""Offers the sample's ``ring`` as a procedure."""


class DirectMessageTests(DoubtCase):
    async def test_chat_message_outlasts_a_silent_link(self):
        node = self.start_node(sample_with("guides/direct-messages.md", "pushes:").setup, NO_RESUMPTION)
        network = self.network_to(node)
        ann = await self.connect(node, user="ann")
        bob = await self.connect(network, user="bob")
        received = []
        await bob.consume("$inbox", lambda delivery: received.append(delivery.value))

        with network.silent():
            await ann.push("chat.text", "in the tunnel", user="bob")
        await ann.push("chat.text", "afterwards", user="bob", level=1)

        await until(lambda: "afterwards" in received and "in the tunnel" in received, lambda: received)

    async def test_note_for_a_dotted_name_goes_only_to_that_user(self):
        send_note = definitions(sample_with("guides/direct-messages.md", "def send_note"))["send_note"]
        client = await self.connect(self.start_node(Setup()))
        bobs = await client.subscribe("user.bob.**")
        smiths = await client.subscribe(f"user.{to_segment('bob.smith')}.**")

        await send_note(client, "bob.smith", "for Smith")
        await send_note(client, "bob", "for Bob")

        self.assertEqual((await anext(bobs)).value, "for Bob")
        self.assertEqual((await anext(smiths)).value, "for Smith")


class CountedPushTests(DoubtCase):
    async def test_count_of_reached_sessions_claims_no_answer(self):
        code = sample_with("reference/plugin-behavior.md", "def ring").code + RINGING_PLUGIN
        node = self.start_node(Setup(files=(("phone.py", code),)), {"handlers": {"plugins": ["phone:Phone"]}})
        network = self.network_to(node)
        ann = await self.connect(node, user="ann")
        self.assertEqual((await ann.call("calls.ring", "bob")).value, "offline")

        await self.connect(network, user="bob")
        with network.silent():
            self.assertEqual((await ann.call("calls.ring", "bob")).value, "ringing")


class KeyValueTests(DoubtCase):
    """The samples run in the background, as in an application."""

    def setUp(self):
        self.node = self.start_node(Setup(), NO_RESUMPTION)
        self.printed = []

    def start_sample(self, name, *arguments):
        sample = sample_with("guides/key-value.md", f"def {name}(")
        function = definitions(sample, print=lambda *values: self.printed.append(values[-1]))[name]
        self.task = self.start_task(function(*arguments))

    async def expect(self, condition):
        """Wait for ``condition``, and fail if the sample ends first."""
        await until(lambda: condition() or self.task.done())
        if self.task.done():
            self.fail(f"the sample has ended with {self.task.exception()!r}")

    async def test_mirror_outlasts_an_outage(self):
        client = await self.connect(self.node)
        copy = {}
        self.start_sample("mirror", client, copy)
        for value in ("70", "80"):  # The second can only come from the watch.
            await client.keys.put("limits/fleet", value)
            await self.expect(lambda value=value: copy == {"limits/fleet": value})

        with node_down(self.node):
            pass
        writer = await self.connect(self.node)
        await writer.keys.put("limits/fleet", "90")

        await self.expect(lambda: copy == {"limits/fleet": "90"})

    async def test_mirror_that_has_fallen_behind_drops_deleted_keys(self):
        network = self.network_to(self.node)
        writer = await self.connect(self.node)
        await writer.keys.put("limits/fleet", "80")
        copy = {}
        self.start_sample("mirror", await self.connect(network), copy)
        await self.expect(lambda: copy)

        with network.silent():
            await writer.keys.delete("limits/fleet")
            for _ in range(150):  # The store keeps 8 MiB of changes.
                await writer.keys.put("other", "x" * 60_000)
            await writer.keys.put("limits/depot", "10")

        await self.expect(lambda: "limits/depot" in copy)
        self.assertEqual(copy, {"limits/depot": "10"})

    async def test_prices_outlast_an_outage(self):
        self.start_sample("follow_prices", await self.connect(self.node))
        await self.expect(lambda: self.printed == ["no prices"])

        with node_down(self.node):
            pass
        writer = await self.connect(self.node)
        await writer.config.put("prices", "tea: 2", format="yaml")

        await self.expect(lambda: {"tea": 2} in self.printed)

    async def test_prices_outlast_a_value_of_the_wrong_type(self):
        client = await self.connect(self.node)
        await client.config.put("prices", "tea: 2.5", format="yaml")
        self.start_sample("follow_prices", client)
        await self.expect(lambda: self.printed)

        await client.config.put("prices", "tea: 3", format="yaml")

        await self.expect(lambda: {"tea": 3} in self.printed)

    async def test_observer_outlasts_an_outage(self):
        self.start_sample("follow_leader", await self.connect(self.node))
        await self.expect(lambda: self.printed == ["nobody"])

        with node_down(self.node):
            pass
        candidate = await self.connect(self.node)

        async with candidate.election("scheduler").campaign("10.0.0.6:9000"):
            await self.expect(lambda: "10.0.0.6:9000" in self.printed)

    async def test_leader_stands_again_after_an_outage(self):
        self.patch(Election.campaign, "__kwdefaults__", Election.campaign.__kwdefaults__ | {"ttl_s": 2})
        events = []

        async def serve(token):
            events.append("leading")
            try:
                await asyncio.Event().wait()
            finally:
                events.append("deposed")

        self.start_sample("serve_as_leader", await self.connect(self.node), serve)
        await self.expect(lambda: events)

        with node_down(self.node):
            await until(lambda: events[-1] == "deposed")

        await self.expect(lambda: events[-1] == "leading")


class QueueTests(DoubtCase):
    def test_edit_that_is_committed_after_its_period_gets_a_job(self):
        sample = sample_with("guides/queues.md", "def index_soon")
        sample = attrs.evolve(sample, code=with_ports(sample.code, self.start_node(sample.setup)))
        clock = SimpleNamespace(time=lambda: now_s)
        with redirect_stdout(io.StringIO()):
            index_soon = definitions(sample, time=clock)["index_soon"]
        period_end_s = time.time() // 30 * 30

        now_s = period_end_s - 3
        burst = [index_soon("plan").repeated for _ in range(3)]
        now_s = period_end_s + 3
        late_edit = index_soon("plan")

        self.assertEqual(burst, [False, True, True])
        self.assertFalse(late_edit.repeated)

    async def test_nightly_job_is_made_up_after_ten_minutes_of_downtime(self):
        schedule = yaml.safe_load(sample_with("guides/queues.md", "night-report").code)["schedules"][0]
        due = datetime.fromtimestamp(time.time() - 600, ZoneInfo(schedule["timezone"]))
        node = NodeProcess({"schedules": [schedule | {"cron": f"{due.minute} {due.hour} * * *"}]})
        self.addCleanup(node.close)
        data = node.folder / "data"
        node.start().wait_until((data / schedule_progress.FILE_NAME).exists)
        node.stop()
        backdate_schedules(data)
        worker = await self.connect(node.start())

        jobs = []
        await worker.consume("reports", lambda job: jobs.append(job.value))

        self.assertEqual(await until(lambda: jobs, "the nightly job"), [{"kind": "daily"}])


class WebhookReceiverTests(DoubtCase):
    def test_silent_connection_holds_up_no_other(self):
        require("checkout")
        command = [sys.executable, str(EXAMPLES / "webhook_receiver.py"), "0"]
        receiver = Program(command, inherited() | {"RELAY_WEBHOOK_SECRET": SECRET})
        self.addCleanup(receiver.close)
        receiver.start()
        receiver.expect("http://")
        url = receiver.log.strip()
        body = json.dumps({"events": [{"id": "1", "event": "vacated"}]}).encode()
        now = int(time.time())
        signature = hmac.new(SECRET.encode(), b"%d.%s" % (now, body), "sha256").hexdigest()
        request = urllib.request.Request(url, body, {"Relay-Signature": f"t={now},v1={signature}"})

        with socket.create_connection(("127.0.0.1", urlsplit(url).port)):
            urllib.request.urlopen(request, timeout=TIMEOUT_S / 2).close()

        receiver.expect("vacated")
