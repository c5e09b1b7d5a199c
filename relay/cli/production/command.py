"""Declares ``relay production``, and runs its steps."""

from __future__ import annotations

import copy
from pathlib import Path
from typing import Any

import click

from relay.cli.exit_codes import exit_status
from relay.cli.production.deploy_script import render_deploy_files
from relay.cli.production.directory import Directory
from relay.cli.production.host_files import render_host_files
from relay.cli.production.nodes import configure_nodes, find_operator
from relay.cli.production.options import apply_options
from relay.cli.production.project import Project
from relay.cli.production.secret_files import SecretFiles
from relay.cli.production.site import Site
from relay.cli.production.steps import describe_steps
from relay.cli.terminal import echo
from relay.config.loader.load import value_at
from relay.errors import ConfigError


@click.command()
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path), default="relay.yaml")
@click.option("--name", metavar="HOST", help="The public host name, such as chat.example.org.")
@click.option("--host", "hosts", multiple=True, metavar="HOST", help="A node's private address; repeat for each node.")
@click.option("--redis", "redis_url", metavar="URL", help="Keep all state in this Redis instead of in a cluster.")
@click.option("--origin", "origins", multiple=True, metavar="URL", help="Another site whose pages may connect.")
@click.option("--proxy", "proxies", multiple=True, metavar="IP", help="nginx's address, if it is not a --host.")
@click.option(
    "--certificates", metavar="DIRECTORY", help="Where nginx has fullchain.pem and privkey.pem, without certbot."
)
@click.option("--join", "joining", multiple=True, metavar="HOST", help="Add a node to the running cluster.")
@click.option("--replace", "replaced", nargs=2, metavar="OLD NEW", help="Replace a lost host; NEW may be the same.")
@click.option("--ssh-user", metavar="USER", help="Log in to the hosts as this user, who may use sudo, instead of root.")
@click.option("--ssh-name", "ssh_names", multiple=True, metavar="HOST=NAME", help="SSH reaches HOST as NAME.")
@click.option("--reset", is_flag=True, help="Forget the earlier options, and how the cluster was founded.")
@click.option("--new-secrets", is_flag=True, help="Replace the secrets and API keys whose files are missing.")
@click.option("--force", is_flag=True, help="Overwrite generated files that have been edited.")
def production(**options: Any) -> int:
    """Write the production set-up for the project in FILE (by default relay.yaml), and print the remaining steps.

    The directory "production" beside FILE gets each node's configuration, new secrets, the files for nginx and
    systemd, and deploy.sh, which brings them to the hosts. FILE is not changed, and no host is contacted. Several hosts
    form a cluster, unless you give --redis.

    Run the command again after you have changed FILE. It remembers the options and keeps the secrets.

    \b
    relay production --name chat.example.org
    relay production --name chat.example.org --host 10.0.0.1 --host 10.0.0.2 --host 10.0.0.3
    """
    try:
        _write_setup(**options)
    except ConfigError as error:
        # The usual handler would join the lines of a list.
        echo(f"relay: {error}", err=True, multiline=True)
        return exit_status(error)
    return 0


def _write_setup(file: Path, reset: bool, new_secrets: bool, force: bool, **options: Any) -> None:
    project = Project(file)
    directory = Directory(file.parent)
    previous = directory.previous
    site = apply_options(Site() if reset else copy.deepcopy(previous.site), options)
    site.update_membership(value_at(project.settings, ("cluster", "data_groups")))
    if previous.digests and _store_of(site) != _store_of(previous.site):
        project.notes.append(
            f"the data was in {_store_of(previous.site)}, and is now expected in {_store_of(site)}; "
            'if the site has run, first read "Changing the hosts" in docs/deployment/production.md'
        )

    secrets = SecretFiles(file.parent)
    files = configure_nodes(project, site, secrets, options["redis_url"])
    operator = find_operator(project)
    files |= render_host_files(project, site)
    files |= render_deploy_files(site, operator)
    _spare_own_scripts(files, directory, project)
    if not new_secrets:
        secrets.refuse_to_replace(previous.secrets)
    if not force:
        directory.refuse_to_lose_edits(files)

    directory.path.mkdir(exist_ok=True)
    secrets.save()
    directory.write(files, site, secrets.generated)

    echo(f"wrote {', '.join(files)} in {directory.path}")
    for note in project.notes:
        echo(f"note: {note}", err=True)
    echo(f"\n{describe_steps(site, Site() if reset else previous.site, secrets, operator)}", multiline=True)
    echo("\nThe manual explains these steps, and updates, in docs/deployment/production.md.", multiline=True)


def _spare_own_scripts(files: dict[str, str], directory: Directory, project: Project) -> None:
    """Take out of ``files`` the scripts whose names the user has taken."""
    for name in filter(directory.has_own_file, ("deploy.sh", "install-nginx.sh")):
        files.pop(name)
        files.pop("deploy.sh", None)  # It would run the user's script in the place of relay's.
        project.notes.append(
            f"{directory.path / name} is your own file, so relay's deploy.sh was not written; to get the script that "
            "the steps mean, rename yours, and run the command again"
        )


def _store_of(site: Site) -> str:
    if site.uses_redis:
        return "Redis"
    return "one node" if site.cluster is None else "a cluster"
