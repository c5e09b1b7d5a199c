"""Sends generated JSON, text and bytes through the console's pages, which must not change them."""

import base64
import itertools
import json
import urllib.request

from hypothesis import HealthCheck, Phase, example, given, settings
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.requirements import require
from relay.test.support.servers.browsers import WAIT_S, FirefoxTab, Tab
from relay.test.support.servers.node_process import NodeProcess
from relay.test.tools.console_world import BOSS, CONFIG, operate, sign_in

NUMBERS = st.one_of(
    st.integers(-(2**80), 2**80).map(str),
    st.from_regex(r"-?(0|[1-9][0-9]{0,25})(\.[0-9]{1,25})?([eE][+-]?[0-9]{1,3})?", fullmatch=True),
)
STRINGS = st.builds(json.dumps, st.text(max_size=8), ensure_ascii=st.booleans())
KEYS = st.sampled_from(['"10"', '"2"', '"a"', '"body"', '"__proto__"']) | STRINGS
SEPARATORS = st.sampled_from([",", ", ", ",\n\t"])


def containers(values):
    members = st.builds("{}:{}".format, KEYS, values)
    arrays = st.builds(str.join, SEPARATORS, st.lists(values, max_size=4)).map("[{}]".format)
    objects = st.builds(str.join, SEPARATORS, st.lists(members, max_size=4)).map("{{{}}}".format)
    return arrays | objects


JSON_TEXTS = st.recursive(NUMBERS | STRINGS | st.sampled_from(["true", "false", "null"]), containers, max_leaves=8)
BODIES = st.one_of(
    st.tuples(st.just("json"), containers(JSON_TEXTS).map(str.encode)),
    st.tuples(st.just("json"), JSON_TEXTS.map(str.encode)),
    st.tuples(st.just("text"), st.text(min_size=1, max_size=20).map(str.encode)),
    st.tuples(st.just("raw"), st.binary(min_size=1, max_size=20)),
)
"""Pairs of a codec and a body."""
AWKWARD_JSON = ("json", b'{"order": 1724442618569203714, "10": 1.10, "2": -0, "a": 1e400, "a": ["\\u00e9", {}]}')
AWKWARD_TEXT = ("text", "\ufeff <b>one</b>\r\ntwo\x00 ".encode())
TEXT_LIKE_JSON = ("text", b"17")
EVERY_BYTE = ("raw", bytes(range(256)))

FILL = """
const [id, format, value] = arguments;
document.getElementById(`${id}-format`).value = format;
const area = document.getElementById(id);
area.value = value;
area.dispatchEvent(new Event("input"));
area.form.requestSubmit();
"""
CAPTURE_DOWNLOADS = """
URL.createObjectURL = (file) => void file.text().then((text) => (window.saved = text));
HTMLAnchorElement.prototype.click = () => {};
"""


def exact_value(text):
    """Decode JSON to a value that also differs if a number's digits, the order of keys or a duplicate key does."""

    def number(digits):
        return "number", digits

    return json.loads(text, parse_int=number, parse_float=number, object_pairs_hook=tuple)


def as_typed(codec, body):
    """Return the format that a user chooses for a body, and what they type."""
    if codec == "raw":
        return "hex", body.hex()
    if codec == "text" and b"\r" in body:
        return "escaped", json.dumps(body.decode())
    return codec, body.decode()


def comparable(codec, body):
    return codec, exact_value(body) if codec == "json" else body


def body_of(row):
    if "text" in row:
        return "text", row["text"].encode()
    return row.get("codec", "raw"), base64.b64decode(row["data"])


