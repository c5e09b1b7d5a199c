"""Runs the tunnel guide's set-up in a ``nat_lab``: a public node, and the machines ``home`` and ``office``.

The files are cut out of the guide, and the command is that of the systemd unit. Only the keys, the node's address and
the directories are replaced. ``home`` logs in with its key, and ``office`` with a file of short-lived tokens.
"""

import base64
import contextlib
import os
import re
import secrets
import shlex
import signal
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

import jwt

from relay.node.key_files import write_identity
from relay.test.support.faults import nat_site_programs
from relay.test.support.faults.nat_lab import Lab
from relay.test.support.faults.network import run
from relay.test.support.paths import ROOT
from relay.test.support.requirements import require
from relay.test.support.servers.node_process import inherited
from relay.util.atomic_write import atomic_write
from relay.wire.secure import public_identity

HOMES = {"home": 2, "office": 3}
"""The number of each machine's network in the lab."""
SSH_GREETING = "logged in"
STOP_S = 120
PROBE_LINE = re.compile(r"^incoming/|'office'.*(key over|the client left)")


def guide_block(title):
    """Return the block of the guide whose first line is the comment ``title``."""
    guide = (ROOT / "docs/guides/tunnels.md").read_text("utf-8")
    (block,) = re.findall(rf"^# {re.escape(title)}\n(.*?)^```", guide, re.MULTILINE | re.DOTALL)
    return block


