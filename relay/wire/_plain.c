/* The C fast path for the most common binary frames. The reference implementation is relay/wire/binary.py.
 *
 * An incoming frame is "plain" if it has no critical flags, a UTF-8 name, and only valid text and integer fields:
 *
 *     length u32 | kind u8 | codec u8 | flags u16 | seq u32 | name_bytes u8 | reserved u8 | field_bytes u16 | name | body
 *
 * An outgoing frame may also have pre-encoded sender fields, followed by the fields reached, offset and epoch of an
 * event or reply, or by the deadline of a call. These are optional, appear in that order, and are each encoded as
 * number u8 | length u16 | value.
 *
 * All other frames are left to Python, which also reports errors. These functions keep no state, accept only exact
 * types, and check every length before reading. relay/test/unit/wire/test_speedups.py compares the two implementations.
 * setup.py builds this module if a C compiler is available.
 */

#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include "frames.h"

#define VERSION 5 /* must match relay/wire/speedups.py */
#define PLAIN_FLAGS_MAX 0xFF
#define FIELDS_MAX 3
#define OFFSET 16 /* field numbers from relay/wire/kinds.py */
#define EPOCH 17
#define DEADLINE_MS 20
#define REACHED 42

/* Defined in _websocket.c. */
PyObject *websocket_mask(PyObject *module, PyObject *const *args, Py_ssize_t count);
PyObject *websocket_messages(PyObject *module, PyObject *const *args, Py_ssize_t count);

/* Returns NULL on error, without an exception if the text is not UTF-8. */
static PyObject *text_of(const unsigned char *at, Py_ssize_t size)
{
    PyObject *text = PyUnicode_DecodeUTF8((const char *)at, size, NULL);
    if (text == NULL && PyErr_ExceptionMatches(PyExc_UnicodeDecodeError))
        PyErr_Clear();
    return text;
}

/* Decode a field section. Returns NULL on error, without an exception if it is not plain. */
static PyObject *read_fields(const unsigned char *at, const unsigned char *end, const char *types)
{
    PyObject *fields = PyDict_New();
    while (fields != NULL && at < end) {
        const Py_ssize_t left = end - at - FIELD_HEAD_BYTES, size = left < 0 ? 0 : (Py_ssize_t)read_number(at + 1, 2);
        PyObject *value = NULL;
        if (size <= left && types[*at] == 't')
            value = text_of(at + FIELD_HEAD_BYTES, size);
        else if (size <= left && types[*at] == 'u' && size >= 1 && size <= 8)
            value = PyLong_FromUnsignedLongLong(read_number(at + FIELD_HEAD_BYTES, (size_t)size));
        PyObject *number = value == NULL ? NULL : PyLong_FromLong(*at);
        const Py_ssize_t before = PyDict_GET_SIZE(fields);
        if (number == NULL || PyDict_SetItem(fields, number, value) < 0 || PyDict_GET_SIZE(fields) == before)
            Py_CLEAR(fields);
        else
            at += FIELD_HEAD_BYTES + size;
        Py_XDECREF(number);
        Py_XDECREF(value);
    }
    return fields;
}

/* Decode the frame at `at`, whose lengths have been checked. Returns NULL on error, without an exception if it is not
 * plain. */
static PyObject *message_of(PyObject *make, const unsigned char *at, const unsigned char *end, const char *types)
{
    /* kind, name, body, codec, flags, seq, fields: the order of Message's fields */
    PyObject *fields[7] = {NULL};
    PyObject *message = NULL;
    const unsigned char *const section = at + STREAM_BYTES + at[12], *const body = section + read_number(at + 14, 2);

    fields[1] = text_of(at + STREAM_BYTES, at[12]);
    if (fields[1] == NULL || (body > section && (fields[6] = read_fields(section, body, types)) == NULL)) {
        Py_XDECREF(fields[1]);
        return NULL;
    }
    fields[0] = PyLong_FromLong(at[4]);
    fields[2] = PyBytes_FromStringAndSize((const char *)body, end - body);
    fields[3] = PyLong_FromLong(at[5]);
    fields[4] = PyLong_FromLong(at[6] << 8 | at[7]);
    fields[5] = PyLong_FromUnsignedLong((unsigned long)read_number(at + 8, 4));
    if (fields[0] && fields[2] && fields[3] && fields[4] && fields[5])
        message = PyObject_Vectorcall(make, fields, fields[6] == NULL ? 6 : 7, NULL);
    for (int each = 0; each < 7; each++)
        Py_XDECREF(fields[each]);
    return message;
}

