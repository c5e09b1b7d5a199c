/* The C fast path for WebSocket masking and unfragmented client messages, which is part of relay.wire._plain.
 * The reference implementation, relay/wire/websocket.py, handles all other frames and reports errors. */

#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include "frames.h"

static PyObject *unmasked(const unsigned char *payload, size_t size, const unsigned char *mask)
{
    PyObject *made = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)size);
    if (made != NULL)
        unmask((unsigned char *)PyBytes_AS_STRING(made), payload, size, mask);
    return made;
}

PyObject *websocket_mask(PyObject *module, PyObject *const *args, Py_ssize_t count)
{
    if (count != 2 || !PyBytes_CheckExact(args[0]) || !PyBytes_CheckExact(args[1]) ||
        PyBytes_GET_SIZE(args[1]) != MASK_BYTES)
        Py_RETURN_NONE;
    return unmasked((const unsigned char *)PyBytes_AS_STRING(args[0]), (size_t)PyBytes_GET_SIZE(args[0]),
                    (const unsigned char *)PyBytes_AS_STRING(args[1]));
}

/* Returns 1 if the payload is valid UTF-8, 0 if not, or -1 with an exception. */
static int is_text(PyObject *payload)
{
    PyObject *text = PyUnicode_DecodeUTF8(PyBytes_AS_STRING(payload), PyBytes_GET_SIZE(payload), NULL);
    if (text != NULL) {
        Py_DECREF(text);
        return 1;
    }
    if (!PyErr_ExceptionMatches(PyExc_UnicodeDecodeError))
        return -1;
    PyErr_Clear();
    return 0;
}

PyObject *websocket_messages(PyObject *module, PyObject *const *args, Py_ssize_t count)
{
    if (count != 4 || !PyBytes_CheckExact(args[0]) || !PyList_CheckExact(args[3])) {
        PyErr_SetString(PyExc_TypeError, "messages(bytes, int, int, list)");
        return NULL;
    }
    const unsigned char *data = (const unsigned char *)PyBytes_AS_STRING(args[0]);
    const size_t end = (size_t)PyBytes_GET_SIZE(args[0]);
    size_t at = PyLong_AsSize_t(args[1]);
    const size_t size_max = PyErr_Occurred() ? 0 : PyLong_AsSize_t(args[2]);
    if (PyErr_Occurred())
        return NULL;
    if (at > end) {
        PyErr_SetString(PyExc_ValueError, "at is outside of data");
        return NULL;
    }
    while (at < end && (data[at] == WHOLE_TEXT || data[at] == WHOLE_BINARY)) {
        size_t size;
        const size_t begin = masked_payload(data + at, end - at, size_max, &size);
        if (!begin)
            break;
        PyObject *payload = unmasked(data + at + begin, size, data + at + begin - MASK_BYTES);
        if (payload == NULL)
            return NULL;
        int taken = data[at] == WHOLE_TEXT ? is_text(payload) : 1;
        if (taken > 0) {
            PyObject *opcode = PyLong_FromLong(data[at] & 0x0F);
            PyObject *event = opcode == NULL ? NULL : PyTuple_Pack(2, opcode, payload);
            if (event == NULL || PyList_Append(args[3], event) < 0)
                taken = -1;
            Py_XDECREF(opcode);
            Py_XDECREF(event);
        }
        Py_DECREF(payload);
        if (taken < 0)
            return NULL;
        if (!taken)
            break;
        at += begin + size;
    }
    return PyLong_FromSize_t(at);
}
