"""The reasons for which a node drops a message that it has accepted. See ``relay.core.losses``."""

from typing import Literal

LossReason = Literal[
    "expired",
    "forbidden",
    "missed",
    "session_ended",
    "session_full",
    "slow_consumer",
    "undeliverable",
    "unsuitable",
]
"""They appear in webhook events and as metric labels, so they must not be renamed."""
