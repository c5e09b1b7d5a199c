"""A call of a meta procedure: who may make it, how its arguments are read, and how it fails."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import TYPE_CHECKING, Final

import attrs

from relay import errors
from relay.config.types import WHOLE_MAX
from relay.core.authorization import authorize, is_explicitly_allowed
from relay.core.wamp.meta_objects import Answer
from relay.core.wamp.meta_visibility import Viewer
from relay.dialects.wamp.errors import ERROR
from relay.dialects.wamp.uris import EXACT, PREFIX, WILDCARD

if TYPE_CHECKING:
    from relay.core.sessions.session import Session

KILL: Final = "$wamp.session.kill"
REMOVE: Final = ("$wamp.registration.remove_callee", "$wamp.subscription.remove_subscriber")
MATCH_POLICIES: Final = (EXACT, PREFIX, WILDCARD)
NO_ID: Final = -1
"""An ID that no session, subscription or registration has."""

Handler = Callable[..., Awaitable[Answer]]


class MetaError(errors.ApplicationError):
    """An error that is reported with a standard WAMP error URI."""

    def __init__(self, uri: str) -> None:
        super().__init__(uri, data={"error": ERROR + uri, "args": [uri.replace("_", " ")]})


def check_access(session: Session, name: str) -> None:
    """Raise ``Denied`` unless ``session`` may call the meta procedure ``name``."""
    meta_name = name[1:]
    if not (name.startswith(KILL) or name in REMOVE):
        authorize(session, "call", "procedure", meta_name)
    elif not is_explicitly_allowed(session.identity.permissions, "call", meta_name, "wamp."):
        raise errors.Denied(
            f"no permission `call` for procedure {meta_name}; it needs a pattern that starts with wamp."
        )


@attrs.frozen
class MetaCall:
    """A call of the meta procedure ``name``."""

    session: Session
    name: str

    @property
    def realm(self) -> str:
        """The caller's realm."""
        return self.session.realm.name

    def viewer(self) -> Viewer:
        """Return what the caller may see now. Call this after waiting, because its login may have changed meanwhile."""
        check_access(self.session, self.name)
        return Viewer(self.session, "call", self.name)


def as_id(value: object) -> int:
    """Return a client's argument as an ID that can be sent to other processes, or ``NO_ID`` if it cannot be one."""
    if isinstance(value, int | float) and 0 <= value <= WHOLE_MAX + 1 and value == int(value):
        return int(value)
    return NO_ID


def as_text(value: object) -> str:
    """Return a client's argument as the reason for a change. Raises ``TypeError`` if it cannot be one."""
    if not isinstance(value, str):
        raise TypeError("the reason must be a string")
    return value


def without_repeats(ids: Iterable[int]) -> list[int]:
    """Return the IDs in their order, each once. Several processes may report the same one."""
    return list(dict.fromkeys(ids))
