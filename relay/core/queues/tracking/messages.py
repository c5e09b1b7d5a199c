"""Keeps the message that a handler has left for a job's followers, as the reason of its dead letter.

The message is thus stored, requeued and deleted together with the job. Every other reason is
private, so a public one has a suffix. That is a digest of the message, because a stored reason can be any text, and an
error can quote a sender's text. Whoever could forge the suffix there must already know the whole reason.

Operators and the dead-letter channel see the suffix, ``[public DIGEST]`` with 16 hexadecimal digits. Followers do not.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Final

from relay.wire.job_tracking import MESSAGE_CHARS_MAX

_SUFFIX_START: Final = " [public "


def public_reason(message: str) -> str:
    """Return the reason from which followers get ``message``. This is part of the stored format."""
    message = message[:MESSAGE_CHARS_MAX]
    digest = blake2b(message.encode(), digest_size=8).hexdigest()
    return f"{message}{_SUFFIX_START}{digest}]"


def private_reason(reason: str) -> str:
    """Return ``reason`` in a form that cannot pass for a public one."""
    return f'"{reason}"' if message_of(reason) else reason


def message_of(reason: str) -> str:
    """Return what followers may see of a dead letter's reason, which is usually nothing."""
    message = reason.rpartition(_SUFFIX_START)[0]
    return message if message and reason == public_reason(message) else ""
