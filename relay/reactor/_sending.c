/* The C fast path of CoalescedOutput.flush (writer.py), which sends directly to the socket.
 *
 * With many connections a stream's memory is not cached, and going through uvloop's transport, its buffer list and
 * libuv's handle costs three more cache misses. `send` also avoids the inode access that `write` makes in the kernel.
 * All other cases, including errors, are left to `flush` and uvloop.
 */

#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <stdbool.h>
#include <structmember.h>
#include <sys/socket.h>

#define VERSION 1 /* must match relay/reactor/sending.py */

enum { BLOCKED, DESCRIPTOR, ON_DRAIN, OUT, SIZE, SLOTS };
static const char *const names[SLOTS] = {"_blocked", "_descriptor", "_on_drain", "_out", "_size"};
static Py_ssize_t places[SLOTS];
static PyTypeObject *output; /* CoalescedOutput; NULL until `prepare` */
static PyObject *nothing;    /* its shared empty list */

#define AT(stream, slot) (*(PyObject **)((char *)(stream) + places[slot]))

/* Returns 1 if all of the stream's output was sent, 0 if it still needs `flush`, or -1 with an exception. */
static int send_plain(PyObject *stream)
{
    if (output == NULL || !PyObject_TypeCheck(stream, output))
        return 0;
    PyObject *out = AT(stream, OUT), *number = AT(stream, DESCRIPTOR);
    const bool plain = AT(stream, BLOCKED) == Py_False && AT(stream, ON_DRAIN) == Py_False && out != NULL &&
                       PyList_CheckExact(out) && PyList_GET_SIZE(out) == 1 && PyBytes_Check(PyList_GET_ITEM(out, 0)) &&
                       number != NULL && PyLong_CheckExact(number);
    if (!plain)
        return 0;
    int overflow;
    const long descriptor = PyLong_AsLongAndOverflow(number, &overflow);
    if (descriptor < 0 || descriptor > INT_MAX)
        return 0;
    const char *data = PyBytes_AS_STRING(PyList_GET_ITEM(out, 0));
    const Py_ssize_t size = PyBytes_GET_SIZE(PyList_GET_ITEM(out, 0));
    /* This never blocks, so keep the GIL, as uvloop does. */
    const ssize_t sent = send((int)descriptor, data, (size_t)size, MSG_DONTWAIT);
    if (sent <= 0)
        return 0;
    PyObject *rest = sent == size ? Py_NewRef(nothing) : Py_BuildValue("[y#]", data + sent, size - sent);
    PyObject *rest_bytes = rest == NULL ? NULL : PyLong_FromSsize_t(size - sent);
    if (rest_bytes == NULL) {
        Py_XDECREF(rest);
        return -1;
    }
    Py_XSETREF(AT(stream, SIZE), rest_bytes);
    Py_SETREF(AT(stream, OUT), rest);
    return sent == size;
}

PyDoc_STRVAR(next_unsent_doc,
             "next_unsent(streams, default)\n--\n\n"
             "Like next(), but send and skip each stream whose output is one piece that its socket accepts.");

static PyObject *next_unsent(PyObject *module, PyObject *const *args, Py_ssize_t count)
{
    if (count != 2 || !PyIter_Check(args[0])) {
        PyErr_SetString(PyExc_TypeError, "next_unsent(iterator, default)");
        return NULL;
    }
    for (PyObject *stream; (stream = PyIter_Next(args[0])) != NULL;) {
        const int sent = send_plain(stream);
        if (!sent)
            return stream;
        Py_DECREF(stream);
        if (sent < 0)
            return NULL;
    }
    return PyErr_Occurred() ? NULL : Py_NewRef(args[1]);
}

PyDoc_STRVAR(prepare_doc,
             "prepare(output, nothing)\n--\n\n"
             "Look up the slots of CoalescedOutput, which enables the fast path. nothing is its shared empty list.");

static PyObject *prepare(PyObject *module, PyObject *args)
{
    PyTypeObject *type;
    PyObject *empty;
    if (!PyArg_ParseTuple(args, "O!O!", &PyType_Type, &type, &PyList_Type, &empty))
        return NULL;
    Py_CLEAR(output);
    for (int slot = 0; slot < SLOTS; slot++) {
        PyObject *found = PyObject_GetAttrString((PyObject *)type, names[slot]);
        if (found == NULL)
            return NULL;
        const bool is_slot = Py_IS_TYPE(found, &PyMemberDescr_Type) && PyType_IsSubtype(type, PyDescr_TYPE(found)) &&
                             ((PyMemberDescrObject *)found)->d_member->type == T_OBJECT_EX;
        places[slot] = is_slot ? ((PyMemberDescrObject *)found)->d_member->offset : 0;
        Py_DECREF(found);
        if (!is_slot)
            return PyErr_Format(PyExc_TypeError, "%s.%s is not a slot", type->tp_name, names[slot]);
    }
    Py_XSETREF(nothing, Py_NewRef(empty));
    output = (PyTypeObject *)Py_NewRef(type);
    Py_RETURN_NONE;
}

static PyMethodDef methods[] = {
    {"prepare", prepare, METH_VARARGS, prepare_doc},
    {"next_unsent", (PyCFunction)(void (*)(void))next_unsent, METH_FASTCALL, next_unsent_doc},
    {NULL, NULL, 0, NULL},
};

static struct PyModuleDef definition = {
    PyModuleDef_HEAD_INIT,
    .m_name = "relay.reactor._sending",
    .m_doc = "The C fast path for flushing streams. See relay.reactor.sending.",
    .m_size = -1, /* the slot offsets are global to the process */
    .m_methods = methods,
};

PyMODINIT_FUNC PyInit__sending(void)
{
    PyObject *module = PyModule_Create(&definition);
    if (module != NULL && PyModule_AddIntConstant(module, "VERSION", VERSION) < 0)
        Py_CLEAR(module);
    return module;
}
