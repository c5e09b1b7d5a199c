"""``relay nat``: explains how this host's NAT affects peer-to-peer connections."""

from __future__ import annotations

import textwrap
from typing import TYPE_CHECKING, Any, Final

import click

from relay.cli.client import connection

if TYPE_CHECKING:
    from relay.client.api import Client
    from relay.client.direct.nat_report import NatReport

PORTS: Final = {
    "easy": "Your NAT shows every peer the same port.",
    "stepping": "Your NAT takes the next port for each new peer.",
    "random": "Your NAT takes a random port for each new peer, as mobile carriers and many offices do.",
    "unknown": "You are behind a NAT. To tell how it chooses ports, the node needs a second listener for STUN.",
}
PATHS: Final = {
    "open": "Direct paths open at once with everybody who has UDP.",
    "easy": "Direct paths open at once with most clients; with those behind random ports it takes a second or two.",
    "stepping": "Python clients predict that port: direct paths open with all but those behind random ports.",
    "random": "Python clients open direct paths to most homes in a second or two, but not to networks like this one.",
    "unknown": "Direct paths open with most clients, perhaps at the second or third attempt.",
}


@click.command()
@connection
def nat(**options: Any) -> None:
    """Detect this host's NAT type, and explain what it means for peer-to-peer connections."""
    from relay.cli.client_run import run_command

    raise SystemExit(run_command(_report, options))


async def _report(client: Client, options: dict[str, Any]) -> int:
    from msgspec import to_builtins

    from relay.cli.output import show_result

    network = await client.network()
    lines = "\n".join(textwrap.fill(text, 100) for text in describe_network(network))
    show_result(options["as_json"], to_builtins(network), lines, multiline=True)
    return 0


def describe_network(network: NatReport) -> list[str]:
    """Return sentences that describe the NAT in ``network``, and what it means for peer-to-peer connections."""
    if not network.servers:
        return [
            "The node has no STUN server, so only clients on the same network can connect directly.",
            "Its operator can add a listener with `transport: stun`.",
        ]

    browser_relay = (
        "the node's TURN server" if network.turn else "the node, which has no TURN server for sound and video"
    )
    if network.kind == "silent":
        return [
            "No answer came over UDP: this network blocks it, or a firewall hides the node's STUN ports.",
            f"Conversations still work, through the node. Browsers use {browser_relay}.",
        ]

    sentences = [f"The node sees you as {network.outside}; your machine has {' and '.join(network.local)}."]
    sentences.append(PORTS[network.kind] if network.translated else "There is no NAT between you and the node.")
    if network.admits != "unknown":
        admitted = network.admits.removeprefix("known ")
        condition = "" if admitted == "everybody" else " that you have sent to"
        sentences.append(f"Datagrams can reach you from {admitted}{condition}.")

    sentences.append(PATHS["open" if network.admits in ("everybody", "known addresses") else network.kind])
    if network.kind in ("stepping", "random"):
        sentences.append(f"Browsers in this network mostly use {browser_relay}.")
    return sentences
