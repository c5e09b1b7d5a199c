"""Renders ``deploy.sh``, and the module that it and ``install.sh`` run on the hosts."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from relay.cli.production.host_files import fill_template
from relay.cli.production.nodes import Operator
from relay.cli.production.site import Site


def render_deploy_files(site: Site, operator: Operator) -> dict[str, str]:
    """Return the text of each file, by its name."""
    numbers = {node.host: node.number for node in site.nodes}
    lost = {} if site.cluster is None else site.cluster.lost
    machines = [f"        {number}) echo {site.ssh_destination(host)} ;;" for host, number in numbers.items()]
    script = fill_template(
        "deploy.sh",
        store="cluster" if site.cluster is not None else "redis" if site.uses_redis else "disk",
        nodes=_words(numbers.values()),
        others_needed=str(_others_needed(site)),
        joining=_words(numbers[host] for host in site.joining),
        replacements=_words(numbers[host] for host in site.replacements),
        lost=_words(lost),
        rebuilt=_words(number for number, host in lost.items() if host in numbers),
        proxies=_words(map(site.ssh_destination, site.nginx_hosts)),
        operator_key_file=operator.key_file,
        sudo=site.sudo,
        machines="\n".join(machines),
    )
    return {"deploy.sh": script, "on_host.py": Path(__file__).with_name("on_host.py").read_text("utf-8")}


def _others_needed(site: Site) -> int:
    """Return how many other nodes can carry the site while one restarts. A single node has to pause."""
    if len(site.hosts) <= 1:
        return 0
    return 1 if site.cluster is None else len(site.hosts) // 2 + 1


def _words(values: Iterable[object]) -> str:
    return " ".join(map(str, values))