class ExactnessCase(SynchronousTestCase):
    def start(self, browser):
        self.node = NodeProcess(CONFIG)
        self.addCleanup(self.node.close)
        self.node.start()
        self.tab = browser()
        self.addCleanup(self.tab.close)
        sign_in(self.tab, self.node, "try")
        self.tab.driver.execute_script(CAPTURE_DOWNLOADS)
        self.numbers = itertools.count(1)

    def stored(self, operation, request, rows):
        """Return the codec and bytes of each message that an operation lists."""
        headers = {"Authorization": f"Bearer {BOSS}", "Relay-Bodies": "verbatim"}
        asked = urllib.request.Request(f"{self.node.page}api/v1/{operation}", json.dumps(request).encode(), headers)
        with urllib.request.urlopen(asked, timeout=WAIT_S) as answer:
            return [body_of(row) for row in json.load(answer)[rows]]

    def open(self, fragment, css):
        """Go to a page, and wait until it has an element."""
        self.tab.driver.execute_async_script(
            "addEventListener('hashchange', () => arguments[1](), { once: true }); location.hash = arguments[0]",
            f"#/{fragment}",
        )
        self.tab.wait(lambda: self.tab.texts(css))

    def shown(self, css):
        """Return the body that a part of the page shows, as ``comparable`` does."""
        self.tab.wait(lambda: self.tab.texts(f"{css} .value"))
        script = (
            "const pre = document.querySelector(arguments[0]); return [pre.parentNode.dataset.format, pre.textContent]"
        )
        written_as, text = self.tab.driver.execute_script(script, f"{css} .value")
        if written_as == "hex":
            return "raw", bytes.fromhex(text)
        if written_as == "escaped":
            return "text", json.loads(text).encode()
        return comparable(written_as, text.encode())

    def download(self, position):
        self.tab.driver.execute_script(
            "window.saved = null; document.querySelectorAll('.csv')[arguments[0]].click()", position
        )
        self.tab.wait(lambda: self.tab.driver.execute_script("return window.saved"))
        return self.tab.driver.execute_script("return window.saved")

    def check_queue(self, codec, body):
        """A body that is typed into Try is enqueued, shown and copied."""
        queue = f"refunds.{next(self.numbers)}"
        self.open(f"try?what=push&name=refund&queue={queue}", "#try-value")
        self.tab.driver.execute_script(FILL, "try-value", *as_typed(codec, body))
        self.tab.wait(lambda: self.tab.texts(".answer h2"))
        self.assertEqual(self.stored("queue.jobs", {"queue": queue}, "jobs"), [(codec, body)])

        self.open(f"queues/{queue}", ".jobs .line")
        self.assertEqual(self.shown(".jobs"), comparable(codec, body))

        self.tab.driver.execute_script("document.querySelector('.job-table td > button').click()")
        self.tab.driver.execute_script("document.querySelector('dialog form').requestSubmit()")
        self.tab.wait(lambda: not self.tab.texts("dialog"))
        self.assertEqual(self.stored("queue.jobs", {"queue": queue}, "jobs"), [(codec, body)] * 2)

    def check_channel(self, codec, body):
        """A last value is shown and exported, and a channel's form publishes the same body."""
        channel = f"orders.{next(self.numbers):04}"
        data = base64.b64encode(body).decode()
        operate(self.node, "publish", {"channel": channel, "data": data, "codec": codec, "retained": True})
        self.open(f"retained/{channel}?q={channel}", ".sheet .line")
        self.assertEqual(self.shown(".retained"), comparable(codec, body))
        self.assertEqual(self.shown(".said"), comparable(codec, body))

        (exported,) = map(dict, exact_value(self.download(1)))
        found = ("json", exported["body"]) if "body" in exported else body_of(exported)
        self.assertEqual(found, comparable(codec, body))

        self.tab.driver.execute_script(FILL, "say", *as_typed(codec, body))
        self.tab.wait(lambda: len(self.stored("channel.history", {"channel": channel}, "messages")) == 2)
        self.assertEqual(self.stored("channel.history", {"channel": channel}, "messages"), [(codec, body)] * 2)

    def trace(self, channel, codec, body):
        """Publish a body until a trace shows it, and expand its row."""
        self.open(f"trace?channel={channel}", ".trace")
        request = {"channel": channel, "data": base64.b64encode(body).decode(), "codec": codec}

        def publish_and_look():
            operate(self.node, "publish", request)
            return self.tab.texts(".ways summary")

        self.tab.wait(publish_and_look)
        self.tab.driver.execute_script("document.querySelector('.ways details').open = true")
        self.tab.wait(lambda: self.tab.texts(".way table"))

    def check_trace(self, codec, body):
        """A traced body is shown and sent again."""
        channel = f"orders.{next(self.numbers)}"
        self.trace(channel, codec, body)
        self.assertEqual(self.shown(".way"), comparable(codec, body))

        again = self.tab.driver.execute_script("return document.querySelector('.way a').hash")
        operate(self.node, "channel.purge", {"channel": channel})
        self.open(again.removeprefix("#/"), "#try-value")
        self.tab.driver.execute_script("document.querySelector('#try-value').form.requestSubmit()")
        self.tab.wait(lambda: self.tab.texts(".answer h2"))
        self.assertEqual(self.stored("channel.history", {"channel": channel}, "messages"), [(codec, body)])

    def check_pages(self, codec, body):
        self.check_queue(codec, body)
        self.check_channel(codec, body)
        self.check_trace(codec, body)


class ChromiumExactnessTests(ExactnessCase):
    def setUp(self):
        require("chromium")
        self.start(Tab)

    @settings(
        max_examples=10,
        database=None,
        phases=[Phase.explicit, Phase.generate],
        suppress_health_check=list(HealthCheck),
    )
    @given(BODIES)
    @example(AWKWARD_JSON)
    @example(AWKWARD_TEXT)
    @example(TEXT_LIKE_JSON)
    @example(EVERY_BYTE)
    def test_body_passes_through_the_pages_unchanged(self, content):
        self.check_pages(*content)

    def test_masked_body_cannot_be_sent_again(self):
        """The mask is as long as the password, so the body's size does not reveal the change."""
        self.trace("orders.1", "json", b'{"password":"12345678"}')
        self.assertEqual(self.tab.texts(".way a"), [])

    def test_omitted_body_cannot_be_sent_again(self):
        self.trace("orders.1", "text", b"x" * 5000)
        self.assertEqual(self.tab.texts(".way a"), [])

    def test_invalid_json_is_not_sent_as_text(self):
        self.open("try?what=push&name=refund&queue=refunds", "#try-value")
        self.tab.driver.execute_script(FILL, "try-value", "json", '{"order": 17')
        self.tab.wait(lambda: "not valid JSON" in "".join(self.tab.texts(".form .failed")))
        self.assertEqual(self.stored("queue.jobs", {"queue": "refunds"}, "jobs"), [])

    def test_reply_is_read_and_written_without_rounding(self):
        text = '{"lease":18446744073709551615,"rows":[{"__proto__":-9007199254740993},1.5,"]"]}'
        script = "import('./console/json.js').then((json) => arguments[1](json.stringify(json.parse(arguments[0]))))"
        self.assertEqual(self.tab.driver.execute_async_script(script, text), text)


class FirefoxExactnessTests(ExactnessCase):
    def test_awkward_bodies_pass_through_the_pages_unchanged(self):
        require("firefox")
        self.start(FirefoxTab)
        for content in (AWKWARD_JSON, AWKWARD_TEXT, EVERY_BYTE):
            self.check_pages(*content)