PyDoc_STRVAR(take_doc,
             "take(data, at, length_max, make, messages, types=None)\n--\n\n"
             "Append make(kind, name, body, codec, flags, seq[, fields]) to messages for each plain frame in\n"
             "data[at:]. types has a byte for each of the 256 field numbers: t for text and u for an integer.\n"
             "Without it, no frame with fields is plain.\n"
             "Return the offset of the first frame that is not plain, is incomplete or exceeds length_max.");

static PyObject *take(PyObject *module, PyObject *const *args, Py_ssize_t count)
{
    const bool has_types = count == 6 && PyBytes_CheckExact(args[5]) && PyBytes_GET_SIZE(args[5]) == 256;
    const char *types = has_types ? PyBytes_AS_STRING(args[5]) : NULL;
    if (count != 5 + has_types || !PyBytes_CheckExact(args[0]) || !PyList_CheckExact(args[4])) {
        PyErr_SetString(PyExc_TypeError, "take(bytes, int, int, callable, list[, 256 bytes])");
        return NULL;
    }
    const unsigned char *data = (const unsigned char *)PyBytes_AS_STRING(args[0]);
    const Py_ssize_t size = PyBytes_GET_SIZE(args[0]);
    Py_ssize_t at = PyLong_AsSsize_t(args[1]);
    const Py_ssize_t length_max = PyLong_AsSsize_t(args[2]);
    if (PyErr_Occurred())
        return NULL;
    if (at < 0 || at > size) {
        PyErr_SetString(PyExc_ValueError, "at is outside of data");
        return NULL;
    }
    while (size - at >= STREAM_BYTES) {
        const unsigned char *frame = data + at;
        const uint32_t length = (uint32_t)read_number(frame, LENGTH_BYTES);
        const Py_ssize_t name_bytes = frame[12], field_bytes = (Py_ssize_t)read_number(frame + 14, 2);
        /* Check that the frame fits in the data (so its length fits Py_ssize_t), and holds all but its body. */
        if ((uint64_t)length > (uint64_t)(size - at - LENGTH_BYTES) || (Py_ssize_t)length > length_max ||
            (Py_ssize_t)length < HEADER_BYTES + name_bytes + field_bytes)
            break;
        if (frame[6] || (field_bytes && !has_types))
            break; /* flags over PLAIN_FLAGS_MAX, or fields */
        PyObject *message = message_of(args[3], frame, frame + LENGTH_BYTES + length, types);
        if (message == NULL) {
            if (PyErr_Occurred())
                return NULL;
            break;
        }
        const int failed = PyList_Append(args[4], message);
        Py_DECREF(message);
        if (failed)
            return NULL;
        at += LENGTH_BYTES + (Py_ssize_t)length;
    }
    return PyLong_FromSsize_t(at);
}

/* Convert an int from 0 to `most`. Returns -1 for any other object. */
static int64_t number_of(PyObject *object, int64_t most)
{
    int overflow;
    if (!PyLong_CheckExact(object))
        return -1;
    const long long value = PyLong_AsLongLongAndOverflow(object, &overflow);
    return overflow || value < 0 || value > most ? -1 : value;
}

/* A field to encode. Its value is `bytes` long, and is either `text` or the big-endian `number`. */
struct field {
    unsigned char id;
    Py_ssize_t bytes;
    const char *text; /* NULL: a number */
    uint64_t number;
};

