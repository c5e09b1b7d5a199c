/* The fast path for channels with an in-memory history. Python stores a whole batch, and this file adds each event's
 * position to its fields.
 *
 * The Python equivalent is HistoryManager.try_fast_append. */

#include "lane.h"

/* Pass the bodies and codecs of the batch to Python. Return its result, or NULL on error. */
static PyObject *store_bodies(struct run *run, struct positions *positions)
{
    struct batch *batch = &run->batch;
    unsigned char codecs[ENTRIES_MAX];
    if ((positions->bodies = PyTuple_New((Py_ssize_t)batch->count)) == NULL)
        return NULL;
    for (size_t each = 0; each < batch->count; each++) {
        struct entry *entry = batch->entries + each;
        if ((entry->whole = bytes_of(entry->body)) == NULL) /* shared with the resume buffers */
            return NULL;
        PyTuple_SET_ITEM(positions->bodies, each, entry->whole);
        codecs[each] = (unsigned char)entry->codec;
    }
    PyObject *packed = bytes_of((struct span){codecs, batch->count});
    PyObject *result =
        packed == NULL ? NULL : CALL(append_to_history, run->lane, run->session, batch->route, positions->bodies, packed);
    Py_XDECREF(packed);
    return result;
}

/* Add the batch to its channel's history, and point the fields of its entries into `positions`. Return -1 on error. */
int remember(struct run *run, struct positions *positions)
{
    struct batch *batch = &run->batch;
    const int collects = PyGC_Disable(); /* finalizers must not run in the middle of a batch */
    PyObject *result = store_bodies(run, positions);
    if (collects)
        PyGC_Enable();
    unsigned long long offset;
    const char *epoch;
    Py_ssize_t size;
    if (result == NULL || !PyArg_ParseTuple(result, "Ks#", &offset, &epoch, &size)) {
        Py_XDECREF(result);
        return -1;
    }
    for (size_t each = 0; each < batch->count && size <= EPOCH_BYTES_MAX; each++) {
        unsigned char *const begin = positions->fields[each], *at = write_number_field(begin, OFFSET, offset + each);
        at = write_number(write_number(at, EPOCH, 1), (uint64_t)size, 2);
        at = write_span(at, (struct span){(const unsigned char *)epoch, (size_t)size});
        batch->entries[each].fields = (struct span){begin, (size_t)(at - begin)};
    }
    Py_DECREF(result);
    if (size > EPOCH_BYTES_MAX) {
        PyErr_SetString(PyExc_ValueError, "the epoch of an in-memory history is too long");
        return -1;
    }
    positions->cost = size;
    batch->kept_bytes += (int64_t)batch->count * size;
    return 0;
}