class Program:
    """A process, with its children, that can be started again. All its runs append to one log."""

    def __init__(self, argv, log_file, variables):
        self._argv = argv
        self._log_file = log_file
        self._variables = variables
        self.process = None
        log_file.touch()

    @property
    def log(self):
        return self._log_file.read_text("utf-8")

    @property
    def is_running(self):
        return self.process is not None and self.process.poll() is None

    def start(self):
        with self._log_file.open("ab") as log:
            self.process = subprocess.Popen(
                self._argv,
                cwd=self._log_file.parent,
                env=inherited() | self._variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def send_signal(self, number):
        if self.is_running:
            os.killpg(self.process.pid, number)

    def stop(self, number=signal.SIGKILL):
        if self.is_running:
            self.send_signal(number)
            self.process.wait(STOP_S)


class TokenIssuer:
    """Keeps a valid token for the office in a file, while ``is_renewing`` is set."""

    def __init__(self, file, lifetime_s):
        self.file = file
        self.secret = secrets.token_hex(32)
        self.is_renewing = True
        self.lifetime_s = lifetime_s
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._renew()
        self._thread.start()

    def close(self):
        self._stopped.set()
        self._thread.join()

    def _run(self):
        while not self._stopped.wait(0.5):
            if self.is_renewing:
                self._renew()

    def _renew(self):
        claims = {"sub": "office", "exp": time.time() + self.lifetime_s}
        atomic_write(self.file, jwt.encode(claims, jwt.Key.load(self.secret, "HS256")).encode())


class Sites:
    """The three machines, whose programs are not started yet. Closing ``stack`` tears them down.

    Attributes:
        programs: The programs, by names such as ``home expose``, whose first word is the machine.
        variables: The environment of each machine.
        office: An event loop in the office's network.
    """

    relay = (sys.executable, "-m", "relay")

    def __init__(self, stack, nat_kinds=("port", "port"), token_lifetime_s=35):
        self._stack = stack
        self.directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="relay-sites-")))
        self.lab = stack.enter_context(contextlib.closing(Lab()))
        for number, kind in zip(HOMES.values(), nat_kinds, strict=True):
            self.lab.home(number, kind)
        for machine in ("server", *HOMES):
            (self.directory / machine).mkdir()
        self.office = stack.enter_context(self.lab.host(HOMES["office"]))
        self.tokens = TokenIssuer(self.directory / "office/token", token_lifetime_s)
        stack.callback(self.tokens.close)
        self.programs = {}
        self.variables = {"server": {"MACHINE_TOKEN_KEY": self.tokens.secret}}

        fingerprint = self._set_up_server()
        self._set_up_machine("home", fingerprint)
        self._set_up_machine("office", fingerprint, RELAY_KEY="", RELAY_TOKEN_FILE=str(self.tokens.file))
        self._set_up_sshd()
        self.add("home peer", [self.relay[0], "-P", nat_site_programs.__file__, "peer"])

    def add(self, name, argv, **variables):
        """Add a program to the machine that is the first word of ``name``, and return it."""
        machine, label = name.split()
        argv = self.lab.at_node(argv) if machine == "server" else self.lab.at_home(HOMES[machine], argv)
        program = Program(argv, self.directory / machine / f"{label}.log", self.variables[machine] | variables)
        self.programs[name] = program
        self._stack.callback(program.stop)
        return program

    def describe_logs(self):
        """Return the end of the logs of relay's own programs."""
        lines = []
        for name, program in self.programs.items():
            if not name.endswith(("services", "sshd")):
                notable = [line for line in program.log.splitlines() if not PROBE_LINE.search(line)]
                lines += [f"--- {name}", *notable[-20:]]
        return "\n".join(lines)

    def _set_up_server(self):
        """Make the keys and the node's file, and return the node's fingerprint."""
        config = guide_block("relay.yaml on the server").replace("auth:\n", guide_block("more for relay.yaml"))
        for machine in HOMES:
            private = write_identity(self.directory / machine / "machine.key")
            public = base64.b64encode(public_identity(private)).decode()
            config = re.sub(rf"PublicKeyOf{machine.title()}A+=", public, config)
        server = self.directory / "server"
        (server / "relay.yaml").write_text(config)
        self.add("server node", [*self.relay, "run", "--config=relay.yaml"])

        show = [*self.relay, "key", "show", "--config", "relay.yaml"]
        shown = subprocess.check_output(show, cwd=server, env=inherited() | self.variables["server"], text=True)
        return shown.split()[1]

    def _set_up_machine(self, machine, fingerprint, **login):
        directory = self.directory / machine
        (directory / "tunnels.yaml").write_text(guide_block(f"tunnels.yaml on {machine}"))
        settings = guide_block("tunnels.env").replace("/etc/relay", str(directory))
        settings = settings.replace("example.org", self.lab.address).replace("SHA256:…", fingerprint)
        self.variables[machine] = dict(line.split("=", 1) for line in settings.splitlines())

        unit = (ROOT / "deploy/systemd/relay-expose.service").read_text()
        (arguments,) = re.findall(r"^ExecStart=/opt/relay/bin/relay (.*)", unit, re.MULTILINE)
        arguments = arguments.replace("/etc/relay", str(directory))
        self.add(f"{machine} expose", [*self.relay, *shlex.split(arguments)], **login)
        self.add(f"{machine} services", [sys.executable, "-P", nat_site_programs.__file__, "services"])

    def _set_up_sshd(self):
        sshd = require("sshd")
        for machine in HOMES:
            run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(self.directory / machine / "ssh_key"))
        host_key = (self.directory / "home/ssh_key.pub").read_text()
        (self.directory / "office/known_hosts").write_text(f"* {host_key}")
        Path("/run/sshd").mkdir(mode=0o755, exist_ok=True)  # sshd needs it, and only its own service creates it.
        settings = [
            "ListenAddress=127.0.0.1",
            f"HostKey={self.directory}/home/ssh_key",
            f"AuthorizedKeysFile={self.directory}/office/ssh_key.pub",
            "AuthenticationMethods=publickey",
            "KexAlgorithms=curve25519-sha256",
            "StrictModes=no",
            "MaxStartups=200",
            "PidFile=none",
            f"SetEnv=HOME={self.directory}/home",  # The real user's shell files may be slow, or change things.
            "PermitUserRC=no",
            f"ForceCommand=echo {SSH_GREETING}",
        ]
        # Since OpenSSH 9.8, sshd blocks an address after interrupted logins, and all of these come from loopback.
        argv = [sshd, "-D", "-e", "-f", os.devnull, *(f"-o{setting}" for setting in settings)]
        lenient = [*argv, "-oPerSourcePenalties=no"]
        has_penalties = subprocess.run([*lenient, "-t"], capture_output=True, check=False).returncode == 0
        self.add("home sshd", lenient if has_penalties else argv)
