"""Custom Click parameter types."""

from __future__ import annotations

import math
from typing import Any

import click

from relay.config.quantities import quantity


class FiniteRange(click.FloatRange):
    """A ``click.FloatRange`` that also rejects ``nan`` and ``inf``, and accepts units as settings do.

    The unit comes from the parameter's name: ``timeout_s`` accepts ``2m``.
    """

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        """Return the value as a float, or fail if it is out of range or not finite."""
        number = quantity(param.name or "", value) if param is not None and isinstance(value, str) else None
        found: float = super().convert(value if number is None else number, param, ctx)
        if not math.isfinite(found):
            self.fail(f"{value} is not a finite number.", param, ctx)
        return found
