/* The loop over the records that another node sends: events, pushes to a user, calls to a procedure, and replies.
 *
 * The Python equivalents are InboundDispatcher and LocalNode. links.c describes a record. Python decodes the origins
 * and targets, and caches them. */

#include "lane.h"

enum { RECORD_HEAD_BYTES = 6 };
enum { OP_EVENT = 1, OP_TARGETED = 2, OP_PULL = 9, OP_REPLY = 10 }; /* relay/internode/codec.py */
enum { TO_USER = 1, TO_PROCEDURE = 7 };                             /* relay/wire/internode.py */
enum { LANE, LINK, DATA, START, ORIGINS, TARGETS, ON_FAILURE, ARGUMENTS };

struct record {
    unsigned op;
    uint32_t number;
    struct span origin, target;
    struct frame frame;
};

/* The most recent lookup in one of Python's tables. Consecutive records usually repeat it. */
struct lookup {
    PyObject *table;
    struct span key;
    PyObject *found; /* owned, or NULL */
};

struct arrival {
    struct lookup origin, target;
    PyObject *on_failure;
    bool open; /* whether any record may take the fast path, as of the last `look_at_node` */
    struct run run;
};

static size_t read_little(const unsigned char *at, size_t bytes)
{
    size_t value = 0;
    while (bytes--)
        value = value << 8 | at[bytes];
    return value;
}

/* Return the size of the record at `at`, or 0 if the `left` bytes do not contain a complete one. */
static size_t size_of(const unsigned char *at, size_t left)
{
    const size_t length = left < RECORD_HEAD_BYTES ? 0 : read_little(at, RECORD_LENGTH_BYTES);
    const bool whole = length >= RECORD_HEAD_BYTES - RECORD_LENGTH_BYTES && length <= left - RECORD_LENGTH_BYTES;
    return whole ? RECORD_LENGTH_BYTES + length : 0;
}

/* Parse the record at `at`. Return false unless it has the usual frame for its op, without flags. */
static bool read_record(const unsigned char *at, size_t size, struct record *record)
{
    if (size < MESSAGE_HEAD_BYTES || size > INT32_MAX)
        return false;
    const unsigned op = record->op = at[4];
    const unsigned kind = op == OP_EVENT ? EVENT : op == OP_TARGETED ? PUSH : op == OP_PULL ? PULL : REPLY;
    const size_t origin_bytes = read_little(at + 10, 2), target_bytes = read_little(at + 12, 2);
    const size_t before = MESSAGE_HEAD_BYTES + origin_bytes + target_bytes;
    if ((kind == REPLY && op != OP_REPLY) || before > size)
        return false;
    record->number = (uint32_t)read_little(at + 6, 4);
    record->origin = (struct span){at + MESSAGE_HEAD_BYTES, origin_bytes};
    record->target = (struct span){record->origin.at + origin_bytes, target_bytes};
    struct frame *frame = &record->frame;
    *frame = (struct frame){0};
    return read_binary((struct span){at + before, size - before}, frame) && frame->kind == kind && !frame->flags &&
           !frame->seq && (kind == PUSH || kind == PULL || !target_bytes);
}

/* Return the tuple of `size` items that the table has for `key` (borrowed). Otherwise return NULL, possibly with an
 * exception set. */
static PyObject *find(struct lookup *lookup, struct span key, Py_ssize_t size)
{
    if (lookup->found == NULL || !is_same(lookup->key, key)) {
        PyObject *bytes = bytes_of(key);
        PyObject *found = bytes == NULL ? NULL : Py_XNewRef(PyDict_GetItemWithError(lookup->table, bytes));
        if (found == NULL && !PyErr_Occurred())
            found = PyObject_GetItem(lookup->table, bytes); /* lets the table decode and cache the key */
        Py_XDECREF(bytes);
        Py_XSETREF(lookup->found, found);
        lookup->key = key;
    }
    return is_exactly(lookup->found, &PyTuple_Type) && PyTuple_GET_SIZE(lookup->found) == size ? lookup->found : NULL;
}

/* Reread the node's state, as `look` does for a client's frames. Return -1 on error. */
static int look_at_node(struct arrival *arrival)
{
    const int open = look_at_hub(&arrival->run);
    arrival->open = open > 0;
    return open < 0 ? -1 : 0;
}

/* Return whether an observer may have to see a record, given whether a hook or observer selects such messages. */
static bool is_observed(const struct run *run, PyObject *inspected)
{
    return inspected != Py_False && AT(run->hub, Hub, on_accepted) != Py_None;
}