/* Extract the fields {}, {deadline_ms}, {reached}, {offset, epoch} or {reached, offset, epoch}. Returns their count, -1
 * for any other combination, or -2 with an exception. `found` borrows from `fields`. */
static int fields_of(PyObject *fields, struct field *found)
{
    static const unsigned char order[FIELDS_MAX] = {REACHED, OFFSET, EPOCH};
    PyObject *key, *value;
    Py_ssize_t place = 0;
    int count = 0;
    if (fields == Py_None)
        return 0;
    if (!PyDict_CheckExact(fields) || PyDict_GET_SIZE(fields) > FIELDS_MAX)
        return -1;
    const int first = PyDict_GET_SIZE(fields) == 2;
    while (PyDict_Next(fields, &place, &key, &value)) {
        struct field *field = found + count;
        const int64_t id = number_of(key, 0x7F);
        const bool is_deadline = id == DEADLINE_MS && PyDict_GET_SIZE(fields) == 1;
        if (!is_deadline && (first + count >= FIELDS_MAX || id != order[first + count]))
            return -1;
        field->id = (unsigned char)id;
        field->text = NULL;
        count++;
        if (field->id == EPOCH) {
            if (!PyUnicode_CheckExact(value))
                return -1;
            field->text = PyUnicode_AsUTF8AndSize(value, &field->bytes);
            if (field->text == NULL) {
                if (!PyErr_ExceptionMatches(PyExc_UnicodeEncodeError))
                    return -2;
                PyErr_Clear();
                return -1;
            }
        } else {
            const int64_t number = number_of(value, INT64_MAX);
            if (number < 0)
                return -1;
            field->number = (uint64_t)number;
            field->bytes = 1;
            for (uint64_t left = field->number >> 8; left; left >>= 8)
                field->bytes++;
        }
    }
    return count;
}

static unsigned char *write_field(unsigned char *at, const struct field *field)
{
    at[0] = field->id;
    at[1] = (unsigned char)(field->bytes >> 8);
    at[2] = (unsigned char)field->bytes;
    at += FIELD_HEAD_BYTES;
    if (field->text != NULL)
        memcpy(at, field->text, (size_t)field->bytes);
    else
        write_number(at, field->number, (size_t)field->bytes);
    return at + field->bytes;
}

PyDoc_STRVAR(frame_doc,
             "frame(kind, codec, flags, seq, name, body, section, fields, framing=0)\n--\n\n"
             "Encode a frame with the prefix that framing selects. Return None if Python must encode it.\n"
             "section is the pre-encoded fields, or None.");

