"""The result of trying an outside system."""

from __future__ import annotations

import attrs


@attrs.define
class Findings:
    """What an outside system lacks. Each message names the cause and the remedy, and contains no secret.

    Attributes:
        errors: What the configuration needs.
        warnings: What relay can do without.
    """

    errors: list[str] = attrs.Factory(list)
    warnings: list[str] = attrs.Factory(list)
