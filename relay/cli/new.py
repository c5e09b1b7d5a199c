"""``relay new``: writes a small project with a configuration, a plugin, a page and tests."""

from __future__ import annotations

import os
import shlex
import shutil
import sys
from pathlib import Path
from typing import Final

import click

from relay.cli import _config_generator as generator
from relay.cli import init
from relay.cli._config_generator import ApiKeys, Node
from relay.cli.terminal import echo
from relay.config.loader.versioned_defaults import NEWEST_VERSION
from relay.errors import ConfigError

CONFIG_FILE: Final = "relay.yaml"
TEMPLATE_DIRECTORY: Final = Path(__file__).with_name("project_template")
TEMPLATES: Final = {
    "chat.py": "chat.py.txt",
    "public/index.html": "index.html.txt",
    "test_chat.py": "test_chat.py.txt",
    ".gitignore": "gitignore.txt",
}
"""The project's other files, and the templates that they are copied from."""
PLUGIN_SECTION: Final = """\
handlers:
  plugins: ["chat:ChatPlugin"]      # the class ChatPlugin in chat.py
"""
NEXT_STEPS: Final = """\
Next, run:
  cd {directory}
  npm install --prefix public autobahn-browser@22.11.1
  {python} -m unittest
  {relay} token create ann
  {relay} run --reload
Then open http://127.0.0.1:8080/, and log in with the token."""


@click.command()
@click.argument("directory", type=click.Path(file_okay=False, path_type=Path))
@click.option(
    "--defaults",
    "version",
    type=click.IntRange(0, NEWEST_VERSION),
    default=NEWEST_VERSION,
    metavar="N",
    help="Use this version of the defaults instead of the newest.",
)
def new(directory: Path, version: int) -> None:
    """Start a project in DIRECTORY, and print the commands that run it.

    The project follows the newest defaults of the installed relay, so a script that must always get the same ones
    should pass --defaults. The version is written into the project, and upgrading relay does not change it.

    The project has a configuration with logins and a budget for each user, a typed plugin, an Autobahn page, tests and
    a .gitignore. If DIRECTORY already has a .gitignore, that is kept. If it has one of the other files, nothing is
    written.
    """
    templates = dict(TEMPLATES)
    if os.path.lexists(directory / ".gitignore"):
        del templates[".gitignore"]
    for name in (CONFIG_FILE, *templates):
        if os.path.lexists(directory / name):
            raise ConfigError(f"{directory / name} already exists; choose another directory, or remove that file")

    (directory / "public").mkdir(parents=True, exist_ok=True)
    keys = ApiKeys()
    _write_configuration(directory / CONFIG_FILE, version, keys)
    for name, template in templates.items():
        with (directory / name).open("xb") as file:
            file.write((TEMPLATE_DIRECTORY / template).read_bytes())

    echo(f"wrote {', '.join([CONFIG_FILE, *templates])} and {init.SECRETS_DIRECTORY} in {directory}")
    if ".gitignore" not in templates:
        echo("note: your .gitignore was kept; add relay-data/ and node_modules/ to it", err=True)
    init.print_api_keys(keys)
    echo(f"\n{_next_steps(directory)}", multiline=True)
    init.warn_about_busy_ports()


def _write_configuration(path: Path, version: int, keys: ApiKeys) -> None:
    """Write the configuration, and its secret to a file of its own, so that the project can be committed."""
    secret_file = init.write_ignored_secret(path, generator.new_secret())
    sections = [
        generator.header(path.name, version),
        generator.node_sections(Node(), version, files="./public"),
        generator.access_sections(init.reference_to(secret_file), keys, version, read_only_channel="chat"),
        generator.budget_sections(version),
        PLUGIN_SECTION,
    ]
    with path.open("x", encoding="utf-8") as file:
        file.write("\n".join(sections))


def _next_steps(directory: Path) -> str:
    """Return the commands in a form that reaches this installation, even if its environment is not activated."""
    python_on_path = shutil.which("python")
    if python_on_path is not None and Path(python_on_path).parent == Path(sys.executable).parent:
        python = "python"
        relay = "relay"
    else:
        python = shlex.quote(sys.executable)
        relay = f"{python} -m relay"
    return NEXT_STEPS.format(directory=shlex.quote(str(directory)), python=python, relay=relay)