static PyObject *frame(PyObject *module, PyObject *const *args, Py_ssize_t count)
{
    const int64_t framing = count == 9 ? number_of(args[8], IN_WEBSOCKET) : count == 8 ? ON_STREAM : -1;
    if (framing < 0) {
        PyErr_SetString(PyExc_TypeError, "frame(kind, codec, flags, seq, name, body, section, fields, framing=0)");
        return NULL;
    }
    const int64_t kind = number_of(args[0], 0xFF), codec = number_of(args[1], 0xFF);
    const int64_t flags = number_of(args[2], 0xFFFF), seq = number_of(args[3], 0xFFFFFFFF);
    if (kind < 0 || codec < 0 || flags < 0 || seq < 0 || !PyUnicode_CheckExact(args[4]) ||
        !PyBytes_CheckExact(args[5]) || (args[6] != Py_None && !PyBytes_CheckExact(args[6])))
        Py_RETURN_NONE;
    struct field fields[FIELDS_MAX];
    const int field_count = fields_of(args[7], fields);
    if (field_count == -2)
        return NULL;
    if (field_count < 0)
        Py_RETURN_NONE;
    const Py_ssize_t stamped_bytes = args[6] == Py_None ? 0 : PyBytes_GET_SIZE(args[6]);
    Py_ssize_t section_bytes = stamped_bytes;
    for (int each = 0; each < field_count; each++) {
        if (section_bytes > FIELD_SECTION_BYTES_MAX || fields[each].bytes > FIELD_SECTION_BYTES_MAX)
            Py_RETURN_NONE;
        section_bytes += FIELD_HEAD_BYTES + fields[each].bytes;
    }
    if (section_bytes > FIELD_SECTION_BYTES_MAX)
        Py_RETURN_NONE;
    Py_ssize_t name_bytes;
    const char *name = PyUnicode_AsUTF8AndSize(args[4], &name_bytes);
    if (name == NULL) {
        if (!PyErr_ExceptionMatches(PyExc_UnicodeEncodeError))
            return NULL;
        PyErr_Clear();
        Py_RETURN_NONE;
    }
    const Py_ssize_t body_bytes = PyBytes_GET_SIZE(args[5]);
    if (name_bytes > NAME_BYTES_MAX ||
        (uint64_t)body_bytes > UINT32_MAX - HEADER_BYTES - NAME_BYTES_MAX - FIELD_SECTION_BYTES_MAX ||
        body_bytes > PY_SSIZE_T_MAX - PREFIX_BYTES_MAX - HEADER_BYTES - NAME_BYTES_MAX - FIELD_SECTION_BYTES_MAX)
        Py_RETURN_NONE;
    const size_t size = (size_t)(HEADER_BYTES + name_bytes + section_bytes + body_bytes);
    PyObject *made = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)(prefix_bytes((enum framing)framing, size) + size));
    if (made == NULL)
        return NULL;
    unsigned char *out = write_prefix((unsigned char *)PyBytes_AS_STRING(made), (enum framing)framing, size);
    out = write_header(out, (unsigned)kind, (unsigned)codec, (unsigned)flags, (uint32_t)seq, (size_t)name_bytes,
                       (size_t)section_bytes);
    memcpy(out, name, (size_t)name_bytes);
    out += name_bytes;
    if (stamped_bytes)
        memcpy(out, PyBytes_AS_STRING(args[6]), (size_t)stamped_bytes);
    out += stamped_bytes;
    for (int each = 0; each < field_count; each++)
        out = write_field(out, fields + each);
    memcpy(out, PyBytes_AS_STRING(args[5]), (size_t)body_bytes);
    return made;
}

PyDoc_STRVAR(mask_doc,
             "mask(payload, mask)\n--\n\n"
             "Mask or unmask payload with the four-byte mask. Return None unless both are exactly of type bytes.");

PyDoc_STRVAR(messages_doc,
             "messages(data, at, size_max, events)\n--\n\n"
             "Append (opcode, payload) to events for each masked, unfragmented WebSocket message in data[at:] of at\n"
             "most size_max bytes. Return the offset of the first other frame.");

static PyMethodDef methods[] = {
    {"mask", (PyCFunction)(void (*)(void))websocket_mask, METH_FASTCALL, mask_doc},
    {"messages", (PyCFunction)(void (*)(void))websocket_messages, METH_FASTCALL, messages_doc},
    {"take", (PyCFunction)(void (*)(void))take, METH_FASTCALL, take_doc},
    {"frame", (PyCFunction)(void (*)(void))frame, METH_FASTCALL, frame_doc},
    {NULL, NULL, 0, NULL},
};

static int prepare(PyObject *module) { return PyModule_AddIntConstant(module, "VERSION", VERSION); }

static PyModuleDef_Slot slots[] = {{Py_mod_exec, prepare}, {0, NULL}};

static struct PyModuleDef definition = {
    PyModuleDef_HEAD_INIT,
    .m_name = "relay.wire._plain",
    .m_doc = "The C fast path for binary and WebSocket framing. See relay.wire.speedups.",
    .m_methods = methods,
    .m_slots = slots,
};

PyMODINIT_FUNC PyInit__plain(void) { return PyModuleDef_Init(&definition); }
