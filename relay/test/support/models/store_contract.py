"""Contract tests that every store implementation must pass, as mixins.

A test case mixes in ``HistoryContract``, ``LogContract`` (for a log that is not one of the node's stores), or
``QueueContract`` or ``PresenceContract`` from ``store_contract_queues``. It must provide::

    store(**settings)   return an open store (.history, .queues, .presence) with these settings of the store section
    settled(store)      complete all submitted operations; return a Deferred or None
    trimmed(store)      remove everything expired or over the limits; return a Deferred or None

``self.now_ms`` is the store's current time.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from twisted.internet.defer import Deferred
from zope.interface.verify import verifyObject

from relay.errors import Conflict, Full
from relay.interfaces import IHistory
from relay.interfaces.records import (
    HistoryAppend,
    HistoryQuery,
    HistoryResult,
    QueuePut,
    QueueSettlement,
    QueueState,
    Retention,
)
from relay.store.quota import OVERHEAD_BYTES, READ_BYTES_MAX
from relay.wire import kinds
from relay.wire.binary import encode_frame
from relay.wire.message import Message

NOW_MS = 1_800_000_000_000
UNLIMITED = Retention()
ODD_FRAMES = [b"", b"\x00", b"\xff\xfe\x00,'\n", bytes(range(256)), b"," * 5000]


if TYPE_CHECKING:
    from twisted.trial.unittest import TestCase as _Case
else:
    _Case = object


class Contract(_Case):
    """Helpers that the contract mixins share. They must be mixed into a trial test case."""

    store: Any
    settled: Any
    trimmed: Any

    def setUp(self) -> None:
        """Freeze the store's time."""
        self.now_ms = NOW_MS

    async def ask(self, store: Any, method: Callable[..., None], *arguments: Any) -> Any:
        """Call a store method, and return the value that it passes to ``done``."""
        answer: Deferred[Any] = Deferred()
        method(*arguments, answer.callback)
        waited = self.settled(store)
        if waited is not None:
            await waited
        return await answer

    # --- histories ------------------------------------------------------------------------------------------------

    def publication(self, body: bytes = b"x", channel: str = "c", realm: str = "r", **fields: Any) -> HistoryAppend:
        """Build a publication with the current time."""
        fields.setdefault("retention", UNLIMITED)
        fields.setdefault("at_ms", self.now_ms)
        return HistoryAppend(realm, channel, body, **fields)

    async def append(self, store: Any, *batch: HistoryAppend) -> list[int]:
        """Append the publications, assert that none fails, and return their offsets."""
        await self.ask(store, store.history.append, batch)
        self.assertEqual([publication.error for publication in batch], [None] * len(batch))
        return [publication.offset for publication in batch]

    async def page(self, store: Any, channel: str = "c", realm: str = "r", **query: Any) -> HistoryResult:
        """Read a channel."""
        query.setdefault("limit", 100)
        page: HistoryResult = await self.ask(store, store.history.read, HistoryQuery(realm, channel, **query))
        self.assertEqual(page.error, None)
        return page

    async def offsets(self, store: Any, channel: str = "c", realm: str = "r", **query: Any) -> list[int]:
        """Read a channel, and return the page's offsets."""
        page = await self.page(store, channel, realm, **query)
        return [publication.offset for publication in page.publications]

    # --- queues ---------------------------------------------------------------------------------------------------

    def message(self, body: bytes = b"x", queue: str = "q", realm: str = "r", **fields: Any) -> QueuePut:
        """Build a queue message with the current time."""
        return QueuePut(realm, queue, body, fields.pop("at_ms", self.now_ms), **fields)

    async def put(self, store: Any, *batch: QueuePut) -> list[int]:
        """Store the messages, assert that none fails, and return their numbers."""
        await self.ask(store, store.queues.put, batch)
        self.assertEqual([put.error for put in batch], [None] * len(batch))
        return [put.number for put in batch]

    async def settle(self, store: Any, number: int, action: int, queue: str = "q", **fields: Any) -> QueueSettlement:
        """Settle one message."""
        settle = QueueSettlement("r", queue, number, action, **fields)
        await self.ask(store, store.queues.settle, [settle])
        return settle

    async def load(self, store: Any, dead: bool = False, queue: str = "q", after: int = 0, limit: int = 100) -> Any:
        """Return a queue's messages."""
        return await self.ask(store, store.queues.load, "r", queue, after, limit, dead)

    async def numbers(self, store: Any, dead: bool = False, queue: str = "q", **query: int) -> list[int]:
        """Return the numbers of a queue's messages."""
        return [message.number for message in await self.load(store, dead, queue, **query)]

    async def states(self, store: Any) -> dict[tuple[str, str], QueueState]:
        """Return the state of every queue, by realm and name."""
        return {(state.realm, state.queue): state for state in await self.ask(store, store.queues.states)}


