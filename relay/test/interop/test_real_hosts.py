"""Takes sites of ``relay production`` through their first year, on machines with real systemd, SSH, nginx and certbot.

The commands are those that ``relay production`` prints. A back end writes through nginx all the time, and the test's
log says how its writes fared during each operation.
"""

import contextlib
import os
import signal
import subprocess
import time
from importlib.metadata import version

from twisted.logger import Logger
from twisted.trial.unittest import SynchronousTestCase

from relay.cli.production.on_host import PYTHON_MIN
from relay.test.support.polling import wait_until
from relay.test.support.releases import RELEASES, previous_python
from relay.test.support.requirements import SYSTEM_PYTHON, require
from relay.test.support.shipped.machines import AUTHORITY, OPERATOR, PYTHON, SITE_NAME, SUDO_USER, Machines
from relay.test.support.shipped.project import HOLD_FILE, RELEASE_FILE, VERSION_FILE, Project
from relay.test.support.shipped.writer import Writer

DEPLOY = "sh production/deploy.sh"
STOP_ALL = f"{DEPLOY} --stop-all"
UPDATE_TIMEOUT_S = 300
UFW_CONNECTIONS_MAX = 5
"""How many connections ``ufw limit ssh`` admits in 30 seconds."""
LIST_INSTALLED_FILES = """
find /etc/relay /etc/systemd/system/relay.service -printf '%p %y %m %u:%g %l\\n' -type f -exec sha256sum {} ';' | sort
"""
ENVIRONMENT_FILE = """\
DATABASE_URL=postgres://db/x?a=1&b=2
SENDER=Shop Team
PASSWORD=x(y!z
COMMAND=$(id)
QUOTED='a "b" $HOME #c'
"""
ENVIRONMENT = {
    "DATABASE_URL": "postgres://db/x?a=1&b=2",
    "SENDER": "Shop Team",
    "PASSWORD": "x(y!z",
    "COMMAND": "$(id)",
    "QUOTED": 'a "b" $HOME #c',
}

log = Logger()


class SiteTestCase(SynchronousTestCase):
    """Operates a site whose nginx is on the first host.

    Attributes:
        hosts: The hosts that have not been lost, by the number of their machine.
    """

    def start_machines(self, count, previous_python=None, history="durable"):
        self.machines = self.enterContext(contextlib.closing(Machines(previous_python)))
        self.hosts = {number: self.machines.add_host(number) for number in range(1, count + 1)}
        if previous_python:
            for machine in (self.machines.laptop, *self.hosts.values()):
                machine.install_relay("previous")
        self.project = Project(self.machines.laptop, history)

    def follow(self, steps):
        """Run the printed commands where their steps say. The machines already have the packages."""
        for instruction, commands in steps:
            if "In the project's directory" in instruction:
                places = [self.project]
            elif "On each host" in instruction:
                places = self.hosts.values()
            elif "run there as root" in instruction or "On the same machine" in instruction:
                places = [self.hosts[1]]
            else:
                continue
            for command in commands:
                if "apt-get install" not in command and "pip install" not in command:
                    for place in places:
                        place.run(command)

    def go_live(self, *options):
        self.follow(self.project.generate(f"--name={SITE_NAME}", *options))
        self.assert_running("first")
        key = self.project.read("production/api-keys/operator").strip()
        self.writer = self.enterContext(contextlib.closing(Writer(self.machines, key)))
        self.writer.wait_until_working()

    def host_options(self):
        return [f"--host={host.address}" for host in self.hosts.values()]

    @contextlib.contextmanager
    def operation(self, name, *, may_pause=False):
        """Require that every write during a ``with`` block succeeds, and at its first attempt unless ``may_pause``."""
        started = time.monotonic()
        try:
            with self.writer.phase() as phase:
                yield
            log.info("{name} took {s:.0f} s: {phase}", name=name, s=time.monotonic() - started, phase=phase)
            if not may_pause:
                self.assertEqual(phase.failures, [], name)
        except Exception:
            for host in self.hosts.values():
                journal = host.attempt("journalctl -u relay -n 200; tail /var/log/nginx/error.log").stdout
                log.info("{host} has logged:\n{journal}", host=host.name, journal=journal)
            raise

    def update(self, release, **plugin):
        """Ship a release that must succeed."""
        self.project.release(release, **plugin)
        self.project.generate()
        self.project.run(DEPLOY)
        self.assert_running(release)

    def fail_to_update(self, **plugin):
        """Ship a release that must leave every host as it was, and return the script's output."""
        releases = self.on_each_host(f"cat {RELEASE_FILE}")
        files = self.on_each_host(LIST_INSTALLED_FILES)
        self.project.release("broken", **plugin)
        self.project.write("added/by_the_broken_release.py", "")
        self.project.generate()

        result = self.project.attempt(DEPLOY)

        self.assertNotEqual(result.returncode, 0, result.stdout)
        self.assertEqual(self.on_each_host(LIST_INSTALLED_FILES), files, result.stdout)
        self.assertEqual(self.on_each_host(f"cat {RELEASE_FILE}"), releases, result.stdout)
        self.project.run("rm -r added")
        return result.stdout

    def ship_broken_update(self):
        """Ship a plugin that fails in ``start``. The first host must go back, and no other may restart."""
        before = self.node_processes()
        output = self.fail_to_update(is_broken=True)
        after = self.node_processes()
        self.assertIn("depots.csv", output)
        self.assertEqual([number for number in self.hosts if after[number] != before[number]], [1])

    def on_each_host(self, script):
        return {number: host.run(script) for number, host in self.hosts.items()}

    def node_processes(self):
        """Return a value for each host that changes whenever its node is started."""
        return self.on_each_host("systemctl show --value --property=InvocationID relay")

    def assert_running(self, release):
        self.assertEqual(self.on_each_host(f"cat {RELEASE_FILE}"), dict.fromkeys(self.hosts, release))

    def reboot(self, host):
        host.reboot()
        is_ready = "curl --silent --fail http://127.0.0.1:9080/readyz"
        wait_until(lambda: host.attempt(is_ready).returncode == 0, f"the node on {host.name}", interval_s=0.2)

    def assert_nothing_is_lost(self):
        history = self.writer.finish()
        self.assertEqual(history, self.writer.acknowledged)
        log.info("the history has each of the {count} acknowledged messages once", count=len(history))


