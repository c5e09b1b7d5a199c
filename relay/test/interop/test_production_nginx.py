"""The files and steps of ``relay production`` for nginx, on a machine with Debian's own configuration."""

import http.client
import re

from twisted.trial.unittest import SynchronousTestCase

from relay.cli.new import TEMPLATE_DIRECTORY
from relay.cli.production.host_files import render_nginx
from relay.test.support.requirements import require
from relay.test.support.servers.nginx_host import NAME, NginxHost

LONG_NAME = "a" * 50 + ".example.org"
INSTALL = "sh install-nginx.sh nginx.conf"
INSTALL_AS_IN_1_0 = "cat > /etc/nginx/conf.d/relay.conf < nginx.conf && nginx -t && systemctl reload nginx"

NO_IPV6_SOCKETS = """
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <sys/socket.h>

int socket(int family, int type, int protocol)
{
    if (family == AF_INET6) {
        errno = EAFNOSUPPORT;
        return -1;
    }
    return ((int (*)(int, int, int))dlsym(RTLD_NEXT, "socket"))(family, type, protocol);
}
"""


class NginxCase(SynchronousTestCase):
    def setUp(self):
        self.host = NginxHost()
        self.addCleanup(self.host.close)
        (self.host.folder / "install-nginx.sh").write_text((TEMPLATE_DIRECTORY / "install-nginx.sh.txt").read_text())
        self.write_file()

    def write_file(self, name=NAME, port=8080, extra=""):
        text = render_nginx(name, str(self.host.folder), [f"127.0.0.1:{port}"]) + extra
        (self.host.folder / "nginx.conf").write_text(text)

    def succeed(self, command):
        result = self.host.run(command)
        self.assertEqual(result.returncode, 0, result.stderr)

    def install(self, command=INSTALL):
        self.host.reload_with(command)

    def files(self):
        """Return the content of everything in /etc/nginx. Directories and links have none."""
        return {
            str(path.relative_to(self.host.etc)): not path.is_symlink() and path.is_file() and path.read_text()
            for path in self.host.etc.rglob("*")
        }

    def status(self, address, port=80, name=NAME):
        """Return nginx's answer. The site's is 301 on port 80, and 502 on port 443 if no node runs."""
        if port == 443:
            connection = http.client.HTTPSConnection(address, port, timeout=60, context=self.host.tls_context())
        else:
            connection = http.client.HTTPConnection(address, port, timeout=60)
        self.addCleanup(connection.close)
        connection.request("GET", "/healthz", headers={"Host": name, "Connection": "close"})
        return connection.getresponse().status


class Ipv6Tests(NginxCase):
    def remove_ipv6_from_the_kernel(self):
        """Imitate ``ipv6.disable=1``, and return the prefix for commands that should see it in /proc as well."""
        compiler = require("cc")
        (self.host.folder / "no_ipv6.c").write_text(NO_IPV6_SOCKETS)
        self.succeed(f"{compiler} -shared -fPIC -o no_ipv6.so no_ipv6.c")
        self.host.environment["LD_PRELOAD"] = str(self.host.folder / "no_ipv6.so")
        self.assertIn("Address family not supported", self.host.run("nginx -t").stderr)
        self.succeed(r"sed -i '/\[::\]/d' /etc/nginx/sites-available/default")
        return "mount -t tmpfs tmpfs /proc &&"

    def test_site_answers_on_both_kinds_of_address(self):
        require("ipv6")
        self.host.start()
        self.install()
        for address in ("127.0.0.1", "::1"):
            self.assertEqual((self.status(address), self.status(address, 443)), (301, 502), address)

    def test_command_of_1_0_keeps_the_ipv6_listeners(self):
        require("ipv6")
        self.host.start()
        self.install()
        self.install(INSTALL_AS_IN_1_0)
        self.assertEqual(self.status("::1"), 301)

    def test_own_ipv6_listener_is_not_repeated(self):
        require("ipv6")
        (self.host.etc / "relay.d").mkdir()
        (self.host.etc / "relay.d/ipv6.conf").write_text("listen [::]:443 ssl;")
        self.host.start()
        self.install()
        self.assertEqual((self.status("::1"), self.status("::1", 443)), (301, 502))

    def test_nginx_starts_after_sysctl_has_disabled_ipv6(self):
        require("ipv6")
        self.host.start()
        self.install()
        self.host.end()
        self.succeed("echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6")
        self.host.start()
        self.assertEqual(self.status("127.0.0.1"), 301)

    def test_script_works_on_a_kernel_without_ipv6(self):
        prefix = self.remove_ipv6_from_the_kernel()
        self.host.start()
        self.install(f"{prefix} {INSTALL}")
        self.assertEqual(self.status("127.0.0.1"), 301)

    def test_command_of_1_0_works_on_a_kernel_without_ipv6(self):
        self.remove_ipv6_from_the_kernel()
        self.host.start()
        self.install(INSTALL_AS_IN_1_0)
        self.assertEqual(self.status("127.0.0.1"), 301)

    def test_script_lets_nginx_start_again_after_the_kernel_has_lost_ipv6(self):
        self.host.start()
        self.install()
        self.host.end()
        prefix = self.remove_ipv6_from_the_kernel()
        result = self.host.run(f"{prefix} {INSTALL}")
        self.assertEqual(result.returncode, 1)
        self.assertIn("nginx has not loaded it", result.stderr)
        self.host.start()
        self.assertEqual(self.status("127.0.0.1"), 301)


