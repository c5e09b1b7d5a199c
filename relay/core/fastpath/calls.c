/* The fast path for calls (pulls) and their replies.
 *
 * The Python equivalents are Procedures.pull, ask and reply, and RoutedCall (relay/core/rpc/pending_calls.py).
 * remote_calls.c adds calls between nodes. */

#include "lane.h"

/* Check that the dict `calls` is below its limit and does not contain `number`. */
static enum outcome has_room(const struct run *run, PyObject *calls, PyObject *number)
{
    if (!IS_DICT(calls) || PyDict_GET_SIZE(calls) >= run->calls_max)
        return LEFT;
    const int there = PyDict_GET_SIZE(calls) ? PyDict_Contains(calls, number) : 0;
    return there < 0 ? FAILED : there ? LEFT : TAKEN;
}

/* Finish an already counted call in Python, with `method(session, what, route, seq, codec, body, deadline_ms)`. */
static enum outcome go_on_in_python(struct run *run, PyObject *method, PyObject *session, PyObject *what,
                                    PyObject *route, const struct frame *frame)
{
    PyObject *rest = Py_BuildValue("(OOOkIy#L)", session, what, route, (unsigned long)frame->seq, frame->codec,
                                   (const char *)frame->body.at, (Py_ssize_t)frame->body.size,
                                   (long long)frame->deadline_ms);
    PyObject *function = rest == NULL ? NULL : PyObject_GetAttr(run->lane, method);
    run->looked = false;
    const bool failed = function == NULL || done(PyObject_CallObject(function, rest)) < 0;
    Py_XDECREF(function);
    Py_XDECREF(rest);
    return failed ? FAILED : TAKEN;
}

/* --- calls to a handler in this node ------------------------------------------------------------------------------ */

/* Send a handler's result to `session`, if it is bytes and the session can still use the fast path. */
static enum outcome send_result(struct run *run, PyObject *session, PyObject *number, uint32_t seq, PyObject *result)
{
    if (look(run) < 0) /* the handler may have changed anything */
        return FAILED;
    if (run->session != session || !IS_BYTES(result))
        return LEFT;
    const struct frame frame = {.body = span_of(result), .whole = result};
    const enum outcome outcome = make_room(run, &frame, session, NULL, REPLY);
    if (outcome != TAKEN)
        return outcome;
    add_entry(run, &frame, seq, number);
    return settle(run) < 0 ? FAILED : TAKEN;
}

static enum outcome ask_handler(struct run *run, const struct frame *frame, PyObject *number)
{
    if (run->batch.count)
        return AGAIN;
    PyObject *direct = AT(run->route, CachedRoute, direct);
    if (direct == NULL || direct == Py_None || frame->metadata_cost)
        return leave(run, frame->metadata_cost ? FOR_OPTIONS : FOR_RULE);
    PyObject *session = Py_NewRef(run->session), *route = Py_NewRef(run->route), *result = NULL;
    Py_INCREF(direct);
    PyObject *asked[] = {bytes_of(frame->body), PyLong_FromLong(frame->codec)};
    if (asked[0] && asked[1] && count_arrived(run, frame, 1, frame->body.size, frame->field_bytes) == 0)
        result = PyObject_Vectorcall(direct, asked, 2, NULL);
    enum outcome outcome = result == NULL ? FAILED : send_result(run, session, number, frame->seq, result);
    if (outcome == LEFT)
        outcome = go_on_in_python(run, shapes.finish_local_call, session, result, route, frame);
    Py_XDECREF(result);
    Py_XDECREF(asked[0]);
    Py_XDECREF(asked[1]);
    Py_DECREF(direct);
    Py_DECREF(route);
    Py_DECREF(session);
    return outcome;
}

/* --- calls to another session ------------------------------------------------------------------------------------- */

/* Add `pending` to the timer wheel. Python finds the bucket, which later calls with the same deadline reuse. */
int watch(struct run *run, PyObject *pending, int64_t deadline_ms)
{
    if (run->bucket != NULL && run->deadline_ms == deadline_ms) {
        Py_XSETREF(AT(pending, PendingCall, bucket), Py_NewRef(run->bucket));
        return PyDict_SetItem(run->bucket, pending, Py_None);
    }
    PyObject *ms = PyLong_FromLongLong(deadline_ms);
    const int failed = ms == NULL ? -1 : done(CALL(start_deadline, run->lane, pending, ms));
    Py_XDECREF(ms);
    PyObject *bucket = AT(pending, PendingCall, bucket);
    Py_XSETREF(run->bucket, IS_DICT(bucket) ? Py_NewRef(bucket) : NULL);
    run->deadline_ms = deadline_ms;
    return failed;
}

