"""Sample WAMP options for progressive call results."""

from __future__ import annotations

from typing import Any

ABLE: dict[str, Any] = {"call_canceling": True, "progressive_call_invocations": True}
PARTS = {"callee": {"features": ABLE}}
