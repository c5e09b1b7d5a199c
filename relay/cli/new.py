"""``relay new``: writes a small project with a configuration, a plugin, pages and tests."""

from __future__ import annotations

import os
import shlex
import shutil
import sys
import time
from pathlib import Path
from typing import Final

import click

from relay.cli import _config_generator as generator
from relay.cli import init
from relay.cli._config_generator import ApiKeys
from relay.cli._retired import retired_defaults_option
from relay.cli.terminal import echo
from relay.cli.tokens import DAY_S, login_link
from relay.config.loader.load import load
from relay.core.auth.token_issuer import make_token
from relay.errors import ConfigError

CONFIG_FILE: Final = "relay.yaml"
TEMPLATE_DIRECTORY: Final = Path(__file__).with_name("project_template")
TEMPLATES: Final = {
    "chat.py": "chat.py.txt",
    "public/index.html": "index.html.txt",
    "public/autobahn.html": "autobahn.html.txt",
    "public/autobahn-chat.js": "autobahn-chat.js.txt",
    "public/login.js": "login.js.txt",
    "public/sending.js": "sending.js.txt",
    "public/view.js": "view.js.txt",
    "public/style.css": "style.css.txt",
    "test_chat.py": "test_chat.py.txt",
    ".gitignore": "gitignore.txt",
}
"""The project's other files, and the templates that they are copied from."""
NEXT_STEPS: Final = """\
Next, run:
  cd {directory}
  {relay} run --reload
Then open this link, which logs you in as ann for a day:
  {link}

To chat with a second user, open the link from this command in another tab:
  {relay} token create bob --link
To run the tests:
  {python} -m unittest
Only the second page, which has the same chat with Autobahn, needs npm:
  npm install --prefix public autobahn-browser@22.11.1"""


@click.command()
@click.argument("directory", type=click.Path(file_okay=False, path_type=Path))
@retired_defaults_option
def new(directory: Path) -> None:
    """Start a project in DIRECTORY, and print the commands that run it.

    The project has a configuration with logins and a budget for each user, a typed plugin, a chat page for relay's own
    client and one for Autobahn, tests and a .gitignore. If DIRECTORY already has a .gitignore, that is kept. If it has
    one of the other files, nothing is written.
    """
    templates = dict(TEMPLATES)
    if os.path.lexists(directory / ".gitignore"):
        del templates[".gitignore"]
    for name in (CONFIG_FILE, *templates):
        if os.path.lexists(directory / name):
            raise ConfigError(f"{directory / name} already exists; choose another directory, or remove that file")

    (directory / "public").mkdir(parents=True, exist_ok=True)
    keys = ApiKeys()
    _write_configuration(directory / CONFIG_FILE, keys)
    for name, template in templates.items():
        with (directory / name).open("xb") as file:
            file.write((TEMPLATE_DIRECTORY / template).read_bytes())

    top_level_names = dict.fromkeys(Path(name).parts[0] for name in (CONFIG_FILE, *templates))
    echo(f"wrote {', '.join(top_level_names)} and {init.SECRETS_DIRECTORY} in {directory}")
    if ".gitignore" not in templates:
        echo("note: your .gitignore was kept; add relay-data/ and node_modules/ to it", err=True)
    init.print_api_keys(keys)
    echo(f"\n{_next_steps(directory)}", multiline=True)
    init.warn_about_busy_ports()


def _write_configuration(path: Path, keys: ApiKeys) -> None:
    """Write the configuration, and its secret to a file of its own, so that the project can be committed."""
    # There is no final newline, because a back end that reads the file would sign with it, and the node would not.
    secret_file = init.write_ignored_secret(path, generator.new_secret(), end="")
    sections = [generator.header(path.name), generator.project_sections(init.reference_to(secret_file), keys)]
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

    config = load(str(directory / CONFIG_FILE), {})
    token, _ = make_token(config.auth.jwt[0], "ann", {}, DAY_S, time.time(), "")
    link = login_link(config, token)
    return NEXT_STEPS.format(directory=shlex.quote(str(directory)), python=python, relay=relay, link=link)
