"""Custom Click parameter types."""

from __future__ import annotations

import json
import math
import os.path
from typing import Any

import click

from relay.config.quantities import parse_quantity
from relay.errors import ConfigError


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


def json_object(text: str) -> dict[str, Any]:
    """Parse a mapping that is written as JSON. Click shows this function's name in the option's help."""
    try:
        mapping = json.loads(text)
    except ValueError as error:
        raise click.BadParameter(f"{text!r} is not valid JSON: {error}") from None
    if not isinstance(mapping, dict):
        raise click.BadParameter(f'{text!r} is not a JSON object, such as {{"name": "value"}}')
    return mapping


def yaml_or_file(text: str) -> str:
    """Return the contents of the file that ``text`` names, or ``text`` itself if it may be a YAML mapping."""
    may_be_mapping = ":" in text or "{" in text
    if may_be_mapping and not os.path.exists(text):
        return text

    from relay.config.loader.parsers import FILE_BYTES_MAX, read_text  # imported lazily because it is slow to load

    try:
        return read_text(text, FILE_BYTES_MAX, f"cannot read {text!r}")
    except ConfigError as error:
        hint = "" if os.path.isfile(text) else "; give a file or a YAML mapping"
        raise click.BadParameter(f"{error}{hint}") from None
