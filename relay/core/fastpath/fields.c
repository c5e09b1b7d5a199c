/* The fields that the fast path understands: a user, a deadline, metadata, a publication's conflation key and TTL, a
 * position in a history, and the counts in an acknowledgement.
 *
 * They are always held in the binary encoding. A frame with any other field takes the slow path, as does one whose
 * fields Python would reject, change or encode differently. The Python equivalent is Hub.forwarded_fields. */

#include "lane.h"

#define NUMBER_BYTES_MAX 7
#define NUMBER_COST 11 /* what Hub.forwarded_fields counts for a number */
#define METADATA_ENTRIES_MAX 32

bool next_field(struct span *section, unsigned *number, struct span *value)
{
    if (section->size < FIELD_HEAD_BYTES)
        return false;
    const size_t size = (size_t)read_number(section->at + 1, 2);
    if (size > section->size - FIELD_HEAD_BYTES)
        return false;
    *number = section->at[0];
    *value = (struct span){section->at + FIELD_HEAD_BYTES, size};
    *section = (struct span){value->at + size, section->size - FIELD_HEAD_BYTES - size};
    return true;
}

bool next_pair(struct span *map, struct span *key, struct span *value)
{
    if (!map->size || map->size < 3 + (size_t)map->at[0])
        return false;
    *key = (struct span){map->at + 1, map->at[0]};
    *value = (struct span){key->at + key->size + 2, (size_t)read_number(key->at + key->size, 2)};
    if (value->size > map->size - 3 - key->size)
        return false;
    *map = (struct span){value->at + value->size, map->size - 3 - key->size - value->size};
    return true;
}

unsigned char *write_number_field(unsigned char *at, unsigned number, uint64_t value)
{
    size_t bytes = 1;
    while (bytes < 8 && value >> 8 * bytes)
        bytes++;
    return write_number(write_number(write_number(at, number, 1), bytes, 2), value, bytes);
}

static bool starts_with(struct span text, const char *prefix)
{
    return text.size >= strlen(prefix) && memcmp(text.at, prefix, strlen(prefix)) == 0;
}

/* Return the cost of the metadata `map` in a resume buffer, as buffered_bytes does, or -1 to leave it to Python. */
static int64_t metadata_cost(struct span map)
{
    struct span keys[METADATA_ENTRIES_MAX], value;
    int64_t cost = 0;
    size_t count = 0;
    for (; map.size; count++) {
        struct span *key = keys + count;
        if (count == METADATA_ENTRIES_MAX || !next_pair(&map, key, &value) || !key->size || !is_utf8(*key) ||
            !is_utf8(value) || starts_with(*key, "relay.") || starts_with(*key, "wamp.disclose") ||
            starts_with(*key, "centrifuge.info"))
            return -1;
        for (size_t each = 0; each < count; each++)
            if (is_same(keys[each], *key))
                return -1;
        cost += KEPT_ENTRY + (int64_t)(characters(*key) + characters(value));
    }
    return count ? cost : -1;
}

/* Return whether `value` is a number that fits in an int64_t, encoded as Python would encode it. */
static bool is_canonical_number(struct span value)
{
    return value.size && value.size <= NUMBER_BYTES_MAX && (value.size == 1 || value.at[0]);
}

/* Fill in the user, the deadline and the forwarded fields of `frame`. Return false if it must take the slow path. */
bool read_fields(struct frame *frame, int64_t forwarded_bytes_max)
{
    struct span section = frame->fields, value, metadata = {0}, conflation_key = {0};
    bool has_ttl = false;
    unsigned number;
    frame->deadline_ms = NO_DEADLINE;
    while (section.size) {
        if (!next_field(&section, &number, &value))
            return false;
        if (number == USER && frame->kind == PUSH && frame->user.at == NULL) {
            frame->user = value;
        } else if (number == DEADLINE_MS && frame->kind == PULL && frame->deadline_ms == NO_DEADLINE) {
            if (!is_canonical_number(value))
                return false;
            frame->deadline_ms = (int64_t)read_number(value.at, value.size);
        } else if (number == METADATA && !metadata.size && (frame->metadata_cost = metadata_cost(value)) > 0) {
            metadata = (struct span){value.at - FIELD_HEAD_BYTES, value.size + FIELD_HEAD_BYTES};
        } else if (number == TTL_MS && frame->kind == PUBLISH && !has_ttl && is_canonical_number(value)) {
            has_ttl = true;
        } else if (number == CONFLATION_KEY && frame->kind == PUBLISH && !conflation_key.size) {
            if (!value.size || !is_utf8(value))
                return false;
            conflation_key = value;
        } else {
            return false;
        }
    }
    frame->field_bytes = frame->user.size + (metadata.size ? metadata.size - FIELD_HEAD_BYTES : 0);
    frame->forwarded = frame->kind == PUSH ? metadata : frame->fields;
    frame->is_droppable = has_ttl || conflation_key.size;
    if (!metadata.size && !frame->is_droppable)
        return true;

    int64_t size = (int64_t)metadata.size;
    if (has_ttl || frame->deadline_ms != NO_DEADLINE) /* no kind of frame has both */
        size += NUMBER_COST;
    if (conflation_key.size) {
        size += FIELD_HEAD_BYTES + (int64_t)conflation_key.size;
        frame->field_bytes += conflation_key.size;
        frame->metadata_cost += (int64_t)characters(conflation_key);
    }
    return size <= forwarded_bytes_max && size <= FIELD_SECTION_BYTES_MAX / 4;
}

/* Set `table[key] = value`, and release both, either of which may be NULL after an error. Return -1 on error. */
static int put(PyObject *table, PyObject *key, PyObject *value)
{
    const int failed = key == NULL || value == NULL ? -1 : PyDict_SetItem(table, key, value);
    Py_XDECREF(key);
    Py_XDECREF(value);
    return failed;
}

static PyObject *text_object(struct span text)
{
    return PyUnicode_DecodeUTF8((const char *)text.at, (Py_ssize_t)text.size, NULL);
}

static PyObject *map_object(struct span map)
{
    PyObject *found = PyDict_New();
    for (struct span key, value; found != NULL && next_pair(&map, &key, &value);) {
        PyObject *name = text_object(key);
        if (put(found, name, name == NULL ? NULL : text_object(value)) < 0)
            Py_CLEAR(found);
    }
    return found;
}

/* Return the outgoing fields `section` as a dict for Message.fields, or NULL on error. */
PyObject *fields_object(struct span section)
{
    const int collects = PyGC_Disable(); /* finalizers must not run in the middle of a batch */
    PyObject *found = PyDict_New();
    unsigned number;
    for (struct span value; found != NULL && next_field(&section, &number, &value);) {
        const bool is_text = number == EPOCH || number == CONFLATION_KEY;
        PyObject *object = number == METADATA ? map_object(value)
                           : is_text          ? text_object(value)
                                              : PyLong_FromUnsignedLongLong(read_number(value.at, value.size));
        if (put(found, object == NULL ? NULL : PyLong_FromLong(number), object) < 0)
            Py_CLEAR(found);
    }
    if (collects)
        PyGC_Enable();
    return found;
}
