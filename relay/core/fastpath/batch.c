/* Batches consecutive frames for the same receivers. A batch is encoded once per framing and written once per
 * receiver.
 *
 * The Python equivalents are Session.send for one receiver and Hub.deliver for a dict of receivers. */

#include "lane.h"

/* Objects that are built from a batch on first use, and shared by its receivers. */
struct made {
    PyObject *joined[IN_WEBSOCKET + 1];
    size_t count; /* the number of `messages` built */
    PyObject *messages[ENTRIES_MAX];
    PyObject *fields; /* the fields of the last message with a deadline, reused if the next has the same one */
    uint64_t deadline_ms;
    int64_t kept_bytes, bytes_out;
};

/* Return the peer of `session` (borrowed) if it can take binary frames directly: no slow-consumer policy applies,
 * and its resume buffer has space for `kept_bytes`. Otherwise return NULL. */
PyObject *straight(PyObject *session, int64_t kept_bytes, int64_t kept_bytes_max)
{
    if (!can_keep(session, kept_bytes, kept_bytes_max) || AT(session, Session, ended) != Py_False ||
        AT(session, Session, moving) != Py_None)
        return NULL;
    PyObject *peer = AT(session, Session, peer);
    if (!IS_A(peer, BufferedPeer) || AT(peer, BufferedPeer, send) == NULL)
        return NULL;
    const int64_t encoding = count_of(AT(peer, BufferedPeer, encoding));
    PyObject *outbox = AT(peer, BufferedPeer, outbox);
    const bool binary = encoding == BINARY_STREAM || encoding == WS_BINARY;
    return binary && IS_A(outbox, Outbox) && AT(outbox, Outbox, paused) == Py_False ? peer : NULL;
}

/* Return the write function that the peer's `send` would call directly with a frame (borrowed), or NULL. */
PyObject *shortcut(PyObject *peer)
{
    PyObject *outbox = AT(peer, BufferedPeer, outbox), *send = AT(peer, BufferedPeer, send);
    const bool plain = IS(outbox, WriteThroughOutbox) && AT(outbox, Outbox, paused) == Py_False &&
                       is_exactly(send, &PyMethod_Type) && PyMethod_GET_SELF(send) == outbox;
    return plain ? AT(outbox, Outbox, _write) : NULL;
}

/* Return whether counting `more` bytes would make Session.count_bytes acknowledge the received frames. */
static bool is_report_due(const struct run *run, size_t more)
{
    const int64_t before = count_of(AT(run->session, Session, received_bytes));
    return AT(run->session, Session, unacked) != Py_None && (before < 0 || before + (int64_t)more >= run->report_bytes);
}

/* Return whether `frame`, counted after the frames in the batch, would trigger such an acknowledgement. */
bool brings_report(const struct run *run, const struct frame *frame)
{
    const struct batch *batch = &run->batch;
    const size_t all = batch->body_bytes + frame->body_bytes + (batch->count + 1) * KEPT_OVERHEAD;
    const size_t first = batch->count ? batch->first.body_bytes + KEPT_OVERHEAD : 0;
    if (first && is_report_due(run, first))
        return (int64_t)(all - first) >= run->report_bytes; /* the count restarts after the first frame */
    return is_report_due(run, all);
}

/* Return the encoded sender fields for frames sent by `route`. Replies have none. */
static PyObject *stamp_of(const struct run *run, PyObject *route)
{
    PyObject *sender = AT(run->session, Session, sender);
    return route != NULL && IS(sender, Sender) ? AT(sender, Sender, binary) : NULL;
}

/* Check whether `frame` can be sent to `to` as a `kind` frame, in the open batch or as the first of a new one. This
 * has no visible effect until `add_entry` is called. */
