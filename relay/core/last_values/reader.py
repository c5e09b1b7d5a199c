"""Reads last values on demand from a store that all nodes share, which is Redis, instead of holding them in memory."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from twisted.internet.defer import gatherResults

from relay.core.authorization import pattern_reaches
from relay.core.last_values.base import BaseLastValues, ChannelKey, LastValueEntry
from relay.core.last_values.corrections import build_removal, has_subscribers, send_correction
from relay.core.last_values.writes import OnWritten, ValueWriter
from relay.interfaces.records import LastValue
from relay.util.bounded_table import BoundedTable
from relay.util.coroutines import start_coroutine, unwrap_first_error
from relay.wire import kinds
from relay.wire.audience import Audience
from relay.wire.binary import encode_frame
from relay.wire.names import PatternTable

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.wire.message import Message

READS_MAX: Final = 25
"""The most values that one request reads from the store at the same time."""
SHOWN_MAX: Final = 100_000
"""The most channels whose removal a process can find after a gap."""


class RestrictedLastValue(LastValue, frozen=True, kw_only=True):
    """A last value that only the sessions in ``audience`` may receive."""

    audience: Audience


class LastValuePage(NamedTuple):
    """Values in the order of their channels. ``continue_after`` is "" on the last page. Any page may be empty."""

    values: list[LastValue]
    continue_after: str


class LastValueSource(Protocol):
    """A store of last values that all nodes share."""

    def keep(self, batch: Sequence[LastValue], done: OnWritten) -> None:
        """Store or delete values. The error can be ``ValuesRefused``."""

    async def read_page(self, realm: str, pattern: str, after: str) -> LastValuePage:
        """Read values that match a name or pattern, from the channels after ``after``. Raises ``RelayError``."""

    async def count_by_realm(self) -> dict[str, int]:
        """Return the number of values in each realm that has any. Raises ``RelayError``."""

    async def read_names(self, realm: str, prefix: str, after: str) -> tuple[list[str], str]:
        """Read some sorted channels that start with ``prefix`` and follow ``after``. Raises ``RelayError``.

        Also return ``after`` for the next page, or "" if this is the last one.
        """


class _PromptWriter(ValueWriter):
    """Writes at the end of the reactor iteration, because no new subscriber finds a value before that."""

    _effect_of_failure = "reach only current subscribers"

    def _call_later(self, submit: Callable[[], None]) -> None:
        self._hub.flusher.at_turn_end(submit)


class LastValueReader(BaseLastValues):
    """The last values of a process that holds none. The store enforces the limits, and deletes expired values.

    Attributes:
        get_source: Returns the store, which is created after the core.
        change_observers: Called with the realm and channel of each value that is delivered live.
    """

    is_in_memory = False
    writer: ValueWriter

    def __init__(self, hub: Hub, get_source: Callable[[], LastValueSource]) -> None:
        super().__init__(hub, _PromptWriter(hub, lambda batch, done: get_source().keep(batch, done)))
        self.get_source = get_source
        self.change_observers: PatternTable[Callable[[str, str], None]] = PatternTable()
        self._shown: BoundedTable[ChannelKey, int] = BoundedTable(SHOWN_MAX)
        """The channels whose value local subscribers may be showing, each with the number of its latest delivery."""

    def publish(self, realm: str, event: Message, arrived: bool = False, is_will: bool = False) -> None:
        value = self._encode(realm, event)
        self._report_change(realm, event)
        if arrived:
            return  # The publisher's process writes it.

        audience = event.get(kinds.AUDIENCE)
        if value.frame and audience is not None:
            frame = encode_frame(event)
            value = RestrictedLastValue(realm, event.name, frame, value.at_ms, value.expires_ms, audience=audience)
        self.writer.write(value)

    def take_from_history(self, realm: str, event: Message, at_ms: int, expires_ms: int) -> None:
        self._report_change(realm, event)

    def _report_change(self, realm: str, event: Message) -> None:
        self.note_shown(realm, event)
        for observer in self.change_observers.match(event.name):
            observer(realm, event.name)

    def note_shown(self, realm: str, event: Message) -> None:
        """Remember that subscribers get a value, because only that reveals a removal that they have missed."""
        key = realm, event.name
        self._shown.pop(key, None)
        is_plain = event.get(kinds.AUDIENCE) is None and event.get(kinds.OFFSET) is None
        if event.body and is_plain and has_subscribers(self._hub, *key):
            self.changes += 1
            self._shown[key] = self.changes

    async def catch_up(self) -> None:
        """Tell the subscribers of the removals that they have missed. ``repeat_last_values`` sends them the values."""
        shown = [(key, number) for key, number in self._shown.items() if has_subscribers(self._hub, *key)]
        for start in range(0, len(shown), READS_MAX):
            checks = [start_coroutine(self._report_if_removed(*each)) for each in shown[start : start + READS_MAX]]
            await gatherResults(checks, consumeErrors=True).addErrback(unwrap_first_error)

    async def _report_if_removed(self, key: ChannelKey, number: int) -> None:
        realm, name = key
        entries, _ = await self.fetch_page(realm, name, "")
        if not entries and self._shown.get(key) == number:
            del self._shown[key]
            send_correction(self._hub, realm, build_removal(name), int(self._hub.unix_time() * 1000))

    def entry_of(self, value: LastValue) -> LastValueEntry:
        entry = super().entry_of(value)
        if entry.event is not None and isinstance(value, RestrictedLastValue):
            entry.event.fields = {**(entry.event.fields or {}), kinds.AUDIENCE: value.audience}
        return entry

    async def fetch_page(
        self, realm: str, pattern: str, after: str, count: int = 1000
    ) -> tuple[list[LastValueEntry], str]:
        page = await self.get_source().read_page(realm, pattern, after)
        entries = [self.entry_of(value) for value in page.values if pattern_reaches(pattern, value.channel)]
        return [entry for entry in entries if entry.event is not None], page.continue_after

    async def count_by_realm(self) -> dict[str, int]:
        return await self.get_source().count_by_realm()

    async def read(self, realm: str, channels: Sequence[str]) -> list[LastValueEntry]:
        found = []
        for start in range(0, len(channels), READS_MAX):
            reads = [start_coroutine(self.fetch_page(realm, name, "")) for name in channels[start : start + READS_MAX]]
            for entries, _ in await gatherResults(reads, consumeErrors=True).addErrback(unwrap_first_error):
                found += entries
        return found

    async def read_committed(self, realm: str, pattern: str) -> AsyncIterator[list[LastValueEntry]]:
        entries, after = await self.fetch_page(realm, pattern, "")
        yield entries
        while after:
            entries, after = await self.fetch_page(realm, pattern, after)
            yield entries
