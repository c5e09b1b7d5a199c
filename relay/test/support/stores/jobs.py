"""Compares a queue with the model."""

import math
from functools import partial
from typing import NamedTuple

from relay.test.support.stores.client import body_of
from relay.test.support.stores.comparison import ARRIVAL_S, Comparison, Disagreement, Sent, answer_of, compare, pick
from relay.test.support.stores.model import Queue
from relay.test.support.stores.nodes import TICK_S, milliseconds
from relay.wire import kinds

CANCEL_KEY = "the key that cancels a job"
HANDLE_SECRET = "the secret from which handles are derived"


class Request(NamedTuple):
    value: str
    priority: int
    ordering_key: str
    delay_ticks: int
    ttl_ticks: int
    key: str
    way: str


class Jobs(Comparison):
    def __init__(self, sessions, clock, tag):
        super().__init__(sessions, clock, tag)
        self._name = f"jobs.{tag}"
        self._queue = Queue()
        self._offsets = {}
        self._cancellable = set()
        self._handles = {}  # by offset
        self._ready_before = []

    def close(self):
        answer_of(partial(self.sessions.worker.request, "unconsume", self._name))
        answer_of(partial(self._manage, "purge", by_operator=False))
        self.sessions.worker.take_inbound()

    # --- producers ------------------------------------------------------------------------------------------------

    def _send(self, request, elsewhere=False):
        """Return the job's offset, and whether the request was recognized as a repeat."""
        fields = {"queue": self._name, "priority": request.priority, "ordering_key": request.ordering_key}
        fields["ttl_ms"] = milliseconds(request.ttl_ticks)
        if request.delay_ticks:
            fields["deliver_at"] = int(1000 * self.clock.unix_time()) + milliseconds(request.delay_ticks)
            # The lifetime starts in the middle of a tick.
            fields["ttl_ms"] = round(1000 * TICK_S * request.ttl_ticks) or None
        fields["idempotency_key"] = request.key

        writer = self.writer(elsewhere)
        if request.way == "frame":
            reply = writer.request("push", "job", request.value, level=2 if request.key else 1, **fields)
            return reply.get(kinds.OFFSET), reply.get(kinds.REPEATED, False)
        if request.way == "tracked":
            fields |= {"track": True, "handle_secret": HANDLE_SECRET}
            result = writer.call("$admin.enqueue", name="job", body=request.value, **fields)
            compare("handle", self._handles.setdefault(result["offset"], result["handle"]), result["handle"])
            return result["offset"], result.get("repeated", False)
        if request.way == "enqueue":
            fields["cancel_key"] = CANCEL_KEY
        result = writer.call(f"$admin.{request.way}", name="job", body=request.value, **fields)
        return result["offset"], result.get("repeated", False)

    def enqueue(self, value, priority, ordering_key, delay_ticks, ttl_ticks, key, way):
        request = Request(value, priority, ordering_key, delay_ticks, ttl_ticks, key, way)
        offset, is_repeated = self._send(request)
        compare("new job is taken for a repeat", False, is_repeated)
        compare("offset is reused", [], [job.value for job, used in self._offsets.items() if used == offset])
        job = self._queue.enqueue(value, priority, ordering_key, delay_ticks, ttl_ticks)
        self._offsets[job] = offset
        if way == "enqueue":
            self._cancellable.add(job)
        if key:
            self.sent.append(Sent(self.now, request, offset))

    def enqueue_backlog(self, value, count):
        for number in range(count):
            self.enqueue(f"{value}-{number}", 1, "", 0, 0, "", "frame")
            self._check_delivery()

    def repeat(self, number, elsewhere):
        if sent := self.pick_repeatable(number):
            compare("repeated job", (sent.result, True), self._send(sent.request, elsewhere))

    def reuse_key(self, number):
        if sent := self.pick_repeatable(number):
            request = sent.request._replace(value="another value")
            compare("reused key", "conflict", answer_of(partial(self._send, request)))

    # --- the worker -----------------------------------------------------------------------------------------------

    def _about_running_job(self, kind, body=None):
        return self.sessions.worker.request(kind, self._name, body, offset=self._offsets[self._queue.running])

    def start_worker(self):
        if not self._queue.has_worker:
            self.sessions.worker.request("consume", self._name, credits=1)
            self._queue.has_worker = True

    def stop_worker(self):
        if self._queue.has_worker:
            self.sessions.worker.request("unconsume", self._name)
            self._queue.has_worker = False
            self.release()

    def work(self, count, has_result):
        for _ in range(count):
            self.start_worker()
            self._check_delivery()
            if self._queue.running is not None:
                result = f"the result of {self._queue.running.value}" if has_result else None
                self._about_running_job("ack", {"result": result} if has_result else None)
                self._queue.acknowledge(result)

    def renew(self, progress):
        if job := self._queue.running:
            expected = {"cancelled": [self._offsets[job]]} if job.is_stopping else None
            compare("renewal", expected, body_of(self._about_running_job("renew", {"progress": progress})))
            job.progress = progress

    def release(self):
        if self._queue.running is not None:
            self._about_running_job("nack", {"released": True})
            self._queue.release()

    def fail(self, reason, delay_ticks, is_final):
        self.start_worker()
        self._check_delivery()
        if self._queue.running is not None:
            body = {"reason": reason, "delay_ms": milliseconds(delay_ticks), "dead": is_final}
            self._about_running_job("nack", body)
            self._queue.fail(reason, delay_ticks, is_final)

    # --- operators ------------------------------------------------------------------------------------------------

    def _operate(self, operation, **arguments):
        return self.sessions.writer.call(f"$admin.queue.{operation}", queue=self._name, **arguments)

    def _manage(self, operation, by_operator, **arguments):
        """Run an operation that exists both as a frame and in the admin API, and return the number in its result."""
        if by_operator:
            result = self._operate(operation, **arguments)
            del result["realm"]
        else:
            result = body_of(self.sessions.writer.request("queue", self._name, {"op": operation, **arguments}))
        return sum(result.values())

    def cancel(self, number, with_key, running):
        if job := pick(list(self._offsets), number):
            if with_key:
                answer = self._operate("withdraw", offset=self._offsets[job], cancel_key=CANCEL_KEY, running=running)
            else:
                answer = self._operate("cancel", offset=self._offsets[job], running=running)
            expected = "gone" if with_key and job not in self._cancellable else self._queue.cancel(job, running)
            compare("cancellation", expected, answer["outcome"])

    def _tracked_jobs(self):
        return [job for job, offset in self._offsets.items() if offset in self._handles]

    def _present_handle(self, operation, job, by_operator=False):
        handle = self._handles[self._offsets[job]]
        if by_operator:
            return self.sessions.writer.call(f"$admin.job.{operation}", handle=handle)
        return body_of(self.sessions.writer.request("queue", "$job", {"op": operation, "handle": handle}))

    def cancel_tracked(self, number, by_operator):
        tracked = self._tracked_jobs()
        if job := self._queue.running if self._queue.running in tracked else pick(tracked, number):
            answer = self._present_handle("cancel", job, by_operator)
            compare("cancellation by handle", self._queue.cancel(job, running=True), answer["outcome"])

    def run_now(self, number):
        # Such a job's lifetime would no longer end in the middle of a tick.
        if job := pick([job for job in self._offsets if job.ends_at == math.inf], number):
            answer = self._operate("run", offset=self._offsets[job])
            compare("running a job now", self._queue.run_now(job), answer["outcome"])

    def requeue(self, number, by_operator):
        if job := pick(self._queue.dead, number):
            compare("requeued", 1, self._manage("requeue", by_operator, offsets=[self._offsets[job]]))
            self._queue.requeue(job)

    def remove_dead(self, by_operator):
        if self._queue.dead:
            compare("removed", len(self._queue.dead), self._manage("remove", by_operator))
            self._queue.dead.clear()

    def pause(self, by_operator):
        self._manage("pause", by_operator)
        self._queue.is_paused = True

    def resume(self, by_operator):
        self._manage("resume", by_operator)
        self._queue.is_paused = False

    def purge(self, by_operator):
        self.stop_worker()
        count = self._manage("purge", by_operator)
        if not self._queue.has_expired_jobs:  # They are counted until the store has deleted them.
            compare("purged", len(self._queue.jobs), count)
        self._queue.purge()

    def purge_results(self):
        self._operate("forget")
        self._queue.ends.clear()

    # --- checks ---------------------------------------------------------------------------------------------------

    def prepare_for_tick(self):
        # The model does not know whether a job becomes due just before or just after it, or its predecessor, expires.
        if any(job.ends_at == self.now + 1 for job in self._queue.jobs):
            self.stop_worker()

    def pass_tick(self):
        super().pass_tick()
        self._queue.pass_tick()

    def check(self):
        self._check_delivery()
        queue = self._queue
        listed = self._operate("jobs", limit=1000)["jobs"]
        compare("jobs", {job.value: queue.state_of(job) for job in queue.jobs}, _column(listed, "state"))
        dead = self._operate("jobs", state="dead", limit=1000)["jobs"]
        compare("dead letters", {job.value: job.last_error for job in queue.dead}, _column(dead, "reason"))

        retrying = [job for job in queue.jobs if queue.state_of(job) == "retrying"]
        shown = [row for row in listed if row["state"] == "retrying"]
        compare("failed deliveries", {job.value: job.failures for job in retrying}, _column(shown, "deliveries"))
        compare("last errors", {job.value: job.last_error for job in retrying}, _column(shown, "last_error"))

        for job in self._tracked_jobs():
            status = self._present_handle("status", job)
            compare("status", queue.status_of(job), (status["state"], status.get("progress"), status.get("result")))

    def _check_delivery(self):
        queue = self._queue
        worker = self.sessions.worker
        is_owed = queue.wants_delivery() and bool(queue.ready())
        if is_owed:
            self.clock.run_until(lambda: worker.inbound, ARRIVAL_S)
        elif queue.allowed_next(self._ready_before):
            self.clock.run_for(0.05)
        allowed = {job.value: job for job in queue.allowed_next(self._ready_before)}
        deliveries = worker.take_inbound()
        values = [body_of(delivery) for delivery in deliveries]
        if (values or is_owed) and (len(values) != 1 or values[0] not in allowed):
            raise Disagreement("next job", f"expected one of {list(allowed)}, got {values}")

        if deliveries:
            queue.running = allowed[values[0]]
            compare("number of the delivery", queue.running.failures + 1, deliveries[0].get(kinds.DELIVERIES))
        self._ready_before = queue.ready()


def _column(rows, name):
    return {row["body"]: row.get(name) for row in rows}
