/* The fast path for calls between nodes.
 *
 *     caller ─▶ ask_node ══ PULL ══▶ call_arrived ─▶ provider
 *     caller ◀─ reply_arrived ◀══ REPLY ══ reply_to_node ◀─ provider
 *
 * The Python equivalents are in relay/core/rpc/remote_calls.py and relay/internode/remote_calls.py. Both paths
 * use the same objects and tables, so Python handles errors, deadlines, cancellation, retries and lost nodes. */

#include "lane.h"

/* --- on the caller's node ----------------------------------------------------------------------------------------- */

/* Return the call as the client sent it, which a retry needs, or NULL on error. */
static PyObject *message_for_retry(const struct run *run, const struct frame *frame, PyObject *seq, PyObject *calls)
{
    PyObject *parts[] = {
        PyLong_FromLong(PULL), AT(run->route, CachedRoute, name), bytes_of(frame->body), PyLong_FromLong(frame->codec),
        shapes.zero, seq,
        frame->metadata_cost ? fields_object(frame->forwarded) : Py_NewRef(AT(calls, CallRoute, fields)),
    };
    PyObject *message = NULL;
    if (parts[0] && parts[2] && parts[3] && parts[6])
        message = PyObject_Vectorcall((PyObject *)shapes.Message, parts, 7, NULL);
    Py_XDECREF(parts[0]);
    Py_XDECREF(parts[2]);
    Py_XDECREF(parts[3]);
    Py_XDECREF(parts[6]);
    return message;
}

/* Create and register an OutboundRemoteCall and its OutgoingCall, numbered `number`. Return NULL on error. */
static PyObject *new_outbound_call(struct run *run, const struct frame *frame, PyObject *seq, PyObject *calls,
                                   PyObject *number)
{
    PyObject *link = AT(calls, CallRoute, link), *node = AT(link, NodeLink, node);
    PyObject *call = new_pending_call(run, shapes.OutboundRemoteCall, run->session, seq);
    if (call == NULL)
        return NULL;
    AT(call, OutboundRemoteCall, plan) = Py_NewRef(AT(calls, CallRoute, plan));
    AT(call, OutboundRemoteCall, tried_mask) = Py_NewRef(node);
    AT(call, OutboundRemoteCall, _open) = Py_NewRef(Py_False);
    AT(call, OutboundRemoteCall, _started) = Py_NewRef(Py_False);
    PyObject *parts[] = {node, link, number, AT(calls, CallRoute, load), call}, *outgoing = NULL;
    const int collects = PyGC_Disable(); /* finalizers must not run in the middle of a batch */
    if ((AT(call, OutboundRemoteCall, message) = message_for_retry(run, frame, seq, calls)) != NULL)
        outgoing = PyObject_Vectorcall((PyObject *)shapes.OutgoingCall, parts, 5, NULL);
    if (collects)
        PyGC_Enable();
    if ((AT(call, OutboundRemoteCall, _send_or_cancel) = outgoing) == NULL ||
        PyDict_SetItem(AT(link, NodeLink, outgoing), number, outgoing) < 0 ||
        PyDict_SetItem(AT(run->session, Session, outgoing_calls), seq, call) < 0 ||
        increase(&AT(run->session, Session, pending_call_bytes), (int64_t)frame->body.size) < 0)
        Py_CLEAR(call);
    return call;
}

/* Return the next free number in the RequestTable `table`, as its next_number does, or NULL on error. */
static PyObject *next_number(PyObject *table)
{
    for (int64_t last = Py_MAX(0, count_of(AT(table, RequestTable, _last_number)));;) {
        PyObject *number = PyLong_FromLongLong(last = last % UINT32_MAX + 1);
        const int used = number == NULL ? -1 : PyDict_Contains(table, number);
        if (used == 0) {
            Py_XSETREF(AT(table, RequestTable, _last_number), Py_NewRef(number));
            return number;
        }
        Py_XDECREF(number);
        if (used < 0)
            return NULL;
    }
}

