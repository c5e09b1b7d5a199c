/* The fast path for pushes to a user on another node, and from another node.
 *
 * The Python equivalents are Router._push_elsewhere for sending, and ILocalNode.tell for receiving. A record on a
 * link has this little-endian format (relay/cluster/routing/codec.py); Python decodes the origins and targets:
 *
 *     length u32 | op u8 | flags u8 | number u32 | origin_bytes u16 | target_bytes u16 | origin | target | a frame */

#include "lane.h"

enum { TARGETED = 2 };
enum { RECORD_LENGTH_BYTES = 4, RECORD_HEAD_BYTES = 6, MESSAGE_HEAD_BYTES = 14 };

/* --- to other nodes ---------------------------------------------------------------------------------------------- */

/* Forward a push to other nodes, for a `user` who has no local session. */
static enum outcome pass_on(struct run *run, const struct frame *frame, PyObject *user)
{
    PyObject *realm = AT(run->session, Session, realm), *sender = AT(run->session, Session, sender);
    PyObject *remote_nodes = AT(run->hub, Hub, remote_nodes);
    run->reason = FOR_CLUSTER;
    if (frame->seq || frame->forwarded.size || brings_report(run, frame) || remote_nodes == NULL ||
        !IS(realm, Realm) || AT(realm, Realm, name) == NULL || !IS(sender, Sender) ||
        !IS_BYTES(AT(sender, Sender, binary)))
        return LEFT;
    const size_t size = HEADER_BYTES + frame->name.size + frame->body.size;
    PyObject *bare = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)size);
    if (bare == NULL)
        return FAILED;
    unsigned char *at = (unsigned char *)PyBytes_AS_STRING(bare);
    at = write_header(at, PUSH, frame->codec, 0, 0, frame->name.size, 0);
    write_span(write_span(at, frame->name), frame->body);
    PyObject *taken = CALL(push, remote_nodes, AT(realm, Realm, name), user, AT(sender, Sender, binary), bare);
    const bool passed = taken == Py_True;
    Py_DECREF(bare);
    if (done(taken) < 0 || (passed && count_arrived(run, frame, 1, frame->body.size) < 0))
        return FAILED;
    return passed ? PASSED : LEFT;
}

/* Handle the cluster's part of a push to `user`, whose local sessions are `to` (or NULL). Return TAKEN if no other
 * node is involved. */
enum outcome ask_elsewhere(struct run *run, const struct frame *frame, PyObject *user, PyObject *to)
{
    if (to == NULL)
        return pass_on(run, frame, user);
    PyObject *far = CALL(is_elsewhere, run->lane, run->session, user);
    const bool here_alone = far == Py_False;
    return done(far) < 0 ? FAILED : here_alone ? TAKEN : leave(run, FOR_CLUSTER);
}

/* --- from other nodes -------------------------------------------------------------------------------------------- */

