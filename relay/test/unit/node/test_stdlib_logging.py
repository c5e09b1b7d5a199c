"""The bridge from Python's ``logging`` to the node's log."""

import io
import json
import logging
import logging.config
import sys
from types import SimpleNamespace

from twisted.internet.testing import MemoryReactor
from twisted.logger import Logger, LoggingFile, LogLevel, PredicateResult, STDLibLogObserver, globalLogPublisher
from twisted.trial.unittest import SynchronousTestCase

from relay.app import Secret
from relay.config import Log
from relay.node.process.logs import LogLevelFilter, json_line
from relay.node.process.stdlib_logging import LoggingBridge
from relay.util.redaction import MASK


class BridgeCase(SynchronousTestCase):
    def setUp(self):
        self.patch(logging, "lastResort", None)
        self.patch(logging.root, "handlers", [])
        self.patch(logging.root.manager, "loggerDict", {})
        self.patch(sys, "stderr", LoggingFile(Logger(namespace="stderr"), LogLevel.error))
        self.addCleanup(logging.root.setLevel, logging.root.level)
        self.addCleanup(logging.setLogRecordFactory, logging.getLogRecordFactory())
        logging.root.setLevel(logging.WARNING)

        self.levels = LogLevelFilter(Log())
        self.entries = []
        self.observe(self.write)
        self.bridge = LoggingBridge(self.levels)
        self.reactor = MemoryReactor()
        self.bridge.install(self.reactor)
        self.log = logging.getLogger("shop.orders")

    def observe(self, observer):
        globalLogPublisher.addObserver(observer)
        self.addCleanup(globalLogPublisher.removeObserver, observer)

    def write(self, event):
        if self.levels(event) is not PredicateResult.no:
            self.entries.append(json.loads(json_line(event)))

    def lines(self):
        return [f"{entry['level']} {entry['logger']}: {entry['message']}" for entry in self.entries]

    def add_stream(self):
        stream = io.StringIO()
        logging.root.addHandler(logging.StreamHandler(stream))
        return stream

    def log_chained_exception(self):
        try:
            raise ValueError("redis://ann:pw@db") from KeyError("cause")
        except ValueError:
            self.log.exception("failed")
        self.flushLoggedErrors(ValueError)


class EntryTests(BridgeCase):
    def test_record_keeps_its_name_and_level(self):
        self.log.warning("%d left of {item}", 3)
        self.log.log(45, "between two levels")
        self.assertEqual(self.lines(), ["warn shop.orders: 3 left of {item}", "error shop.orders: between two levels"])

    def test_traceback_is_in_the_same_entry_with_its_cause_and_without_credentials(self):
        self.log_chained_exception()
        (entry,) = self.entries
        self.assertRegex(entry["traceback"], r"(?s)^KeyError: 'cause'.*ValueError: redis://\*+@db\n$")

    def test_stack_is_in_the_same_entry(self):
        self.log.warning("here", stack_info=True)
        self.assertIn("test_stack_is_in_the_same_entry", self.entries[0]["traceback"])

    def test_bad_arguments_do_not_break_the_caller(self):
        self.log.warning("%d", "text")
        self.assertIn("error stderr: --- Logging error ---", self.lines())

    def test_record_for_error_trackers_is_left_out(self):
        logging.basicConfig()
        logging.getLogger("relay.application").error("failed")
        self.assertEqual(self.lines(), [])

    def test_forwarding_twisteds_log_repeats_nothing(self):
        self.observe(STDLibLogObserver())
        Logger(namespace="relay.core").warn("from Twisted")
        self.log.warning("from logging")
        self.assertEqual(self.lines(), ["warn relay.core: from Twisted", "warn shop.orders: from logging"])

    def test_forwarding_by_other_means_makes_no_loop(self):
        self.observe(lambda event: logging.getLogger("forwarded").warning("again"))
        self.log.warning("once")
        self.assertEqual(self.lines(), ["warn shop.orders: once"])


class LevelTests(BridgeCase):
    def test_logger_that_is_not_named_keeps_pythons_default(self):
        self.log.info("hidden")
        self.assertEqual(self.lines(), [])

    def test_named_logger_gets_its_level(self):
        self.levels.configure(Log(levels={"shop": "debug"}))
        self.log.debug("shown")
        self.assertEqual(self.lines(), ["debug shop.orders: shown"])

    def test_level_is_restored_when_an_override_ends(self):
        self.levels.change("shop", "debug", until_s=10)
        self.levels.expire(10)
        self.assertEqual(self.log.getEffectiveLevel(), logging.WARNING)

    def test_high_level_applies_to_the_nodes_log_only(self):
        logging.basicConfig()
        stream = self.add_stream()
        self.levels.configure(Log(levels={"shop.orders": "error"}))
        self.log.warning("low")
        self.assertEqual((self.lines(), stream.getvalue()), ([], "low\n"))

    def test_library_with_a_null_handler_is_silent_until_it_is_named(self):
        logging.getLogger("shop").addHandler(logging.NullHandler())
        self.log.addHandler(logging.NullHandler())
        self.log.warning("before")
        self.levels.change("shop", "info")
        self.log.info("named")
        self.levels.change("shop", "")
        self.log.warning("after")
        self.assertEqual(self.lines(), ["info shop.orders: named"])

    def test_library_is_not_logged_twice_after_basic_config(self):
        self.log.addHandler(logging.NullHandler())
        self.levels.change("shop", "info")
        self.log.info("before")
        logging.basicConfig()
        self.log.info("after")
        self.assertEqual(self.lines(), ["info shop.orders: before", "info shop.orders: after"])

    def test_named_logger_is_not_disabled_by_dict_config(self):
        self.levels.configure(Log(levels={"billing": "info"}))
        logging.config.dictConfig({"version": 1})
        self.reactor.run()
        logging.getLogger("billing").info("shown")
        self.assertEqual(self.lines(), ["info billing: shown"])


