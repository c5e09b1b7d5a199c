/* The loop over the frames of one read. It decides which may take the fast path, and finds their routes. */

#include "lane.h"

#define SCRATCH_BYTES 2048 /* reads up to this size are unmasked on the stack */

/* Return 1 if the hook `name` is not set, 0 if it is, or -1 on error. */
static int has_no(PyObject *hooks, PyObject *name)
{
    PyObject *hook = hooks == NULL ? NULL : PyObject_GetAttr(hooks, name);
    const int none = hook == NULL ? (hooks == NULL ? 0 : -1) : hook == Py_None;
    Py_XDECREF(hook);
    return none;
}

/* Return 1 if the dict `table` does not contain `session`, 0 if it does, or -1 on error. */
static int lacks(PyObject *table, PyObject *session)
{
    if (!IS_DICT(table))
        return 0;
    const int has = PyDict_GET_SIZE(table) ? PyDict_Contains(table, session) : 0;
    return has < 0 ? -1 : !has;
}

static void forget(struct run *run)
{
    Py_CLEAR(run->session);
    Py_CLEAR(run->route);
    Py_CLEAR(run->bucket);
}

/* Set `run->session` if its frames may take the fast path now. That is the case if Connection.receive and
 * Router.route would only count and dispatch them. Return -1 on error. */
int look(struct run *run)
{
    PyObject *lane = run->lane, *hub = run->hub, *connection = run->connection;
    forget(run);
    run->looked = true;
    if (AT(lane, FastPath, config) != AT(hub, Hub, config) && done(CALL(refresh, lane)) < 0)
        return -1;
    int open = has_no(AT(hub, Hub, hooks), shapes.before_message);
    if (open > 0)
        open = has_no(AT(hub, Hub, hooks), shapes.after_message);
    if (open <= 0)
        return open;
    PyObject *session = AT(connection, Connection, session), *on_sent = AT(hub, Hub, on_sent);
    if (count_of(AT(connection, Connection, state)) != OPEN || AT(connection, Connection, _pace) != Py_None ||
        AT(hub, Hub, on_accepted) != Py_None || AT(hub, Hub, on_delivered) != Py_None ||
        !is_exactly(on_sent, &PyTuple_Type) || PyTuple_GET_SIZE(on_sent) || !IS(AT(hub, Hub, metrics), Metrics) ||
        !IS(session, Session) || AT(session, Session, ended) != Py_False || AT(session, Session, moving) != Py_None ||
        !IS(AT(session, Session, realm), Realm) || !IS(AT(session, Session, identity), Identity) ||
        !IS(AT(session, Session, sender), Sender))
        return 0;
    open = lacks(AT(lane, FastPath, held), session);
    const int idle = open > 0 ? lacks(AT(lane, FastPath, storing), session) : 0;
    if (open <= 0 || idle < 0)
        return Py_MIN(open, idle);
    run->storing = !idle;
    run->calls_max = count_of(AT(lane, FastPath, calls_max));
    run->asked_bytes_max = count_of(AT(lane, FastPath, asked_bytes_max));
    run->kept_bytes_max = count_of(AT(lane, FastPath, kept_bytes_max));
    run->report_bytes = count_of(AT(lane, FastPath, report_bytes));
    run->session = Py_NewRef(session);
    return 0;
}

/* Set `run->route` to the CachedRoute for the kind and name of `frame`. */
enum outcome find_route(struct run *run, const struct frame *frame)
{
    if (run->route != NULL && run->routed.kind == frame->kind && run->routed.name_bytes == frame->name_bytes &&
        memcmp(run->routed.name, frame->name, frame->name_bytes) == 0)
        return TAKEN;
    Py_CLEAR(run->route);
    PyObject *routes = AT(run->lane, FastPath, routes);
    if (!IS_DICT(routes))
        return LEFT;
    PyObject *key = PyBytes_FromStringAndSize(NULL, 1 + (Py_ssize_t)frame->name_bytes);
    if (key == NULL)
        return FAILED;
    PyBytes_AS_STRING(key)[0] = (char)frame->kind;
    memcpy(PyBytes_AS_STRING(key) + 1, frame->name, frame->name_bytes);
    PyObject *route = Py_XNewRef(PyDict_GetItemWithError(routes, key));
    if (route == NULL && !PyErr_Occurred())
        route = CALL(learn, run->lane, key);
    Py_DECREF(key);
    if (route == NULL)
        return FAILED;
    if (!IS(route, CachedRoute) || AT(route, CachedRoute, plain) != Py_True || AT(route, CachedRoute, name) == NULL) {
        Py_DECREF(route);
        return LEFT;
    }
    run->route = route;
    run->routed = *frame;
    return TAKEN;
}