/* Add an event or push to the batch for the sessions `to`. The other node wants counts if `number` is not 0. */
static enum outcome deliver(struct run *run, const struct frame *frame, PyObject *to, unsigned kind, uint32_t number)
{
    const enum outcome outcome = make_room(run, frame, to, run->route, kind);
    if (outcome == TAKEN) {
        add_entry(run, frame, 0, NULL);
        run->batch.entries[run->batch.count - 1].acknowledge = number;
        run->batch.acknowledged |= number != 0;
    }
    return outcome;
}

static enum outcome take_event(struct run *run, const struct frame *frame, PyObject *realm, uint32_t number)
{
    if (run->batch.count)
        return run->batch.route == run->route ? deliver(run, frame, run->batch.to, EVENT, number) : AGAIN;
    if (AT(run->route, CachedRoute, durable) != Py_False)
        return LEFT;
    PyObject *to = CALL(subscribers, run->lane, realm, run->route);
    if (to == NULL)
        return FAILED;
    const enum outcome outcome = IS_DICT(to) && reaches_one(to, NULL) ? deliver(run, frame, to, EVENT, number) : LEFT;
    Py_DECREF(to);
    return outcome;
}

static enum outcome take_push(struct run *run, const struct frame *frame, PyObject *realm, PyObject *user,
                              uint32_t number)
{
    PyObject *users = AT(realm, Realm, users), *session;
    PyObject *to = IS_DICT(users) ? PyDict_GetItemWithError(users, user) : NULL;
    if (!IS_DICT(to) || !PyDict_GET_SIZE(to))
        return PyErr_Occurred() ? FAILED : LEFT;
    const int64_t kept_bytes = run->batch.kept_bytes + KEPT_OVERHEAD + (int64_t)frame->body.size + frame->metadata_cost;
    for (Py_ssize_t place = 0; PyDict_Next(to, &place, &session, NULL);)
        if (straight(session, kept_bytes, run->kept_bytes_max) == NULL)
            return LEFT;
    return deliver(run, frame, to, PUSH, number);
}

/* Handle a push or a call, which has a target: a tuple of its type, a name and a deadline. */
static enum outcome take_targeted(struct arrival *arrival, const struct record *record, const struct frame *frame,
                                  PyObject *realm)
{
    struct run *run = &arrival->run;
    PyObject *target = find(&arrival->target, record->target, 3);
    if (target == NULL)
        return PyErr_Occurred() ? FAILED : LEFT;
    PyObject *name = PyTuple_GET_ITEM(target, 1);
    const int64_t what = count_of(PyTuple_GET_ITEM(target, 0)), deadline_ms = count_of(PyTuple_GET_ITEM(target, 2));
    if (!is_exactly(name, &PyUnicode_Type) || deadline_ms < 0)
        return LEFT;
    if (record->op == OP_TARGETED)
        return what == TO_USER ? take_push(run, frame, realm, name, record->number) : LEFT;
    return what == TO_PROCEDURE ? call_arrived(run, frame, realm, name, record->number, deadline_ms) : LEFT;
}

static enum outcome attempt_record(struct arrival *arrival, const struct record *record)
{
    struct run *run = &arrival->run;
    struct frame frame = record->frame;
    if (!run->looked && look_at_node(arrival) < 0)
        return FAILED;
    if (!arrival->open || !read_fields(&frame, run->forwarded_bytes_max) || frame.user.at != NULL)
        return LEFT;
    if (run->batch.count && !is_same(arrival->origin.key, record->origin))
        return AGAIN; /* a batch has one sender */
    PyObject *origin = find(&arrival->origin, record->origin, 2);
    if (origin == NULL)
        return PyErr_Occurred() ? FAILED : LEFT;
    frame.kind = frame.kind == EVENT ? PUBLISH : frame.kind;
    Py_XSETREF(run->sender, Py_NewRef(PyTuple_GET_ITEM(origin, 1)));
    const bool reply = record->op == OP_REPLY;
    const enum outcome outcome = reply ? TAKEN : find_route(run, &frame);
    if (outcome != TAKEN)
        return outcome;
    frame.kind = 0; /* not sent by a local client, so not counted as incoming */
    if (is_observed(run, reply ? AT(run->lane, FastPath, replies_inspected) : AT(run->route, CachedRoute, inspected)))
        return LEFT;
    if (reply)
        return reply_arrived(run, &frame, record->number);
    PyObject *realms = AT(run->hub, Hub, realms);
    PyObject *realm = IS_DICT(realms) ? PyDict_GetItemWithError(realms, PyTuple_GET_ITEM(origin, 0)) : NULL;
    if (!IS(realm, Realm))
        return PyErr_Occurred() ? FAILED : LEFT;
    return record->op == OP_EVENT ? take_event(run, &frame, realm, record->number)
                                  : take_targeted(arrival, record, &frame, realm);
}

