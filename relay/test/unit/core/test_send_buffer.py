"""Tests for write coalescing and slow clients (``relay.core.sessions.send_buffer``)."""

from __future__ import annotations

from collections.abc import Callable

from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.internet.interfaces import IPushProducer
from twisted.trial.unittest import SynchronousTestCase
from zope.interface.verify import verifyObject

from relay.config import Slow
from relay.core.sessions.send_buffer import (
    CONTROL,
    DROP_OLDEST,
    DROPPABLE,
    EXPIRY_SHIFT,
    HAS_HISTORY,
    JOIN_BYTES_MAX,
    LATEST,
    LIMIT_EXEMPT,
    Flusher,
    SendBuffer,
    WriteThroughSendBuffer,
)


class ReferenceBuffer:
    """The reference implementation, which writes every frame at once and drops nothing."""

    def __init__(self) -> None:
        self.written: list[bytes] = []

    def send(self, frame: bytes) -> None:
        self.written.append(frame)


class Turn:
    """A fake reactor iteration, with the functions to call at its end."""

    def __init__(self) -> None:
        self.waiting: list[Callable[[], None]] = []

    def end(self) -> None:
        waiting, self.waiting = self.waiting, []
        for function in waiting:
            function()


def outbox(
    policy: str = "disconnect", queue_bytes_max: int = 1000, kind: type[SendBuffer] = SendBuffer
) -> tuple[SendBuffer, Turn, list[bytes], list[str]]:
    """Return an outbox, its reactor iteration, a list of its writes and a list of its overflows."""
    turn = Turn()
    written: list[bytes] = []
    overflows: list[str] = []
    slow = Slow(policy=policy, queue_bytes_max=queue_bytes_max)  # type: ignore[arg-type]  # checked by msgspec
    box = kind(Flusher(lambda f: turn.waiting.append(f)), written.append, slow, lambda: overflows.append("overflow"))
    box.skip_frame = lambda count: b"<skip %d>" % count
    return box, turn, written, overflows


class CoalescedWriteTests(SynchronousTestCase):
    def test_outbox_provides_its_interface(self):
        self.assertTrue(verifyObject(IPushProducer, outbox()[0]))

    def test_one_write_per_turn(self):
        box, turn, written, _ = outbox()
        box.send(b"a")
        box.send(b"b")
        self.assertEqual(written, [])

        turn.end()
        self.assertEqual(written, [b"ab"])
        turn.end()
        self.assertEqual(written, [b"ab"])

    def test_written_at_once_when_large(self):
        box, turn, written, _ = outbox()
        box.send(b"x")
        box.send(b"y" * JOIN_BYTES_MAX)
        self.assertEqual(len(written), 1)
        box.send(b"z")
        turn.end()
        self.assertEqual(b"".join(written), b"x" + b"y" * JOIN_BYTES_MAX + b"z")

    @given(
        st.lists(
            st.one_of(st.binary(min_size=1, max_size=40), st.sampled_from(["turn", "pause", "resume"])), max_size=60
        )
    )
    @settings(max_examples=150)
    def test_bytes_match_reference(self, steps):
        box, turn, written, _ = outbox(queue_bytes_max=1 << 20)
        plain = ReferenceBuffer()
        for step in steps:
            if step == "turn":
                turn.end()
            elif step == "pause":
                box.pauseProducing()
            elif step == "resume":
                box.resumeProducing()
            else:
                box.send(step)
                plain.send(step)

        box.resumeProducing()
        turn.end()
        self.assertEqual(b"".join(written), b"".join(plain.written))
        self.assertEqual(box.queued_bytes, 0)


class ImmediateWriteTests(SynchronousTestCase):
    def test_frames_are_written_immediately(self):
        box, turn, written, _ = outbox(kind=WriteThroughSendBuffer)
        box.send(b"a")
        box.send(b"b")
        self.assertEqual((written, turn.waiting, box.queued_bytes), ([b"a", b"b"], [], 0))

    def test_frames_after_close_are_dropped(self):
        for end in (WriteThroughSendBuffer.close, WriteThroughSendBuffer.stopProducing):
            box, _, written, _ = outbox(kind=WriteThroughSendBuffer)
            box.send(b"a")
            end(box)
            box.send(b"b")
            self.assertEqual((written, box.queued_bytes), ([b"a"], 0))

    @given(
        st.sampled_from(["disconnect", "drop_oldest", "latest"]),
        st.lists(
            st.one_of(
                st.tuples(
                    st.binary(min_size=1, max_size=40),
                    st.sampled_from([None, "a", "b"]),
                    st.sampled_from([0, CONTROL, DROPPABLE, DROPPABLE | LATEST, DROPPABLE | DROP_OLDEST]),
                ),
                st.sampled_from(["turn", "pause", "resume", "close", "lost"]),
            ),
            max_size=60,
        ),
    )
    @settings(max_examples=200)
    def test_behaviour_matches_coalescing_outbox(self, policy, steps):
        twins = [outbox(policy, 200, kind) for kind in (SendBuffer, WriteThroughSendBuffer)]
        for step in steps:
            for box, turn, _, _ in twins:
                if step in ("pause", "lost"):
                    turn.end()  # the write-through outbox has already written these frames
                if isinstance(step, tuple):
                    box.send(*step)
                else:
                    {
                        "turn": turn.end,
                        "pause": box.pauseProducing,
                        "resume": box.resumeProducing,
                        "close": box.close,
                        "lost": box.stopProducing,
                    }[step]()

        outcomes = []
        for box, turn, written, overflows in twins:
            turn.end()
            held = box.queued_bytes
            box.stopProducing()
            outcomes.append((b"".join(written), overflows, held, box.skipped, box.unsent()))
        self.assertEqual(outcomes[0], outcomes[1])