/* Create an object of `type` with the slots of a PendingCall, and leave its other slots unset. Return NULL on error. */
PyObject *new_pending_call(struct run *run, PyTypeObject *type, PyObject *caller, PyObject *seq)
{
    const int collects = PyGC_Disable(); /* finalizers must not run in the middle of a batch */
    PyObject *pending = type->tp_alloc(type, 0);
    if (collects)
        PyGC_Enable();
    if (pending == NULL)
        return NULL;
    AT(pending, PendingCall, bucket) = Py_NewRef(Py_None);
    AT(pending, PendingCall, hub) = Py_NewRef(run->hub);
    AT(pending, PendingCall, caller) = Py_NewRef(caller);
    AT(pending, PendingCall, seq) = Py_NewRef(seq);
    AT(pending, PendingCall, done) = Py_NewRef(Py_False);
    return pending;
}

/* Create and register a RoutedCall, as RoutedCall.__init__ does, or an InboundRemoteCall if the call is from another
 * node. `number` is the caller's number for it. Return NULL on error. */
static PyObject *new_pull(struct run *run, PyObject *number, PyObject *registration, PyObject *given, int64_t index)
{
    PyObject *provider = AT(registration, Registration, session), *caller = run->session;
    PyObject *pending = caller == NULL ? new_pending_call(run, shapes.InboundRemoteCall, Py_None, shapes.zero)
                                       : new_pending_call(run, shapes.RoutedCall, caller, number);
    if (pending == NULL)
        return NULL;
    AT(pending, RoutedCall, provider) = Py_NewRef(provider);
    AT(pending, RoutedCall, provider_seq) = Py_NewRef(given);
    AT(pending, RoutedCall, registration) = Py_NewRef(registration);
    AT(pending, RoutedCall, open_stream_name) = Py_NewRef(shapes.nothing);
    AT(pending, RoutedCall, kept_request) = Py_NewRef(Py_None);
    Py_XSETREF(AT(provider, Session, next_seq), Py_NewRef(given));
    if ((AT(pending, RoutedCall, frame_number) = PyLong_FromLongLong(index)) == NULL ||
        (caller == NULL ? attach_to_link(run, pending, number)
                        : PyDict_SetItem(AT(caller, Session, outgoing_calls), number, pending)) < 0 ||
        PyDict_SetItem(AT(provider, Session, incoming_calls), given, pending) < 0 ||
        increase(&AT(registration, Registration, pending), 1) < 0)
        Py_CLEAR(pending);
    return pending;
}

/* Check that a provider can take the call now. If so, set `*given` to a new reference to the seq that it would get. */
static enum outcome is_ready(struct run *run, const struct frame *frame, PyObject *registration, PyObject **given)
{
    if (!IS(registration, Registration))
        return LEFT;
    PyObject *provider = AT(registration, Registration, session), *most = AT(registration, Registration, pending_max);
    const int64_t busy = count_of(AT(registration, Registration, pending));
    int overflow; /* on overflow the value is -1, which selects the slow path */
    if (!IS(provider, Session) || busy < 0 || !is_exactly(most, &PyLong_Type) ||
        busy >= PyLong_AsLongLongAndOverflow(most, &overflow))
        return LEFT;
    const int64_t last = count_of(AT(provider, Session, next_seq));
    if (last < 0 || count_of(AT(provider, Session, sent)) < 0)
        return LEFT;
    *given = PyLong_FromLongLong(last % UINT32_MAX + 1);
    enum outcome outcome = *given == NULL ? FAILED : has_room(run, AT(provider, Session, incoming_calls), *given);
    if (outcome == TAKEN)
        outcome = make_room(run, frame, provider, run->route, PULL);
    if (outcome != TAKEN)
        Py_CLEAR(*given);
    return outcome;
}

static PyObject *providers_of(PyObject *procedure)
{
    PyObject *providers = IS(procedure, Procedure) ? AT(procedure, Procedure, providers) : NULL;
    return is_exactly(providers, &PyList_Type) && PyList_GET_SIZE(providers) ? providers : NULL;
}

