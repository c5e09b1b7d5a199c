"""The context variables that relay itself sets, and the context that the hooks of one message share.

An invocation never starts from the context in which relay happens to call it. Deferreds fire, and timers are set, while
the application's code runs, so that context is often the one of another user's call.
"""

from __future__ import annotations

from contextvars import Context, ContextVar
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from relay.hosting.entry import Entry
    from relay.hosting.invocation import Invocation

CURRENT_TRACE: Final[ContextVar[str]] = ContextVar("traceparent", default="")
"""The ``traceparent`` of the message being handled, or "" outside a trace. Observers set it in ``accepted``."""

CURRENT_WORK: Final[ContextVar[Entry | Invocation | None]] = ContextVar("relay_current_work", default=None)
"""The running invocation, or only its entry for as long as it has needed no ``Invocation``."""


class MessageContext:
    """Carries the variables that a message's hooks set to its later hooks and to its handler.

    The hooks run one after another in the same ``Context``, so ``after_message`` can reset a variable that
    ``before_message`` has set. The handler may outlast them, and therefore gets a copy.

    Attributes:
        session: The sender of the message.
        variables: The context, or None until a hook has run.
    """

    __slots__ = ("session", "variables")

    def __init__(self, session: object) -> None:
        self.session = session
        self.variables: Context | None = None
