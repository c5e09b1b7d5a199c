"""The commands of the key-value state machine, their results and their encoding.

A log entry is a version byte followed by the MessagePack array ``[operation, client, seq, ack]``. The last three fields
are used to detect retried commands (see ``Command``). If a node cannot decode an entry, it stops with
:class:`UnreadableCommand`, because skipping the entry would make its state differ from that of the other nodes. It
cannot know that they fail too: they may run a newer release, or only its own copy may be damaged. A command that no
node can decode must therefore never enter a log, and ``encode`` refuses it.

An operation is an array that starts with one of these names:

    txn       Run the steps in ``then`` if every condition in ``compare`` holds, or else those in ``otherwise``.
    grant     Create a lease that lasts ``ttl_ms``. The index of the log entry becomes the lease's ID.
    keep      Renew leases. Their TTL restarts when the next ``time`` command is applied.
    revoke    End a lease and delete its keys.
    time      Advance the clock to the leader's ``now_ms``, and expire leases.
    campaign  Add a candidate to an election. The candidate that joined first is the leader.
    resign    Remove a candidate from an election.
    open      Open a client session. Its ID is the entry's index, or the negative index if a node opened it for itself.
    close     Close a client session.
    limits    Replace the limits.
    skip      Make the store's revision jump ahead.
"""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from relay.errors import InternalError

VERSION: Final = 1
_PREFIX: Final = bytes((VERSION,))


class UnreadableCommand(InternalError):
    """A log entry was written by a newer version of relay, or is not a valid command. This node must stop."""