/* Check that the session has permission to use `run->route`. `user` is the recipient of a push, otherwise "". */
enum outcome permitted(struct run *run, PyObject *user)
{
    PyObject *identity = AT(run->session, Session, identity);
    PyObject *permissions = IS(identity, Identity) ? AT(identity, Identity, permissions) : NULL;
    if (permissions == NULL || permissions == Py_None)
        return LEFT;
    if (permissions == AT(run->route, CachedRoute, allowed))
        return TAKEN;
    Py_INCREF(permissions);
    PyObject *verdict = CALL(permits, run->route, permissions, user);
    Py_DECREF(permissions);
    const bool allowed = verdict == Py_True;
    return done(verdict) < 0 ? FAILED : allowed ? TAKEN : LEFT;
}

static enum outcome attempt(struct run *run, const struct frame *frame)
{
    const unsigned kind = frame->kind;
    if (frame->flags || (kind != PULL && kind != REPLY && kind != PUSH && kind != PUBLISH))
        return LEFT;
    if (kind == PUBLISH && AT(run->hub, Hub, remote_nodes) != Py_None)
        return LEFT; /* it must be forwarded to other nodes */
    if (!run->looked && look(run) < 0)
        return FAILED;
    if (run->session == NULL || (run->storing && kind != PUBLISH))
        return LEFT;
    if (run->batch.count && brings_report(run, frame))
        return AGAIN; /* start a new batch with it, so that the acknowledgement is sent first */
    return kind == PULL ? pull(run, frame) : kind == REPLY ? reply(run, frame) : publish_or_push(run, frame);
}

/* Decode the frame of `size` bytes at `at` into a Message. Return NULL on error. */
static PyObject *message_of(struct run *run, const struct frame *frame, const unsigned char *at, size_t size)
{
    PyObject *message = NULL;
    if (!frame->field_bytes && frame->flags <= 0xFF) {
        PyObject *parts[] = {
            PyLong_FromLong(frame->kind), NULL,
            PyBytes_FromStringAndSize((const char *)frame->body, (Py_ssize_t)frame->body_bytes),
            PyLong_FromLong(frame->codec), PyLong_FromLong(frame->flags), PyLong_FromUnsignedLong(frame->seq),
        };
        if (parts[0] && parts[2] && parts[3] && parts[4] && parts[5])
            parts[1] = PyUnicode_DecodeUTF8((const char *)frame->name, (Py_ssize_t)frame->name_bytes, NULL);
        if (parts[1] != NULL)
            message = PyObject_Vectorcall((PyObject *)shapes.Message, parts, 6, NULL);
        for (size_t each = 0; each < 6; each++)
            Py_XDECREF(parts[each]);
        return message;
    }
    PyObject *whole = PyBytes_FromStringAndSize((const char *)at, (Py_ssize_t)size);
    if (whole != NULL)
        message = CALL(decode, run->lane, whole);
    Py_XDECREF(whole);
    return message;
}

