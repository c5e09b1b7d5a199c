"""The progress bar for file transfers, with the rate and the time left."""

from __future__ import annotations

import shutil
from collections import deque
from collections.abc import Callable
from typing import Final

from relay.cli.terminal import echo_json, is_terminal, redraw_status
from relay.client.files.transfer import Progress

DRAW_S: Final = 0.1
RATE_S: Final = 3.0
"""The rate is averaged over this many seconds."""
BAR_WIDTH: Final = 12
PATHS: Final = {"node": "via node", "direct": "directly", "store": "store"}


def format_size(size: float) -> str:
    """Format a size in bytes, such as ``1.5 GB``."""
    for unit in ("B", "kB", "MB", "GB"):
        if size < 999.95:
            return f"{size:.0f} B" if unit == "B" else f"{size:.1f} {unit}"
        size /= 1000
    return f"{size:.1f} TB"


def format_progress(progress: Progress, rate: float, columns: int) -> str:
    """Format the progress line. ``rate`` is in bytes per second, or 0 if it is not known yet."""
    fraction = progress.done / progress.size if progress.size else 1.0
    filled = int(fraction * BAR_WIDTH)
    fields = [f"[{'#' * filled}{'-' * (BAR_WIDTH - filled)}] {int(fraction * 100):3d}% of {format_size(progress.size)}"]
    if progress.path == "waiting":
        fields.append(f"waiting: {progress.why}")
    else:
        if rate > 0:
            minutes, seconds = divmod(round((progress.size - progress.done) / rate), 60)
            fields += [f"{format_size(rate)}/s", f"{minutes}:{seconds:02d} left"]
        if progress.path:
            fields.append(PATHS[progress.path])

    text = "  ".join(fields)
    name_width = max(8, columns - len(text) - 3)
    name = progress.name if len(progress.name) <= name_width else f"{progress.name[: name_width - 1]}…"
    return "".join(character for character in f"{name}  {text}" if character.isprintable())[: columns - 1]


class ProgressBar:
    """Shows the progress of a transfer.

    If standard error is a terminal, it redraws one line there. With ``as_json``, it prints JSON objects to standard
    output instead.
    """

    def __init__(self, as_json: bool, now: Callable[[], float]) -> None:
        self.hidden = False
        self._as_json = as_json
        self._now = now
        self._samples: dict[str, deque[tuple[float, int]]] = {}
        self._drawn_at = -DRAW_S
        self._is_visible = False

    def show(self, progress: Progress) -> None:
        """Update the display, at most once every ``DRAW_S``."""
        now = self._now()
        if now - self._drawn_at < DRAW_S or self.hidden:
            return
        self._drawn_at = now

        rate = self._update_rate(progress, now)

        if self._as_json:
            echo_json({"event": "progress", **progress._asdict(), "bytes_per_s": round(rate)}, ensure_ascii=True)
        elif is_terminal(err=True):
            self._is_visible = True
            line = format_progress(progress, rate, shutil.get_terminal_size().columns)
            redraw_status(line)

    def _update_rate(self, progress: Progress, now: float) -> float:
        """Record a sample, and return the transfer's recent rate in bytes per second."""
        for name, samples in list(self._samples.items()):
            updated_at, _ = samples[-1]
            if now - updated_at >= RATE_S:
                del self._samples[name]

        samples = self._samples.setdefault(progress.name, deque(maxlen=int(RATE_S / DRAW_S)))
        samples.append((now, progress.done))
        oldest_at, oldest_done = samples[0]
        if now == oldest_at:  # It is the first sample, or the clock is as coarse as that of Windows.
            return 0.0
        return max(0.0, (progress.done - oldest_done) / (now - oldest_at))

    def clear(self) -> None:
        """Erase the bar so that another line can be printed."""
        if self._is_visible:
            self._is_visible = False
            redraw_status("")
