"""The last value of each channel, apart from histories: a table in memory, and its copy on the disk.

    publish with the flag retained ─┬▶ table ─▶ who subscribes and asks for last values, by name or by pattern
                                    └▶ unwritten ─(the end of the turn, if somebody waits, else WRITE_S)─▶ store

- A publication without a body takes the last value away.
- The table also has the last values of channels with history, so that patterns find them. These belong to their
  history: it stores them, and this table neither refuses nor writes them.
- Every change has a number. Who subscribes is a member first and then gets the values that have not changed since:
  what has changed came live. So nothing is missing, nothing comes twice, and the table need not stand still while a
  slow reader takes a million values.
- A value for chosen receivers stays in memory: nobody could tell later whom it was for.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from heapq import heapify, heappop, heappush
from typing import TYPE_CHECKING, Final

import msgspec
from twisted.logger import Logger

from relay import errors
from relay.core.frame_order import LAST_VALUES
from relay.core.sessions.session import kept_bytes
from relay.interfaces.records import LastValue
from relay.util.log_throttle import LogThrottle
from relay.wire import kinds
from relay.wire.binary import decode_frame, encode_frame
from relay.wire.internode import DeliveryTally, Done
from relay.wire.message import Message
from relay.wire.name_table import NameTable

if TYPE_CHECKING:
    from relay.config import ChannelRule
    from relay.core.frame_order import FrameSequencer
    from relay.core.hub import Hub
    from relay.core.sessions.session import Session
    from relay.interfaces import ILastValues

log = Logger()

WRITE_S: Final = 1.0
"""What nobody waits for is written after this: of a channel that changes all the time only the newest."""
VALUE_BYTES: Final = 384
"""What a value is taken to cost beside its message and its name."""
SWEPT_MAX: Final = 10_000
"""Values that are taken away in one step because they have expired."""
ENDS_SPARE: Final = 1000
"""So many ends, and one for each value, may be kept of values that have changed since."""
TTL_MS_MAX: Final = 100 * 366 * 24 * 3600 * 1000
"""Who lives longer than a century has no end; the sum with the time stays a number of 63 bits."""


class LastValueEntry:
    """One channel's. ``event`` is None when it was taken away; ``number``: of the change that it is from."""

    __slots__ = ("at_ms", "event", "expires_ms", "name", "number", "realm", "size")

    def __init__(self, realm: str, name: str) -> None:
        self.realm = realm
        self.name = name
        self.event: Message | None = None
        self.at_ms = 0
        self.expires_ms = 0
        self.number = 0
        self.size = 0


