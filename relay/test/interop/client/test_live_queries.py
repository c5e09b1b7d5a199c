"""Runs the guide to live queries with Django, PostgreSQL and Chromium. ``test_npm_package`` tests the module itself."""

import urllib.request

import yaml
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.auth import hash_of
from relay.backend import Backend, Outbox
from relay.test.support.doubts import sample_with
from relay.test.support.polling import wait_until
from relay.test.support.servers import npm
from relay.test.support.servers.board_site import GUIDE, BoardSite
from relay.test.support.servers.browsers import Tab
from relay.test.support.servers.cluster_processes import ClusterProcesses
from relay.test.support.servers.node_process import WAIT_S, NodeProcess, merged
from relay.test.support.servers.postgres_process import PostgresProcess
from relay.test.support.servers.redis_process import RedisProcess

API_KEY = "relay_the-key-of-the-site-in-these-tests-0123456789"
OPERATOR_KEY = "relay_the-key-of-the-operator-in-these-tests-012345"
READ_PARTS = """
    const part = (selector, statusOf = (element) => element.className) => {
        const element = document.querySelector(selector);
        return element && `${statusOf(element)} ${element.textContent}`;
    };
    return {
        list: part("#cards", ({ style }) => ({ 1: "live", 0.5: "stale" })[style.opacity]),
        react: part("#react p"),
        vue: part("#vue p"),
        svelte: part("#svelte p"),
        htmx: part("#board", ({ dataset }) => dataset.status),
        tanstack: part("#tanstack"),
    };
"""
RECIPES = ("react", "vue", "svelte", "htmx", "tanstack")