class OwnSetUpTests(BridgeCase):
    def test_basic_config(self):
        logging.basicConfig(level=logging.DEBUG)
        self.log.debug("shown")
        self.assertEqual(self.lines(), ["debug shop.orders: shown"])

    def test_level_of_a_named_logger_limits_basic_config(self):
        logging.basicConfig(level=logging.DEBUG)
        self.levels.configure(Log(levels={"shop": "info"}))
        self.log.debug("hidden by log.levels")
        self.assertEqual(self.lines(), [])

    def test_default_level_does_not_limit_basic_config(self):
        logging.basicConfig(level=logging.INFO)
        self.levels.configure(Log(level="warn"))
        self.log.info("refunded")
        self.log.debug("not asked for")
        Logger(namespace="relay.core").info("the node's own")
        self.assertEqual(self.lines(), ["info shop.orders: refunded"])

    def test_traceback_is_not_repeated_in_the_message(self):
        logging.basicConfig()
        self.log_chained_exception()
        self.assertEqual(self.lines(), ["error shop.orders: failed"])
        self.assertIn("ValueError", self.entries[0]["traceback"])

    def test_formatter_and_filter_that_is_added_later(self):
        logging.basicConfig(format="[%(order)s] %(message)s")
        self.log.warning("paid", extra={"order": 7})
        logging.root.handlers[0].addFilter(lambda record: False)
        self.log.warning("filtered", extra={"order": 8})
        self.assertEqual(self.lines(), ["warn shop.orders: [7] paid"])

    def test_dict_config(self):
        handlers = {"console": {"class": "logging.StreamHandler", "level": "INFO"}}
        loggers = {"shop": {"level": "DEBUG", "handlers": ["console"]}}
        logging.config.dictConfig({"version": 1, "handlers": handlers, "loggers": loggers})
        self.log.debug("below the handler's level")
        self.log.info("shown")
        self.assertEqual(self.lines(), ["info shop.orders: shown"])

    def test_handler_with_another_destination_is_left_alone(self):
        stream = self.add_stream()
        self.log.warning("kept")
        self.assertEqual((self.lines(), stream.getvalue()), ([], "kept\n"))

    def test_handler_that_is_given_another_stream(self):
        logging.basicConfig(format="%(message)s")
        self.log.warning("first")
        stream = io.StringIO()
        logging.root.handlers[0].setStream(stream)
        self.log.warning("second")
        self.assertEqual((self.lines(), stream.getvalue()), (["warn shop.orders: first"], "second\n"))


class ExtraFieldTests(BridgeCase):
    def fields_of(self, **extra):
        self.log.warning("paid", extra=extra)
        added_by_trial = ("format", "isError", "message", "system", "time")
        return {name: value for name, value in self.entries[-1]["fields"].items() if name not in added_by_trial}

    def test_fields_can_be_left_out(self):
        self.levels.configure(Log(extra_fields=False))
        self.log.warning("paid", extra={"order": 7})
        self.assertNotIn("order", self.entries[0].get("fields", {}))

    def test_scalars_keep_their_type_and_other_values_become_text(self):
        scalars = {"order": 7, "sum": 1.5, "paid": True, "note": None, "user": "ann", "input_tokens": 12}
        self.assertEqual(self.fields_of(**scalars, items=[1]), {**scalars, "items": "[1]"})

    def test_own_handler_passes_them_on_without_private_ones(self):
        logging.basicConfig(format="%(asctime)s %(message)s")
        self.assertEqual(self.fields_of(order=7, _logger="private"), {"order": 7})

    def test_field_cannot_replace_a_part_of_the_entry(self):
        extra = {"level": "debug", "log_namespace": "relay", "log_format": "{x}"}
        self.assertEqual((self.fields_of(**extra), self.lines()), (extra, ["warn shop.orders: paid"]))

    def test_number_with_the_name_of_a_secret_is_masked(self):
        self.assertEqual(self.fields_of(password=4711, sms_token=4711), {"password": MASK, "sms_token": MASK})

    def test_secret_number_inside_a_dictionary_is_masked(self):
        fields = self.fields_of(form={"password": 4711, "password_attempts": 2})
        self.assertEqual(fields, {"form": str({"password": MASK, "password_attempts": 2})})

    def test_subclass_of_a_number(self):
        self.assertEqual(self.fields_of(share=type("Share", (float,), {})(0.5)), {"share": 0.5})

    def test_value_without_text_does_not_lose_the_entry(self):
        broken = type("Broken", (), {"__str__": None})()
        self.assertEqual(self.fields_of(order=broken), {"order": "<Broken without text: TypeError>"})

    def test_field_with_the_name_of_a_secret_is_masked(self):
        self.assertEqual(self.fields_of(db_password="swordfish"), {"db_password": "********"})

    def test_secrets_within_values_are_masked(self):
        values = (
            Secret("swordfish"),
            "redis://ann:swordfish@db",
            b'{"token": "swordfish"}',
            {"headers": {"Authorization": "Bearer swordfish"}},
            {"password": ["]", "swordfish"]},
            {"password": "it's swordfish"},
            [(b"cookie", b"swordfish")],
            SimpleNamespace(secret_key="swordfish"),
        )
        texts = [self.fields_of(detail=value)["detail"] for value in values]
        self.assertEqual([text for text in texts if "swordfish" in text], [])

    def test_values_beside_a_secret_remain(self):
        fields = self.fields_of(form={"password": "swordfish", "user": "ann"})
        self.assertEqual(fields, {"form": "{'password': '********', 'user': 'ann'}"})
