/* The loop over the frames of one read. It decides which may take the fast path, and finds their routes. */

#include "lane.h"

#define SCRATCH_BYTES 4096 /* small reads are unmasked and decoded on the stack */

/* Return whether the cached routes are those of the current configuration, hooks and observers. */
static bool is_current(PyObject *lane, PyObject *hub)
{
    PyObject *hooks = AT(hub, Hub, hooks), *cached = AT(lane, FastPath, inspectors);
    return AT(lane, FastPath, config) == AT(hub, Hub, config) && IS(hooks, Hooks) &&
           is_exactly(cached, &PyTuple_Type) && PyTuple_GET_SIZE(cached) == 4 &&
           PyTuple_GET_ITEM(cached, 0) == AT(hooks, Hooks, before_message) &&
           PyTuple_GET_ITEM(cached, 1) == AT(hooks, Hooks, before_publish) &&
           PyTuple_GET_ITEM(cached, 2) == AT(hooks, Hooks, after_message) &&
           PyTuple_GET_ITEM(cached, 3) == AT(hub, Hub, active_observers);
}

/* Return whether the next message after those in the batch is the one that tracing samples. */
static bool is_sampled(const struct run *run)
{
    PyObject *gap = AT(run->hub, Hub, sample_gap);
    return gap != Py_None && count_of(gap) <= (int64_t)run->batch.count + 1;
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

/* Refresh the parts of `run` that do not depend on a session. Return 1 if any frame may take the fast path now, 0 if
 * none may, or -1 on error. */
int look_at_hub(struct run *run)
{
    PyObject *lane = run->lane, *hub = run->hub;
    forget(run);
    run->looked = true;
    if (!is_current(lane, hub) && done(CALL(refresh, lane)) < 0)
        return -1;
    run->calls_max = count_of(AT(lane, FastPath, calls_max));
    run->asked_bytes_max = count_of(AT(lane, FastPath, pending_call_bytes_max));
    run->kept_bytes_max = count_of(AT(lane, FastPath, resume_bytes_max));
    run->report_bytes = count_of(AT(lane, FastPath, resume_ack_bytes));
    run->forwarded_bytes_max = count_of(AT(lane, FastPath, forwarded_bytes_max));
    /* A callback that is not an observer's needs every reply. */
    PyObject *on_sent = AT(hub, Hub, on_sent), *observers = AT(hub, Hub, active_observers);
    return is_exactly(on_sent, &PyTuple_Type) && is_exactly(observers, &PyList_Type) &&
           PyTuple_GET_SIZE(on_sent) == PyList_GET_SIZE(observers) && IS(AT(hub, Hub, metrics), Metrics);
}

/* Set `run->session` if its frames may take the fast path now. That is the case if Connection.receive and
 * Router.route would only count and dispatch them. Return -1 on error. */
int look(struct run *run)
{
    PyObject *lane = run->lane, *connection = run->connection;
    run->closed = FOR_HOOK;
    const int usable = look_at_hub(run);
    if (usable <= 0)
        return usable;
    PyObject *session = AT(connection, Connection, session);
    run->closed = FOR_STATE;
    if (count_of(AT(connection, Connection, state)) != OPEN ||
        !IS(session, Session) || AT(session, Session, ended) != Py_False || AT(session, Session, migration) != Py_None ||
        !IS(AT(session, Session, realm), Realm) || !IS(AT(session, Session, identity), Identity) ||
        !IS(AT(session, Session, sender), Sender))
        return 0;
    const int open = lacks(AT(lane, FastPath, suspended), session);
    const int idle = open > 0 ? lacks(AT(lane, FastPath, store_backlogs), session) : 0;
    if (open <= 0 || idle < 0)
        return Py_MIN(open, idle);
    run->storing = !idle;
    run->session = Py_NewRef(session);
    return 0;
}

/* Set `run->route` to the CachedRoute for the kind and name of `frame`. */
enum outcome find_route(struct run *run, const struct frame *frame)
{
    if (run->route != NULL && run->routed.kind == frame->kind && is_same(run->routed.name, frame->name))
        return TAKEN;
    Py_CLEAR(run->route);
    PyObject *routes = AT(run->lane, FastPath, routes);
    if (!IS_DICT(routes))
        return LEFT;
    PyObject *key = PyBytes_FromStringAndSize(NULL, 1 + (Py_ssize_t)frame->name.size);
    if (key == NULL)
        return FAILED;
    PyBytes_AS_STRING(key)[0] = (char)frame->kind;
    write_span((unsigned char *)PyBytes_AS_STRING(key) + 1, frame->name);
    PyObject *route = Py_XNewRef(PyDict_GetItemWithError(routes, key));
    if (route == NULL && !PyErr_Occurred())
        route = CALL(cache_route, run->lane, key);
    Py_DECREF(key);
    if (route == NULL)
        return FAILED;
    if (!IS(route, CachedRoute) || AT(route, CachedRoute, is_eligible) != Py_True || AT(route, CachedRoute, name) == NULL) {
        Py_DECREF(route);
        return leave(run, FOR_RULE);
    }
    run->route = route;
    run->routed = *frame;
    return TAKEN;
}

/* Check that the session has permission to use `run->route`, and that no hook or observer must see its frames. `user`
 * is the recipient of a push, otherwise "". */
enum outcome permitted(struct run *run, PyObject *user)
{
    if (AT(run->route, CachedRoute, inspected) != Py_False)
        return leave(run, FOR_HOOK);
    PyObject *identity = AT(run->session, Session, identity);
    PyObject *permissions = IS(identity, Identity) ? AT(identity, Identity, permissions) : NULL;
    if (permissions == NULL || permissions == Py_None)
        return LEFT;
    if (permissions == AT(run->route, CachedRoute, allowed_permissions))
        return TAKEN;
    Py_INCREF(permissions);
    PyObject *verdict = CALL(permits, run->route, permissions, user);
    Py_DECREF(permissions);
    const bool allowed = verdict == Py_True;
    return done(verdict) < 0 ? FAILED : allowed ? TAKEN : LEFT;
}

static bool is_routed(unsigned kind)
{
    return kind == PULL || kind == REPLY || kind == PUSH || kind == PUBLISH;
}

/* Try to handle a frame on the fast path. The frame is a copy, because this fills in its fields. */
enum outcome attempt(struct run *run, struct frame frame)
{
    const unsigned kind = frame.kind;
    const unsigned known_flags = kind == PUBLISH || kind == PUSH ? NO_COUNT : 0;
    if (frame.flags & ~known_flags || (!is_routed(kind) && kind != PONG))
        return leave(run, FOR_OPTIONS);
    if (!run->looked && look(run) < 0)
        return FAILED;
    if (run->session == NULL)
        return leave(run, run->closed);
    if (kind == PONG)
        return take_pong(run, &frame);
    if (kind == REPLY ? AT(run->lane, FastPath, replies_inspected) != Py_False : is_sampled(run))
        return leave(run, FOR_HOOK);
    if (!read_fields(&frame, run->forwarded_bytes_max))
        return leave(run, FOR_OPTIONS);
    if (!within_rate(run, &frame))
        return leave(run, FOR_RATE);
    run->reason = FOR_STATE;
    if (run->storing && kind != PUBLISH)
        return LEFT;
    return kind == PULL ? pull(run, &frame) : kind == REPLY ? reply(run, &frame) : publish_or_push(run, &frame);
}

/* Fill in the zeroed `frame` from the binary encoding. Return false if the header is malformed. */
bool read_binary(struct span whole, struct frame *frame)
{
    const unsigned char *at = whole.at;
    if (whole.size < HEADER_BYTES)
        return false;
    const size_t name_bytes = at[8], field_bytes = (size_t)read_number(at + 10, 2);
    const size_t head_bytes = HEADER_BYTES + name_bytes + field_bytes;
    if (head_bytes > whole.size)
        return false;
    frame->kind = at[0];
    frame->codec = at[1];
    frame->flags = (unsigned)read_number(at + 2, 2);
    frame->seq = (uint32_t)read_number(at + 4, 4);
    frame->name = (struct span){at + HEADER_BYTES, name_bytes};
    frame->fields = (struct span){at + HEADER_BYTES + name_bytes, field_bytes};
    frame->body = (struct span){at + head_bytes, whole.size - head_bytes};
    return true;
}

/* Return the Message for a frame without critical flags or fields, or NULL on error. */
static PyObject *message_of(const struct frame *frame)
{
    PyObject *message = NULL;
    PyObject *parts[] = {
        PyLong_FromLong(frame->kind), NULL, bytes_of(frame->body), PyLong_FromLong(frame->codec),
        PyLong_FromLong(frame->flags), PyLong_FromUnsignedLong(frame->seq), Py_NewRef(Py_None),
    };
    if (parts[0] && parts[2] && parts[3] && parts[4] && parts[5])
        parts[1] = PyUnicode_DecodeUTF8((const char *)frame->name.at, (Py_ssize_t)frame->name.size, NULL);
    if (parts[1] != NULL)
        message = PyObject_Vectorcall((PyObject *)shapes.Message, parts, 7, NULL);
    for (size_t each = 0; each < 7; each++)
        Py_XDECREF(parts[each]);
    return message;
}

/* Return the Message that Python decodes from `whole`, or NULL on error. */
static PyObject *decode(struct run *run, struct span whole, bool json)
{
    PyObject *data = bytes_of(whole);
    PyObject *message = data == NULL ? NULL : json ? CALL(decode_json, run->lane, data) : CALL(decode, run->lane, data);
    Py_XDECREF(data);
    return message;
}

/* Pass `message` to Connection.receive and release it. It is NULL if decoding has failed. */
static enum outcome execute_in_python(struct run *run, PyObject *message)
{
    if (message == NULL) {
        if (!PyErr_ExceptionMatches(PyExc_UnicodeDecodeError) && !PyErr_ExceptionMatches((PyObject *)shapes.RelayError))
            return FAILED;
        PyErr_Clear(); /* the Python decoder raises it again and closes the connection */
        return LEFT;
    }
    run->looked = false;
    const bool routed = IS(message, Message) && is_routed((unsigned)count_of(AT(message, Message, kind)));
    const bool failed = (routed && count_in_row(AT(run->lane, FastPath, paths), run->reason, 1) < 0) ||
                        done(CALL(receive, run->connection, message)) < 0;
    Py_DECREF(message);
    return failed ? FAILED : TAKEN;
}

/* Handle the frame `whole` on the fast or slow path. `buffer` is for decoding JSON, and is NULL if the frame is binary.
 * Return LEFT if the frame is malformed or its peer has closed. */
static enum outcome execute_frame(struct run *run, PyObject *peer, struct span whole, unsigned char *buffer)
{
    struct frame frame = {0};
    const bool parsed = buffer == NULL ? read_binary(whole, &frame) : read_json(whole, &frame, buffer);
    for (;;) {
        PyObject *ended = AT(peer, BufferedPeer, ended);
        if (!is_exactly(ended, &PyUnicode_Type) || PyUnicode_GET_LENGTH(ended))
            return LEFT;
        const enum outcome outcome = parsed ? attempt(run, frame) : leave(run, FOR_OPTIONS);
        if (outcome == TAKEN || outcome == FAILED)
            return outcome;
        if (!run->batch.count)
            break;
        if (settle(run) < 0) /* the open batch may be what blocked the frame, so flush it and retry */
            return FAILED;
    }
    const bool simple = parsed && frame.flags <= 0xFF && !frame.fields.size;
    return execute_in_python(run, simple ? message_of(&frame) : decode(run, whole, buffer != NULL));
}

/* Handle the frames in `data`, and return the offset at which it stopped, or -1 on error. `scratch` is NULL on a
 * stream. For a WebSocket, it has space for `data` unmasked and, if that is `json`, as much again for decoding it. */
static Py_ssize_t read_frames(struct run *run, PyObject *peer, struct span data, size_t size_max,
                              unsigned char *scratch, bool json)
{
    size_t at = 0;
    while (data.size - at >= LENGTH_BYTES) {
        const int is_over = is_turn_over(run);
        if (is_over < 0)
            return -1;
        if (is_over)
            break;
        const unsigned char *const head = data.at + at;
        size_t begin = LENGTH_BYTES, size = 0;
        if (scratch == NULL) {
            size = (size_t)read_number(head, LENGTH_BYTES);
            if (size > data.size - at - begin || size > size_max)
                break;
        } else {
            if (*head != (json ? WHOLE_TEXT : WHOLE_BINARY) ||
                !(begin = masked_payload(head, data.size - at, size_max, &size)))
                break;
            unmask(scratch + at + begin, head + begin, size, head + begin - MASK_BYTES);
        }
        const struct span whole = {scratch == NULL ? head + begin : scratch + at + begin, size};
        const enum outcome outcome = execute_frame(run, peer, whole, json ? scratch + data.size + at : NULL);
        if (outcome == FAILED)
            return -1;
        if (outcome == LEFT)
            break;
        at += begin + size;
    }
    return settle(run) < 0 ? -1 : (Py_ssize_t)at;
}

/* Initialize `run` for a read from `connection`. The caller has checked the types of the arguments. */
void start_run(struct run *run, PyObject *lane, PyObject *connection)
{
    run->lane = lane;
    run->connection = connection;
    run->hub = Py_NewRef(AT(lane, FastPath, hub));
    run->looked = false;
    run->session = run->route = run->bucket = run->batch.to = run->batch.route = NULL;
    run->batch.count = 0;
    empty(&run->batch);
}

void finish_run(struct run *run)
{
    empty(&run->batch);
    forget(run);
    Py_DECREF(run->hub);
}

PyObject *lane_run(PyObject *module, PyObject *const *args, Py_ssize_t count)
{
    if (count != 5 || !IS(args[0], FastPath) || !IS(AT(args[0], FastPath, hub), Hub) || !IS_A(args[1], Connection) ||
        !IS_A(AT(args[1], Connection, peer), BufferedPeer) || !IS_BYTES(args[2]) || count_of(args[3]) < 0 ||
        !PyBool_Check(args[4])) {
        PyErr_SetString(PyExc_TypeError, "run(FastPath, Connection of an BufferedPeer, bytes, int, bool)");
        return NULL;
    }
    const struct span data = span_of(args[2]);
    const bool masked = args[4] == Py_True;
    const bool json = masked && count_of(AT(AT(args[1], Connection, peer), BufferedPeer, encoding)) == WS_JSON;
    const size_t needed = json ? 2 * data.size : data.size;
    unsigned char small[SCRATCH_BYTES], *scratch = NULL;
    if (masked && (scratch = needed <= sizeof small ? small : PyMem_Malloc(needed)) == NULL)
        return PyErr_NoMemory();
    struct run run; /* only partly initialized, because the entries take 4 KB */
    start_run(&run, args[0], args[1]);
    PyObject *peer = Py_NewRef(AT(args[1], Connection, peer));
    const Py_ssize_t at = read_frames(&run, peer, data, (size_t)count_of(args[3]), scratch, json);
    finish_run(&run);
    Py_DECREF(peer);
    if (scratch != small)
        PyMem_Free(scratch);
    return at < 0 ? NULL : PyLong_FromSsize_t(at);
}