/* Check that every provider of `procedure`, which may be NULL, can take the call. The batch must be empty. */
enum outcome are_all_ready(struct run *run, const struct frame *frame, PyObject *procedure)
{
    PyObject *providers = providers_of(procedure);
    enum outcome outcome = providers == NULL ? LEFT : TAKEN;
    for (Py_ssize_t each = 0; outcome == TAKEN && each < PyList_GET_SIZE(providers); each++) {
        PyObject *given = NULL;
        outcome = is_ready(run, frame, PyList_GET_ITEM(providers, each), &given);
        Py_XDECREF(given);
    }
    return outcome;
}

static enum outcome ask_provider(struct run *run, const struct frame *frame, PyObject *number, PyObject *registration,
                                 int64_t deadline_ms)
{
    PyObject *given = NULL;
    const enum outcome outcome = is_ready(run, frame, registration, &given);
    if (outcome != TAKEN)
        return outcome;
    const int64_t sent = count_of(AT(AT(registration, Registration, session), Session, sent));
    PyObject *pending = new_pull(run, number, registration, given, sent + (int64_t)run->batch.count + 1);
    const bool failed = pending == NULL || watch(run, pending, deadline_ms) < 0;
    if (!failed)
        add_entry(run, frame, (uint32_t)count_of(given), given);
    Py_XDECREF(pending);
    Py_DECREF(given);
    return failed ? FAILED : TAKEN;
}

/* Call one of several providers. The policy's choice cannot be undone, so any fallback must keep it. */
static enum outcome ask_one_of(struct run *run, const struct frame *frame, PyObject *number, PyObject *procedure,
                               int64_t deadline_ms)
{
    if (run->batch.count)
        return AGAIN;
    /* The fallback takes neither metadata nor calls from other nodes, so it must not be needed for them. */
    enum outcome outcome = frame->metadata_cost || run->session == NULL ? are_all_ready(run, frame, procedure) : TAKEN;
    if (outcome != TAKEN)
        return outcome;
    Py_INCREF(procedure);
    PyObject *chosen = CALL(choose, run->lane, procedure);
    Py_DECREF(procedure);
    if (chosen == NULL)
        return FAILED;
    outcome = ask_provider(run, frame, number, chosen, deadline_ms);
    if (outcome == LEFT && chosen != Py_None && run->session != NULL)
        outcome = count_arrived(run, frame, 1, frame->body.size, frame->field_bytes) < 0
                      ? FAILED
                      : go_on_in_python(run, shapes.send_call, run->session, chosen, run->route, frame);
    Py_DECREF(chosen);
    return outcome;
}

/* Pass a call to a local provider of `procedure`, which may be NULL. */
enum outcome ask_procedure(struct run *run, const struct frame *frame, PyObject *number, PyObject *procedure,
                           int64_t deadline_ms)
{
    PyObject *providers = providers_of(procedure);
    if (providers == NULL)
        return LEFT;
    if (PyList_GET_SIZE(providers) != 1)
        return ask_one_of(run, frame, number, procedure, deadline_ms);
    return ask_provider(run, frame, number, PyList_GET_ITEM(providers, 0), deadline_ms);
}

/* Find the handler or provider, as Procedures.find does for a literal name, and pass it the call. */
static enum outcome ask(struct run *run, const struct frame *frame, PyObject *number)
{
    PyObject *name = AT(run->route, CachedRoute, name), *handlers = AT(run->hub, Hub, local_providers);
    PyObject *realm = AT(run->session, Session, realm);
    if (!is_exactly(name, &PyUnicode_Type) || !IS_DICT(handlers) || !IS(realm, Realm) ||
        !IS_DICT(AT(realm, Realm, procedures)))
        return LEFT;
    PyObject *handler = PyDict_GetItemWithError(handlers, name);
    if (handler != NULL)
        return handler == AT(run->route, CachedRoute, local) ? ask_handler(run, frame, number) : LEFT;
    PyObject *procedure = PyErr_Occurred() ? NULL : PyDict_GetItemWithError(AT(realm, Realm, procedures), name);
    if (PyErr_Occurred())
        return FAILED;
    if (AT(run->hub, Hub, remote_nodes) != Py_None)
        return ask_in_cluster(run, frame, number, procedure);
    return ask_procedure(run, frame, number, procedure, frame->deadline_ms);
}

