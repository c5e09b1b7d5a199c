"""The Celery application of the broker's tests, campaign and benchmark.

A worker gets its settings as JSON in ``SITE_SETTINGS``. Tasks write to a journal, which shows how often each has run.
"""

import json
import os
import time
from pathlib import Path

from celery import Celery
from celery.exceptions import Reject
from celery.worker import state
from celery.worker.control import control_command
from kombu import Exchange, Queue
from kombu.common import Broadcast

import relay.celery  # noqa: F401
from relay.test.support.polling import wait_until

app = Celery(set_as_current=False)
app.conf.update(json.loads(os.environ.get("SITE_SETTINGS", "{}")))
app.conf.task_queues = [
    Queue("celery"),
    Queue("exports", routing_key="exports"),
    Queue("media", Exchange("files", "topic"), routing_key="image.#"),
    Broadcast("everyone"),
]


@app.task(name="record", shared=False)
def record(label):
    with open(Path(app.conf.site_folder, "journal"), "a") as journal:
        journal.write(f"{label}\n")
    return label


@app.task(name="pause", shared=False)
def pause(label, seconds):
    time.sleep(seconds)
    record.run(label)


@app.task(name="hold", shared=False)
def hold(label):
    """Run until the test calls ``CelerySite.finish``."""
    record.run(label)
    wait_until(Path(app.conf.site_folder, f"finish-{label}").exists, interval_s=0.05)


@control_command()
def revoke_hours_ago(_, task_id, hours):
    state.revoked.add(task_id, now=time.monotonic() - hours * 3600)
    return True


@app.task(name="retry_once", bind=True, shared=False)
def retry_once(self, label):
    if not self.request.retries:
        raise self.retry(countdown=0.1)
    return record.run(label)


@app.task(name="reject", bind=True, shared=False)
def reject(self, label):
    """Ask for one more delivery, and then reject the task for good."""
    record.run(label)
    raise Reject(requeue=not self.request.delivery_info["redelivered"])