enum outcome make_room(struct run *run, const struct frame *frame, PyObject *to, PyObject *route, unsigned kind)
{
    struct batch *batch = &run->batch;
    if (batch->count && (batch->to != to || batch->route != route || batch->count == ENTRIES_MAX ||
                         batch->body_bytes + frame->body_bytes > BATCH_BYTES_MAX))
        return AGAIN;
    const size_t kept_bytes = batch->body_bytes + frame->body_bytes + (batch->count + 1) * KEPT_OVERHEAD;
    if (to != Py_None && !PyDict_CheckExact(to) && straight(to, (int64_t)kept_bytes, run->kept_bytes_max) == NULL)
        return LEFT;
    if (frame->body_bytes > INT32_MAX)
        return LEFT; /* with its header, it might overflow the length prefix */
    if (batch->count)
        return TAKEN;
    if (to == run->session && frame->kind && brings_report(run, frame))
        return LEFT; /* the peer might be paused after the acknowledgement is written */
    PyObject *stamp = stamp_of(run, route);
    if (route != NULL && (!IS_BYTES(stamp) || PyBytes_GET_SIZE(stamp) > FIELD_SECTION_BYTES_MAX / 2))
        return LEFT;
    Py_XSETREF(batch->to, Py_NewRef(to));
    Py_XSETREF(batch->route, Py_XNewRef(route));
    batch->skip = NULL;
    batch->kind = kind;
    batch->first = *frame;
    return TAKEN;
}

/* Add a frame to the batch, after `make_room` accepted it. `number` is `seq` as an int object, or NULL. With
 * `with_fields`, the frame's fields (a deadline) are forwarded. */
void add_entry(struct run *run, const struct frame *frame, uint32_t seq, PyObject *number, bool with_fields)
{
    struct batch *batch = &run->batch;
    batch->entries[batch->count++] = (struct entry){
        .codec = frame->codec, .seq = seq, .number = Py_XNewRef(number), .fields = frame->fields, .body = frame->body,
        .field_bytes = with_fields ? frame->field_bytes : 0, .body_bytes = frame->body_bytes, .whole = frame->whole,
    };
    batch->body_bytes += frame->body_bytes;
}

void empty(struct batch *batch)
{
    while (batch->count)
        Py_XDECREF(batch->entries[--batch->count].number);
    batch->body_bytes = 0;
    Py_CLEAR(batch->to);
    Py_CLEAR(batch->route);
}

/* Encode `count` frames of the batch, starting at `first`, as one bytes object. Return NULL on error. */
PyObject *join(const struct batch *batch, size_t first, size_t count, PyObject *sender, enum framing framing)
{
    PyObject *stamp = sender == Py_None ? NULL : AT(sender, Sender, binary);
    const size_t name_bytes = batch->first.name_bytes;
    const size_t stamp_bytes = IS_BYTES(stamp) ? (size_t)PyBytes_GET_SIZE(stamp) : 0;
    const struct entry *begin = batch->entries + first, *end = begin + count;
    size_t all = 0;
    for (const struct entry *entry = begin; entry < end; entry++) {
        const size_t size = HEADER_BYTES + name_bytes + stamp_bytes + entry->field_bytes + entry->body_bytes;
        all += prefix_bytes(framing, size) + size;
    }
    PyObject *joined = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)all);
    if (joined == NULL)
        return NULL;
    unsigned char *at = (unsigned char *)PyBytes_AS_STRING(joined);
    for (const struct entry *entry = begin; entry < end; entry++) {
        const size_t field_bytes = stamp_bytes + entry->field_bytes;
        at = write_prefix(at, framing, HEADER_BYTES + name_bytes + field_bytes + entry->body_bytes);
        const uint32_t seq = batch->to == Py_None ? 0 : entry->seq; /* a stored frame has no seq */
        at = write_header(at, batch->kind, entry->codec, 0, seq, name_bytes, field_bytes);
        if (name_bytes)
            memcpy(at, batch->first.name, name_bytes);
        if (stamp_bytes)
            memcpy(at + name_bytes, PyBytes_AS_STRING(stamp), stamp_bytes);
        if (entry->field_bytes)
            memcpy(at + name_bytes + stamp_bytes, entry->fields, entry->field_bytes);
        memcpy(at + name_bytes + field_bytes, entry->body, entry->body_bytes);
        at += name_bytes + field_bytes + entry->body_bytes;
    }
    return joined;
}

/* Return the fields of the message for `entry` (borrowed), or NULL on error. */
static PyObject *fields_of(const struct entry *entry, struct made *made)
{
    if (!entry->field_bytes)
        return Py_None;
    const uint64_t ms = read_number(entry->fields + FIELD_HEAD_BYTES, entry->field_bytes - FIELD_HEAD_BYTES);
    if (made->fields == NULL || made->deadline_ms != ms) {
        const int collects = PyGC_Disable(); /* finalizers must not run in the middle of a batch */
        Py_XSETREF(made->fields, Py_BuildValue("{iK}", DEADLINE_MS, (unsigned long long)ms));
        if (collects)
            PyGC_Enable();
        made->deadline_ms = ms;
    }
    return made->fields;
}