class ClusterTests(SiteTestCase):
    def test_first_year(self):
        self.start_machines(3)
        # Only the names work, so the script cannot fall back on an address or on root.
        self.machines.laptop.run("cat >> .ssh/config", OPERATOR, "Host * !host?\n    ProxyCommand false\n")
        self.on_each_host("rm /root/.ssh/authorized_keys")
        ssh_names = [f"--ssh-name={host.address}={host.name}" for host in self.hosts.values()]
        self.go_live(*self.host_options(), f"--ssh-user={SUDO_USER}", *ssh_names)

        with self.operation("a good update"):
            self.update("second")
        with self.operation("a broken update"):
            self.ship_broken_update()
        with self.operation("an interrupted update"):
            self.interrupt_update("third")
            self.project.run(DEPLOY)
            self.assert_running("third")

        with self.operation("rebooting the host of nginx", may_pause=True):
            self.reboot(self.hosts[1])
        self.replace_host(3, 4)
        self.replace_host(2, 2)
        # The two new nodes now have to form the majority, with what they have copied.
        with self.operation("stopping the last original node"):
            self.hosts[1].run("systemctl stop relay")
        with self.operation("renewing the certificate"):
            self.renew_certificate()
        self.assert_nothing_is_lost()

    def interrupt_update(self, release):
        """Kill the script and its SSH connection while the second host is starting the new release."""
        self.project.release(release)
        self.project.generate()
        second = self.hosts[2]
        second.run(f"touch {HOLD_FILE}")
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}

        with subprocess.Popen(self.project.command(DEPLOY), text=True, start_new_session=True, **pipes) as script:

            def is_midway():
                assert script.poll() is None, script.stdout.read()
                return second.attempt(f"cat {RELEASE_FILE}").stdout == release

            try:
                wait_until(is_midway, "the second host's update", timeout_s=UPDATE_TIMEOUT_S, interval_s=0.2)
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(script.pid, signal.SIGKILL)

        self.assertNotEqual(self.hosts[3].run(f"cat {RELEASE_FILE}"), release)
        second.run(f"rm {HOLD_FILE}")

    def replace_host(self, old_number, new_number):
        with self.operation(f"losing host {old_number}", may_pause=True):
            old = self.hosts.pop(old_number)
            old.close()
        with self.operation(f"replacing it with host {new_number}"):
            new = self.hosts[new_number] = self.machines.add_host(new_number)
            new.run("rm /root/.ssh/authorized_keys")
            self.project.generate("--replace", old.address, new.address, f"--ssh-name={new.address}={new.name}")
            self.project.run(DEPLOY)
            self.assert_running("third")

    def renew_certificate(self):
        front = self.hosts[1]
        show_served = f"openssl s_client -6 -connect {SITE_NAME}:443 2>/dev/null | openssl x509"
        old_certificate = self.machines.laptop.run(show_served)
        front.run(": > /var/log/nginx/access.log")

        front.run("certbot renew --force-renewal --no-random-sleep-on-renew")

        challenges = front.run("grep acme-challenge /var/log/nginx/access.log").splitlines()
        self.assertEqual({line.split()[0] for line in challenges}, {self.machines.network.ipv6_address(AUTHORITY)})
        new_certificate = front.run(f"openssl x509 -in /etc/letsencrypt/live/{SITE_NAME}/cert.pem")
        self.assertNotEqual(new_certificate, old_certificate)
        wait_until(lambda: self.machines.laptop.run(show_served) == new_certificate, "nginx to reload", interval_s=0.2)


