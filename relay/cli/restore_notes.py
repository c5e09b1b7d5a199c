"""The option and the note about tokens that ``relay store restore`` and ``relay cluster restore`` share."""

from __future__ import annotations

import click

from relay.cli.terminal import echo

keep_tokens_option = click.option(
    "--keep-tokens",
    is_flag=True,
    help="Keep accepting the tokens issued so far, even those whose revocation after the backup has been lost.",
)


def report_lost_revocations(keep_tokens: bool) -> None:
    """Say what became of the earlier tokens. It goes to standard error, so the result stays as scripts expect it."""
    if keep_tokens:
        text = (
            "warning: tokens that were revoked after this backup may be accepted again; "
            "repeat those revocations and logouts with `relay token revoke`"
        )
    else:
        text = "the revocations since this backup are lost, so all tokens issued until now are refused; issue new ones"
    echo(text, err=True)