/* Handle the frame at `at` on the fast or slow path. Return LEFT if it is malformed or its peer has closed. */
static enum outcome execute_frame(struct run *run, PyObject *peer, const unsigned char *at, size_t size)
{
    if (size < HEADER_BYTES)
        return LEFT;
    struct frame frame = {
        .kind = at[0], .codec = at[1], .flags = (unsigned)read_number(at + 2, 2),
        .seq = (uint32_t)read_number(at + 4, 4), .name = at + HEADER_BYTES, .name_bytes = at[8],
        .field_bytes = (size_t)read_number(at + 10, 2),
    };
    if (HEADER_BYTES + frame.name_bytes + frame.field_bytes > size)
        return LEFT;
    frame.fields = frame.name + frame.name_bytes;
    frame.body = frame.fields + frame.field_bytes;
    frame.body_bytes = size - HEADER_BYTES - frame.name_bytes - frame.field_bytes;
    for (;;) {
        PyObject *ended = AT(peer, BufferedPeer, ended);
        if (!is_exactly(ended, &PyUnicode_Type) || PyUnicode_GET_LENGTH(ended))
            return LEFT;
        const enum outcome outcome = attempt(run, &frame);
        if (outcome == TAKEN || outcome == FAILED)
            return outcome;
        if (!run->batch.count)
            break;
        if (settle(run) < 0) /* the open batch may be what blocked the frame, so flush it and retry */
            return FAILED;
    }
    PyObject *message = message_of(run, &frame, at, size);
    if (message == NULL) {
        if (!PyErr_ExceptionMatches(PyExc_UnicodeDecodeError) && !PyErr_ExceptionMatches((PyObject *)shapes.RelayError))
            return FAILED;
        PyErr_Clear(); /* the Python decoder raises it again and closes the connection */
        return LEFT;
    }
    run->looked = false;
    const int failed = done(CALL(receive, run->connection, message));
    Py_DECREF(message);
    return failed ? FAILED : TAKEN;
}

/* Handle the frames in `data`, and return the offset at which it stopped, or -1 on error. `scratch` is a buffer for
 * unmasking WebSocket frames, or NULL if the data is not masked. */
static Py_ssize_t read_frames(struct run *run, PyObject *peer, const unsigned char *data, size_t end, size_t size_max,
                              unsigned char *scratch)
{
    size_t at = 0;
    while (end - at >= LENGTH_BYTES) {
        size_t begin = LENGTH_BYTES, size = 0;
        if (scratch == NULL) {
            size = (size_t)read_number(data + at, LENGTH_BYTES);
            if (size > end - at - begin || size > size_max)
                break;
        } else {
            if (data[at] != WHOLE_BINARY || !(begin = masked_payload(data + at, end - at, size_max, &size)))
                break;
            unmask(scratch + at + begin, data + at + begin, size, data + at + begin - MASK_BYTES);
        }
        const enum outcome outcome = execute_frame(run, peer, (scratch == NULL ? data : scratch) + at + begin, size);
        if (outcome == FAILED)
            return -1;
        if (outcome == LEFT)
            break;
        at += begin + size;
    }
    return settle(run) < 0 ? -1 : (Py_ssize_t)at;
}

PyObject *lane_run(PyObject *module, PyObject *const *args, Py_ssize_t count)
{
    if (count != 5 || !IS(args[0], FastPath) || !IS(AT(args[0], FastPath, hub), Hub) || !IS_A(args[1], Connection) ||
        !IS_A(AT(args[1], Connection, peer), BufferedPeer) || !IS_BYTES(args[2]) || count_of(args[3]) < 0 ||
        !PyBool_Check(args[4])) {
        PyErr_SetString(PyExc_TypeError, "run(FastPath, Connection of an BufferedPeer, bytes, int, bool)");
        return NULL;
    }
    const size_t end = (size_t)PyBytes_GET_SIZE(args[2]);
    unsigned char small[SCRATCH_BYTES], *scratch = NULL;
    if (args[4] == Py_True && (scratch = end <= sizeof small ? small : PyMem_Malloc(end)) == NULL)
        return PyErr_NoMemory();
    struct run run; /* only partly initialized, because the entries take 3 KB */
    run.lane = args[0];
    run.connection = args[1];
    run.hub = Py_NewRef(AT(args[0], FastPath, hub));
    run.looked = false;
    run.session = run.route = run.bucket = run.batch.to = run.batch.route = NULL;
    run.batch.count = run.batch.body_bytes = 0;
    PyObject *peer = Py_NewRef(AT(args[1], Connection, peer));
    const Py_ssize_t at = read_frames(&run, peer, (const unsigned char *)PyBytes_AS_STRING(args[2]), end,
                                      (size_t)count_of(args[3]), scratch);
    empty(&run.batch);
    forget(&run);
    Py_DECREF(peer);
    Py_DECREF(run.hub);
    if (scratch != small)
        PyMem_Free(scratch);
    return at < 0 ? NULL : PyLong_FromSsize_t(at);
}