struct record {
    const unsigned char *origin, *target;
    size_t origin_bytes, target_bytes;
    struct frame frame;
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

/* Parse the record at `at`. Return false unless it is a push without flags or fields that needs no reply. */
static bool read_push(const unsigned char *at, size_t size, struct record *record)
{
    if (size < MESSAGE_HEAD_BYTES || size > INT32_MAX || at[4] != TARGETED || read_little(at + 6, 4))
        return false;
    record->origin_bytes = read_little(at + 10, 2);
    record->target_bytes = read_little(at + 12, 2);
    const size_t before = MESSAGE_HEAD_BYTES + record->origin_bytes + record->target_bytes;
    if (before + HEADER_BYTES > size)
        return false;
    record->origin = at + MESSAGE_HEAD_BYTES;
    record->target = record->origin + record->origin_bytes;
    at += before;
    size -= before + HEADER_BYTES;
    if (at[0] != PUSH || read_number(at + 2, 6) || at[8] > size || read_number(at + 10, 2))
        return false;
    record->frame = (struct frame){
        .kind = PUSH, .codec = at[1], .name = {at + HEADER_BYTES, at[8]},
        .body = {at + HEADER_BYTES + at[8], size - at[8]},
    };
    return true;
}

/* Return `table[bytes]` as a new reference, or NULL on error. */
static PyObject *find(PyObject *table, const unsigned char *at, size_t bytes)
{
    PyObject *key = PyBytes_FromStringAndSize((const char *)at, (Py_ssize_t)bytes);
    PyObject *found = key == NULL ? NULL : Py_XNewRef(PyDict_GetItemWithError(table, key));
    if (found == NULL && !PyErr_Occurred())
        found = PyObject_GetItem(table, key); /* lets the table decode and cache the key */
    Py_XDECREF(key);
    return found;
}

/* Return the sessions of `user` (borrowed) if there are any and all pass `straight`. Otherwise return NULL, possibly
 * with an exception set. */
static PyObject *sessions_of(const struct run *run, PyObject *name, PyObject *user, size_t body_bytes)
{
    PyObject *realms = AT(run->hub, Hub, realms), *session;
    PyObject *realm = IS_DICT(realms) ? PyDict_GetItemWithError(realms, name) : NULL;
    PyObject *users = IS(realm, Realm) ? AT(realm, Realm, users) : NULL;
    PyObject *to = IS_DICT(users) ? PyDict_GetItemWithError(users, user) : NULL;
    if (!IS_DICT(to))
        return NULL;
    for (Py_ssize_t place = 0; PyDict_Next(to, &place, &session, NULL);)
        if (straight(session, (int64_t)body_bytes + KEPT_OVERHEAD, run->kept_bytes_max) == NULL)
            return NULL;
    return to;
}

/* Deliver a push from another node. `origin` is its decoded (realm, sender), and `user` is its recipient. */
static enum outcome deliver(struct run *run, const struct frame *frame, PyObject *origin, PyObject *user)
{
    PyObject *lane = run->lane, *hub = run->hub;
    if (!is_exactly(user, &PyUnicode_Type) || !is_exactly(origin, &PyTuple_Type) || PyTuple_GET_SIZE(origin) != 2 ||
        !is_exactly(PyTuple_GET_ITEM(origin, 0), &PyUnicode_Type) || !IS(PyTuple_GET_ITEM(origin, 1), Sender))
        return LEFT;
    if (AT(lane, FastPath, config) != AT(hub, Hub, config)) {
        Py_CLEAR(run->route);
        if (done(CALL(refresh, lane)) < 0)
            return FAILED;
    }
    const enum outcome outcome = find_route(run, frame);
    if (outcome != TAKEN)
        return outcome;
    if (AT(hub, Hub, on_delivered) != Py_None || !IS(AT(hub, Hub, metrics), Metrics))
        return LEFT;
    run->kept_bytes_max = count_of(AT(lane, FastPath, kept_bytes_max));
    PyObject *to = sessions_of(run, PyTuple_GET_ITEM(origin, 0), user, frame->body.size);
    if (to == NULL)
        return PyErr_Occurred() ? FAILED : LEFT;
    struct batch *batch = &run->batch;
    batch->to = Py_NewRef(to);
    batch->route = Py_NewRef(run->route);
    batch->skip = NULL;
    batch->kind = PUSH;
    batch->first = *frame;
    batch->first.kind = 0; /* not sent by a local client, so not counted as incoming */
    add_entry(run, frame, 0, NULL);
    return settle_from(run, PyTuple_GET_ITEM(origin, 1)) < 0 ? FAILED : TAKEN;
}

/* Pass the current exception to `failed`, so that it loses one message instead of closing the link. */
static enum outcome report(PyObject *failed)
{
    if (!PyErr_ExceptionMatches(PyExc_Exception))
        return FAILED;
    PyObject *type, *error, *traceback;
    PyErr_Fetch(&type, &error, &traceback);
    PyErr_NormalizeException(&type, &error, &traceback);
    if (traceback != NULL)
        PyException_SetTraceback(error, traceback);
    const int again = done(PyObject_CallOneArg(failed, error));
    Py_XDECREF(type);
    Py_XDECREF(error);
    Py_XDECREF(traceback);
    return again < 0 ? FAILED : TAKEN;
}

static enum outcome take(struct run *run, const struct record *record, PyObject *origins, PyObject *users)
{
    PyObject *origin = find(origins, record->origin, record->origin_bytes);
    PyObject *user = origin == NULL ? NULL : find(users, record->target, record->target_bytes);
    const enum outcome outcome = user == NULL ? FAILED : deliver(run, &record->frame, origin, user);
    Py_XDECREF(origin);
    Py_XDECREF(user);
    return outcome;
}

PyObject *lane_arrive(PyObject *module, PyObject *const *args, Py_ssize_t count)
{
    if (count != 6 || !IS(args[0], FastPath) || !IS(AT(args[0], FastPath, hub), Hub) || !IS_BYTES(args[1]) ||
        count_of(args[2]) < 0 || count_of(args[2]) > PyBytes_GET_SIZE(args[1]) || !PyDict_Check(args[3]) ||
        !PyDict_Check(args[4]) || !PyCallable_Check(args[5])) {
        PyErr_SetString(PyExc_TypeError, "arrive(FastPath, bytes, a place in them, dict, dict, function)");
        return NULL;
    }
    const unsigned char *data = (const unsigned char *)PyBytes_AS_STRING(args[1]);
    const size_t end = (size_t)PyBytes_GET_SIZE(args[1]);
    size_t at = (size_t)count_of(args[2]), size;
    struct record record;
    struct run run; /* only partly initialized, as in lane_run */
    run.lane = args[0];
    run.hub = Py_NewRef(AT(args[0], FastPath, hub));
    run.connection = run.session = run.route = run.bucket = run.batch.to = run.batch.route = NULL;
    run.batch.count = 0;
    empty(&run.batch);
    enum outcome outcome = TAKEN;
    while ((size = size_of(data + at, end - at)) && read_push(data + at, size, &record)) {
        if ((outcome = take(&run, &record, args[3], args[4])) == FAILED)
            outcome = report(args[5]);
        if (outcome != TAKEN)
            break;
        at += size;
    }
    Py_XDECREF(run.route);
    Py_DECREF(run.hub);
    if (outcome == FAILED)
        return NULL;
    size_t until = at;
    while (size) {
        until += size;
        size = size_of(data + until, end - until);
        if (size && read_push(data + until, size, &record))
            break;
    }
    return Py_BuildValue("nn", (Py_ssize_t)at, (Py_ssize_t)(size ? until : end));
}
