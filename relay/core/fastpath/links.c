/* Sends a batch to other nodes, as records on their links. arrivals.c receives such records.
 *
 * The Python equivalents are RemoteNodes.publish and tell, and codec.message_record. A record has this little-endian
 * format (relay/internode/codec.py), in which `origin` is the realm and the sender:
 *
 *     length u32 | op u8 | flags u8 | number u32 | origin_bytes u16 | target_bytes u16 | origin | target | a frame */

#include "lane.h"

static unsigned char *write_little(unsigned char *at, size_t value, size_t bytes)
{
    for (size_t each = 0; each < bytes; each++)
        at[each] = (unsigned char)(value >> 8 * each);
    return at + bytes;
}

/* Return the encoded sender of the batch, which `make_room` has checked. Replies have none. */
static struct span stamp_in_records(const struct run *run)
{
    return span_of(run->batch.route == NULL ? NULL : AT(AT(run->session, Session, sender), Sender, binary));
}

static size_t record_bytes(const struct run *run, PyObject *remote, const struct frame *frame)
{
    return MESSAGE_HEAD_BYTES + 1 + span_of(AT(remote, LinkRoute, realm)).size + stamp_in_records(run).size +
           span_of(AT(remote, LinkRoute, target)).size + HEADER_BYTES + frame->name.size + frame->forwarded.size +
           frame->body.size;
}

/* Reserve space for `frame` on the links of the LinkRoute `remote`, after `make_room` accepted it. If this returns
 * TAKEN, the frame must be added to the batch. */
enum outcome reserve_on_links(struct run *run, const struct frame *frame, PyObject *remote)
{
    struct batch *batch = &run->batch;
    if (batch->count && batch->remote != remote)
        return AGAIN;
    if (!IS_A(remote, LinkRoute) || span_of(AT(remote, LinkRoute, realm)).size > UINT8_MAX ||
        span_of(AT(remote, LinkRoute, target)).size > UINT16_MAX)
        return leave(run, FOR_CLUSTER);
    const size_t all = (batch->count ? batch->record_bytes : 0) + record_bytes(run, remote, frame);
    if ((int64_t)all > count_of(AT(remote, LinkRoute, bytes_max)))
        return leave(run, FOR_CLUSTER);
    if (!batch->count)
        batch->remote = Py_NewRef(remote);
    batch->record_bytes = all;
    return TAKEN;
}

/* Find the other nodes that must get the new batch of pushes or publications that starts with `frame`. */
enum outcome find_other_nodes(struct run *run, const struct frame *frame)
{
    PyObject *user = PyUnicode_DecodeUTF8((const char *)frame->user.at, (Py_ssize_t)frame->user.size, NULL);
    PyObject *remote = user == NULL ? NULL : CALL(link_route, run->lane, run->session, run->route, user);
    Py_XDECREF(user);
    if (remote == NULL)
        return FAILED;
    enum outcome outcome = frame->kind != PUSH || PyDict_GET_SIZE(run->batch.to) ? TAKEN : LEFT;
    if (remote != Py_None) /* Python adds the flags of MQTT's events, and sends its acknowledgements */
        outcome = frame->mqtt ? leave(run, FOR_CLUSTER) : reserve_on_links(run, frame, remote);
    Py_DECREF(remote);
    return outcome;
}

/* Have Python wait for the other nodes' counts for the entries that want a reply, and set their record numbers. */
static int number_entries(struct run *run, const struct receipts *receipts)
{
    struct batch *batch = &run->batch;
    PyObject *wanted = PyList_New((Py_ssize_t)receipts->count);
    for (size_t each = 0; wanted != NULL && each < receipts->count; each++) {
        PyObject *item = Py_BuildValue("(kL)", (unsigned long)receipts->seqs[each], (long long)receipts->reached[each]);
        if (item == NULL)
            Py_CLEAR(wanted);
        else
            PyList_SET_ITEM(wanted, (Py_ssize_t)each, item);
    }
    PyObject *addressed = wanted == NULL ? NULL : PyLong_FromLongLong(receipts->addressed), *numbers = NULL;
    if (addressed != NULL)
        numbers = CALL(await_counts, run->lane, run->session, batch->route, batch->remote, addressed, wanted,
                       batch->first.flags & NO_COUNT ? Py_True : Py_False);
    Py_XDECREF(addressed);
    Py_XDECREF(wanted);
    if (numbers == NULL)
        return -1;
    const bool complete = PyList_CheckExact(numbers) && (size_t)PyList_GET_SIZE(numbers) == receipts->count;
    for (size_t each = 0, next = 0; complete && each < batch->count; each++)
        if (batch->entries[each].acknowledge)
            batch->entries[each].seq = (uint32_t)count_of(PyList_GET_ITEM(numbers, next++));
    Py_DECREF(numbers);
    if (!complete)
        PyErr_SetString(PyExc_TypeError, "await_counts must return a list with one number for each request");
    return complete ? 0 : -1;
}

/* Return the records for the batch as one bytes object, or NULL on error. An entry's seq is its record's number. */
static PyObject *join_records(const struct batch *batch, PyObject *sender)
{
    const struct span realm = span_of(AT(batch->remote, LinkRoute, realm)), name = batch->first.name;
    const struct span target = span_of(AT(batch->remote, LinkRoute, target));
    const struct span stamp = span_of(sender == Py_None ? NULL : AT(sender, Sender, binary));
    const size_t op = (size_t)count_of(AT(batch->remote, LinkRoute, op)), origin_bytes = 1 + realm.size + stamp.size;
    const size_t shared = MESSAGE_HEAD_BYTES + origin_bytes + target.size + HEADER_BYTES + name.size;
    const struct entry *const end = batch->entries + batch->count;
    size_t all = 0;
    for (const struct entry *entry = batch->entries; entry < end; entry++)
        all += shared + entry->fields.size + entry->body.size;
    PyObject *joined = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)all);
    if (joined == NULL)
        return NULL;
    unsigned char *at = (unsigned char *)PyBytes_AS_STRING(joined);
    for (const struct entry *entry = batch->entries; entry < end; entry++) {
        const size_t length = shared + entry->fields.size + entry->body.size - RECORD_LENGTH_BYTES;
        at = write_little(write_little(write_little(at, length, RECORD_LENGTH_BYTES), op, 1), 0, 1);
        at = write_little(write_little(write_little(at, entry->seq, 4), origin_bytes, 2), target.size, 2);
        at = write_span(write_span(write_span(write_little(at, realm.size, 1), realm), stamp), target);
        at = write_header(at, batch->kind, entry->codec, 0, 0, name.size, entry->fields.size);
        at = write_span(write_span(write_span(at, name), entry->fields), entry->body);
    }
    return joined;
}

/* Send the batch to the nodes of `batch.remote`, after its local delivery. The `receipts` are taken over, because
 * their replies must wait for those nodes. Return -1 on error. */
int forward(struct run *run, PyObject *sender, struct receipts *receipts)
{
    if (receipts->count && number_entries(run, receipts) < 0)
        return -1;
    receipts->count = 0;
    PyObject *sent[] = {join_records(&run->batch, sender), PyLong_FromSize_t(run->batch.count)};
    const bool failed =
        !sent[0] || !sent[1] || done(PyObject_Vectorcall(AT(run->batch.remote, LinkRoute, send), sent, 2, NULL)) < 0;
    Py_XDECREF(sent[0]);
    Py_XDECREF(sent[1]);
    return failed ? -1 : 0;
}