enum outcome pull(struct run *run, const struct frame *frame)
{
    const int64_t asked_bytes = count_of(AT(run->session, Session, pending_call_bytes));
    if (!frame->seq || asked_bytes < 0 || (int64_t)frame->body.size > run->asked_bytes_max - asked_bytes)
        return LEFT;
    enum outcome outcome = find_route(run, frame);
    if (outcome == TAKEN)
        outcome = permitted(run, shapes.nothing);
    if (outcome != TAKEN)
        return outcome;
    PyObject *number = PyLong_FromUnsignedLong(frame->seq);
    outcome = number == NULL ? FAILED : has_room(run, AT(run->session, Session, outgoing_calls), number);
    if (outcome == TAKEN)
        outcome = ask(run, frame, number);
    Py_XDECREF(number);
    return outcome;
}

/* --- replies ------------------------------------------------------------------------------------------------------ */

/* Remove `key` from `table`, if that is a dict that contains it. */
int take_out(PyObject *table, PyObject *key)
{
    if (!IS_DICT(table) || PyDict_DelItem(table, key) == 0)
        return 0;
    if (!PyErr_ExceptionMatches(PyExc_KeyError))
        return -1;
    PyErr_Clear();
    return 0;
}

/* Mark a call as done, and cancel its deadline. Return -1 on error. */
int end_call(PyObject *pending)
{
    Py_SETREF(AT(pending, PendingCall, done), Py_NewRef(Py_True));
    if (take_out(AT(pending, PendingCall, bucket), pending) < 0)
        return -1;
    Py_XSETREF(AT(pending, PendingCall, bucket), Py_NewRef(Py_None));
    return 0;
}

/* Add a final reply to the batch for a local caller, and end the call on the caller's side. */
enum outcome answer_caller(struct run *run, const struct frame *frame, PyObject *pending)
{
    PyObject *caller = AT(pending, PendingCall, caller), *own = AT(pending, PendingCall, seq);
    const int64_t seq = count_of(own);
    if (AT(pending, PendingCall, done) != Py_False || !IS(caller, Session) || seq < 0 || seq > UINT32_MAX ||
        !IS_DICT(AT(caller, Session, outgoing_calls)))
        return LEFT;
    if (PyDict_GetItemWithError(AT(caller, Session, outgoing_calls), own) != pending)
        return PyErr_Occurred() ? FAILED : LEFT;
    const enum outcome outcome = make_room(run, frame, caller, NULL, REPLY);
    if (outcome != TAKEN)
        return outcome;
    add_entry(run, frame, (uint32_t)seq, own);
    return end_call(pending) < 0 || take_out(AT(caller, Session, outgoing_calls), own) < 0 ? FAILED : TAKEN;
}

/* Complete a call with its provider's final reply. `number` is the provider's sequence number for the call. */
static enum outcome finish(struct run *run, const struct frame *frame, PyObject *pending, PyObject *number)
{
    PyObject *registration = AT(pending, RoutedCall, registration);
    if (AT(pending, RoutedCall, kept_request) != Py_None || AT(pending, RoutedCall, provider) != run->session ||
        (registration != Py_None && !IS(registration, Registration)))
        return LEFT;
    const enum outcome outcome =
        IS(pending, RoutedCall) ? answer_caller(run, frame, pending) : reply_to_node(run, frame, pending);
    if (outcome != TAKEN)
        return outcome;
    if (take_out(AT(run->session, Session, incoming_calls), number) < 0 ||
        (registration != Py_None && increase(&AT(registration, Registration, pending), -1) < 0))
        return FAILED;
    return TAKEN;
}

enum outcome reply(struct run *run, const struct frame *frame)
{
    PyObject *asked = AT(run->session, Session, incoming_calls);
    if (frame->name.size || !IS_DICT(asked))
        return LEFT;
    PyObject *number = PyLong_FromUnsignedLong(frame->seq);
    PyObject *pending = number == NULL ? NULL : Py_XNewRef(PyDict_GetItemWithError(asked, number));
    const bool known = IS(pending, RoutedCall) || IS(pending, InboundRemoteCall);
    const enum outcome outcome = known ? finish(run, frame, pending, number) : PyErr_Occurred() ? FAILED : LEFT;
    Py_XDECREF(pending);
    Py_XDECREF(number);
    return outcome;
}