static PyObject *message_of(const struct batch *batch, const struct entry *entry, PyObject *sender, struct made *made)
{
    PyObject *name = batch->route == NULL ? NULL : AT(batch->route, CachedRoute, name);
    PyObject *parts[] = {
        PyLong_FromLong(batch->kind), name == NULL ? shapes.nothing : name,
        entry->whole != NULL ? Py_NewRef(entry->whole)
                             : PyBytes_FromStringAndSize((const char *)entry->body, (Py_ssize_t)entry->body_bytes),
        PyLong_FromLong(entry->codec), shapes.zero,
        entry->number == NULL ? PyLong_FromUnsignedLong(entry->seq) : Py_NewRef(entry->number),
        fields_of(entry, made), sender,
    };
    PyObject *message = NULL;
    if (parts[0] && parts[2] && parts[3] && parts[5] && parts[6])
        message = PyObject_Vectorcall((PyObject *)shapes.Message, parts, 8, NULL);
    Py_XDECREF(parts[0]);
    Py_XDECREF(parts[2]);
    Py_XDECREF(parts[3]);
    Py_XDECREF(parts[5]);
    return message;
}

static int make_messages(const struct batch *batch, PyObject *sender, struct made *made)
{
    for (; made->count < batch->count; made->count++)
        if ((made->messages[made->count] = message_of(batch, batch->entries + made->count, sender, made)) == NULL)
            return -1;
    return 0;
}

/* Send the batch to one session, whose `peer` was returned by `straight`. */
static int hand_over(const struct batch *batch, PyObject *sender, struct made *made, PyObject *session, PyObject *peer)
{
    const enum framing framing = count_of(AT(peer, BufferedPeer, encoding)) == WS_BINARY ? IN_WEBSOCKET : ON_STREAM;
    PyObject *write = shortcut(peer), *send = Py_NewRef(write == NULL ? AT(peer, BufferedPeer, send) : write);
    const bool failed =
        (made->joined[framing] == NULL &&
         (made->joined[framing] = join(batch, 0, batch->count, sender, framing)) == NULL) ||
        (AT(session, Session, unacked) != Py_None && make_messages(batch, sender, made) < 0) ||
        keep(session, made->messages, batch->count, made->kept_bytes) < 0 ||
        done(PyObject_CallOneArg(send, made->joined[framing])) < 0;
    Py_DECREF(send);
    if (failed)
        return -1;
    made->bytes_out += PyBytes_GET_SIZE(made->joined[framing]);
    return 0;
}

/* Perform `row[kind] += more` on a list of metrics counters. */
static int count_in_row(PyObject *row, unsigned kind, int64_t more)
{
    if (is_exactly(row, &PyList_Type) && (Py_ssize_t)kind < PyList_GET_SIZE(row))
        return increase(&((PyListObject *)row)->ob_item[kind], more);
    PyErr_SetString(PyExc_TypeError, "the metrics have no row for this kind");
    return -1;
}

/* Count received frames of one kind, as Connection.receive would. Only the first may trigger an acknowledgement.
 * Return -1 on error. */
int count_arrived(struct run *run, const struct frame *first, size_t frames, size_t body_bytes)
{
    PyObject *session = run->session, *metrics = AT(run->hub, Hub, metrics);
    PyObject *row = IS(metrics, Metrics) ? AT(metrics, Metrics, frames_in) : NULL;
    Py_XSETREF(AT(run->connection, Connection, heard), Py_NewRef(Py_True));
    if (count_in_row(row, first->kind, (int64_t)frames) < 0 ||
        count_in_row(AT(metrics, Metrics, bytes_in), first->kind, (int64_t)body_bytes) < 0)
        return -1;
    if (is_report_due(run, first->body_bytes + KEPT_OVERHEAD)) {
        PyObject *size = increase(&AT(session, Session, received), 1) < 0 ? NULL : PyLong_FromSize_t(first->body_bytes);
        const int failed = size == NULL ? -1 : done(CALL(count_bytes, session, size));
        Py_XDECREF(size);
        if (failed)
            return -1;
        frames--;
        body_bytes -= first->body_bytes;
    }
    const size_t unreported = AT(session, Session, unacked) == Py_None ? 0 : body_bytes + frames * KEPT_OVERHEAD;
    if (increase(&AT(session, Session, received), (int64_t)frames) < 0)
        return -1;
    return increase(&AT(session, Session, received_bytes), (int64_t)unreported);
}

