"""Tests for the clean-up after connections that were lost while the reactor was busy."""

from functools import partial
from types import SimpleNamespace

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.reactor import iteration
from relay.reactor.read_queue import Priority


class SlowClosingTests(SynchronousTestCase):
    def close_in_turns(self, is_running):
        """Queue three slow closings, and return those that each turn runs."""
        clock = Clock()
        self.patch(iteration, "time", SimpleNamespace(monotonic=clock.seconds, thread_time=clock.seconds))
        loop = SimpleNamespace(call_soon=lambda function: None)
        turn = iteration.LoopIteration(loop, SimpleNamespace(running=is_running))
        closed = []

        def close(number):
            closed[-1].append(number)
            clock.advance(2 * iteration.CLOSINGS_S)

        for number in range(3):
            turn.enqueue_closing(partial(close, number))
        while turn.read_queue.size:
            closed.append([])
            turn.read_queue.serve_class(Priority.INTERACTIVE)
        return closed

    def test_slow_closings_take_turns(self):
        self.assertEqual(self.close_in_turns(is_running=True), [[0], [1], [2]])

    def test_stopped_reactor_runs_all_of_them(self):
        self.assertEqual(self.close_in_turns(is_running=False), [[0, 1, 2]])
