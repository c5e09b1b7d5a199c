"""Internal fields of a subscribe request. Like the others in ``kinds.OFF_WIRE``, they are never sent."""

from typing import Final

HOOK_DATA: Final = 140
"""The bytes that the client has supplied for a subscribe hook."""
HOOK_RESPONSE: Final = 141
"""The ``HookResponse`` with which the application has approved the subscription."""
DROP_DENIED_OPTIONS: Final = 142
"""If presence or recovery is not allowed, subscribe without it instead of failing."""
WHEN_ACKNOWLEDGED: Final = 145
"""A function that calls its argument once the client has its acknowledgement, which can cover several requests.

The subscription's last values wait for it.
"""
AFTER_LOGIN: Final = 152
"""A generator of requests that depend on the login's result. The message, a pong, only keeps their place in line."""
