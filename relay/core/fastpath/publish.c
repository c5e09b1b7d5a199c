/* The fast path for pushes to a user, and for publications to plain and durable channels.
 *
 * The Python equivalents are Router.push and Channels.publish. */

#include "lane.h"

#define LOOKED_AT_MAX 8 /* subscribers to sample: if none uses the binary encoding, few of the rest will */

/* Return whether the frame's only field is `user`. */
static bool names_user(const struct frame *frame)
{
    return frame->field_bytes >= FIELD_HEAD_BYTES && frame->fields[0] == USER &&
           read_number(frame->fields + 1, 2) == frame->field_bytes - FIELD_HEAD_BYTES;
}

/* Set `*to` to a new reference to the sessions of the user that `frame` is addressed to. */
static enum outcome find_user(struct run *run, const struct frame *frame, PyObject **to)
{
    PyObject *user = PyUnicode_DecodeUTF8((const char *)frame->fields + FIELD_HEAD_BYTES,
                                          (Py_ssize_t)(frame->field_bytes - FIELD_HEAD_BYTES), NULL);
    if (user == NULL) {
        if (!PyErr_ExceptionMatches(PyExc_UnicodeDecodeError))
            return FAILED;
        PyErr_Clear();
        return LEFT;
    }
    enum outcome outcome = permitted(run, user);
    PyObject *realm = AT(run->session, Session, realm);
    if (outcome == TAKEN && IS(realm, Realm) && IS_DICT(AT(realm, Realm, users))) {
        *to = Py_XNewRef(PyDict_GetItemWithError(AT(realm, Realm, users), user));
        if (*to == NULL && PyErr_Occurred())
            outcome = FAILED;
        else if (AT(run->hub, Hub, remote_nodes) != Py_None)
            outcome = ask_elsewhere(run, frame, user, *to);
    }
    Py_DECREF(user);
    return outcome;
}

/* Set `*to` to a new reference to the subscribers of the current route's channel. */
static enum outcome find_members(struct run *run, PyObject **to)
{
    const enum outcome outcome = permitted(run, shapes.nothing);
    if (outcome != TAKEN)
        return outcome;
    *to = CALL(members, run->lane, run->session, run->route);
    return *to == NULL ? FAILED : TAKEN;
}

/* Return whether at least one session in `to` will certainly get the message, or there are no receivers. A message
 * is rejected only if it can be sent to none of its receivers. */
static bool reaches_one(PyObject *to, PyObject *skip)
{
    PyObject *session;
    Py_ssize_t place = 0;
    int others = 0;
    while (others < LOOKED_AT_MAX && PyDict_Next(to, &place, &session, NULL)) {
        if (session == skip)
            continue;
        if (straight(session, 0, COUNT_MAX) != NULL)
            return true;
        others++;
    }
    return !others;
}

static enum outcome begin_batch(struct run *run, const struct frame *frame)
{
    PyObject *to = NULL;
    PyObject *skip = AT(run->route, CachedRoute, echo) == Py_True ? NULL : run->session;
    enum outcome outcome = frame->kind == PUSH ? find_user(run, frame, &to) : find_members(run, &to);
    if (outcome == TAKEN && (!IS_DICT(to) || !reaches_one(to, skip)))
        outcome = LEFT;
    if (outcome == TAKEN)
        outcome = make_room(run, frame, to, run->route, frame->kind == PUSH ? PUSH : EVENT);
    run->batch.skip = skip;
    Py_XDECREF(to);
    return outcome;
}

/* Pass the batch for a durable channel to Python, encoded as the frames to store. Return -1 on error. */
int store(struct run *run, PyObject *sender)
{
    const struct batch *batch = &run->batch;
    PyObject *frames = PyList_New(0), *seqs = frames == NULL ? NULL : PyList_New(0);
    bool failed = seqs == NULL;
    for (size_t each = 0; !failed && each < batch->count; each++) {
        PyObject *frame = join(batch, each, 1, sender, ALONE);
        PyObject *seq = frame == NULL ? NULL : PyLong_FromUnsignedLong(batch->entries[each].seq);
        failed = seq == NULL || PyList_Append(frames, frame) < 0 || PyList_Append(seqs, seq) < 0;
        Py_XDECREF(frame);
        Py_XDECREF(seq);
    }
    failed = failed || done(CALL(store, run->lane, run->session, batch->route, frames, seqs)) < 0;
    Py_XDECREF(frames);
    Py_XDECREF(seqs);
    return failed ? -1 : 0;
}

static enum outcome publish_durable(struct run *run, const struct frame *frame)
{
    enum outcome outcome = permitted(run, shapes.nothing);
    if (outcome == TAKEN)
        outcome = make_room(run, frame, Py_None, run->route, EVENT);
    if (outcome == TAKEN)
        add_entry(run, frame, frame->seq, NULL, false);
    return outcome;
}

/* Deliver the batch, and reply to its last frame, which requested an acknowledgement. */
static enum outcome answer(struct run *run, const struct frame *frame)
{
    const Py_ssize_t addressed = frame->kind == PUSH ? PyDict_GET_SIZE(run->batch.to) : 0;
    const int64_t reached = settle(run);
    if (reached < 0)
        return FAILED;
    PyObject *numbers[] = {
        PyLong_FromUnsignedLong(frame->seq), PyLong_FromSsize_t(addressed), PyLong_FromLongLong(reached),
    };
    const bool failed = !numbers[0] || !numbers[1] || !numbers[2] ||
                        done(CALL(answer, run->lane, run->session, numbers[0], numbers[1], numbers[2])) < 0;
    for (size_t each = 0; each < 3; each++)
        Py_XDECREF(numbers[each]);
    return failed ? FAILED : TAKEN;
}

enum outcome publish_or_push(struct run *run, const struct frame *frame)
{
    if (frame->kind == PUSH ? !names_user(frame) : frame->field_bytes != 0)
        return LEFT;
    enum outcome outcome = find_route(run, frame);
    if (outcome != TAKEN)
        return outcome;
    if (AT(run->route, CachedRoute, durable) == Py_True)
        return publish_durable(run, frame);
    if (run->storing)
        return LEFT;
    const struct batch *batch = &run->batch;
    if (!batch->count)
        outcome = begin_batch(run, frame);
    else if (batch->route != run->route || batch->first.field_bytes != frame->field_bytes ||
             memcmp(batch->first.fields, frame->fields, frame->field_bytes) != 0)
        outcome = AGAIN;
    else
        outcome = make_room(run, frame, batch->to, run->route, batch->kind);
    if (outcome != TAKEN)
        return outcome == PASSED ? TAKEN : outcome;
    add_entry(run, frame, 0, NULL, false);
    return frame->seq ? answer(run, frame) : TAKEN;
}
