"""Tests for the browser module, run by Node.js against a real WebSocket. Each script prints "ok" or an error."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import tempfile
from typing import Any

from twisted.internet import reactor
from twisted.internet.utils import getProcessOutputAndValue
from twisted.trial.unittest import SynchronousTestCase, TestCase

from relay import errors
from relay.config import ChannelHistory, ChannelRule, Timing
from relay.test.support.paths import JS
from relay.test.support.requirements import require
from relay.test.support.servers.client_node import ClientNode
from relay.test.support.servers.node_process import WAIT_S, NodeProcess, running
from relay.test.tools.check_vectors import BROWSER_MODULE
from relay.wire.names import to_segment


class ErrorCodeTests(SynchronousTestCase):
    def setUp(self):
        classes = [each for each in vars(errors).values() if isinstance(each, type) and "code" in vars(each)]
        self.expected = {each.label.upper(): each.code for each in classes}

    def test_names_are_those_of_the_node(self):
        script = f'import {{ ErrorCode }} from "{BROWSER_MODULE.as_uri()}"; console.log(JSON.stringify(ErrorCode));'
        output = subprocess.check_output([require("node"), "--input-type=module", "--eval", script], timeout=WAIT_S)
        self.assertEqual(json.loads(output), self.expected)

    def test_names_are_declared(self):
        declared = re.findall(r"readonly ([A-Z_]+): (\d+);", BROWSER_MODULE.with_name("relay.d.ts").read_text("utf-8"))
        self.assertEqual({name: int(code) for name, code in declared}, self.expected)


class SegmentTests(SynchronousTestCase):
    def evaluate(self, expression):
        script = f'import {{ toSegment }} from "{BROWSER_MODULE.as_uri()}"; console.log(JSON.stringify({expression}));'
        command = [require("node"), "--input-type=module", "--eval", script]
        return subprocess.run(command, capture_output=True, encoding="utf-8", timeout=WAIT_S, check=False)

    def test_text_is_escaped_as_in_python(self):
        texts = [*map(chr, range(0x120)), "", "ann.lee@acme.example", "**", "%2E", "\u2028\N{BICYCLE}"]
        result = self.evaluate(f"{json.dumps(texts)}.map(toSegment)")
        self.assertEqual(json.loads(result.stdout), [to_segment(text) for text in texts])

    def test_missing_text_is_refused(self):
        self.assertIn("toSegment needs a string, and got undefined", self.evaluate("toSegment(undefined)").stderr)


class ByteConversionTests(SynchronousTestCase):
    def count_calls(self, size):
        command = [require("node"), JS / "byte_conversion.mjs", BROWSER_MODULE.with_name("relay-form.js").as_uri()]
        return int(subprocess.check_output([*command, str(size)], timeout=WAIT_S))

    def test_calls_do_not_grow_with_the_size(self):
        calls = self.count_calls(20_000)
        self.assertGreater(calls, 0)
        self.assertEqual(self.count_calls(700_000), calls)


class NoWebRtcTests(SynchronousTestCase):
    def test_conversation_goes_through_the_node(self):
        self.run_script("no_webrtc.mjs")

    def test_invitations(self):
        self.run_script("invitations.mjs")

    def run_script(self, name):
        command = [require("node"), JS / name, BROWSER_MODULE.parent]
        node = NodeProcess({"auth": {"anonymous": {"names": True}}})
        self.addCleanup(node.close)
        node.start()
        result = subprocess.run([*command, node.websocket], capture_output=True, text=True, timeout=WAIT_S, check=False)
        self.assertEqual((result.stdout.strip(), result.returncode), ("ok", 0), result.stderr)


class BuiltInWebSocketTests(SynchronousTestCase):
    def test_client_reconnects(self):
        program = require("node")
        anonymous = {"auth": {"anonymous": {"names": True}}}
        with running(anonymous | {"user_budget": {"sessions_max": 12}}) as node:
            for script in ("comebacks.mjs", "outages.mjs"):
                command = [program, JS / script, BROWSER_MODULE.parent, node.websocket]
                result = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
                self.assertEqual((result.stdout.strip(), result.returncode), ("ok", 0), result.stderr)


class BrowserModuleTests(TestCase):
    timeout = 60

    def setUp(self) -> None:
        self.program = require("node")

    async def run_script(self, script: str, **settings: Any) -> None:
        folder = tempfile.mkdtemp(prefix="relay")
        self.addCleanup(shutil.rmtree, folder)
        node = ClientNode(reactor, folder, **settings)
        await node.start()
        path = str(JS / script)
        url = node.url("ws", "json")
        try:
            arguments = [path, str(BROWSER_MODULE.parent), url]
            out, err, status = await getProcessOutputAndValue(self.program, arguments, env=os.environ)
        finally:
            await node.stop()
        self.assertEqual((out.strip(), status), (b"ok", 0), (out + err).decode())

    async def test_queues_work_across_reconnects(self) -> None:
        await self.run_script("queues.mjs", timing=Timing(resume_window_s=1.5))

    async def test_jobs_are_tracked_limited_and_cancelled(self) -> None:
        await self.run_script("jobs.mjs")

    async def test_listeners_share_subscriptions_and_sessions_are_restored(self) -> None:
        """The client behaves as the Python client does for ``skipOwn``, explicit acks and shared channels."""
        await self.run_script("sessions.mjs", channels=(ChannelRule(pattern="kept.**", history=ChannelHistory()),))

    async def test_node_holds_what_the_program_wants(self) -> None:
        await self.run_script("interests.mjs", channels=(ChannelRule(pattern="kept.**", history=ChannelHistory()),))

    async def test_finished_work_leaves_nothing_behind(self) -> None:
        await self.run_script("repetitions.mjs", channels=(ChannelRule(pattern="kept.**", history=ChannelHistory()),))

    async def test_unexpected_exceptions_of_handlers_are_logged(self) -> None:
        await self.run_script("handler_errors.mjs")

    async def test_client_keeps_sending_to_a_node_without_resumption(self) -> None:
        await self.run_script("no_resumption.mjs", timing=Timing(resume_window_s=0))

    async def test_heartbeats_ignore_clock_changes(self) -> None:
        await self.run_script("clock.mjs", timing=Timing(heartbeat_s=0.1, heartbeat_s_min=0.1))

    async def test_position_counts_handled_events(self) -> None:
        await self.run_script("positions.mjs")

    async def test_stale_messages_are_dropped_after_reconnect(self) -> None:
        await self.run_script("fresh.mjs", channels=(ChannelRule(pattern="news", subscribe_for=("ann",)),))

    async def test_client_survives_transient_failures(self) -> None:
        await self.run_script("comebacks.mjs")

    async def test_last_values_groups_wills_and_members_work(self) -> None:
        await self.run_script("channels.mjs", timing=Timing(resume_window_s=1.0))
