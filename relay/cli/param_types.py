"""Custom Click parameter types."""

from __future__ import annotations

import math
from typing import Any

import click

from relay.config.quantities import parse_quantity


class FiniteRange(click.FloatRange):
    """A ``click.FloatRange`` that also rejects ``nan`` and ``inf``, and accepts unit suffixes like settings do.

    The parameter's name determines which units it accepts. For example, ``timeout_s`` accepts ``2m`` for two minutes.
    """

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        """Return the value as a float, or fail if it is out of range or not finite."""
        number = None
        if param is not None and isinstance(value, str):
            number = parse_quantity(param.name or "", value)
        converted: float = super().convert(value if number is None else number, param, ctx)
        if not math.isfinite(converted):
            self.fail(f"{value} is not a finite number.", param, ctx)
        return converted
