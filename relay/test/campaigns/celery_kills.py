"""Sends Celery tasks to a cluster of three, while its nodes and the workers are killed in turn.

    python -m relay.test.campaigns.celery_kills [--rounds 6]

Each round kills one node and one of two workers, so three rounds reach every node. Every task that was confirmed must
run. Some have a countdown, for which Celery changes the worker's prefetch count.
"""

import argparse
import itertools
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from kombu.exceptions import OperationalError

from relay.test.support.polling import WaitTimeout, wait_until
from relay.test.support.servers.celery_site import CelerySite, broker_url, guide_config
from relay.test.support.servers.cluster_processes import cluster
from relay.test.support.servers.node_process import report

SEND_INTERVAL_S = 0.02
TASK_S = 0.05
TASKS_PER_STEP = 50


class Sender:
    """Sends numbered tasks until it is stopped."""

    def __init__(self, site):
        self._site = site
        self.confirmed = []
        self.errors = []
        self.stopped = threading.Event()

    def run(self):
        for number in itertools.count():
            if self.stopped.wait(SEND_INTERVAL_S):
                return
            try:
                self._site.send("pause", number, TASK_S, countdown=None if number % 10 else 1)
            except OperationalError as error:
                self.errors.append(str(error))
            else:
                self.confirmed.append(str(number))

    def wait_for_progress(self):
        """Wait until more tasks have been confirmed, and more have run."""
        confirmed = len(self.confirmed)
        runs = len(self._site.runs())
        wait_until(lambda: len(self.confirmed) >= confirmed + TASKS_PER_STEP, lambda: self.errors)
        self._site.wait_for_runs(runs + TASKS_PER_STEP)


def kill_in_turn(site, sender, nodes, rounds):
    names = (f"worker{number}" for number in itertools.count())
    workers = [site.start_worker(name=next(names), pool="prefork") for _ in range(2)]
    for node in itertools.islice(itertools.cycle(nodes), rounds):
        sender.wait_for_progress()
        node.kill()
        sender.wait_for_progress()
        workers.pop(0).kill()
        workers.append(site.start_worker(name=next(names), pool="prefork"))
        node.start()


def campaign(rounds):
    with cluster(**guide_config()) as processes, CelerySite(broker_url(*processes.nodes.values())) as site:
        sender = Sender(site)
        with ThreadPoolExecutor() as executor:
            sending = executor.submit(sender.run)
            try:
                kill_in_turn(site, sender, processes.nodes.values(), rounds)
            finally:
                sender.stopped.set()
                sending.result()

        confirmed = set(sender.confirmed)
        with suppress(WaitTimeout):  # The figures name the missing tasks.
            wait_until(lambda: confirmed <= set(site.runs()), timeout_s=120, interval_s=0.2)
        runs = site.runs()

    lost = sorted(confirmed - set(runs))
    repeated = len(runs) - len(set(runs))
    return {"confirmed": len(confirmed), "refused": sender.errors, "repeated": repeated, "lost": lost, "ok": not lost}


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=6)
    sys.exit(report(campaign(parser.parse_args().rounds), as_json=False))