/* Add a call to the batch for another node, after `make_room` accepted it. `calls` is the CallRoute. */
static enum outcome ask_node(struct run *run, const struct frame *frame, PyObject *seq, PyObject *calls)
{
    PyObject *link = AT(calls, CallRoute, link);
    if (!IS_A(link, NodeLink) || !IS(AT(link, NodeLink, outgoing), RequestTable))
        return leave(run, FOR_CLUSTER);
    PyObject *number = next_number(AT(link, NodeLink, outgoing));
    const enum outcome outcome = number == NULL ? FAILED : reserve_on_links(run, frame, calls);
    if (outcome != TAKEN) {
        Py_XDECREF(number);
        return outcome;
    }
    add_entry(run, frame, (uint32_t)count_of(number), NULL);
    PyObject *call = new_outbound_call(run, frame, seq, calls, number);
    const bool failed = call == NULL || watch(run, call, frame->deadline_ms) < 0;
    Py_XDECREF(call);
    Py_DECREF(number);
    return failed ? FAILED : TAKEN;
}

/* Route a call on a node that has peers. `procedure` is the local one with the call's name, or NULL. */
enum outcome ask_in_cluster(struct run *run, const struct frame *frame, PyObject *seq, PyObject *procedure)
{
    struct batch *batch = &run->batch;
    if (batch->count) {
        /* The batch is open only if all calls with its route go to the same node. */
        if (batch->route != run->route)
            return AGAIN;
        if (batch->remote == NULL)
            return ask_procedure(run, frame, seq, procedure, frame->deadline_ms);
        if (batch->first.deadline_ms != frame->deadline_ms)
            return AGAIN;
        const enum outcome outcome = make_room(run, frame, shapes.nobody, run->route, PULL);
        return outcome == TAKEN ? ask_node(run, frame, seq, batch->remote) : outcome;
    }
    /* The choice of a node cannot be undone, so first make sure that either result can be carried out. */
    const enum outcome ready = are_all_ready(run, frame, procedure);
    enum outcome outcome = ready == FAILED ? FAILED : make_room(run, frame, shapes.nobody, run->route, PULL);
    if (outcome != TAKEN)
        return outcome;
    PyObject *deadline_ms = PyLong_FromLongLong(frame->deadline_ms), *found = NULL;
    if (deadline_ms != NULL)
        found = CALL(locate, run->lane, run->session, run->route, deadline_ms, ready == TAKEN ? Py_True : Py_False);
    Py_XDECREF(deadline_ms);
    if (found == NULL)
        return FAILED;
    const bool remote = IS(found, CallRoute);
    const bool alone = remote ? AT(found, CallRoute, is_only) == Py_True : count_of(found) == ONLY_HERE;
    outcome = remote                                     ? ask_node(run, frame, seq, found)
              : alone || count_of(found) == CHOSEN_HERE ? ask_procedure(run, frame, seq, procedure, frame->deadline_ms)
                                                         : leave(run, FOR_CLUSTER);
    Py_DECREF(found);
    return outcome == TAKEN && !alone && settle(run) < 0 ? FAILED : outcome;
}

/* Remove a call from the counter of calls in flight. Return -1 on error. */
static int count_down(PyObject *in_flight, PyObject *load)
{
    const int64_t before = count_of(PyDict_GetItemWithError(in_flight, load));
    if (before <= 1)
        return PyErr_Occurred() ? -1 : PyDict_DelItem(in_flight, load);
    PyObject *after = PyLong_FromLongLong(before - 1);
    const int failed = after == NULL ? -1 : PyDict_SetItem(in_flight, load, after);
    Py_XDECREF(after);
    return failed;
}

static enum outcome finish_outbound(struct run *run, const struct frame *frame, PyObject *outgoing, PyObject *number)
{
    PyObject *call = AT(outgoing, OutgoingCall, on_reply), *in_flight = AT(run->link, NodeLink, in_flight);
    if (AT(outgoing, OutgoingCall, link) != run->link || !IS(call, OutboundRemoteCall) || in_flight == NULL ||
        !PyDict_Check(in_flight) || !IS(AT(call, OutboundRemoteCall, message), Message))
        return LEFT;
    const enum outcome outcome = answer_caller(run, frame, call);
    if (outcome != TAKEN)
        return outcome;
    const size_t asked_bytes = span_of(AT(AT(call, OutboundRemoteCall, message), Message, body)).size;
    Py_XSETREF(AT(call, OutboundRemoteCall, _started), Py_NewRef(Py_True));
    if (increase(&AT(AT(call, PendingCall, caller), Session, pending_call_bytes), -(int64_t)asked_bytes) < 0 ||
        PyDict_DelItem(AT(run->link, NodeLink, outgoing), number) < 0 ||
        count_down(in_flight, AT(outgoing, OutgoingCall, load)) < 0)
        return FAILED;
    Py_SETREF(AT(outgoing, OutgoingCall, on_reply), Py_NewRef(Py_None));
    return TAKEN;
}

