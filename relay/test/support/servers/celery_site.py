"""Runs real Celery workers with the tasks of ``celery_tasks``, and configures nodes as the guide does."""

import json
import os
import signal
import sys
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path
from unittest import SkipTest

import yaml
from celery import Celery
from kombu import pools

import relay.celery  # noqa: F401
from relay.core.auth.passwords import generate_password
from relay.test.support.doc_samples import DOCS, samples
from relay.test.support.polling import wait_until
from relay.test.support.servers.server_process import ServerProcess

GUIDE = DOCS / "guides/celery-and-channels.md"
PASSWORD, _HASH = generate_password()


def guide_samples(language):
    if not GUIDE.exists():
        raise SkipTest("needs the repository")
    return [sample.code for sample in samples(GUIDE) if sample.language == language]


def guide_config(site="shop"):
    """Return the guide's file and its queue rule for a site of this name, without the ports and the data directory."""
    config = {}
    for code in guide_samples("yaml"):
        config |= yaml.safe_load(code.replace("shop", site))
    del config["listeners"], config["data"]
    config["auth"]["static"][0]["password_scrypt"] = _HASH.line()
    return config


def broker_url(*nodes, login=f"shop-celery:{PASSWORD}", prefix="shop.celery"):
    return ";".join(f"relay://{login}@127.0.0.1:{node.stream}/{prefix}" for node in nodes)


class CeleryProcess(ServerProcess):
    """A ``celery`` command in a process group of its own."""

    def kill(self):
        """Kill the process and its pool."""
        if self.running:
            with suppress(ProcessLookupError):
                os.killpg(self.pid, signal.SIGKILL)
        super().kill()


class CelerySite(ExitStack):
    """An application that sends tasks from this process, and its workers."""

    def __init__(self, url, **settings):
        super().__init__()
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="relay-celery-")))
        self.journal = self.folder / "journal"
        self.journal.touch()
        settings = {"broker_url": url, "task_acks_late": True, "site_folder": str(self.folder), **settings}
        self.environment = os.environ | {"SITE_SETTINGS": json.dumps(settings)}
        self.app = self.enter_context(Celery(set_as_current=False))
        self.app.conf.update(settings)
        self.callback(pools.reset)

    def spawn(self, *arguments):
        process = CeleryProcess("celery")
        self.callback(process.close)
        command = [sys.executable, "-m", "celery", "--app=relay.test.support.celery_tasks", *arguments]
        process.spawn(command, self.environment, start_new_session=True)
        return process

    def start_worker(self, *options, name="one", pool="threads", concurrency=4, mingle=False):
        """Start a worker, and wait until it consumes. Mingling takes a second."""
        if not mingle:
            options += ("--without-mingle",)
        hostname = f"{name}@test"
        worker = self.spawn("worker", "-n", hostname, "-P", pool, "-c", str(concurrency), *options)
        worker.wait_until(lambda: self.app.control.ping([hostname], timeout=0.3))
        return worker

    def send(self, task, *arguments, **options):
        return self.app.send_task(task, arguments, **options)

    def finish(self, label):
        (self.folder / f"finish-{label}").touch()

    def runs(self):
        """Return the labels that tasks have recorded, in order."""
        return self.journal.read_text().split()

    def wait_for_runs(self, count):
        wait_until(lambda: len(self.runs()) >= count, lambda: f"{count} runs, after {self.runs()}")
        return self.runs()