class _Value(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The base class for immutable values that are encoded as arrays."""


class Limits(_Value, frozen=True, array_like=True):
    """Size limits of the store.

    The limits are part of the replicated state. If each node used its own settings, one node might accept a command
    that another rejects.
    """

    keys_max: int = 100_000
    bytes_max: int = 67_108_864
    """The total size of keys and values."""
    key_bytes_max: int = 512
    value_bytes_max: int = 131_072
    txn_operations_max: int = 128
    """The number of steps and comparisons in one transaction."""
    delete_keys_max: int = 10_000
    """The number of keys that one ``delete_prefix`` may remove."""
    result_bytes_max: int = 262_144
    """The size of the values that one transaction may read."""
    leases_max: int = 10_000
    lease_ttl_ms_min: int = 100
    lease_ttl_ms_max: int = 86_400_000
    candidates_max: int = 1000
    """The number of candidates per election."""
    sessions_max: int = 1000
    """The number of open sessions. At this limit, opening a session evicts the least recently used one."""
    session_results_max: int = 1024
    """The number of unacknowledged results per session."""
    session_bytes_max: int = 16_777_216
    """The total size of the values in the unacknowledged results of all sessions."""
    history_events_max: int = 10_000
    history_bytes_max: int = 8_388_608


class Pair(_Value, frozen=True, array_like=True):
    """A key and its value.

    Attributes:
        create_revision: The revision that created the key.
        mod_revision: The revision that last modified it.
        version: The number of writes since it was created, starting at 1.
        lease: The lease that it is attached to, or 0.
    """

    key: str
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int = 0


def pair_bytes(pair: Pair) -> int:
    """Return the size of a pair, as counted against the limits on results and on the watch history."""
    return len(pair.key) + len(pair.value)


def utf8_bytes(text: str) -> int:
    """Return the length of ``text`` in UTF-8."""
    return len(text) if text.isascii() else len(text.encode())


class Compare(_Value, frozen=True, array_like=True):
    """A transaction's condition on one key.

    If the key does not exist, its revisions and other numeric fields count as 0. Comparing the value of such a key is
    true only with the operator ``!=``.
    """

    key: str
    what: Literal["create", "mod", "version", "lease", "value"]
    relation: Literal["=", "!=", "<", ">"]
    operand: int | bytes


class Put(_Value, frozen=True, array_like=True, tag="put"):
    """Sets a key. The output is its previous modification revision, or 0 if it is new."""

    key: str
    value: bytes
    lease: int = 0


class Delete(_Value, frozen=True, array_like=True, tag="delete"):
    """Deletes a key. The output is the number of keys deleted."""

    key: str


class DeletePrefix(_Value, frozen=True, array_like=True, tag="delete_prefix"):
    """Deletes all keys under ``prefix``. The output is the number of keys deleted."""

    prefix: str


class DeleteClientKeys(DeletePrefix, frozen=True, array_like=True, tag="delete_client_keys"):
    """Deletes the keys under ``prefix``, except relay's internal keys."""


class Get(_Value, frozen=True, array_like=True, tag="get"):
    """Reads a key as it was before the transaction. The output is a ``Pair`` or None."""

    key: str


Step = Put | Delete | DeletePrefix | DeleteClientKeys | Get


class Txn(_Value, frozen=True, array_like=True, tag="txn"):
    """An atomic transaction. No two of its steps may write the same key."""

    then: tuple[Step, ...]
    compare: tuple[Compare, ...] = ()
    otherwise: tuple[Step, ...] = ()


class Grant(_Value, frozen=True, array_like=True, tag="grant"):
    """Creates a lease."""

    ttl_ms: int


class KeepAlive(_Value, frozen=True, array_like=True, tag="keep"):
    """Renews leases. ``Result.ids`` lists the requested leases that do not exist."""

    leases: tuple[int, ...]


class Revoke(_Value, frozen=True, array_like=True, tag="revoke"):
    """Ends a lease immediately."""

    lease: int


class AdvanceTime(_Value, frozen=True, array_like=True, tag="time"):
    """Advances the replicated clock, which never moves backwards.

    ``term`` is the Raft term in which the leader proposed the command. The command is ignored if its log entry has a
    different term. Time during which the group has no leader must not count against leases. Without this check, a
    delayed command from a former leader would add that time to the clock.

    A ``term`` of 0 disables the check. Commands that were written before this field was added have a ``term`` of 0.
    """

    now_ms: int
    term: int = 0


class Campaign(_Value, frozen=True, array_like=True, tag="campaign"):
    """Joins an election.

    Repeating the command with the same lease does nothing. With a different lease, the candidate rejoins at the back of
    the queue.
    """

    election: str
    candidate: str
    lease: int
    value: bytes = b""


class Resign(_Value, frozen=True, array_like=True, tag="resign"):
    """Leaves an election. If ``lease`` is set, only a candidacy attached to that lease is removed."""

    election: str
    candidate: str
    lease: int = 0


class OpenSession(_Value, frozen=True, array_like=True, tag="open"):
    """Opens a client session.

    ``own`` is set when a node opens a session for its own writes. Such a session gets a negative ID, which clients
    cannot use.
    """

    own: bool = False


class CloseSession(_Value, frozen=True, array_like=True, tag="close"):
    """Closes a client session."""

    session: int


class SetLimits(_Value, frozen=True, array_like=True, tag="limits"):
    """Replaces the limits. A leader proposes this when its configured limits differ from the replicated limits."""

    limits: Limits


class SkipRevisions(_Value, frozen=True, array_like=True, tag="skip"):
    """Raises the store's revision to at least ``revision``.

    With ``compact``, a watch can no longer start at an earlier revision.
    """

    revision: int
    compact: bool


Operation = (
    Txn
    | Grant
    | KeepAlive
    | Revoke
    | AdvanceTime
    | Campaign
    | Resign
    | OpenSession
    | CloseSession
    | SetLimits
    | SkipRevisions
)


class Command(_Value, frozen=True, array_like=True):
    """An operation, together with the fields that are used to detect a retry of it (Raft thesis, section 6.3).

    Attributes:
        client: The session ID, or 0 if the command will not be retried.
        seq: The command's sequence number within the session.
        ack: The sequence number up to which the client has received all results. Those results can be discarded.
    """

    operation: Operation
    client: int = 0
    seq: int = 0
    ack: int = 0


ErrorLabel = Literal["", "invalid", "limit", "full", "no_lease", "no_session", "forgotten", "not_found"]


class Result(_Value, frozen=True, array_like=True):
    """The outcome of a command.

    If ``error`` is set, nothing changed. The error ``forgotten`` means that the command may have been applied earlier,
    but its result has been discarded.
    """

    revision: int
    """The store's revision after the command."""
    error: ErrorLabel = ""
    text: str = ""
    succeeded: bool = True
    """Whether the comparisons of a transaction held."""
    outputs: tuple[Pair | int | None, ...] = ()
    """The output of each step, in order."""
    ids: tuple[int, ...] = ()
    """The ID of the new lease or session. After a ``keep`` command, the IDs of the leases that were not found."""


class Event(_Value, frozen=True, array_like=True):
    """A change to one key. For a deletion, ``pair`` has an empty value, version 0 and the revision of the deletion."""

    pair: Pair
    deleted: bool = False

    @property
    def revision(self) -> int:
        """The revision of the change."""
        return self.pair.mod_revision


_encoder: Final = msgspec.msgpack.Encoder()
_decoder: Final = msgspec.msgpack.Decoder(Command)


def encode(command: Command) -> bytes:
    """Encode ``command`` as the data of a log entry. Raises ``InternalError`` if that could not be decoded."""
    encoded = _encoder.encode(command)
    try:
        _decoder.decode(encoded)  # msgspec checks the types of fields only when it decodes.
    except msgspec.ValidationError as error:
        raise InternalError(f"an invalid key-value command was not stored: {error}", outcome="not_done") from None
    return _PREFIX + encoded


def decode(data: bytes) -> Command:
    """Decode the data of a log entry. Raises ``UnreadableCommand``."""
    if data[:1] != _PREFIX:
        raise UnreadableCommand(f"an entry of version {data[0] if data else 'none'}, this node reads {VERSION}")
    try:
        return _decoder.decode(memoryview(data)[1:])
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise UnreadableCommand(f"an entry that cannot be read: {error}") from None