/* Pass the current exception to Python, so that it loses some messages instead of closing the link. Return -1 if it
 * must propagate. */
static int report(struct arrival *arrival)
{
    if (!PyErr_ExceptionMatches(PyExc_Exception))
        return -1;
    PyObject *type, *error, *traceback;
    PyErr_Fetch(&type, &error, &traceback);
    PyErr_NormalizeException(&type, &error, &traceback);
    if (traceback != NULL)
        PyException_SetTraceback(error, traceback);
    const int again = done(PyObject_CallOneArg(arrival->on_failure, error));
    Py_XDECREF(type);
    Py_XDECREF(error);
    Py_XDECREF(traceback);
    return again;
}

static int flush(struct arrival *arrival)
{
    return settle(&arrival->run) < 0 ? report(arrival) : 0;
}

static enum outcome take(struct arrival *arrival, const struct record *record)
{
    for (;;) {
        const enum outcome outcome = attempt_record(arrival, record);
        if (outcome == FAILED)
            return report(arrival) < 0 ? FAILED : TAKEN;
        if (outcome == TAKEN || !arrival->run.batch.count)
            return outcome;
        if (flush(arrival) < 0)
            return FAILED;
    }
}

/* Report to the other node how many sessions the entries of a settled batch have reached. Return -1 on error. */
int send_counts(struct run *run, const struct receipts *receipts)
{
    PyObject *counts = PyList_New((Py_ssize_t)receipts->count);
    for (size_t each = 0; counts != NULL && each < receipts->count; each++) {
        const long long reached = receipts->reached[each];
        const long long addressed = receipts->addressed ? receipts->addressed : reached;
        PyObject *item = Py_BuildValue("(kLL)", (unsigned long)receipts->seqs[each], addressed, reached);
        if (item == NULL)
            Py_CLEAR(counts);
        else
            PyList_SET_ITEM(counts, (Py_ssize_t)each, item);
    }
    const bool failed =
        counts == NULL || done(CALL(send_counts, run->link, counts, receipts->addressed ? Py_False : Py_True)) < 0;
    Py_XDECREF(counts);
    return failed ? -1 : 0;
}

/* Return the end of the records from `at` that Python must handle: the first, and all up to the next candidate. */
static size_t end_of_others(struct span data, size_t at)
{
    struct record record;
    for (size_t size = size_of(data.at + at, data.size - at); size;) {
        at += size;
        size = size_of(data.at + at, data.size - at);
        if (size && read_record(data.at + at, size, &record))
            return at;
    }
    return data.size;
}

PyObject *lane_arrive(PyObject *module, PyObject *const *args, Py_ssize_t count)
{
    if (count != ARGUMENTS || !IS(args[LANE], FastPath) || !IS(AT(args[LANE], FastPath, hub), Hub) ||
        !IS_A(args[LINK], NodeLink) || !IS_BYTES(args[DATA]) || count_of(args[START]) < 0 ||
        count_of(args[START]) > PyBytes_GET_SIZE(args[DATA]) || !PyDict_Check(args[ORIGINS]) ||
        !PyDict_Check(args[TARGETS]) || !PyCallable_Check(args[ON_FAILURE])) {
        PyErr_SetString(PyExc_TypeError, "arrive(FastPath, NodeLink, bytes, an offset in them, dict, dict, function)");
        return NULL;
    }
    const struct span data = span_of(args[DATA]);
    size_t at = (size_t)count_of(args[START]), size;
    struct record record;
    struct arrival arrival;
    struct run *run = &arrival.run;
    arrival.origin = (struct lookup){.table = args[ORIGINS]};
    arrival.target = (struct lookup){.table = args[TARGETS]};
    arrival.on_failure = args[ON_FAILURE];
    arrival.open = true;
    start_run(run, args[LANE], NULL);
    run->link = args[LINK];
    run->sender = NULL;
    enum outcome outcome = TAKEN;
    while ((size = size_of(data.at + at, data.size - at)) && read_record(data.at + at, size, &record) &&
           (outcome = take(&arrival, &record)) == TAKEN)
        at += size;
    const bool failed = outcome == FAILED || flush(&arrival) < 0;
    finish_run(run);
    Py_XDECREF(arrival.origin.found);
    Py_XDECREF(arrival.target.found);
    Py_XDECREF(run->sender);
    if (failed)
        return NULL;
    return Py_BuildValue("nn", (Py_ssize_t)at, (Py_ssize_t)(arrival.open ? end_of_others(data, at) : data.size));
}
