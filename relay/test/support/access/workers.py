"""The manual's rules for the realms in which a ``Worker`` takes jobs, and a machine that checks them on every node.

- A worker takes the jobs of its back end's realm, and is told the true realm of each.
- It ends with an error if its API key cannot act in that realm.
- It serves all realms only with a key that has ``realm: "*"``. Below the role ``admin``, ``realm: ""`` is not enough.
"""

import secrets
from concurrent.futures import ThreadPoolExecutor

from hypothesis.stateful import rule

from relay.backend import Backend, Worker
from relay.errors import ConfigError, Denied
from relay.test.support.access.clients import HOST
from relay.test.support.access.jobs import SECRET
from relay.test.support.access.model import REALMS
from relay.test.support.access.nodes import api_key
from relay.test.support.access.revocations import RevocationChecks
from relay.test.support.access.sites.logins import hash_of
from relay.test.support.access.strategies import choice, numbers
from relay.test.support.polling import TIMEOUT_S, wait_until

KEY_REALMS = (*REALMS, "*", "")
WORKER_REALMS = (*REALMS, "*")
KEYS = [
    {"name": f"worker-{realm}", "role": "publish", "realm": realm, "hash": hash_of(api_key(f"worker-{realm}"))}
    for realm in KEY_REALMS
]


class WorkerChecks(RevocationChecks):
    """Its nodes need ``KEYS``."""

    @rule(key_realm=choice(*KEY_REALMS), realm=choice(*WORKER_REALMS), node=numbers)
    def run_a_worker(self, key_realm, realm, node):
        queue = f"work.{secrets.token_hex(8)}"
        for each in REALMS:
            self.nodes.operate("enqueue", each, self.nodes[node + 1], queue=queue, text=each)
        # A key with "" may log users out in any realm, so its back end may sign for any.
        is_allowed = key_realm in (realm, "*") or (key_realm == "" and realm != "*")
        expected = {each for each in REALMS if is_allowed and realm in (each, "*")}

        jobs = []
        url = f"http://{HOST}:{self.nodes[node].web}"
        backend = Backend(
            url, api_key=api_key(f"worker-{key_realm}"), secret=SECRET, issuer="relay", timeout_s=TIMEOUT_S
        )
        self.cleanup.callback(backend.close)
        worker = Worker(backend.realm(realm))
        worker.job(queue)(jobs.append)
        with ThreadPoolExecutor(1) as executor:
            running = executor.submit(worker.run)
            try:
                wait_until(lambda: running.done() or len(jobs) >= max(1, len(expected)), self.nodes.logs)
            finally:
                worker.stop()
        assert isinstance(running.exception(), type(None) if is_allowed else (ConfigError, Denied)), running
        assert all(job.realm == job.value for job in jobs), jobs
        for each in REALMS:
            self.compare("worker's realm", each in expected, each in {job.realm for job in jobs}, (key_realm, realm))
