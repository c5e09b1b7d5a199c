"""Builds ``relay-messaging-client`` from a subset of the repository's ``relay`` package.

Both distributions provide ``import relay``, but they must not share a file: pip would let one overwrite the other, and
uninstalling either would break the one that remains. This one therefore installs its copy in a directory of its own,
and a ``.pth`` file appends that directory to ``sys.path``. If ``relay-messaging`` is installed too, Python finds that
first and never mixes the two.
"""

import shutil
from pathlib import Path

from setuptools import Distribution, setup
from setuptools.command.build_py import build_py
from setuptools.command.sdist import sdist

DIRECTORY = "relay_messaging_client"
HERE = Path(__file__).resolve().parent
SOURCE = HERE if (HERE / "PKG-INFO").exists() else HERE.parents[1]
"""An unpacked source distribution, or else the repository."""

# test_packaging checks that these modules import nothing else from relay.
INCLUDED = (
    "relay/__init__.py",
    "relay/errors.py",
    "relay/py.typed",
    "relay/backend/*.py",
    "relay/celery/*.py",
    "relay/channels/*.py",
    "relay/client/**/*.py",
    "relay/nat/__init__.py",
    "relay/nat/files/__init__.py",
    "relay/nat/files/partial_file.py",
    "relay/nat/ice/*.py",
    "relay/util/__init__.py",
    "relay/util/address_families.py",
    "relay/util/atomic_write.py",
    "relay/util/backoff.py",
    "relay/util/bounded_table.py",
    "relay/util/cycles.py",
    "relay/util/decimal_context.py",
    "relay/util/error_text.py",
    "relay/util/extras.py",
    "relay/util/log_throttle.py",
    "relay/util/monotonic_clock.py",
    "relay/util/node_ids.py",
    "relay/util/platforms.py",
    "relay/util/retired_arguments.py",
    "relay/util/socket_watcher.py",
    "relay/util/stdlib_tls.py",
    "relay/util/system_trust.py",
    "relay/util/unix_records.py",
    "relay/wire/**/*.py",
)
EXCLUDED = (
    "relay/client/tx.py",
    "relay/wire/grpc_*.py",
    "relay/wire/protobuf.py",
    "relay/wire/protobuf_fields.py",
    "relay/wire/upgrade.py",
)
"""Modules that only the server uses, or that need its dependencies."""


def copy_sources(target: Path) -> None:
    """Copy the client's files into ``target``."""
    for pattern in INCLUDED:
        names = [path.relative_to(SOURCE) for path in SOURCE.glob(pattern)]
        if not names:
            raise SystemExit(f"{SOURCE / pattern} is missing; build the client inside a complete checkout of relay")
        for name in names:
            if not any(map(name.match, EXCLUDED)) and "node_modules" not in name.parts:
                (target / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(SOURCE / name, target / name)


class BuildClient(build_py):
    """Lays out the wheel."""

    def run(self) -> None:
        if self.editable_mode:
            raise SystemExit("the client cannot be installed with -e; use 'pip install -e .' in the repository's root")
        target = Path(self.build_lib, DIRECTORY)
        if target.exists():
            shutil.rmtree(target)  # It may hold modules that have since been deleted.
        copy_sources(target)
        target.with_suffix(".pth").write_text(f"{DIRECTORY}\n")


class ClientSdist(sdist):
    """Adds the sources, which are outside this directory, to the source distribution."""

    def make_release_tree(self, base_dir: str, files: list[str]) -> None:
        super().make_release_tree(base_dir, files)
        copy_sources(Path(base_dir))


class ClientDistribution(Distribution):
    """Makes setuptools run ``build_py`` although no packages are declared."""

    def has_pure_modules(self) -> bool:
        return True


setup(distclass=ClientDistribution, packages=[], cmdclass={"build_py": BuildClient, "sdist": ClientSdist})
