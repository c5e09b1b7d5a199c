/* The module relay.reactor._sending: the fast path of JoinedOutput.flush (outgoing.py), straight to the socket.
 *
 * With many connections nothing of a stream is in the processor's caches, and uvloop's transport, its list of buffers
 * and libuv's handle are three more waits for memory; `write` has the kernel look at the file's inode, `send` does not.
 * Whatever is not plain, errors too, is left to `flush`, and so to uvloop.
 */

#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <stdbool.h>
#include <structmember.h>
#include <sys/socket.h>

#define VERSION 1 /* relay/reactor/sending.py takes this one only */

enum { BLOCKED, DESCRIPTOR, ON_DRAIN, OUT, SIZE, SLOTS };
static const char *const names[SLOTS] = {"_blocked", "_descriptor", "_on_drain", "_out", "_size"};
static Py_ssize_t places[SLOTS];
static PyTypeObject *output; /* JoinedOutput; NULL until `prepare` */
static PyObject *nothing;    /* its list without pieces */

#define AT(stream, slot) (*(PyObject **)((char *)(stream) + places[slot]))

/* 1: all that `stream` had is sent; 0: it needs its `flush`, for what is left; -1 with an exception. */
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
    /* It never waits, so the interpreter's lock is kept, as uvloop keeps it. */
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
             "As next, but streams that have one piece for a socket that takes it are sent and passed over.");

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
             "Find the slots of the class JoinedOutput; nothing is its list without pieces. Until then none is sent.");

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
            return PyErr_Format(PyExc_TypeError, "%s.%s is no slot", type->tp_name, names[slot]);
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
    .m_doc = "The sends at the end of a turn, compiled; see relay.reactor.sending.",
    .m_size = -1, /* the places are the process's */
    .m_methods = methods,
};

PyMODINIT_FUNC PyInit__sending(void)
{
    PyObject *module = PyModule_Create(&definition);
    if (module != NULL && PyModule_AddIntConstant(module, "VERSION", VERSION) < 0)
        Py_CLEAR(module);
    return module;
}
