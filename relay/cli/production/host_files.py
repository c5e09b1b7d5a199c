"""Renders the files for nginx and systemd, and those that install a project on a host."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from typing import Final

from relay.cli.init import SECRETS_DIRECTORY as DEVELOPMENT_SECRETS
from relay.cli.new import TEMPLATE_DIRECTORY
from relay.cli.production.project import Project
from relay.cli.production.secret_files import KEYS_DIRECTORY
from relay.cli.production.site import Site
from relay.config import Config
from relay.config.addresses import format_host_port
from relay.config.loader import plugin_values
from relay.config.types import SecretRef
from relay.node.checks.guards.sections import walk_sections

_NEVER_COPIED: Final = (
    ".git",
    ".venv",
    "venv",
    ".env",
    ".env.*",
    ".envrc",
    ".direnv",
    "__pycache__",
    ".*_cache",
    "relay-data",
    DEVELOPMENT_SECRETS,
)


def render_host_files(project: Project, site: Site) -> dict[str, str]:
    """Return the text of each file, by its name."""
    servers = [format_host_port(site.web_host(node), node.web_port) for node in site.nodes]
    return {
        "nginx.conf": render_nginx(site.name, site.certificate_directory, servers),
        "relay.service": fill_template("relay.service"),
        "install.sh": fill_template("install.sh"),
        "install-nginx.sh": fill_template("install-nginx.sh"),
        "exclude": "".join(f"{pattern}\n" for pattern in _excluded_patterns(project)),
    }


def render_nginx(name: str, certificate_directory: str, servers: Sequence[str]) -> str:
    """Return nginx's configuration for the nodes at ``servers``, each given as ``HOST:PORT``."""
    has_choice = len(servers) > 1
    return fill_template(
        "nginx.conf",
        name=name,
        certificates=certificate_directory,
        servers="\n".join(f"    server {server} max_fails=0;" for server in servers),
        locations=fill_template("nginx-several-nodes.conf" if has_choice else "nginx-one-node.conf").rstrip(),
    )


def fill_template(template: str, **values: str) -> str:
    """Return a template's text, with each ``<name>`` replaced by its value."""
    text = (TEMPLATE_DIRECTORY / f"{template}.txt").read_text("utf-8")
    for name, value in values.items():
        text = text.replace(f"<{name}>", value)
    return text


def _excluded_patterns(project: Project) -> list[str]:
    """Return tar's patterns for the files that must stay on the developer's machine."""
    replaced_secrets = _secret_files(project.development) - _secret_files(project.validate())
    paths = [project.file.name, "relay.yaml", KEYS_DIRECTORY, project.development.data, *sorted(replaced_secrets)]
    root = project.file.parent
    relative = dict.fromkeys(os.path.relpath(root / path, root).replace(os.sep, "/") for path in paths)
    inside = [path for path in relative if path.partition("/")[0] not in (".", "..")]
    return [*_NEVER_COPIED, *(f"./{_escape_for_tar(path)}" for path in inside)]


def _escape_for_tar(path: str) -> str:
    """Return a line for the exclusion list that matches ``path``, in GNU tar and in bsdtar."""
    pattern = re.sub(r"[\\*?\[]", r"\\\g<0>", path)
    # A pattern cannot contain a line break, and GNU tar drops white space at its end.
    pattern = re.sub(r"[\r\n]", "?", pattern)
    return re.sub(r"\s$", r"[\g<0>]", pattern, flags=re.ASCII)


def _secret_files(config: Config) -> set[str]:
    references = [section for _, section in walk_sections(config) if isinstance(section, SecretRef)]
    plugin_values.map_references(config.plugin_settings, lambda reference, _: references.append(reference))
    return {reference.file for reference in references if reference.file}
