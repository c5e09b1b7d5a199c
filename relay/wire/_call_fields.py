"""Internal fields of a call. Like the others in ``kinds.OFF_WIRE``, they are never sent."""

from typing import Final

FROM_WAMP: Final = 148
"""The body was made from WAMP's args and kwargs. Unless its codec is ``wamp``, it is the only positional argument."""