class InstallTests(NginxCase):
    def setUp(self):
        super().setUp()
        self.host.start()

    def assert_refused(self, message, command=INSTALL):
        before = self.files()
        result = self.host.run(command)
        self.assertEqual(result.returncode, 1)
        self.assertIn(message, result.stderr)
        self.assertEqual(self.files(), before)

    def interrupt(self, signal_name):
        """Run the script, and send it a signal when it has written the files and wants to check them."""
        self.host.add_program("nginx", f"#!/bin/sh\nkill -{signal_name} $PPID")
        # If the tests run under nohup, the script would otherwise inherit an ignored SIGHUP.
        self.assertNotEqual(self.host.run(f"env --default-signal=HUP {INSTALL}").returncode, 0)
        (self.host.folder / "bin/nginx").unlink()

    def test_second_run_changes_nothing(self):
        self.install()
        before = self.files()
        self.install()
        self.assertEqual(self.files(), before)

    def test_refused_first_file_leaves_nothing(self):
        self.write_file(extra="no_such_directive;")
        self.assert_refused("keeps the previous one")

    def test_refused_file_leaves_the_previous_one(self):
        self.install()
        self.write_file(extra="no_such_directive;")
        self.assert_refused('unknown directive "no_such_directive"')

    def test_empty_file_is_refused(self):
        (self.host.folder / "nginx.conf").write_text("")
        self.assert_refused("nginx.conf is missing or empty")

    def test_missing_certificate_is_named(self):
        for name in ("privkey.pem", "fullchain.pem"):
            (self.host.folder / name).unlink()
            self.assert_refused(f"{self.host.folder / name} is missing")

    def test_missing_nginx_is_named(self):
        self.assert_refused("nginx is not installed", f"PATH=/nowhere /bin/{INSTALL}")

    def test_lost_connection_leaves_the_previous_file(self):
        self.install()
        before = self.files()
        self.write_file("new.example.org")
        self.interrupt("HUP")
        self.assertEqual(self.files(), before)

    def test_run_after_a_kill_installs_the_file(self):
        self.interrupt("KILL")
        self.install()
        self.assertEqual(self.status("127.0.0.1"), 301)

    def test_refusal_after_a_kill_goes_back_to_the_last_checked_file(self):
        self.install()
        before = self.files()
        self.write_file(extra="no_such_directive;")
        self.interrupt("KILL")
        self.assertEqual(self.host.run(INSTALL).returncode, 1)
        self.assertEqual(self.files(), before)


class LimitTests(NginxCase):
    def values(self, setting):
        return re.findall(rf"^[^#\n]*{setting} (\d+);", self.host.run("nginx -T").stdout, re.MULTILINE)

    def test_low_limits_are_raised(self):
        self.host.edit_main_file("events {", "worker_rlimit_nofile 4096;\nevents {")
        self.host.start()
        self.host.raise_limits()
        self.assertEqual(self.values("worker_connections"), ["16000"])
        self.assertEqual(self.values("worker_rlimit_nofile"), ["20000"])

    def test_higher_limits_stay(self):
        self.host.start()
        self.host.edit_main_file("worker_connections 768;", "worker_connections 17000;")
        self.host.edit_main_file("events {", "worker_rlimit_nofile 100000;\nevents {")
        self.host.edit_main_file("# server_names_hash_bucket_size 64;", "server_names_hash_bucket_size 512;")
        before = self.files()
        self.host.raise_limits(LONG_NAME)
        self.assertEqual(self.files(), before)

    def test_higher_limit_of_the_unit_stays(self):
        self.host.start()
        for limit in ("65536", "infinity"):
            self.host.environment["UNIT_OPEN_FILES"] = limit
            self.host.raise_limits()
            self.assertEqual(self.values("worker_rlimit_nofile"), [])

    def test_setting_in_another_file_is_not_repeated(self):
        (self.host.etc / "conf.d/names.conf").write_text("server_names_hash_bucket_size 128;")
        self.host.start()
        self.host.raise_limits(LONG_NAME)
        self.assertEqual(self.values("server_names_hash_bucket_size"), ["128"])

    def test_second_run_changes_nothing(self):
        self.host.start()
        self.host.raise_limits(LONG_NAME)
        before = self.files()
        self.host.raise_limits(LONG_NAME)
        self.assertEqual(self.files(), before)

    def test_names_of_every_length_work(self):
        self.host.start()
        for length in (46, 47, 110, 111, 253):
            name = ".".join(["a" * 63] * 4)[:length]
            self.host.raise_limits(name)
            self.write_file(name)
            self.install()
            self.assertEqual(self.status("127.0.0.1", name=name), 301, length)
