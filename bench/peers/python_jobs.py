"""Defines one job for relay, Celery or Dramatiq, and enqueues it as a stand-in for ``bench/load -rounds``.

The worker imports this module, and the producer runs it. Both are configured by the environment:

    JOBS_LIBRARY    relay, celery or dramatiq
    JOBS_URL        the node or Redis
    JOBS_SECRET     relay's API key, which also signs the worker's token
    JOBS_TALLY      a file that grows by one byte for each job that has run
"""

import argparse
import asyncio
import json
import os
import sys
import time
from typing import Any

THREADS = 8
POLL_S = 0.01
RECEIPT = {"order": 1000, "address": "ann@example.com", "total": 20.95, "note": "x" * 62}

library = os.environ["JOBS_LIBRARY"]
url = os.environ["JOBS_URL"]
tally = os.open(os.environ["JOBS_TALLY"], os.O_WRONLY | os.O_APPEND | os.O_CREAT)


def send_receipt(receipt: dict[str, Any]) -> None:
    assert receipt == RECEIPT
    os.write(tally, b".")


if library == "celery":
    from celery import Celery

    app = Celery(broker=url)
    app.conf.task_acks_late = True
    enqueue = app.task(send_receipt, name="send_receipt", ignore_result=True).delay
elif library == "dramatiq":
    import dramatiq
    from dramatiq.brokers.redis import RedisBroker

    dramatiq.set_broker(RedisBroker(url=url))
    enqueue = dramatiq.actor(send_receipt).send
else:
    from relay.backend import Backend, Job, Worker

    backend = Backend(url, api_key=os.environ["JOBS_SECRET"], secret=os.environ["JOBS_SECRET"])
    worker = Worker(backend)

    @worker.job("receipts", threads=THREADS)
    def handle(job: Job) -> None:
        send_receipt(job.value)

    def enqueue(receipt: dict[str, Any]) -> None:
        backend.enqueue("receipts", receipt)

    def run_worker() -> None:
        if hasattr(worker, "serve"):
            asyncio.run(worker.serve())
        else:  # This is an earlier revision.
            worker.run()


def run_jobs(seconds: float) -> int:
    """Enqueue one job after another for ``seconds``, wait until all have run, and return their number."""
    finished_before = os.fstat(tally).st_size
    deadline = time.monotonic() + seconds
    count = 0
    while time.monotonic() < deadline:
        enqueue(RECEIPT)
        count += 1
    while os.fstat(tally).st_size < finished_before + count:  # ``rounds.TIMEOUT_S`` bounds this wait.
        time.sleep(POLL_S)
    time.sleep(POLL_S)  # A job is acknowledged after it has run.
    return count


def emit(**values: object) -> None:
    """Print one line of JSON."""
    print(json.dumps(values), flush=True)


def main() -> None:
    """Measure once for each line on standard input."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("-seconds", type=float, required=True)
    parser.add_argument("-warmup", type=float, required=True)
    options, _ = parser.parse_known_args()  # The other options of bench/load do not apply.
    emit(mark="open")
    for _ in sys.stdin:
        run_jobs(options.warmup)  # An idle worker of Dramatiq polls rarely, and could sleep through the round.
        emit(mark="begin")
        started_at = time.monotonic()
        cpu_before_s = time.process_time()
        count = run_jobs(options.seconds)
        emit(mark="end")
        emit(count=count, seconds=time.monotonic() - started_at, cpu_s=time.process_time() - cpu_before_s)


if __name__ == "__main__":
    main()