class LogContract(Contract):
    """The contract of every ``IHistory`` implementation."""

    async def test_history_interface(self) -> None:
        verifyObject(IHistory, self.store().history)

    async def test_offsets_have_no_gaps(self) -> None:
        store = self.store()
        batch = [self.publication(b"%d" % n, "ab"[n % 2], "rs"[n % 3 == 0]) for n in range(60)]
        await self.append(store, *batch[:7])
        await self.append(store, *batch[7:])

        for realm in "rs":
            for channel in "ab":
                appended = [
                    publication for publication in batch if (publication.realm, publication.channel) == (realm, channel)
                ]
                self.assertEqual([publication.offset for publication in appended], list(range(1, len(appended) + 1)))
                page = await self.page(store, channel, realm)
                self.assertEqual(
                    [publication.frame for publication in page.publications],
                    [publication.frame for publication in appended],
                )
                self.assertEqual((page.first, page.last), (1, len(appended)))

    async def test_batch_returns_its_own_objects(self) -> None:
        store = self.store()
        batch = [self.publication(context=n) for n in range(3)]
        answer = await self.ask(store, store.history.append, batch)
        self.assertEqual([id(publication) for publication in answer], [id(publication) for publication in batch])
        page = await self.page(store)
        self.assertEqual({publication.epoch for publication in batch}, {page.epoch})
        self.assertTrue(page.epoch)
        self.assertEqual([publication.context for publication in batch], [0, 1, 2])

    async def test_unknown_channel_is_empty(self) -> None:
        store = self.store()
        await self.append(store, self.publication())
        for realm, channel in (("r", "other"), ("other", "c")):
            page = await self.page(store, channel, realm)
            self.assertEqual((page.epoch, page.first, page.last, page.publications), ("", 1, 0, ()))

    async def test_frames_and_fields_round_trip(self) -> None:
        store = self.store()
        batch = [
            self.publication(frame, at_ms=self.now_ms + n, expires_ms=(self.now_ms + 10**6 + n) * (n % 2))
            for n, frame in enumerate(ODD_FRAMES)
        ]
        await self.append(store, *batch)

        page = await self.page(store)
        expected = [
            (publication.offset, publication.at_ms, publication.expires_ms, publication.frame) for publication in batch
        ]
        actual = [
            (publication.offset, publication.at_ms, publication.expires_ms, publication.frame)
            for publication in page.publications
        ]
        self.assertEqual(actual, expected)

    async def test_read_respects_range_and_limit(self) -> None:
        store = self.store()
        await self.append(store, *[self.publication() for _ in range(10)])
        self.assertEqual(await self.offsets(store, after=3, limit=4), [4, 5, 6, 7])
        self.assertEqual(await self.offsets(store, before=4), [1, 2, 3])
        self.assertEqual(await self.offsets(store, backwards=True, limit=3), [10, 9, 8])
        self.assertEqual(await self.offsets(store, backwards=True, before=8, after=5), [7, 6])
        self.assertEqual(await self.offsets(store, after=10), [])
        self.assertEqual(await self.offsets(store, after=2**64 - 1), [])
        self.assertEqual(await self.offsets(store, before=2**64 - 1, after=8), [9, 10])
        self.assertEqual(await self.offsets(store, limit=0), [])
        self.assertEqual((await self.page(store, limit=0)).last, 10)

    async def test_paging_returns_each_publication_once(self) -> None:
        store = self.store()
        await self.append(store, *[self.publication() for _ in range(25)])
        offsets: list[int] = []
        while page := await self.offsets(store, after=offsets[-1] if offsets else 0, limit=4):
            offsets += page
        self.assertEqual(offsets, list(range(1, 26)))

        offsets = []
        while page := await self.offsets(store, before=offsets[-1] if offsets else 0, limit=4, backwards=True):
            offsets += page
        self.assertEqual(offsets, list(range(25, 0, -1)))

    async def test_page_respects_byte_limit(self) -> None:
        """A page ends once it exceeds ``bytes_max``, but always has at least one publication."""
        store = self.store()
        await self.append(store, *[self.publication(bytes(100)) for _ in range(10)])
        self.assertEqual(await self.offsets(store, bytes_max=1), [1])
        self.assertEqual(await self.offsets(store, bytes_max=250), [1, 2, 3])
        self.assertEqual(await self.offsets(store, bytes_max=250, backwards=True), [10, 9, 8])

    async def test_page_has_default_byte_limit(self) -> None:
        store = self.store()
        await self.append(store, *[self.publication(bytes(READ_BYTES_MAX // 4)) for _ in range(6)])
        self.assertEqual(await self.offsets(store), [1, 2, 3, 4])
        self.assertEqual(await self.offsets(store, after=4), [5, 6])

    async def test_since_selects_by_time(self) -> None:
        store = self.store()
        await self.append(store, *[self.publication(at_ms=self.now_ms + n * 10) for n in range(10)])
        self.assertEqual(await self.offsets(store, since_ms=self.now_ms + 45), [6, 7, 8, 9, 10])
        self.assertEqual(await self.offsets(store, since_ms=self.now_ms + 50), [6, 7, 8, 9, 10])
        self.assertEqual(await self.offsets(store, since_ms=self.now_ms + 50, after=8), [9, 10])
        self.assertEqual(await self.offsets(store, since_ms=self.now_ms + 75, backwards=True), [10, 9])
        self.assertEqual(await self.offsets(store, since_ms=self.now_ms - 1, limit=2), [1, 2])
        self.assertEqual(await self.offsets(store, since_ms=self.now_ms + 91), [])

    async def test_retention_limits_count(self) -> None:
        store = self.store()
        few = Retention(messages_max=5)
        for n in range(40):
            await self.append(store, self.publication(b"%d" % n, retention=few))
        await self.trimmed(store)
        page = await self.page(store)
        self.assertEqual([publication.offset for publication in page.publications], [36, 37, 38, 39, 40])
        self.assertEqual((page.first, page.last), (36, 40))

    async def test_retention_limits_bytes(self) -> None:
        store = self.store()
        await self.append(store, *[self.publication(bytes(100), retention=Retention(bytes_max=350)) for _ in range(9)])
        await self.trimmed(store)
        self.assertEqual(await self.offsets(store), [7, 8, 9])

        await self.append(store, self.publication(bytes(400), retention=Retention(bytes_max=350)))
        await self.trimmed(store)
        page = await self.page(store)
        self.assertEqual((page.publications, page.first, page.last), ((), 11, 10))

    async def test_retention_limits_age(self) -> None:
        store = self.store()
        short = Retention(age_ms_max=1000)
        for _ in range(4):
            await self.append(store, self.publication(retention=short))
            self.now_ms += 400
        await self.trimmed(store)
        self.assertEqual(await self.offsets(store), [3, 4])

        self.now_ms += 10_000
        await self.trimmed(store)
        page = await self.page(store)
        self.assertEqual((page.publications, page.first, page.last), ((), 5, 4))

    async def test_offsets_are_never_reused(self) -> None:
        store = self.store()
        await self.append(store, *[self.publication(retention=Retention(age_ms_max=10)) for _ in range(3)])
        epoch = (await self.page(store)).epoch

        self.now_ms += 1000
        await self.trimmed(store)
        self.assertEqual(await self.append(store, self.publication()), [4])
        page = await self.page(store)
        self.assertEqual((page.epoch, page.first, page.last), (epoch, 4, 4))

    async def test_idle_channel_is_deleted(self) -> None:
        """An empty channel is deleted after ``channel_idle_s``, and then gets a new epoch."""
        store = self.store(channel_idle_s=100.0)
        await self.append(store, self.publication(retention=Retention(age_ms_max=10)))
        epoch = (await self.page(store)).epoch

        self.now_ms += 90_000
        await self.trimmed(store)
        self.assertEqual((await self.page(store)).epoch, epoch)

        self.now_ms += 20_000
        await self.trimmed(store)
        self.assertEqual((await self.page(store)).epoch, "")
        await self.append(store, self.publication())
        self.assertNotEqual((await self.page(store)).epoch, epoch)

    async def test_last_value_keeps_an_idle_channel_until_it_is_cleared(self) -> None:
        store = self.store(channel_idle_s=100.0)
        fields = {kinds.METADATA: {"padding": "x" * 300}}
        messages = {
            "kept": Message(kinds.EVENT, name="c", body=b"1"),
            "kept with fields": Message(kinds.EVENT, name="c" * 200, body=b"1", fields=fields),
            "cleared": Message(kinds.EVENT, name="c"),
            "cleared with fields": Message(kinds.EVENT, name="c" * 200, fields=fields),
        }
        retention = Retention(age_ms_max=10)
        for name, message in messages.items():
            await self.append(store, self.publication(encode_frame(message), name, retention=retention, retained=True))

        for elapsed_ms, expected in ((90_000, list(messages)), (20_000, ["kept", "kept with fields"])):
            self.now_ms += elapsed_ms
            await self.trimmed(store)
            self.assertEqual([name for name in messages if (await self.page(store, name)).epoch], expected)

    async def test_idle_channel_outlives_its_idempotency_keys(self) -> None:
        store = self.store(channel_idle_s=100.0)
        fields = {"retention": Retention(age_ms_max=10), "key": "k", "key_until_ms": self.now_ms + 200_000}
        await self.append(store, self.publication(**fields))
        for _ in range(3):
            self.now_ms += 60_000
            await self.trimmed(store)
        self.assertEqual((await self.page(store)).last, 1)

        self.now_ms += 60_000
        await self.trimmed(store)
        await self.trimmed(store)
        self.assertEqual((await self.page(store)).epoch, "")

    async def test_expired_publication_is_skipped(self) -> None:
        store = self.store()
        batch = [self.publication(expires_ms=(self.now_ms + 100) * (n in (0, 2, 3))) for n in range(5)]
        await self.append(store, *batch)
        self.now_ms += 99
        self.assertEqual(await self.offsets(store), [1, 2, 3, 4, 5])

        self.now_ms += 1
        page = await self.page(store)
        self.assertEqual(
            ([publication.offset for publication in page.publications], page.first, page.last), ([2, 5], 2, 5)
        )
        self.assertEqual(await self.offsets(store, backwards=True, limit=1, before=5), [2])

        await self.trimmed(store)
        self.assertEqual(await self.offsets(store), [2, 5])

    async def test_fully_expired_channel_starts_at_next_offset(self) -> None:
        store = self.store()
        await self.append(store, *[self.publication(expires_ms=self.now_ms + 1) for _ in range(3)])
        self.now_ms += 1
        for _ in range(2):
            page = await self.page(store)
            self.assertEqual((page.publications, page.first, page.last), ((), 4, 3))
            await self.trimmed(store)

    async def test_last_value_outlives_history(self) -> None:
        store = self.store()
        one = Retention(messages_max=1)
        await self.append(store, self.publication(b"1", retained=True), self.publication(b"2", retained=True))
        await self.append(store, *[self.publication(b"later", retention=one) for _ in range(3)])
        await self.trimmed(store)
        page = await self.page(store)
        assert page.retained is not None
        self.assertEqual((page.retained.offset, page.retained.frame), (2, b"2"))
        self.assertEqual([publication.offset for publication in page.publications], [5])

    async def test_last_value_expires(self) -> None:
        store = self.store()
        await self.append(store, self.publication(retained=True, expires_ms=self.now_ms + 5))
        self.assertNotEqual((await self.page(store)).retained, None)
        self.now_ms += 5
        self.assertEqual((await self.page(store)).retained, None)
        await self.trimmed(store)
        self.assertEqual((await self.page(store)).retained, None)

    async def test_repeated_key_returns_first_offset(self) -> None:
        store = self.store()
        until = self.now_ms + 1000
        first = self.publication(b"first", key="k", key_until_ms=until)
        await self.append(store, self.publication(), first, self.publication())

        again = self.publication(b"again", key="k", key_until_ms=until)
        self.assertEqual(await self.append(store, again), [2])
        self.assertEqual((first.repeated, again.repeated, again.epoch), (False, True, first.epoch))
        self.assertEqual(
            [publication.frame for publication in (await self.page(store)).publications], [b"x", b"first", b"x"]
        )

    async def test_key_reused_for_other_content_is_rejected(self) -> None:
        """Reusing a key for different content is rejected. If either digest is unknown, it counts as a repeat."""
        store = self.store()
        until = self.now_ms + 1000
        await self.append(store, self.publication(key="k", key_until_ms=until, digest=7))
        await self.append(store, self.publication(key="old", key_until_ms=until))

        for key, digest, repeated in (("k", 7, True), ("k", 8, False), ("k", 0, True), ("old", 7, True)):
            again = self.publication(key=key, key_until_ms=until, digest=digest)
            await self.ask(store, store.history.append, [again])
            self.assertEqual((again.repeated, isinstance(again.error, Conflict)), (repeated, not repeated))
        self.assertEqual(len((await self.page(store)).publications), 2)

    async def test_key_repeated_in_batch_is_deduplicated(self) -> None:
        store = self.store()
        batch = [self.publication(key=key, key_until_ms=self.now_ms + 9) for key in ("a", "a", "b", "a")]
        self.assertEqual(await self.append(store, *batch), [1, 1, 2, 1])
        self.assertEqual([publication.repeated for publication in batch], [False, True, False, True])

    async def test_key_is_of_its_channel(self) -> None:
        """Idempotency keys are scoped to their realm and channel."""
        store = self.store()
        for realm, channel in (("r", "a"), ("r", "b"), ("s", "a")):
            append = self.publication(channel=channel, realm=realm, key="k", key_until_ms=self.now_ms + 9)
            self.assertEqual(await self.append(store, append), [1])
            self.assertEqual(append.repeated, False)

    async def test_key_can_be_reused_after_window(self) -> None:
        store = self.store()
        await self.append(store, self.publication(key="k", key_until_ms=self.now_ms + 100))
        self.now_ms += 100
        self.assertEqual(await self.append(store, self.publication(key="k", key_until_ms=self.now_ms + 100)), [2])
        await self.trimmed(store)
        self.now_ms += 50
        self.assertEqual(await self.append(store, self.publication(key="k", key_until_ms=self.now_ms + 100)), [2])

    async def test_purge_starts_new_epoch(self) -> None:
        store = self.store()
        fields: dict[str, Any] = {"key": "k", "key_until_ms": self.now_ms + 10**6, "retained": True}
        await self.append(store, self.publication(**fields), self.publication(), self.publication(channel="other"))
        epoch = (await self.page(store)).epoch

        self.assertEqual(await self.ask(store, store.history.purge, "r", "c"), None)
        page = await self.page(store)
        self.assertEqual((page.epoch, page.first, page.last, page.retained), ("", 1, 0, None))

        await self.trimmed(store)
        self.assertEqual(await self.append(store, self.publication(b"new", **fields)), [1])
        page = await self.page(store)
        self.assertEqual([publication.frame for publication in page.publications], [b"new"])
        self.assertNotIn(page.epoch, ("", epoch))
        self.assertEqual(await self.offsets(store, "other"), [1])

    async def test_page_reveals_deleted_channel(self) -> None:
        store = self.store()
        before = await self.page(store)
        other = await self.page(store, "other")
        for _ in range(2):
            await self.append(store, self.publication())
            self.assertEqual((await self.page(store)).forgotten, before.forgotten)
            self.assertEqual(await self.ask(store, store.history.purge, "r", "c"), None)
            after = await self.page(store)
            self.assertGreater(after.forgotten, before.forgotten)
            before = after
        self.assertEqual((await self.page(store, "other")).forgotten, other.forgotten)

    async def test_purging_unknown_channel_succeeds(self) -> None:
        """Purging an unknown channel succeeds and does not create it."""
        store = self.store(channels_max=1)
        self.assertEqual(await self.ask(store, store.history.purge, "r", "c"), None)
        self.assertEqual(await self.append(store, self.publication(channel="d")), [1])

    async def test_batches_complete_in_order(self) -> None:
        store = self.store(channels_max=1)
        order: list[int] = []
        for n in range(50):
            batch = [self.publication(channel="c" if n % 3 else "other", context=n)]
            store.history.append(batch, lambda batch: order.append(batch[0].context))
        waited = self.settled(store)
        if waited is not None:
            await waited
        self.assertEqual(order, list(range(50)))

    async def test_callback_may_submit_more_work(self) -> None:
        store = self.store()
        offsets: list[int] = []

        def done(batch: Any) -> None:
            offsets.append(batch[0].offset)
            if len(offsets) < 5:
                store.history.append([self.publication()], done)

        store.history.append([self.publication()], done)
        while len(offsets) < 5:
            waited = self.settled(store)
            if waited is not None:
                await waited
        self.assertEqual(offsets, [1, 2, 3, 4, 5])


class OrderContract(Contract):
    """Tests for a history with ``keeps_order``. The test case must provide ``store_and_rejected_publication``."""

    async def test_publications_that_follow_a_rejected_one_are_not_stored(self) -> None:
        store, rejected = await self.store_and_rejected_publication()
        followers = [self.publication(realm="other", _follows=True) for _ in range(300)]
        independent = self.publication(realm="other")
        await self.ask(store, store.history.append, [rejected, *followers, independent])

        self.assertIsInstance(rejected.error, Full)
        self.assertEqual({(append.error.temporary, append.error.outcome) for append in followers}, {(True, "not_done")})
        self.assertEqual(independent.offset, 1)

    async def test_publication_may_follow_a_conflict(self) -> None:
        store = self.store()
        key = {"key": "k", "key_until_ms": self.now_ms + 1000}
        batch = [self.publication(digest=1, **key), self.publication(digest=2, **key), self.publication(_follows=True)]
        await self.ask(store, store.history.append, batch)
        self.assertIsInstance(batch[1].error, Conflict)
        self.assertEqual(batch[2].offset, 2)


class HistoryContract(LogContract):
    """The contract of histories in a node's store, which has its own limits."""

    async def test_oldest_keys_are_evicted_at_limit(self) -> None:
        store = self.store(keys_max=3)
        for n in range(5):
            await self.append(store, self.publication(key=f"k{n}", key_until_ms=self.now_ms + 1000 + n))
            await self.trimmed(store)
        self.assertEqual(await self.append(store, self.publication(key="k4", key_until_ms=self.now_ms + 2000)), [5])
        self.assertEqual(await self.append(store, self.publication(key="k0", key_until_ms=self.now_ms + 2000)), [6])

    async def test_channel_over_limit_is_rejected(self) -> None:
        store = self.store(channels_max=2)
        batch = [self.publication(channel=channel) for channel in "abcab"]
        await self.ask(store, store.history.append, batch)
        self.assertEqual([publication.offset for publication in batch], [1, 1, 0, 2, 2])
        error = batch[2].error
        self.assertIsInstance(error, Full)
        assert error is not None
        self.assertEqual((error.temporary, error.outcome), (True, "not_done"))

        await self.ask(store, store.history.purge, "r", "a")
        self.assertEqual(await self.append(store, self.publication(channel="c")), [1])

    async def test_full_realm_rejects_publications(self) -> None:
        """A full realm rejects publications without using an offset. Other realms, and writes that fit, still work."""
        store = self.store(realm_bytes_max=3 * (OVERHEAD_BYTES + 100))
        batch = [self.publication(bytes(100)) for _ in range(5)]
        await self.ask(store, store.history.append, batch)
        self.assertEqual([publication.offset for publication in batch], [1, 2, 3, 0, 0])
        self.assertEqual([type(publication.error) for publication in batch[3:]], [Full, Full])
        self.assertEqual(await self.append(store, self.publication(bytes(100), realm="s")), [1])

        await self.ask(store, store.history.purge, "r", "c")
        self.assertEqual(await self.append(store, self.publication(bytes(100))), [1])

    async def test_full_realm_accepts_channel_that_evicts(self) -> None:
        """In a full realm, a channel at its own limit still accepts publications, because each evicts an old one."""
        store = self.store(realm_bytes_max=3 * (OVERHEAD_BYTES + 100))
        few = Retention(messages_max=3)
        for n in range(10):
            self.assertEqual(await self.append(store, self.publication(bytes(100), retention=few)), [n + 1])
        await self.trimmed(store)
        self.assertEqual(await self.offsets(store), [8, 9, 10])
