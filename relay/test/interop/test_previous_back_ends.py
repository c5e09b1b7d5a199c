"""Runs the last release's ``Backend``, ``Worker`` and Celery transport with today's node."""

import os
import subprocess

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.paths import ROOT
from relay.test.support.polling import TIMEOUT_S
from relay.test.support.releases import RELEASES, previous_python, sources_of
from relay.test.support.requirements import require
from relay.test.support.servers.celery_site import CelerySite, broker_url, guide_config
from relay.test.support.servers.node_process import NodeProcess, inherited
from relay.testing import RelayServer

RELEASE_CHECK = f"""
import relay
assert not relay.__file__.startswith({str(ROOT / "relay")!r}), relay.__file__
"""
BACK_END = """
import sys, threading
from relay.backend import Backend, Worker
from relay.errors import NotFound

url, api_key, secret = sys.argv[1:]
backend = Backend(url, api_key=api_key, secret=secret)

first, again = (backend.publish("news", "hello", idempotency_key="once") for _ in range(2))
print("publish", first.offset, again.offset, again.repeated)
print("push", backend.push("note", "hello", user="ann", level=1).offset)
print("cancel", bool(backend.cancel("later", backend.enqueue("later", delay_s=600).offset)))
print("log out", int(backend.log_out("ann")))

room = backend.create_room("cards.*").room
print("room", len(backend.list_rooms()), len(backend.call_room(room, "show_deck")))
backend.close_room(room)
try:
    backend.close_room(room)
except NotFound:
    print("no room")

worker = Worker(backend)

@worker.job("exports", track=True)
def export(job):
    job.progress({"percent": 40})
    return job.value["rows"] + 1

threading.Thread(target=worker.run).start()
*_, end = backend.follow_job(backend.enqueue("exports", {"rows": 2}, track=True).handle, timeout_s=60)
worker.stop()
print("job", end.state, end.result)
"""


class PreviousBackEndTests(SynchronousTestCase):
    def setUp(self):
        require("history")

    def test_back_end_and_worker(self):
        config = {
            "channels": [{"pattern": "news", "history": {}}],
            "rooms": {"classes": ["relay.test.support.fixtures.card_table:CardTable"]},
        }
        node = self.enterContext(RelayServer(config))
        command = [previous_python(RELEASES[-1]), "-I", "-c", RELEASE_CHECK + BACK_END]
        command += [node.http_url, node.api_key, node.secret]
        result = subprocess.run(command, env=inherited(), capture_output=True, text=True, timeout=4 * TIMEOUT_S)

        expected = ["publish 1 1 True", "push 1", "cancel True", "log out 0", "room 1 52", "no room", "job done 3"]
        self.assertEqual(result.stdout.splitlines(), expected, result.stderr)

    def test_celery_worker(self):
        node = NodeProcess(guide_config())
        self.addCleanup(node.close)
        node.start()
        site = self.enterContext(CelerySite(broker_url(node)))
        (site.folder / "release_check.py").write_text(RELEASE_CHECK)
        site.environment["PYTHONPATH"] = os.pathsep.join([str(sources_of(RELEASES[-1])), str(site.folder)])
        site.start_worker("--include=release_check")

        # The worker sends the retry itself, so the release's transport is also a producer.
        site.send("retry_once", "retried")
        site.send("reject", "rejected")
        site.send("record", "broadcast", exchange="everyone", routing_key="")
        self.assertEqual(sorted(site.wait_for_runs(4)), ["broadcast", "rejected", "rejected", "retried"])