/* Pass another node's final reply to the caller. `record_number` identifies the call. */
enum outcome reply_arrived(struct run *run, const struct frame *frame, uint32_t record_number)
{
    PyObject *table = AT(run->link, NodeLink, outgoing);
    if (frame->name.size || !IS(table, RequestTable))
        return LEFT;
    PyObject *number = PyLong_FromUnsignedLong(record_number);
    PyObject *outgoing = number == NULL ? NULL : Py_XNewRef(PyDict_GetItemWithError(table, number));
    const enum outcome outcome =
        IS(outgoing, OutgoingCall) ? finish_outbound(run, frame, outgoing, number) : PyErr_Occurred() ? FAILED : LEFT;
    Py_XDECREF(outgoing);
    Py_XDECREF(number);
    return outcome;
}

/* --- on the provider's node --------------------------------------------------------------------------------------- */

/* Pass another node's call to a provider of the procedure `name`, as RemoteCallRouter.serve does for a literal name. */
enum outcome call_arrived(struct run *run, const struct frame *frame, PyObject *realm, PyObject *name,
                          uint32_t record_number, int64_t deadline_ms)
{
    PyObject *handlers = AT(run->hub, Hub, local_providers), *procedures = AT(realm, Realm, procedures);
    PyObject *incoming = AT(run->link, NodeLink, incoming);
    if (!IS_DICT(handlers) || !IS_DICT(procedures) || !IS_DICT(incoming))
        return LEFT;
    PyObject *number = PyLong_FromUnsignedLong(record_number);
    int taken = number == NULL ? -1 : PyDict_Contains(incoming, number);
    if (taken == 0)
        taken = PyDict_Contains(handlers, name);
    PyObject *procedure = taken ? NULL : PyDict_GetItemWithError(procedures, name);
    const enum outcome outcome = PyErr_Occurred() ? FAILED : ask_procedure(run, frame, number, procedure, deadline_ms);
    Py_XDECREF(number);
    return outcome;
}

/* Connect a new InboundRemoteCall with the link that it came from, where it has `number`. Return -1 on error. */
int attach_to_link(struct run *run, PyObject *pending, PyObject *number)
{
    PyObject *path = PyObject_Vectorcall((PyObject *)shapes.ReplyPath, (PyObject *[]){run->link, number}, 2, NULL);
    AT(pending, InboundRemoteCall, _reply) = path;
    return path == NULL ? -1 : PyDict_SetItem(AT(run->link, NodeLink, incoming), number, pending);
}

/* Add a provider's final reply to the batch for the caller's node, and end the call on that link. */
enum outcome reply_to_node(struct run *run, const struct frame *frame, PyObject *pending)
{
    PyObject *path = AT(pending, InboundRemoteCall, _reply);
    PyObject *link = IS(path, ReplyPath) ? AT(path, ReplyPath, link) : NULL;
    if (!IS_A(link, NodeLink) || AT(pending, PendingCall, done) != Py_False)
        return leave(run, FOR_CLUSTER);
    PyObject *number = AT(path, ReplyPath, number);
    enum outcome outcome = make_room(run, frame, shapes.nobody, NULL, REPLY);
    if (outcome == TAKEN)
        outcome = reserve_on_links(run, frame, AT(link, NodeLink, replies));
    if (outcome != TAKEN)
        return outcome;
    add_entry(run, frame, (uint32_t)count_of(number), NULL);
    return take_out(AT(link, NodeLink, incoming), number) < 0 || end_call(pending) < 0 ? FAILED : TAKEN;
}
