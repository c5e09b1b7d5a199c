/* Defines the module relay.core.fastpath._lane, and finds the slot offsets of the core's classes. */

#include "lane.h"

#include <structmember.h>

#define VERSION 4 /* must match VERSION in relay/core/fastpath/extension.py */

struct shapes shapes;

int increase(PyObject **place, int64_t more)
{
    if (!more)
        return 0;
    const int64_t before = count_of(*place);
    PyObject *sum = PyLong_FromLongLong(before < 0 ? more : before + more);
    if (sum != NULL && before < 0) /* not a plain count, so use Python's addition */
        Py_SETREF(sum, PyNumber_Add(*place == NULL ? Py_None : *place, sum));
    if (sum == NULL)
        return -1;
    Py_XSETREF(*place, sum);
    return 0;
}

static PyTypeObject *class_of(PyObject *classes, const char *name)
{
    PyObject *found = PyDict_GetItemString(classes, name);
    if (found != NULL && PyType_Check(found))
        return (PyTypeObject *)found;
    PyErr_Format(PyExc_TypeError, "the class %s is missing", name);
    return NULL;
}

/* Return the offset of the slot `name` in instances of `type`, or -1 on error. */
static Py_ssize_t place_of(PyTypeObject *type, const char *name)
{
    PyObject *found = PyObject_GetAttrString((PyObject *)type, name);
    if (found == NULL)
        return -1;
    Py_ssize_t place = -1;
    if (Py_IS_TYPE(found, &PyMemberDescr_Type) && PyType_IsSubtype(type, PyDescr_TYPE(found)) &&
        ((PyMemberDescrObject *)found)->d_member->type == T_OBJECT_EX)
        place = ((PyMemberDescrObject *)found)->d_member->offset;
    else
        PyErr_Format(PyExc_TypeError, "%s.%s is no slot", type->tp_name, name);
    Py_DECREF(found);
    return place;
}

PyDoc_STRVAR(prepare_doc,
             "prepare(classes)\n--\n\n"
             "Find the slots of the core's classes, which are given by name. Until then no object is taken for one.");

static PyObject *prepare(PyObject *module, PyObject *classes)
{
    if (!PyDict_CheckExact(classes)) {
        PyErr_SetString(PyExc_TypeError, "prepare(dict)");
        return NULL;
    }
    struct shapes found = shapes;
#define X(type)                                                                                                       \
    if ((found.type = class_of(classes, #type)) == NULL)                                                               \
        return NULL;
    CLASSES(X)
#undef X
#define X(type, slot)                                                                                                 \
    if ((found.type##_##slot = place_of(found.type, #slot)) < 0)                                                       \
        return NULL;
    SLOTS(X)
#undef X
    if (shapes.FastPath != NULL) {
        PyErr_SetString(PyExc_RuntimeError, "the lane is prepared already"); /* a run may be in progress */
        return NULL;
    }
#define X(type) Py_INCREF(found.type);
    CLASSES(X)
#undef X
    shapes = found;
    Py_RETURN_NONE;
}

PyDoc_STRVAR(run_doc,
             "run(lane, connection, data, size_max, masked)\n--\n\n"
             "Carry out the frames of data, or give them to connection.receive; masked: each is a message of a\n"
             "WebSocket's client. Returns where the first begins that is not whole, broken, larger than size_max or\n"
             "another frame of WebSocket, or that came behind the end of the peer.");

PyDoc_STRVAR(arrive_doc,
             "arrive(lane, batch, at, origins, users, failed)\n--\n\n"
             "Deliver the plain pushes of another node's batch from at on; failed(error) hears of one that has raised.\n"
             "origins gives realm and sender by their bytes, users the user of a target. Returns where the records\n"
             "begin and end that have to go the long way before the next such push.");

PyDoc_STRVAR(spread_doc,
             "spread(message, receivers, skip, key, flags, cost, kept_bytes_max, frames, others)\n--\n\n"
             "The loop of Hub.deliver over the dict receivers; who needs a closer look is appended to others. frames\n"
             "gets the message by encoding. Returns how many it reached, and their bytes. cost: as in release.");

PyDoc_STRVAR(release_doc,
             "release(kept, count, cost)\n--\n\n"
             "Take count messages from the left of the deque kept; returns what they have cost, asking cost(message)\n"
             "unless it is a session frame whose fields are numbers and texts.");

static PyMethodDef methods[] = {
    {"prepare", prepare, METH_O, prepare_doc},
    {"run", (PyCFunction)(void (*)(void))lane_run, METH_FASTCALL, run_doc},
    {"arrive", (PyCFunction)(void (*)(void))lane_arrive, METH_FASTCALL, arrive_doc},
    {"spread", (PyCFunction)(void (*)(void))lane_spread, METH_FASTCALL, spread_doc},
    {"release", (PyCFunction)(void (*)(void))lane_release, METH_FASTCALL, release_doc},
    {NULL, NULL, 0, NULL},
};

static struct PyModuleDef definition = {
    PyModuleDef_HEAD_INIT,
    .m_name = "relay.core.fastpath._lane",
    .m_doc = "The lane, compiled; see relay.core.fastpath.route_cache.",
    .m_size = -1, /* `shapes` is global to the process */
    .m_methods = methods,
};

static int find_constants(void)
{
#define X(name)                                                                                                       \
    if ((shapes.name = PyUnicode_InternFromString(#name)) == NULL)                                                     \
        return -1;
    NAMES(X)
#undef X
    PyObject *collections = PyImport_ImportModule("collections");
    PyObject *deque = collections == NULL ? NULL : PyObject_GetAttrString(collections, "deque");
    Py_XDECREF(collections);
    shapes.deque = (PyTypeObject *)deque;
    const bool found = deque != NULL && (shapes.append = PyObject_GetAttrString(deque, "append")) != NULL &&
                       (shapes.popleft = PyObject_GetAttrString(deque, "popleft")) != NULL &&
                       (shapes.zero = PyLong_FromLong(0)) != NULL &&
                       (shapes.nothing = PyUnicode_FromString("")) != NULL;
    return found ? 0 : -1;
}

PyMODINIT_FUNC PyInit__lane(void)
{
    PyObject *module = find_constants() < 0 ? NULL : PyModule_Create(&definition);
    if (module != NULL && PyModule_AddIntConstant(module, "VERSION", VERSION) < 0)
        Py_CLEAR(module);
    return module;
}