class SlowPeerTests(SynchronousTestCase):
    def test_overflow_is_reported_once(self):
        box, _, written, overflows = outbox()
        box.pauseProducing()
        for _ in range(30):
            box.send(b"x" * 100, None, DROPPABLE)
        self.assertEqual(overflows, ["overflow"])
        self.assertEqual(written, [])

    def test_drop_oldest_replaces_frames_with_skip(self):
        box, turn, written, overflows = outbox("drop_oldest", 1000)
        box.pauseProducing()
        box.send(b"[reply]")
        for number in range(20):
            box.send(b"%03d" % number + b"." * 97, None, DROPPABLE)
        self.assertLessEqual(box.queued_bytes, 1000)

        box.resumeProducing()
        turn.end()
        out = b"".join(written)
        self.assertEqual(overflows, [])
        self.assertTrue(out.startswith(b"[reply]<skip "))
        kept = [number for number in range(20) if b"%03d" % number in out]
        self.assertEqual(kept, list(range(20 - len(kept), 20)))
        self.assertIn(b"<skip %d>" % (20 - len(kept)), out)
        self.assertEqual(box.skipped, 20 - len(kept))

    def test_what_must_not_be_dropped_overflows(self):
        box, _, _, overflows = outbox("drop_oldest", 500)
        box.pauseProducing()
        for _ in range(10):
            box.send(b"r" * 100)
        self.assertEqual(overflows, ["overflow"])
        self.assertEqual(box.skipped, 0)

    def test_latest_keeps_the_newest_of_each_key(self):
        box, turn, written, _ = outbox("latest", 10_000)
        box.pauseProducing()
        for number in range(1000):
            box.send(b"<%s %03d>" % (b"ab"[number % 2 : number % 2 + 1], number), "ab"[number % 2], DROPPABLE)
        self.assertEqual(box.queued_bytes, len(b"<a 998><b 999>"))
        self.assertLess(len(box._held or ()), 200)  # memory: what was left out is merged

        box.resumeProducing()
        turn.end()
        self.assertEqual(b"".join(written), b"<skip 998><a 998><b 999>")

    def test_policy_of_the_frame_counts_first(self):
        """A channel's policy overrides the listener's."""
        box, turn, written, overflows = outbox("disconnect", 10_000)
        box.pauseProducing()
        for number in range(10):
            box.send(b"%d" % number, "k", DROPPABLE | LATEST)
        box.resumeProducing()
        turn.end()
        self.assertEqual((b"".join(written), overflows), (b"<skip 9>9", []))

    def test_newest_of_a_key_whatever_the_policy(self):
        """A frame is replaced by a newer one with the same key, unless its channel has history."""
        for flags, out in ((DROPPABLE, b"<skip 2>2x"), (DROPPABLE | HAS_HISTORY, b"012x"), (0, b"012x")):
            box, turn, written, _ = outbox("disconnect")
            box.pauseProducing()
            for number in range(3):
                box.send(b"%d" % number, "k", flags)
            box.send(b"x", None, DROPPABLE)
            box.resumeProducing()
            turn.end()
            self.assertEqual(b"".join(written), out)

    def test_expired_frames_are_dropped_and_counted(self):
        clock = [5.0]
        box, turn, written, _ = outbox("disconnect")
        box._flusher.seconds = lambda: clock[0]
        box.pauseProducing()
        for until_ms in (5500, 6000, 0, 7000):
            box.send(b"%d " % until_ms, None, DROPPABLE | until_ms << EXPIRY_SHIFT)

        clock[0] = 6.0
        box.resumeProducing()
        turn.end()
        self.assertEqual((b"".join(written), box.skipped, box.queued_bytes), (b"<skip 2>0 7000 ", 2, 0))

    def test_frame_larger_than_queue_is_kept(self):
        for policy in ("disconnect", "drop_oldest", "latest"):
            box, turn, written, overflows = outbox(policy, 1000)
            box.pauseProducing()
            box.send(b"small ", None, DROPPABLE)
            box.send(b"A" * 5000, None, DROPPABLE)
            box.send(b" small", None, DROPPABLE)
            self.assertEqual(overflows, [], policy)
            box.send(b"B" * 5000, None, DROPPABLE)
            if policy == "disconnect":
                self.assertEqual(overflows, ["overflow"])
                continue
            box.resumeProducing()
            turn.end()
            self.assertEqual((overflows, b"".join(written)), ([], b"<skip 3>" + b"B" * 5000))

    def test_no_progress_overflows(self):
        box, _, _, overflows = outbox()
        flusher = box._flusher
        box.pauseProducing()
        box.send(b"x")
        for now in (0.0, 5.0, 9.9):
            flusher.sweep(now)
        self.assertEqual(overflows, [])

        flusher.sweep(10.1)
        self.assertEqual(overflows, ["overflow"])

    def test_little_may_wait_for_long(self):
        """A paused peer does not count as stalled while fewer than ``stall_bytes`` are queued."""
        box, _, _, overflows = outbox()
        box.stall_bytes = 100
        box.pauseProducing()
        box.send(b"x" * 99)
        for now in (0.0, 50.0):
            box._flusher.sweep(now)
        self.assertEqual(overflows, [])

        box.send(b"x")
        box._flusher.sweep(60.0)
        self.assertEqual(overflows, ["overflow"])

    def test_a_slow_line_is_progress(self):
        """A frame that takes longer than ``stalled_s_max`` is no stall, as long as some of it keeps leaving."""

        class SlowTransport:
            unsent = 1000

            def write(self, data):
                pass

        transport = SlowTransport()
        box, _, _, overflows = outbox()
        box._write = transport.write
        box.pauseProducing()
        for now in range(0, 50, 5):
            transport.unsent -= 10
            box._flusher.sweep(float(now))
        self.assertEqual(overflows, [])

        for now in range(50, 65, 5):
            box._flusher.sweep(float(now))
        self.assertEqual(overflows, ["overflow"])

    def test_parts_of_a_history_do_not_count(self):
        """Replayed frames are paced separately, so they do not use up the space for live ones."""
        box, turn, written, overflows = outbox(queue_bytes_max=100)
        box.pauseProducing()
        box.send(b"h" * 5000, None, LIMIT_EXEMPT)
        box.send(b"1" * 60)
        box.send(b"h" * 5000, None, LIMIT_EXEMPT)
        box.send(b"2" * 30)
        self.assertEqual((overflows, box.queued_bytes), ([], 10_090))

        box.resumeProducing()
        turn.end()
        self.assertEqual(len(b"".join(written)), 10_090)

        box.pauseProducing()
        box.send(b"h" * 5000, None, LIMIT_EXEMPT)
        box.send(b"3" * 101)
        self.assertEqual(overflows, ["overflow"])

    def test_what_close_writes_was_sent(self):
        box, _, written, _ = outbox()
        box.pauseProducing()
        box.send(b"pull")
        before = box.unsent()
        box.close()
        self.assertEqual((before, box.unsent(), written), (0, 0, [b"pull"]))

    def test_an_overflow_is_not_looked_at_again(self):
        """After an overflow, later frames must not each scan the queue."""
        box, _, _, overflows = outbox()
        box.pauseProducing()
        while not overflows:
            box.send(b"x" * 100, None, DROPPABLE)
        self.patch(SendBuffer, "_drop_oldest", lambda *_: self.fail("looked at again"))
        box.send(b"y", None, DROPPABLE)
        self.assertEqual(overflows, ["overflow"])

    def test_too_little_droppable_space_overflows(self):
        """If less than an eighth of the queue is droppable, every frame would need a scan."""
        box, _, _, overflows = outbox("drop_oldest", 1000)
        box.pauseProducing()
        box.send(b"r" * 950)
        self.assertEqual(overflows, [])
        box.send(b"e" * 100, None, DROPPABLE)
        self.assertEqual(overflows, ["overflow"])

    def test_unsent_counts_session_frames(self):
        box, _, _, _ = outbox()
        box.send(b"maybe a control frame")
        box.pauseProducing()
        box.send(b"a")
        box.send(b"ping", None, CONTROL)
        box.send(b"b")
        self.assertEqual(box.unsent(), 0)  # they may still be written

        box.stopProducing()
        self.assertEqual(box.unsent(), 2)
        box.send(b"c")
        self.assertEqual(box.queued_bytes, 0)