static int count_left(const struct run *run, int64_t sessions, int64_t bytes_out)
{
    PyObject *metrics = AT(run->hub, Hub, metrics);
    const unsigned kind = run->batch.kind;
    const int64_t frames = sessions * (int64_t)run->batch.count;
    PyObject *row = IS(metrics, Metrics) ? AT(metrics, Metrics, frames_out) : NULL;
    const bool failed = count_in_row(row, kind, frames) < 0 ||
                        count_in_row(AT(metrics, Metrics, bytes_out), kind, bytes_out) < 0 ||
                        ((kind == PUSH || kind == EVENT) && increase(&AT(metrics, Metrics, delivered), frames) < 0);
    return failed ? -1 : 0;
}

/* Deliver the batch to `others` through Python. Return how many the last message reached, or -1 on error. */
static int64_t deliver_to_others(struct run *run, PyObject *sender, struct made *made, PyObject *others)
{
    int64_t reached = make_messages(&run->batch, sender, made);
    for (size_t each = 0; each < made->count && reached >= 0; each++) {
        PyObject *result = CALL(rest, run->lane, made->messages[each], others);
        reached = result == NULL ? -1 : Py_MAX(0, count_of(result));
        Py_XDECREF(result);
    }
    return reached;
}

static int64_t deliver_to_all(struct run *run, PyObject *sender, struct made *made)
{
    const struct batch *batch = &run->batch;
    PyObject *session, *others = NULL;
    Py_ssize_t place = 0;
    int64_t reached = 0;
    int failed = 0;
    while (!failed && PyDict_Next(batch->to, &place, &session, NULL)) {
        if (session == batch->skip)
            continue;
        Py_INCREF(session);
        PyObject *peer = straight(session, made->kept_bytes, run->kept_bytes_max);
        if (peer != NULL) {
            failed = hand_over(batch, sender, made, session, peer);
            reached++;
        } else {
            failed = others == NULL && (others = PyDict_New()) == NULL ? -1 : PyDict_SetItem(others, session, Py_None);
        }
        Py_DECREF(session);
    }
    int64_t more = failed ? -1 : count_left(run, reached, made->bytes_out);
    if (more == 0 && others != NULL)
        more = deliver_to_others(run, sender, made, others);
    Py_XDECREF(others);
    return more < 0 ? -1 : reached + more;
}

static int64_t send_to_one(struct run *run, PyObject *sender, struct made *made)
{
    PyObject *peer = straight(run->batch.to, made->kept_bytes, run->kept_bytes_max);
    if (peer == NULL) {
        PyErr_SetString(PyExc_RuntimeError, "a session has changed while frames for it were gathered");
        return -1;
    }
    if (hand_over(&run->batch, sender, made, run->batch.to, peer) < 0 || count_left(run, 1, made->bytes_out) < 0)
        return -1;
    return 1;
}

/* Send and count the batch, leaving the core as if each frame had taken the slow path. Return how many sessions the
 * last frame reached, or -1 on error. */
int64_t settle(struct run *run)
{
    if (!run->batch.count)
        return 0;
    return settle_from(run, stamp_of(run, run->batch.route) == NULL ? Py_None : AT(run->session, Session, sender));
}

/* Settle a non-empty batch whose frames come from `sender`, which is a Sender or None. */
int64_t settle_from(struct run *run, PyObject *sender)
{
    struct batch *batch = &run->batch;
    struct made made;
    made.joined[ON_STREAM] = made.joined[IN_WEBSOCKET] = made.fields = NULL;
    made.count = 0;
    made.bytes_out = 0;
    made.kept_bytes = (int64_t)(batch->body_bytes + batch->count * KEPT_OVERHEAD);
    Py_INCREF(sender);
    run->looked = false;
    int64_t reached = batch->first.kind ? count_arrived(run, &batch->first, batch->count, batch->body_bytes) : 0;
    if (reached == 0 && batch->to == Py_None)
        reached = store(run, sender);
    else if (reached == 0)
        reached = PyDict_CheckExact(batch->to) ? deliver_to_all(run, sender, &made) : send_to_one(run, sender, &made);
    while (made.count)
        Py_DECREF(made.messages[--made.count]);
    Py_XDECREF(made.joined[ON_STREAM]);
    Py_XDECREF(made.joined[IN_WEBSOCKET]);
    Py_XDECREF(made.fields);
    Py_DECREF(sender);
    empty(batch);
    return reached;
}
