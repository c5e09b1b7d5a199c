"""Recent rates of individual channels and queues, for the console's lists and charts.

A sample is taken every ``STEP_S`` seconds and kept for ten minutes. Queue rates come from the counters that
``/metrics`` already needs, so they add no cost per message. Channels have no such counters. Counting their publications
starts when a caller requests channel rates, and stops ``WATCH_S`` seconds after the last such request.
"""

from __future__ import annotations

from collections import deque
from heapq import nlargest
from typing import TYPE_CHECKING, Final, NamedTuple

from relay.admin.schema.base import SAMPLES_MAX, STEP_S
from relay.core.publication_counter import CHANNELS_MAX, Key, PublicationCounter

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.queues.registry import QueueRegistry

WATCH_S: Final = STEP_S * SAMPLES_MAX
"""How long publications continue to be counted after the last request for channel rates."""
DIGITS: Final = 2


class Sampler:
    """Base class that calls ``_sample`` every ``STEP_S`` seconds."""

    def __init__(self, now_s: float) -> None:
        self._sampled_s = now_s

    def tick(self, now_s: float) -> None:
        """Take a sample if one is due. Call this once per second."""
        elapsed_s = now_s - self._sampled_s
        if elapsed_s > STEP_S - 0.5:  # A tick may be slightly early.
            self._sampled_s = now_s
            self._sample(elapsed_s)

    def _sample(self, elapsed_s: float) -> None:
        raise NotImplementedError


class ChannelActivity(Sampler):
    """The publication rates of up to ``CHANNELS_MAX`` channels.

    Only a limited number of channels can be counted in each interval. Half of that capacity is reserved for the
    channels that were busiest in the previous interval, so that a flood of briefly used channels cannot displace them.
    """

    def __init__(self, hub: Hub) -> None:
        super().__init__(hub.clock.seconds())
        self._hub = hub
        self._until_s = 0.0
        self._sample_count = 0
        self._rates: dict[Key, deque[float]] = {}

    def watch(self) -> None:
        """Start counting publications, or continue for another ``WATCH_S`` seconds."""
        hub = self._hub
        self._until_s = hub.clock.seconds() + WATCH_S
        if hub.metrics.publications is None:
            hub.metrics.publications = PublicationCounter()
            self._sampled_s = hub.clock.seconds()

    def names(self, realm: str) -> list[str]:
        """Return the channels that have had publications recently."""
        return [name for channel_realm, name in self._rates if channel_realm == realm]

    def rates(self, realm: str, name: str, samples: int) -> tuple[float, ...]:
        """Return up to ``samples`` recent rates, oldest first. They are 0 for a channel that was not counted."""
        recorded = tuple(self._rates.get((realm, name), ()))
        samples = min(samples, self._sample_count)
        padded = (0.0,) * samples + recorded
        return padded[len(padded) - samples :]

    def per_minute(self, realm: str, name: str) -> int:
        """Return the latest rate, in publications per minute."""
        rates = self._rates.get((realm, name))
        return round(rates[-1] * 60) if rates else 0

    def _sample(self, elapsed_s: float) -> None:
        counter = self._hub.metrics.publications
        if counter is None:
            return
        if self._sampled_s > self._until_s:
            self._hub.metrics.publications = None
            self._rates = {}
            self._sample_count = 0
            return

        counts = counter.take()
        rates = self._rates
        self._sample_count += 1
        for key in counts.keys() - rates.keys():
            rates[key] = deque(maxlen=SAMPLES_MAX)
        for key, series in rates.items():
            series.append(round(counts.get(key, 0) / elapsed_s, DIGITS))

        active = (key for key, series in rates.items() if any(series))
        busiest = nlargest(CHANNELS_MAX, active, key=lambda key: rates[key][-1])
        self._rates = {key: rates[key] for key in busiest}
        counter.reserve(busiest[: CHANNELS_MAX // 2])


class QueueSample(NamedTuple):
    """One sample of a queue: its enqueue and acknowledgement rates per second, and the number of messages in it."""

    enqueued: float
    acked: float
    waiting: int


class QueueActivity(Sampler):
    """The recent rates and depths of individual queues.

    Only queues that have their own metrics are sampled. ``queue_limits.metrics_max`` limits their number.
    """

    def __init__(self, registry: QueueRegistry, now_s: float) -> None:
        super().__init__(now_s)
        self._registry = registry
        self._totals: dict[Key, tuple[int, int]] = {}
        self._samples: dict[Key, deque[QueueSample]] = {}

    def samples(self, realm: str, name: str, count: int) -> list[QueueSample]:
        """Return up to ``count`` recent samples, oldest first."""
        return list(self._samples.get((realm, name), ()))[-count:] if count else []

    def _sample(self, elapsed_s: float) -> None:
        for key, counts in self._registry.counts.series.items():
            put_before, acked_before = self._totals.get(key, (0, 0))
            self._totals[key] = counts.put, counts.acked
            queue = self._registry.queues.get(key)
            sample = QueueSample(
                round((counts.put - put_before) / elapsed_s, DIGITS),
                round((counts.acked - acked_before) / elapsed_s, DIGITS),
                0 if queue is None else queue.waiting,
            )
            self._samples.setdefault(key, deque(maxlen=SAMPLES_MAX)).append(sample)