class GuideTests(SynchronousTestCase):
    """Each test is one visit, because starting the servers takes longer than using them."""

    def test_one_node(self):
        self.start_site([NodeProcess()])
        self.check_writes()
        self.check_failing_view()
        self.check_announcement_that_waits()
        self.check_outbox_that_cannot_be_read()
        self.check_crash_of_all_nodes()
        self.check_page_that_opens_during_an_outage()
        self.check_announcement_without_the_outbox()
        self.check_logout_on_another_device()
        self.check_board_with_a_large_number()

    def test_cluster(self):
        self.start_site(list(ClusterProcesses().nodes.values()))
        self.check_writes()
        self.check_announcement_that_waits()
        self.check_crash_of_all_nodes()

    def test_two_redis_nodes(self):
        redis = self.closed_later(RedisProcess()).start()
        settings = {"store": {"kind": "redis"}, "redis": {"address": redis.address}}
        self.start_site([NodeProcess(settings), NodeProcess(settings)])
        self.check_writes()
        self.check_announcement_that_waits()
        self.check_crash_of_all_nodes()

    def test_recipes_with_the_newest_libraries(self):
        self.start_site([NodeProcess()], npm.newest(npm.FRAMEWORKS))
        self.check_writes()
        self.check_failing_view()

    def closed_later(self, resource):
        self.addCleanup(resource.close)
        return resource

    def start_site(self, nodes, libraries=npm.FRAMEWORKS):
        self.nodes = [self.closed_later(node) for node in nodes]
        postgres = self.closed_later(PostgresProcess()).start()
        self.database = self.closed_later(postgres.connect())
        self.site = self.closed_later(BoardSite(postgres, libraries))
        self.site.start(nodes, API_KEY)
        self.database.execute("INSERT INTO boards_board VALUES (7), (8)")
        self.database.execute("INSERT INTO boards_card (board_id, votes) VALUES (7, 0), (7, 0)")

        config = yaml.safe_load(sample_with(GUIDE, "bridges:").code.replace("8000", str(self.site.port)))
        [listener] = config.pop("listeners")
        keys = [
            {"name": "site", "hash": hash_of(API_KEY), "role": "publish", "may_log_out": True},
            {"name": "operator", "hash": hash_of(OPERATOR_KEY), "role": "admin"},
        ]
        config |= {"api": {"keys": keys}, "queues": [{"pattern": "small", "messages_max": 1}]}
        for node in nodes:
            node.config = merged(node.config, config)
            node.config["listeners"] = [listener | {"address": f"127.0.0.1:{node.web}"}]
            node.environment = {"DATABASE_URL": postgres.dsn}
        self.start_nodes()

        self.tab = self.closed_later(Tab())
        self.tab.driver.get(f"{self.site.url}/login")
        self.tab.driver.get(f"{self.site.url}/boards/7")
        self.expect("live", self.stored_votes())

    def start_nodes(self):
        for node in self.nodes:
            node.start()

    def kill_nodes(self):
        for node in self.nodes:
            node.kill()

    def stored_votes(self):
        rows = self.database.execute("SELECT votes FROM boards_card WHERE board_id = 7 ORDER BY id")
        return "".join(f"{votes};" for (votes,) in rows)

    def vote(self):
        self.database.execute("UPDATE boards_card SET votes = votes + 1")

    def expect(self, status, votes, names=("list", *RECIPES)):
        def read_parts():
            return self.tab.driver.execute_script(READ_PARTS)

        def is_shown():
            parts = read_parts()
            return all(parts[name] == f"{status} {votes}" for name in names)

        wait_until(is_shown, lambda: f"{status} {votes} in {read_parts()}: {self.tab.complaints()}", interval_s=0.1)

    def check_writes(self):
        for _ in range(4):
            self.vote()
        self.database.execute("INSERT INTO boards_card (board_id, votes) VALUES (7, 100)")
        self.expect("live", "4;4;100;")
        self.database.execute("UPDATE boards_card SET board_id = 8 WHERE votes = 100")
        self.expect("live", "4;4;")

    def check_failing_view(self):
        votes = self.stored_votes()
        self.site.failing.touch()
        self.vote()
        self.expect("stale", votes)
        self.site.failing.unlink()
        self.expect("live", self.stored_votes())

    def check_announcement_that_waits(self):
        """It follows a job for a full queue in its partition."""
        outbox = Outbox(self.database)
        outbox.drop_trigger("boards_card", "board.{board_id}")
        with self.database.transaction():
            outbox.enqueue("small", "fits", partition=1)
            outbox.enqueue("small", "waits", partition=1)
            outbox.publish("board.7", "changed", partition=1)
        self.expect("stale", self.stored_votes())

        self.vote()
        with Backend(self.nodes[0].page, api_key=OPERATOR_KEY) as operator:
            operator.request("queue.purge", queue="small")
        self.expect("live", self.stored_votes())
        outbox.create_trigger("boards_card", "board.{board_id}")

    def check_outbox_that_cannot_be_read(self):
        with self.database.transaction():
            self.database.execute("LOCK TABLE relay_outbox")
            self.expect("stale", self.stored_votes())
            self.vote()
        self.expect("live", self.stored_votes())

    def check_crash_of_all_nodes(self):
        self.kill_nodes()
        self.expect("stale", self.stored_votes())
        self.vote()
        self.start_nodes()
        self.expect("live", self.stored_votes())

    def check_page_that_opens_during_an_outage(self):
        self.kill_nodes()
        self.vote()
        self.tab.driver.refresh()
        self.expect("stale", self.stored_votes())
        self.vote()
        self.start_nodes()
        self.expect("live", self.stored_votes())

    def check_announcement_without_the_outbox(self):
        Outbox(self.database).drop_trigger("boards_card", "board.{board_id}")
        urllib.request.urlopen(f"{self.site.url}/boards/7/vote?votes=50", timeout=WAIT_S).close()
        self.expect("live", "50;50;")

    def check_logout_on_another_device(self):
        Outbox(self.database).create_trigger("boards_card", "board.{board_id}")
        [(user,)] = self.database.execute("SELECT id::text FROM auth_user")
        with Backend(self.nodes[0].page, api_key=API_KEY) as backend:
            self.assertTrue(backend.log_out(user))
        self.vote()
        self.expect("live", self.stored_votes(), ["list"])

    def check_board_with_a_large_number(self):
        """The site's templates write 1234 as 1,234."""
        self.database.execute("INSERT INTO boards_board VALUES (1234)")
        self.tab.driver.get(f"{self.site.url}/boards/1234")
        self.expect("live", "", ["list"])
        self.database.execute("INSERT INTO boards_card (board_id, votes) VALUES (1234, 5)")
        self.expect("live", "5;", ["list"])