class LastValueCache:
    """One per node. ``store``: their copy on the disk; None: they are lost with the process."""

    def __init__(self, hub: Hub, behind: FrameSequencer) -> None:
        self._hub = hub
        self._behind = behind
        self._realms: dict[str, NameTable[LastValueEntry]] = {}
        self._ends: list[tuple[int, int, LastValueEntry]] = []
        """A heap: when a value expires, and of which change it was."""
        self._unwritten: dict[tuple[str, str], LastValue] = {}
        self._waiting: list[Callable[[errors.RelayError | None], None]] = []
        self._due = False
        self._seldom = LogThrottle(hub.clock, 60.0)
        self.store: ILastValues | None = None
        self._shared_bytes_max = 0
        self.changes = 0
        """How many there were."""
        self.count = 0
        self.bytes = 0

    def wanted(self, rule: ChannelRule, message: Message) -> bool:
        """Whether the publication ``message`` is a last value for this table."""
        return rule.history is None and (rule.retained or bool(message.flags & kinds.RETAINED))

    # --- changes --------------------------------------------------------------------------------------------------

    def publish(self, realm: str, event: Message, arrived: bool = False) -> None:
        """``event``, of a channel without history, is its channel's last value from now on. Raises ``Full``, unless it
        ``arrived`` from another node, and ``BadBody``, ``FilterError`` for what nobody could be sent later."""
        now_ms = int(self._hub.wall() * 1000)
        if event.get(kinds.FILTERS) is not None:
            self._hub.plain(event)
        event.fields = {**(event.fields or {}), kinds.KEPT: True}
        frame = encode_frame(event) if event.body else b""
        ttl_ms = min(event.get(kinds.TTL_MS, 0), TTL_MS_MAX)
        expires_ms = now_ms + ttl_ms if ttl_ms else 0
        most = self._shared_bytes_max
        if arrived:
            self.keep(realm, event, now_ms, expires_ms)
        elif most and len(frame) + len(event.name) > most:
            raise errors.LimitExceeded(
                f"the last value has {len(frame)} bytes; the cluster stores at most {most} (cluster.proposal_bytes_max)"
            )
        elif not event.body:
            self._remove(realm, event.name)
        else:
            refused = self._set(realm, event, now_ms, expires_ms)
            if refused:
                raise errors.Full(refused)
        if self.store is not None and not (arrived and self._shared_bytes_max):
            if event.get(kinds.AUDIENCE) is not None:
                frame = b""
            self._write(LastValue(realm, event.name, frame, now_ms, expires_ms if frame else 0))

    def keep(self, realm: str, event: Message, at_ms: int, expires_ms: int) -> None:
        """``event`` is its channel's last value already, where it is stored: be it here, too, or have none."""
        refused = self._set(realm, event, at_ms, expires_ms) if event.body else ""
        if refused and self._seldom.due("full") is not None:
            log.warn("this node cannot keep a last value that others have: {refused}", refused=refused)
        if refused or not event.body:
            self._remove(realm, event.name)

    def load(self, store: ILastValues, shared_bytes_max: int = 0) -> None:
        """Begin with what ``store`` has, and keep it there; the clients come later. ``shared_bytes_max``: other nodes
        have it, too, each writes what its own clients publish, and no value may be longer."""
        self.store, self._shared_bytes_max = store, shared_bytes_max
        now_ms = int(self._hub.wall() * 1000)
        for each in store.take():
            self.take(each, now_ms)

    def hand_over(self, value: LastValue) -> None:
        """Another store had ``value``: have it here and in this one's, unless there is another."""
        if self.get(value.realm, value.channel) is None:
            self.take(value, int(self._hub.wall() * 1000))
            if self.get(value.realm, value.channel) is not None:
                self._write(value)

    def take(self, value: LastValue, now_ms: int) -> None:
        """``value`` is stored: have it here, too."""
        history = self._hub.rule(value.channel).history
        # The rule may have changed since: what counts is where the channel's last value is kept now.
        if (history is not None) != (value.epoch != "") or (history is not None and history.kind != "durable"):
            return
        if not value.frame:
            self._remove(value.realm, value.channel)
        elif not 0 < value.expires_ms <= now_ms:
            event = decode_frame(value.frame)
            if value.epoch:
                event.fields = {**(event.fields or {}), kinds.OFFSET: value.offset, kinds.EPOCH: value.epoch}
            self.keep(value.realm, event, value.at_ms, value.expires_ms)
        elif not value.epoch:
            self._write(LastValue(value.realm, value.channel, b"", now_ms, value.expires_ms))

    def _set(self, realm: str, event: Message, at_ms: int, expires_ms: int) -> str:
        """Why there is no room for it, as a sentence; '' when it is there."""
        name = event.name
        table = self._realms.get(realm)
        value = None if table is None else table.get(name)
        size = kept_bytes(event) + len(name) + VALUE_BYTES
        if self._refuses(value, size):
            self.sweep()
            table = self._realms.get(realm)
            value = None if table is None else table.get(name)
            refused = self._refuses(value, size)
            if refused:
                return refused
        if table is None:
            table = self._realms[realm] = NameTable()
        if value is None:
            value = LastValueEntry(realm, name)
            table.put(name, value)
            self.count += 1
        self.changes += 1
        self.bytes += size - value.size
        value.event, value.at_ms, value.expires_ms, value.number, value.size = (
            event, at_ms, expires_ms, self.changes, size,
        )  # fmt: skip
        if expires_ms:
            if len(self._ends) > self.count + ENDS_SPARE:
                self._ends = [each for each in self._ends if each[2].number == each[1]]
                heapify(self._ends)
            heappush(self._ends, (expires_ms, value.number, value))
        return ""

    def _refuses(self, value: LastValueEntry | None, size: int) -> str:
        limits = self._hub.config.last_values
        if value is None and self.count >= limits.values_max:
            return f"{self.count} channels have a last value, their limit (last_values.values_max)"
        if self.bytes + size - (0 if value is None else value.size) > limits.bytes_max:
            return f"all last values take {self.bytes} of {limits.bytes_max} bytes (last_values.bytes_max)"
        return ""

    def _remove(self, realm: str, name: str) -> None:
        table = self._realms.get(realm)
        value = None if table is None else table.remove(name)
        if table is None or value is None:
            return
        self.count -= 1
        self.bytes -= value.size
        value.event = None
        value.number = 0
        if not len(table):
            del self._realms[realm]

    def sweep(self) -> None:
        """Take away what has expired; the node calls it once a second."""
        now_ms = int(self._hub.wall() * 1000)
        ends = self._ends
        for _ in range(SWEPT_MAX):
            if not ends or ends[0][0] > now_ms:
                return
            _, number, value = heappop(ends)
            if value.number != number or value.event is None:
                continue
            stored = self.store is not None and value.event.get(kinds.EPOCH) is None
            self._remove(value.realm, value.name)
            if stored:
                # What was not written yet had taken the place of another, which may not have expired.
                expires_ms = 0 if (value.realm, value.name) in self._unwritten else value.expires_ms
                self._write(LastValue(value.realm, value.name, b"", now_ms, expires_ms))

    # --- the copy on the disk -------------------------------------------------------------------------------------

    def _write(self, value: LastValue) -> None:
        self._unwritten[value.realm, value.channel] = value
        if not self._due:
            self._due = True
            self._hub.clock.callLater(WRITE_S, self._write_due)

    def _write_due(self) -> None:
        self._due = False
        self.submit()

    def submit(self) -> None:
        """Hand over what is not written yet; the node's stop calls it, too."""
        if self.store is None or not self._unwritten:
            return
        batch, self._unwritten = list(self._unwritten.values()), {}
        waiting, self._waiting = self._waiting, []

        def done(error: errors.RelayError | None) -> None:
            if error is not None and self._seldom.due("store") is not None:
                log.warn("last values are in memory, but not on the disk: {error}", error=error)
            for tell in waiting:
                tell(error)

        self.store.keep(batch, done)

    def when_stored(self, session: Session, message: Message, answer: Done) -> Done:
        """``answer``, for who waits until the value just published is on the disk, too."""
        heard: list[DeliveryTally] = []
        stored: list[errors.RelayError | None] = []

        def go_on() -> None:
            if not heard or not stored:
                return
            error = stored[0]
            if error is None:
                answer(heard[0])
            else:
                # The members have it, and who subscribes now gets it.
                self._hub.refuse(session, message, type(error)(str(error), outcome="unknown"))

        def told(error: errors.RelayError | None) -> None:
            stored.append(error)
            go_on()
            self._behind.end(session)

        def tally(found: DeliveryTally) -> None:
            heard.append(found)
            go_on()

        if not self._waiting:
            self._hub.flusher.at_turn_end(self.submit)
        self._waiting.append(told)
        self._behind.begin(session, LAST_VALUES)
        return tally

    # --- look-ups -------------------------------------------------------------------------------------------------

    def find(self, realm: str, pattern: str) -> list[LastValueEntry]:
        """Those of a channel or pattern, in no order. They go on changing: see ``event_of``."""
        table = self._realms.get(realm)
        return [] if table is None else table.find(pattern)

    def get(self, realm: str, name: str) -> LastValueEntry | None:
        """That of one channel."""
        table = self._realms.get(realm)
        return None if table is None else table.get(name)

    def records(self) -> Iterator[LastValue]:
        """All of them, as a store has them."""
        for realm, table in self._realms.items():
            for value in table.find("**"):
                event = value.event
                if event is not None and event.get(kinds.AUDIENCE) is None:
                    yield LastValue(
                        realm, value.name, encode_frame(event), value.at_ms, value.expires_ms,
                        event.get(kinds.OFFSET, 0), event.get(kinds.EPOCH, ""),
                    )  # fmt: skip

    def event_of(self, value: LastValueEntry, now_ms: int, asked_by: str = "") -> Message | None:
        """What a receiver gets of ``value`` now; None when there is nothing any more."""
        event = value.event
        if event is None or 0 < value.expires_ms <= now_ms:
            return None
        fields = {} if event.fields is None else dict(event.fields)
        fields.pop(kinds.KEPT, None)
        fields[kinds.ACCEPTED_AT] = value.at_ms
        if value.expires_ms:
            fields[kinds.TTL_MS] = value.expires_ms - now_ms
        if asked_by:
            fields[kinds.ASKED_BY] = asked_by
        return msgspec.structs.replace(event, flags=event.flags | kinds.RETAINED, fields=fields)
