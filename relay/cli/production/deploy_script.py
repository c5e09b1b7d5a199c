"""Renders ``deploy.sh``, and the module that it and ``install.sh`` run on the hosts."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Final

from relay.cli.production.directory import Directory
from relay.cli.production.host_files import fill_template
from relay.cli.production.nodes import Operator
from relay.cli.production.site import Site
from relay.errors import ConfigError
from relay.util.version import installed_major_version, installed_version

STAGING_DIRECTORY: Final = "relay-next"
"""The name of the directory in which ``install.sh`` checks a project before it changes anything."""


def render_deploy_files(site: Site, operator: Operator) -> dict[str, str]:
    """Return the text of each file, by its name."""
    numbers = {node.host: node.number for node in site.nodes}
    lost = {} if site.cluster is None else site.cluster.lost
    machines = [f"        {number}) echo {site.ssh_destination(host)} ;;" for host, number in numbers.items()]
    script = fill_template(
        "deploy.sh",
        store="cluster" if site.cluster is not None else "redis" if site.uses_redis else "disk",
        major_version=str(installed_major_version()),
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


def refuse_outdated_scripts(config_file: str) -> None:
    """Raise ``ConfigError`` if the scripts of an earlier major version are about to restart one of several hosts.

    Users keep their own copies of the scripts, which run no other part of the installed relay than its check of
    ``config_file`` before they stop the node.
    """
    root = Path(config_file).parent
    if root.name != STAGING_DIRECTORY:
        return
    record = Directory(root).previous
    if record.major_version < installed_major_version() and len(record.site.nodes) > 1:
        raise ConfigError(
            f"this host has relay {installed_version()}, which does not run beside {record.major_version}.x, so the "
            f"scripts of {record.major_version}.x cannot upgrade one host at a time. This host was not changed.\n"
            "  1. Read the changelog, and make a backup.\n"
            "  2. Install the new relay on every host, and on your own machine.\n"
            "  3. In your project, run `relay production`, which writes the new scripts.\n"
            "  4. Run `sh production/deploy.sh --stop-all`. The site pauses until all nodes have started again.\n"
            "To upgrade later, install the previous version on this host again, so that its node can restart."
        )


def _others_needed(site: Site) -> int:
    """Return how many other nodes can carry the site while one restarts. A single node has to pause."""
    if len(site.hosts) <= 1:
        return 0
    return 1 if site.cluster is None else len(site.hosts) // 2 + 1


def _words(values: Iterable[object]) -> str:
    return " ".join(map(str, values))
