"""Tests for profiling a real node with two workers."""

import asyncio
import json
import pstats

from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from relay.cli.main import cli
from relay.client.aio import connect
from relay.errors import Conflict
from relay.test.support.polling import until
from relay.test.support.servers.node_process import WAIT_S, running


class WorkerProfileTests(SynchronousTestCase):
    def test_command_profiles_every_worker_for_longer_than_they_may_take_to_answer(self):
        with running({"workers": 2, "api": {"nodes_timeout_s": 3}}) as node:
            path = node.folder / "relay.prof"
            words = ["node", "profile", "--url", node.tcp, "--output", str(path)]
            result = CliRunner().invoke(cli, [*words, "--seconds", "4", "--json"])
            self.assertEqual(result.exit_code, 0, result.output)
            self.assertEqual(sorted(profile["worker"] for profile in json.loads(result.stdout)["profiles"]), [0, 1])
            self.assertIn("tick", {name for _, _, name in pstats.Stats(str(path)).stats})

            result = CliRunner().invoke(cli, [*words, "--seconds", "0.1"])
            self.assertRegex(result.output, r"ncalls +tottime")

    def test_second_profile_is_refused_and_the_first_ends_with_the_node(self):
        with running({"workers": 2}) as node:
            asyncio.run(self.profile_twice(node))

    async def profile_twice(self, node):
        async with await connect(node.tcp) as client:
            first = asyncio.ensure_future(client.call("$admin.node.profile", {"seconds": 120}, timeout_s=WAIT_S))
            await asyncio.sleep(0)  # The first call is sent first.
            with self.assertRaisesRegex(Conflict, "being profiled already"):
                await client.call("$admin.node.profile", {"seconds": 1})
            # The refusal comes from one worker. The other must have begun too, because a stop ends no later profile.
            await until(lambda: node.log.count("being profiled already") == 2, "both refusals", timeout_s=WAIT_S)
            node.signal()
            self.assertEqual(len((await first).value["profiles"]), 2)