class OneHostTests(SiteTestCase):
    def test_updates_and_reboot(self):
        self.start_machines(1)
        self.go_live()

        with self.operation("a good update", may_pause=True):
            self.project.write("production/secrets/environment", ENVIRONMENT_FILE)
            self.update("second", environment=ENVIRONMENT)
        with self.operation("an update that the check refuses"):
            before = self.node_processes()
            output = self.fail_to_update(environment=ENVIRONMENT | {"SENDER": "Shop"})
            self.assertIn("SENDER is 'Shop Team'", output)
            self.assertEqual(self.node_processes(), before)
        with self.operation("a reload"):
            self.hosts[1].run("systemctl reload relay")
        with self.operation("a broken update", may_pause=True):
            self.ship_broken_update()
        with self.operation("a reboot", may_pause=True):
            self.reboot(self.hosts[1])
        self.assert_running("second")
        self.assert_nothing_is_lost()


class RedisTests(SiteTestCase):
    def test_updates_and_reboot(self):
        server = require("redis-server")
        self.start_machines(2, history="redis")
        redis = self.machines.add_host(9)
        redis.run(f"systemd-run {server} --requirepass swordfish --appendonly yes --dir /var/tmp")
        wait_until(lambda: redis.run("ss -Hltn sport = 6379"), "Redis", interval_s=0.1)
        self.go_live(*self.host_options(), f"--redis=redis://:swordfish@{redis.address}/1")

        with self.operation("a good update"):
            self.update("second")
        with self.operation("a broken update"):
            self.ship_broken_update()
        with self.operation("a reboot"):
            self.reboot(self.hosts[2])
        self.assert_running("second")
        self.assert_nothing_is_lost()


class UpgradeTests(SiteTestCase):
    def test_cluster_of_the_last_release_is_upgraded_only_by_stopping_all_nodes(self):
        require("history")
        self.start_machines(3, previous_python(RELEASES[-1]))
        self.go_live(*self.host_options())
        secrets = self.secrets()

        with self.operation("the last release's script"):
            self.hosts[1].install_relay()
            self.assert_refused(DEPLOY, "relay production")
        with self.operation("the new script without its option"):
            self.machines.laptop.install_relay()
            self.project.generate()
            self.assert_refused(DEPLOY, "--stop-all")
        with self.operation("forgetting a host"):
            self.hosts[2].install_relay()
            self.assert_refused(STOP_ALL, "install the same version on each host")
        with self.operation("an environment with the distribution's Python"):
            self.refuse_system_python(self.hosts[3])
        with self.operation("a Python in root's home directory"):
            self.hosts[3].run(f"ln -s {PYTHON.parents[1]} /root/python")
            self.hosts[3].install_relay(python=f"/root/python/bin/{PYTHON.name}")
            self.assert_refused(STOP_ALL, "outside /root and /home")

        self.hosts[3].install_relay()
        with self.operation("an upgrade that fails midway, and is repeated", may_pause=True):
            self.project.release("broken", is_broken=True)
            self.assertIn("Give --stop-all again", self.project.attempt(STOP_ALL).stdout)
            self.project.release("second")
            self.project.run(STOP_ALL)
        self.assert_running("second")
        self.assertEqual(self.running_versions(), {version("relay-messaging")})
        with self.operation("an update after the upgrade"):
            logins = self.count_logins()
            self.update("third")
            self.assertIn(self.count_logins() - logins, range(1, UFW_CONNECTIONS_MAX + 1))

        self.assertEqual(self.secrets(), secrets)
        self.assert_nothing_is_lost()

    def refuse_system_python(self, host):
        """Require a refusal if the host's own Python is too old, as it is on Debian 12 and 13."""
        if host.attempt(f"{SYSTEM_PYTHON} -c 'import sys; assert sys.version_info < {PYTHON_MIN}'").returncode == 0:
            host.install_relay("previous", SYSTEM_PYTHON)
            self.assert_refused(STOP_ALL, "Changing the version of Python")

    def assert_refused(self, command, remedy):
        before = self.node_processes()
        result = self.project.attempt(command)
        self.assertNotEqual(result.returncode, 0, result.stdout)
        self.assertIn(remedy, result.stdout)
        self.assertEqual(self.node_processes(), before)

    def count_logins(self):
        return int(self.hosts[1].run("journalctl --sync; journalctl | grep --count 'Accepted publickey'"))

    def running_versions(self):
        return set(self.on_each_host(f"cat {VERSION_FILE}").values())

    def secrets(self):
        """Return the digests of the secrets and keys on the laptop, and of the secrets on each host."""
        on_laptop = self.project.run("sha256sum production/secrets/* production/api-keys/*")
        return on_laptop, self.on_each_host("sha256sum /etc/relay/production/secrets/*")
