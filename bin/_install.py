"""Installs relay into this interpreter's environment, with the versions in ``constraints.txt``.

``bin/_venv.sh`` runs this file with the arguments for ``pip install``. uv does the work if it can, because it is
faster. But uv does not read pip's configuration, so pip installs if that has a setting which uv cannot be given, or if
uv fails.
"""

import ast
import os
import subprocess
import sys
import tempfile
from pathlib import Path

PIP = [sys.executable, "-m", "pip", "--disable-pip-version-check"]
SECTIONS = ("global", "install", ":env:")
"""The parts of pip's configuration that apply to an installation. Each overrides those before it."""
UV_VARIABLES = {
    "cert": "SSL_CERT_FILE",
    "find-links": "UV_FIND_LINKS",
    "index-url": "UV_DEFAULT_INDEX",
}
"""The environment variable that gives uv each of these settings of pip's."""
UV_INDEX_PREFIXES = ("UV_INDEX", "UV_DEFAULT_INDEX", "UV_EXTRA_INDEX")
IRRELEVANT_SETTINGS = {
    "break-system-packages",
    "config-file",
    "default-timeout",
    "disable-pip-version-check",
    "no-cache-dir",
    "no-input",
    "quiet",
    "require-virtualenv",
    "retries",
    "root-user-action",
    "timeout",
}
"""The settings that affect neither what is installed nor where it comes from."""


def read_pip_settings() -> dict[str, str]:
    """Return the settings that ``pip install`` takes from its files and its environment variables."""
    environment = os.environ | {"PIP_QUIET": "0"}  # A quiet pip lists nothing.
    listing = subprocess.check_output([*PIP, "config", "list"], env=environment, text=True)
    settings = {}
    for section in SECTIONS:
        for line in listing.splitlines():
            if line.startswith(f"{section}."):
                name, _, value = line.removeprefix(f"{section}.").partition("=")
                settings[name] = ast.literal_eval(value)
    return {name: value for name, value in settings.items() if name not in IRRELEVANT_SETTINGS}


def install_with_uv(arguments: list[str], settings: dict[str, str]) -> bool:
    """Download uv, and install with it as pip would with ``settings``. Return whether that succeeded."""
    # uv's own variables could name another index than pip's.
    environment = {name: value for name, value in os.environ.items() if not name.startswith(UV_INDEX_PREFIXES)}
    for name, value in settings.items():
        environment[UV_VARIABLES[name]] = ",".join(value.split()) if name == "find-links" else value

    # A copy in the environment would hide the user's own uv.
    with tempfile.TemporaryDirectory() as directory:
        print("downloading the installer uv", flush=True)
        download = [*PIP, "install", "--quiet", "--only-binary=:all:", f"--target={directory}", "uv>=0.13"]
        if subprocess.run(download, check=False).returncode != 0:
            return False
        command = [
            str(Path(directory, "bin", "uv")),
            "--no-config",
            "--system-certs",
            "pip",
            "install",
            f"--python={sys.executable}",
            "--constraints=constraints.txt",
            "--build-constraints=constraints.txt",
            "--reinstall-package=relay-messaging",
            *arguments,
        ]
        return subprocess.run(command, env=environment, check=False).returncode == 0


def install_with_pip(arguments: list[str]) -> bool:
    """Install with pip, and return whether that succeeded."""
    # Unlike --constraint, these variables also pin the setuptools that builds relay. An older pip applies the first to
    # builds too. A newer one needs the second, but refuses it if builds are not isolated.
    names = ["PIP_CONSTRAINT"]
    if not os.environ.get("PIP_NO_BUILD_ISOLATION"):
        names.append("PIP_BUILD_CONSTRAINT")
    pins = {name: f"constraints.txt {os.environ.get(name, '')}" for name in names}
    return subprocess.run([*PIP, "install", *arguments], env=os.environ | pins, check=False).returncode == 0


def main(arguments: list[str]) -> int:
    """Install, and return the exit status."""
    settings = read_pip_settings()
    unsupported = sorted(settings.keys() - UV_VARIABLES.keys())
    if unsupported:
        print(f"installing with pip, because its configuration sets {', '.join(unsupported)}", flush=True)
    elif install_with_uv(arguments, settings):
        return 0
    else:
        print("the installation with uv failed; trying pip", flush=True)
    return 0 if install_with_pip(arguments) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
