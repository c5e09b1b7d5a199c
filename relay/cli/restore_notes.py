"""The warning that ``relay store restore`` and ``relay cluster restore`` share."""

from __future__ import annotations

from relay.cli.terminal import echo


def warn_of_lost_revocations() -> None:
    """Warn on standard error, which leaves the command's result as scripts expect it."""
    echo(
        "warning: tokens that were revoked after this backup may be accepted again; "
        "repeat those revocations and logouts with `relay token revoke`",
        err=True,
    )
