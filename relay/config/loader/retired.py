"""The settings that relay has retired, and the upgrade step for each.

A retired setting is accepted at the value that describes what relay does, and has no effect. Any other value is refused
with its step, because ignoring it would change the meaning of a site's file in silence. No other module knows
these names.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

import msgspec.inspect as inspect

from relay.config.loader.coercion import coerce_to_type
from relay.config.loader.parsers import Tree
from relay.config.loader.schema import Path, dotted

EACH_ENTRY: Final = "*"
VERSION: Final = "defaults_version"


class Retired(NamedTuple):
    """The only value that a retired setting accepts, and what a site that had another must do."""

    value: bool | int
    step: str


_CONFINED: Final = Retired(True, 'a key acts only in its realm; give an operator\'s key `realm: "*"`')
_PROXY_FIELDS: Final = Retired(True, "every field of a proxy's result applies; stop sending those that you do not want")
_FILTERED: Final = Retired(True, "a result has only the fields that its annotation declares; declare all that you send")

RETIRED: Final = {
    VERSION: Retired(2, "relay has one set of defaults; follow the steps for upgrading to 2.0 in CHANGELOG.md"),
    # Access
    "api.certificates.*.confined": _CONFINED,
    "api.keys.*.confined": _CONFINED,
    "auth.allow_empty_bind": Retired(False, 'to let a session drop its user, grant `bind: ["{user}"]`'),
    "auth.allow_publisher_info": Retired(False, "a client cannot set its own `connInfo`; put that in its token"),
    "auth.anonymous.beside_plugins": Retired(
        False, "to admit guests beside a plugin's login, name `anonymous` in auth.order and write their permissions"
    ),
    "auth.full_permissions_imply_enqueue": Retired(False, "list the queues that a login may add to under `enqueue`"),
    "auth.http.*.all_proxy_fields": _PROXY_FIELDS,
    "auth.jwt.*.jwks_recheck_sessions": Retired(
        True, "a session needs a new token once its key has left the key set; publish a key until its tokens expire"
    ),
    "auth.local_sys_topics": Retired(False, 'give the clients that read the statistics `subscribe: ["$SYS.**"]`'),
    "auth.procedures.allow_unrestricted": Retired(
        False, "give every role, and the guests, `permissions`, `rules` or an `authorizer`"
    ),
    "auth.push_implies_enqueue": Retired(False, "list the queues that a login may add to under `enqueue`"),
    "auth.push_needs_call": Retired(True, "list the procedures that a login pushes to under `call` too"),
    "http_hooks.*.all_proxy_fields": _PROXY_FIELDS,
    "rooms.expand_as_subscriber": Retired(True, "`{room}` grants in `as_subscriber` too; remove it where it must not"),
    "rooms.false_refuses": Retired(True, "a room refuses a player by returning False; return None to admit one"),
    # Plugins and rooms
    "handlers.cancel_jobs": Retired(True, "a plugin's jobs are interrupted before its `stop`; clean up in `finally`"),
    "handlers.cancel_start": Retired(True, "a plugin's `start` is cancelled before its `stop`; clean up in `finally`"),
    "handlers.decompress_for_hooks": Retired(True, "hooks get the plain body; remove their own decompression"),
    "handlers.keep_empty_text": Retired(True, 'a handler receives an empty text as ""; let it expect that'),
    "handlers.serialize_results": _FILTERED,
    "handlers.stable_schema_names": Retired(True, "a type in OpenAPI may be renamed; generate your clients again"),
    "handlers.strict_annotations": Retired(True, "correct each annotation that the node then names at its start"),
    "handlers.strict_key_arguments": Retired(True, "remove unknown arguments from calls to keys and documents"),
    "handlers.terminate_forks": Retired(True, "SIGTERM ends forked children; let your supervisor signal only the node"),
    "handlers.validate_results": _FILTERED,
    "handlers.wait_in_tests": Retired(True, "to test a start, pass `wait_for_plugins=False` to the test's node"),
    "log.journal_priorities": Retired(True, "the journal gets each line's priority, which needs no other change"),
    "rooms.await_closed": Retired(True, "relay waits for what a room's `closed` returns; return None if it must not"),
    "rooms.require_hidden_fields": Retired(
        True, "a room that is too large to move whole is closed; raise rooms.move_bytes_max"
    ),
    "rooms.validate_requests": Retired(True, "a request must fit the annotations of `asked`; correct or remove those"),
    # Data and protocols
    "majula.use_base_overtime": Retired(True, "`base_overtime_t` applies; check the value that your clients send"),
    "queue_limits.deliveries_include_restarts": Retired(
        True, "`deliveries` counts a delivery that a restart has cut short, which needs no other change"
    ),
    "queue_limits.pause_for_results": Retired(True, "a queue pauses while its results have no room; keep space free"),
    "queue_limits.require_node_to_cancel": Retired(
        True, "if each node has its own queues, pass `node` when you cancel a job by its offset"
    ),
    "store.keep_memberships": Retired(True, "memberships survive a restart; remove those that must not"),
    "yaml_1_2_documents": Retired(True, "documents are YAML 1.2, in which `no` is text; write true or false in them"),
}

_KEY_APIS: Final = (("cluster", "api"), ("redis", "api"), ("store", "keys_api"))
_APPLICATION_CODE: Final = (("handlers", "plugins"), ("rooms", "classes"), ("components",))
_LISTENERS: Final = (("listeners", EACH_ENTRY), ("standby_listeners", EACH_ENTRY))


def is_retired(path: Path) -> bool:
    """Return whether ``path`` names a retired setting."""
    return ".".join(EACH_ENTRY if isinstance(step, int) else step for step in path) in RETIRED


def remove_retired(tree: Tree) -> list[tuple[Path, str]]:
    """Remove the retired settings from unvalidated settings, and return the path and message of each refusal."""
    refusals = list(_silent_changes(tree))
    for path, section, retired in list(_find_retired(tree)):
        if not _is_accepted(section.pop(str(path[-1])), retired):
            refusals.append((path, f"this value is not supported: {retired.step}. Then delete the setting"))

    for *steps, name in _KEY_APIS:
        for path, section in _find_sections(tree, steps):
            if str(section.get(name)).strip().lower() == "local":
                del section[name]
                step = 'write `auto`, and give local clients that use keys or locks `call: ["$raft.**"]`'
                refusals.append(((*path, name), f"`local` is not supported: {step}"))

    for path, section in _find_sections(tree, ["stored_sessions"]):
        if str(section.get("journal_bytes_max")).strip() == "0":
            del section["journal_bytes_max"]
            step = "delete the setting; a subscription with QoS 0 does not use the journal"
            refusals.append(((*path, "journal_bytes_max"), f"0 is not supported: {step}"))

    for path, rule in _find_sections(tree, ["pushes", EACH_ENTRY]):
        if rule.get("inbox") == "unconfirmed":
            del rule["inbox"]
            refusals.append(((*path, "inbox"), "`unconfirmed` is not supported: write `away`, which now does the same"))
    return [(path, f"{dotted(path)}: {message}") for path, message in refusals]


def retired_notes(tree: Tree) -> Iterator[str]:
    """Yield a note for each retired setting in valid settings."""
    for path, _, _ in _find_retired(tree):
        yield f"{dotted(path)}: has no effect, so you can delete it"


def _silent_changes(tree: Tree) -> Iterator[tuple[Path, str]]:
    """Refuse to choose a default that could expose or hide the data of a site that was set up with another."""
    if not isinstance(tree, dict) or VERSION in tree:
        return  # That line is either refused, or shows that the site already has these defaults.

    runs_application = any(_written(tree, path) for path in _APPLICATION_CODE)
    may_export_unasked = runs_application and _written(tree, ("handlers", "export_metrics")) is None
    for steps in _LISTENERS:
        for path, listener in _find_sections(tree, list(steps)):
            is_crossbar = _written(listener, ("wamp", "conventions")) == "crossbar-exact"
            if is_crossbar and _written(listener, ("wamp", "uris")) is None:
                yield (
                    (*path, "wamp", "conventions"),
                    "`crossbar-exact` needs `uris` beside it: write `uris: escaped` for an imported site, so that its "
                    "URIs keep leading to their stored events, or else `uris: verbatim`",
                )
            if may_export_unasked and _written(listener, ("http", "metrics")) == "public":
                yield (
                    (*path, "http", "metrics"),
                    "`public` would show anybody your application's own metrics; write "
                    "`handlers: {export_metrics: false}` to leave them out, or `true` to include them",
                )


def _find_retired(tree: Tree) -> Iterator[tuple[Path, dict[str, Tree], Retired]]:
    """Yield the path, the section and the table's row of each retired setting that ``tree`` has."""
    for row, retired in RETIRED.items():
        *steps, name = row.split(".")
        for path, section in _find_sections(tree, steps):
            if name in section:
                yield (*path, name), section, retired


def _find_sections(tree: Tree, steps: list[str], path: Path = ()) -> Iterator[tuple[Path, dict[str, Tree]]]:
    """Yield the sections to which ``steps`` lead. Malformed ones are left for validation to report."""
    if not steps:
        if isinstance(tree, dict):
            yield path, tree
    elif steps[0] == EACH_ENTRY and isinstance(tree, list):
        for index, entry in enumerate(tree):
            yield from _find_sections(entry, steps[1:], (*path, index))
    elif isinstance(tree, dict):
        yield from _find_sections(tree.get(steps[0]), steps[1:], (*path, steps[0]))


def _written(tree: Tree, path: tuple[str, ...]) -> Tree:
    for step in path:
        tree = tree.get(step) if isinstance(tree, dict) else None
    return tree


def _is_accepted(value: Tree, retired: Retired) -> bool:
    shape = inspect.BoolType() if isinstance(retired.value, bool) else inspect.IntType()
    return bool(coerce_to_type(value, shape) == retired.value)
