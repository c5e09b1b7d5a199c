/* The loops over a room's entities: copying a state, comparing two copies, and searching a cell of a grid.
 *
 * A copy shares its unchanged parts with the previous copy, so that the comparison can skip them by identity. Copies
 * are therefore never modified once they have been returned.
 *
 * A struct with only scalars is copied to a *row* (see copying.py), which takes a quarter of a dictionary's memory. A
 * node's rooms do not fit in the processor's cache, so that decides their speed.
 *
 * Converting, hashing or comparing a value can run the game's code, which may change any container. Each loop thus
 * owns the items that it is working on, and looks at its container afresh in every round. */

#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <math.h>
#include <stdbool.h>
#include <structmember.h>

#define VERSION 3 /* must match extension.py */
#define ROW_FIELDS_MAX 32

static PyObject *convert, *layout_of, *unset, *struct_base, *row_base; /* set by `prepare` */

PyDoc_STRVAR(prepare_doc,
             "prepare(convert, layout_of, Struct, Row, UNSET)\n\n"
             "Call this before copying or comparing. convert(value) returns a copy made of JSON types, and\n"
             "layout_of(type) returns a struct's (keys, slot descriptors, row type), or None to leave it to convert.");

static PyObject *prepare(PyObject *module, PyObject *args)
{
    if (!PyArg_UnpackTuple(args, "prepare", 5, 5, &convert, &layout_of, &struct_base, &row_base, &unset))
        return NULL;
    Py_INCREF(args); /* this keeps all five alive */
    Py_RETURN_NONE;
}

/* Return a borrowed reference to a slot's value, or NULL if it has been deleted. */
static PyObject *read_slot(PyObject *object, const PyMemberDef *slot)
{
    return *(PyObject **)((char *)object + slot->offset);
}

/* --- copying ------------------------------------------------------------------------------------------------------ */

#define COLLECTION_SIZE_MIN 16 /* a dictionary of this size probably holds entities of one type */

enum layout { KEYS, SLOTS, ROW_TYPE };

struct copier {
    PyObject *state;                   /* the outermost value, whose copy is never a row */
    PyObject *last_type, *last_layout; /* entities of one type usually follow each other */
};

/* A dictionary that is being copied. While its keys are those of `previous` in the same order, it is "aligned": `copy`
 * is then `previous` itself, or a clone of it if a value differs, and only its first `count` items are valid. */
struct builder {
    PyObject *previous, *copy;
    Py_ssize_t position, count;
    bool is_aligned;
};

static PyObject *copy_value(struct copier *copier, PyObject *value, PyObject *previous);

static bool is_scalar(PyObject *value)
{
    return PyLong_CheckExact(value) || PyFloat_CheckExact(value) || PyUnicode_CheckExact(value) ||
           PyBool_Check(value) || value == Py_None;
}

/* Return 1 if `value` must be left to `convert`, 0 if not, or -1 after an error. A struct also sets `last_layout`. */
static int is_foreign(struct copier *copier, PyObject *value)
{
    if (copier->last_type != (PyObject *)Py_TYPE(value)) {
        if (PyDict_CheckExact(value) || PyList_CheckExact(value) || PyTuple_CheckExact(value) || is_scalar(value))
            return 0;
        if (!PyObject_TypeCheck(value, (PyTypeObject *)struct_base))
            return 1;
        Py_XSETREF(copier->last_type, Py_NewRef(Py_TYPE(value)));
        Py_XSETREF(copier->last_layout, PyObject_CallOneArg(layout_of, copier->last_type));
    }
    return copier->last_layout == NULL ? -1 : !PyTuple_CheckExact(copier->last_layout);
}

static struct builder start_dict(PyObject *previous)
{
    if (previous == NULL || !PyDict_CheckExact(previous))
        return (struct builder){.copy = PyDict_New()};
    return (struct builder){.previous = previous, .copy = Py_NewRef(previous), .is_aligned = true};
}

/* Replace the aligned copy by a dictionary with only its valid items. After an error, the copy is NULL. */
static void end_alignment(struct builder *builder)
{
    PyObject *valid = PyDict_New(), *key, *value;
    Py_ssize_t position = 0, left = builder->count;
    while (valid != NULL && left-- > 0 && PyDict_Next(builder->copy, &position, &key, &value))
        if (PyDict_SetItem(valid, key, value) < 0)
            Py_CLEAR(valid);
    Py_SETREF(builder->copy, valid);
    builder->is_aligned = false;
}

/* Add a copy of `value`. After an error, the builder's copy is NULL. */
static inline void add_item(struct copier *copier, struct builder *builder, PyObject *key, PyObject *value)
{
    PyObject *old_key, *old = NULL;
    if (builder->is_aligned && !(PyDict_Next(builder->previous, &builder->position, &old_key, &old) && old_key == key))
        end_alignment(builder);
    if (builder->copy == NULL)
        return;
    if (!builder->is_aligned && builder->previous != NULL)
        old = PyDict_GetItem(builder->previous, key);
    builder->count++;

    Py_XINCREF(old);
    PyObject *item = is_scalar(value) ? Py_NewRef(value) : copy_value(copier, value, old);
    if (item == NULL) {
        Py_CLEAR(builder->copy);
    } else if (item != old || !builder->is_aligned) {
        if (builder->copy == builder->previous)
            Py_SETREF(builder->copy, PyDict_Copy(builder->previous));
        if (builder->copy != NULL && PyDict_SetItem(builder->copy, key, item) < 0)
            Py_CLEAR(builder->copy);
    }
    Py_XDECREF(item);
    Py_XDECREF(old);
}

static PyObject *finish_dict(struct builder *builder)
{
    if (builder->copy != NULL && builder->is_aligned && builder->count != PyDict_GET_SIZE(builder->copy))
        end_alignment(builder);
    return builder->copy;
}

static PyObject *copy_dict(struct copier *copier, PyObject *source, PyObject *previous)
{
    struct builder builder = start_dict(previous);
    PyObject *key, *value;
    int foreign = 0;
    for (Py_ssize_t position = 0; !foreign && builder.copy != NULL && PyDict_Next(source, &position, &key, &value);) {
        Py_INCREF(key);
        Py_INCREF(value);
        if (!PyUnicode_CheckExact(key))
            foreign = 1;
        else if (builder.count == 0 && PyDict_GET_SIZE(source) >= COLLECTION_SIZE_MIN)
            foreign = is_foreign(copier, value); /* one call of `convert` costs less than one for each entity */
        if (!foreign)
            add_item(copier, &builder, key, value);
        Py_DECREF(key);
        Py_DECREF(value);
    }
    if (!foreign)
        return finish_dict(&builder);
    Py_DECREF(builder.copy);
    return foreign < 0 ? NULL : PyObject_CallOneArg(convert, source);
}

/* Return the row for a struct. If it cannot be one, return NULL without an exception. None of the game's code runs. */
static PyObject *copy_to_row(PyObject *source, PyObject *layout, PyObject *previous)
{
    PyObject *slots = PyTuple_GET_ITEM(layout, SLOTS), *row_type = PyTuple_GET_ITEM(layout, ROW_TYPE);
    PyObject *values[ROW_FIELDS_MAX];
    const Py_ssize_t count = PyTuple_GET_SIZE(slots);
    if (count > ROW_FIELDS_MAX)
        return NULL;

    bool is_same = previous != NULL && Py_IS_TYPE(previous, (PyTypeObject *)row_type);
    for (Py_ssize_t index = 0; index < count; index++) {
        values[index] = read_slot(source, ((PyMemberDescrObject *)PyTuple_GET_ITEM(slots, index))->d_member);
        is_same = is_same && values[index] == read_slot(previous, &Py_TYPE(previous)->tp_members[index]);
        if (!is_same && (values[index] == NULL || !is_scalar(values[index])))
            return NULL;
    }
    return is_same ? Py_NewRef(previous) : PyObject_Vectorcall(row_type, values, (size_t)count, NULL);
}

/* Copy a struct that has just passed `is_foreign`. */
static PyObject *copy_struct(struct copier *copier, PyObject *source, PyObject *previous)
{
    PyObject *row = source == copier->state ? NULL : copy_to_row(source, copier->last_layout, previous);
    if (row != NULL || PyErr_Occurred())
        return row;

    PyObject *layout = Py_NewRef(copier->last_layout); /* a nested struct replaces the copier's */
    PyObject *keys = PyTuple_GET_ITEM(layout, KEYS), *slots = PyTuple_GET_ITEM(layout, SLOTS);
    struct builder builder = start_dict(previous);
    for (Py_ssize_t index = 0; builder.copy != NULL && index < PyTuple_GET_SIZE(slots); index++) {
        PyObject *slot = PyTuple_GET_ITEM(slots, index);
        PyObject *value = Py_TYPE(slot)->tp_descr_get(slot, source, NULL);
        if (value == NULL)
            Py_CLEAR(builder.copy);
        else if (value != unset)
            add_item(copier, &builder, PyTuple_GET_ITEM(keys, index), value);
        Py_XDECREF(value);
    }
    Py_DECREF(layout);
    return finish_dict(&builder);
}

/* Copy a list or a tuple. Only flat ones, such as positions and rows of a board, are worth handling here. */
static PyObject *copy_sequence(PyObject *source, PyObject *previous)
{
    const Py_ssize_t size = PySequence_Fast_GET_SIZE(source);
    bool is_same = previous != NULL && Py_IS_TYPE(previous, Py_TYPE(source)) && Py_SIZE(previous) == size;
    for (Py_ssize_t index = 0; index < size; index++) {
        PyObject *item = PySequence_Fast_GET_ITEM(source, index);
        if (!is_scalar(item))
            return PyObject_CallOneArg(convert, source);
        is_same = is_same && item == PySequence_Fast_GET_ITEM(previous, index);
    }
    if (is_same)
        return Py_NewRef(previous);
    return PyTuple_CheckExact(source) ? Py_NewRef(source) : PySequence_List(source);
}

/* Copy a value other than a scalar. `previous` is what the previous copy has in the same place, or NULL. */
static PyObject *copy_value(struct copier *copier, PyObject *value, PyObject *previous)
{
    if (PyList_CheckExact(value) || PyTuple_CheckExact(value))
        return copy_sequence(value, previous);
    const int foreign = is_foreign(copier, value);
    if (foreign)
        return foreign < 0 ? NULL : PyObject_CallOneArg(convert, value);

    if (Py_EnterRecursiveCall(" while copying a state"))
        return NULL;
    const bool is_dict = PyDict_CheckExact(value);
    PyObject *copy = is_dict ? copy_dict(copier, value, previous) : copy_struct(copier, value, previous);
    Py_LeaveRecursiveCall();
    return copy;
}

PyDoc_STRVAR(copy_state_doc,
             "copy_state(state, previous)\n\n"
             "Return a copy with the same JSON as convert(state), which reuses the unchanged parts of previous.");

static PyObject *copy_state(PyObject *module, PyObject *args)
{
    PyObject *state, *previous;
    if (!PyArg_ParseTuple(args, "OO", &state, &previous))
        return NULL;
    struct copier copier = {.state = state};
    PyObject *copy = is_scalar(state) ? Py_NewRef(state) : copy_value(&copier, state, previous);
    Py_XDECREF(copier.last_type);
    Py_XDECREF(copier.last_layout);
    return copy;
}

/* --- comparing ---------------------------------------------------------------------------------------------------- */

/* The keys that lead to a value, innermost first. */
struct path {
    const struct path *parent;
    PyObject *key;
    Py_ssize_t size;
};

static PyObject *delta_of(PyObject *old, PyObject *new, PyObject *gone, const struct path *parent);

static int append_path(PyObject *gone, const struct path *path)
{
    PyObject *keys = PyTuple_New(path->size);
    if (keys == NULL)
        return -1;
    for (; path != NULL; path = path->parent)
        PyTuple_SET_ITEM(keys, path->size - 1, Py_NewRef(path->key));
    const int status = PyList_Append(gone, keys);
    Py_DECREF(keys);
    return status;
}

/* Append the paths of the keys that only `old` has. Return -1 after an error. */
static int list_removed(PyObject *old, PyObject *new, PyObject *gone, struct path path)
{
    int status = 0;
    for (Py_ssize_t position = 0; status >= 0 && PyDict_Next(old, &position, &path.key, NULL);) {
        Py_INCREF(path.key);
        status = PyDict_Contains(new, path.key);
        if (status == 0)
            status = append_path(gone, &path);
        Py_DECREF(path.key);
    }
    return status;
}

static bool is_row(PyObject *value)
{
    return (PyObject *)Py_TYPE(value)->tp_base == row_base;
}

static int containers_differ(PyObject *old, PyObject *new);

/* Return 1 if two values differ, 0 if not, or -1 after an error. Unlike with `!=`, a boolean equals no number. */
static inline int differ(PyObject *old, PyObject *new)
{
    if (old == new)
        return 0;
    if (PyBool_Check(old) || PyBool_Check(new))
        return 1;
    if (is_scalar(new) || !Py_IS_TYPE(old, Py_TYPE(new)))
        return PyObject_RichCompareBool(old, new, Py_NE);
    return containers_differ(old, new);
}

/* Like `differ`, for borrowed references from containers that the comparison might change. */
static inline int items_differ(PyObject *old, PyObject *new)
{
    if (old == new)
        return 0;
    Py_INCREF(old);
    Py_INCREF(new);
    const int status = differ(old, new);
    Py_DECREF(old);
    Py_DECREF(new);
    return status;
}

static int sequences_differ(PyObject *old, PyObject *new)
{
    int status = Py_SIZE(old) != Py_SIZE(new);
    for (Py_ssize_t index = 0; status == 0 && index < Py_SIZE(old) && index < Py_SIZE(new); index++)
        status = items_differ(PySequence_Fast_GET_ITEM(old, index), PySequence_Fast_GET_ITEM(new, index));
    return status;
}

static int dicts_differ(PyObject *old, PyObject *new)
{
    PyObject *key, *value, *old_key, *before;
    Py_ssize_t position = 0, old_position = 0;
    int status = PyDict_GET_SIZE(old) != PyDict_GET_SIZE(new);
    while (status == 0 && PyDict_Next(new, &position, &key, &value)) {
        if (PyDict_Next(old, &old_position, &old_key, &before) && old_key == key) {
            status = items_differ(before, value);
            continue;
        }
        Py_INCREF(key);
        Py_INCREF(value);
        before = PyDict_GetItemWithError(old, key);
        status = before != NULL ? items_differ(before, value) : PyErr_Occurred() ? -1 : 1;
        Py_DECREF(value);
        Py_DECREF(key);
    }
    return status;
}

static int rows_differ(PyObject *old, PyObject *new)
{
    int status = 0;
    for (const PyMemberDef *slot = Py_TYPE(new)->tp_members; status == 0 && slot->name != NULL; slot++)
        status = differ(read_slot(old, slot), read_slot(new, slot));
    return status;
}

/* Compare two values of one type, which is not a scalar's. */
static int containers_differ(PyObject *old, PyObject *new)
{
    if (Py_EnterRecursiveCall(" while comparing states"))
        return -1;
    int status;
    if (PyDict_CheckExact(new))
        status = dicts_differ(old, new);
    else if (PyList_CheckExact(new) || PyTuple_CheckExact(new))
        status = sequences_differ(old, new);
    else if (is_row(new))
        status = rows_differ(old, new);
    else
        status = PyObject_RichCompareBool(old, new, Py_NE);
    Py_LeaveRecursiveCall();
    return status;
}

PyDoc_STRVAR(values_differ_doc, "values_differ(old, new)\n\nLike relay.wire.rooms.values_differ, for copies.");

static PyObject *values_differ(PyObject *module, PyObject *args)
{
    PyObject *old, *new;
    if (!PyArg_UnpackTuple(args, "values_differ", 2, 2, &old, &new))
        return NULL;
    const int status = differ(old, new);
    return status < 0 ? NULL : PyBool_FromLong(status);
}

/* If two rows of one type differ, add a row whose unchanged fields are UNSET. Return -1 after an error. */
static int add_row_change(PyObject *delta, PyObject *key, PyObject *old, PyObject *new)
{
    PyObject *values[ROW_FIELDS_MAX];
    const PyMemberDef *slots = Py_TYPE(new)->tp_members;
    size_t count = 0;
    bool has_changed = false;
    for (; count < ROW_FIELDS_MAX && slots[count].name != NULL; count++) {
        PyObject *before = read_slot(old, &slots[count]), *value = read_slot(new, &slots[count]);
        const int differs = differ(before, value);
        if (differs < 0)
            return -1;
        values[count] = differs ? value : unset;
        has_changed |= differs;
    }
    if (!has_changed)
        return 0;

    PyObject *row = PyObject_Vectorcall((PyObject *)Py_TYPE(new), values, count, NULL);
    const int status = row == NULL ? -1 : PyDict_SetItem(delta, key, row);
    Py_XDECREF(row);
    return status;
}

static PyObject *expand_if_row(PyObject *value)
{
    return is_row(value) ? PyObject_CallOneArg(convert, value) : Py_NewRef(value);
}

/* Add to `delta` how `value` differs from `before`, if it does. Return -1 after an error. */
static int add_change(PyObject *delta, PyObject *before, PyObject *value, PyObject *gone, const struct path *path)
{
    if (is_row(value) && Py_IS_TYPE(before, Py_TYPE(value)))
        return add_row_change(delta, path->key, before, value);
    if (is_row(before) || is_row(value)) {
        before = expand_if_row(before);
        value = before == NULL ? NULL : expand_if_row(value);
        const int status = value == NULL ? -1 : add_change(delta, before, value, gone, path);
        Py_XDECREF(before);
        Py_XDECREF(value);
        return status;
    }
    if (!PyDict_CheckExact(before) || !PyDict_CheckExact(value)) {
        const int differs = differ(before, value);
        return differs > 0 ? PyDict_SetItem(delta, path->key, value) : differs;
    }
    PyObject *inner = delta_of(before, value, gone, path);
    if (inner == NULL)
        return -1;
    const int status = PyDict_GET_SIZE(inner) ? PyDict_SetItem(delta, path->key, inner) : 0;
    Py_DECREF(inner);
    return status;
}

static PyObject *delta_of(PyObject *old, PyObject *new, PyObject *gone, const struct path *parent)
{
    if (Py_EnterRecursiveCall(" while comparing states"))
        return NULL;
    PyObject *delta = PyDict_New(), *value, *old_key, *before;
    struct path path = {.parent = parent, .size = parent == NULL ? 1 : parent->size + 1};
    Py_ssize_t position = 0, old_position = 0, added = 0;
    int status = delta == NULL ? -1 : 0;
    while (status >= 0 && PyDict_Next(new, &position, &path.key, &value)) {
        /* Both usually have the same keys in the same order, which saves the lookup. */
        const bool is_aligned = PyDict_Next(old, &old_position, &old_key, &before) && old_key == path.key;
        if (is_aligned && before == value)
            continue;

        Py_INCREF(path.key);
        Py_INCREF(value);
        before = Py_XNewRef(is_aligned ? before : PyDict_GetItemWithError(old, path.key));
        if (before == NULL) {
            added++;
            status = PyErr_Occurred() ? -1 : PyDict_SetItem(delta, path.key, value);
        } else if (before != value) {
            status = add_change(delta, before, value, gone, &path);
        }
        Py_XDECREF(before);
        Py_DECREF(value);
        Py_DECREF(path.key);
    }
    if (status >= 0 && PyDict_GET_SIZE(old) + added != PyDict_GET_SIZE(new))
        status = list_removed(old, new, gone, path);
    Py_LeaveRecursiveCall();
    if (status < 0)
        Py_CLEAR(delta);
    return delta;
}

PyDoc_STRVAR(compute_delta_doc, "compute_delta(old, new, gone)\n\nLike relay.wire.rooms.compute_delta, for copies.");

static PyObject *compute_delta(PyObject *module, PyObject *args)
{
    PyObject *old, *new, *gone;
    if (!PyArg_ParseTuple(args, "O!O!O!", &PyDict_Type, &old, &PyDict_Type, &new, &PyList_Type, &gone))
        return NULL;
    return delta_of(old, new, gone, NULL);
}

/* --- searching ---------------------------------------------------------------------------------------------------- */

#define EXACT_MAX 0x1p52 /* below this, a double holds the difference of two integers exactly */
#define ROUNDING 1e-12   /* far more than the fraction by which Python's arithmetic can differ from ours */

/* Return a plain number of moderate size as a double, and anything else as NaN. */
static double number_of(PyObject *value)
{
    int overflow = 0;
    double number = NAN;
    if (PyFloat_CheckExact(value))
        number = PyFloat_AS_DOUBLE(value);
    else if (PyLong_CheckExact(value))
        number = (double)PyLong_AsLongLongAndOverflow(value, &overflow);
    return !overflow && fabs(number) < EXACT_MAX ? number : NAN;
}

PyDoc_STRVAR(search_cell_doc,
             "search_cell(cell, x, y, radius_squared, things, nearby)\n\n"
             "Set nearby[key] = things[key] for each (x, y, key) in cell that is within the radius. Stop and return\n"
             "False at an entry that needs Python's arithmetic: one with unusual numbers, or on the very edge.");

static PyObject *search_cell(PyObject *module, PyObject *args)
{
    PyObject *cell, *center_x, *center_y, *radius_squared, *things, *nearby;
    if (!PyArg_ParseTuple(args, "O!OOOOO!", &PyList_Type, &cell, &center_x, &center_y, &radius_squared, &things,
                          &PyDict_Type, &nearby))
        return NULL;
    const double x = number_of(center_x), y = number_of(center_y), limit = number_of(radius_squared);

    for (Py_ssize_t index = 0; index < PyList_GET_SIZE(cell); index++) {
        PyObject *entry = PyList_GET_ITEM(cell, index);
        if (!PyTuple_CheckExact(entry) || PyTuple_GET_SIZE(entry) != 3)
            Py_RETURN_FALSE;
        const double dx = number_of(PyTuple_GET_ITEM(entry, 0)) - x, dy = number_of(PyTuple_GET_ITEM(entry, 1)) - y;
        const double excess = dx * dx + dy * dy - limit;
        if (isnan(excess) || fabs(excess) <= (limit + 1) * ROUNDING)
            Py_RETURN_FALSE;
        if (excess > 0)
            continue;

        PyObject *key = Py_NewRef(PyTuple_GET_ITEM(entry, 2));
        PyObject *thing = PyObject_GetItem(things, key);
        const int status = thing == NULL ? -1 : PyDict_SetItem(nearby, key, thing);
        Py_XDECREF(thing);
        Py_DECREF(key);
        if (status < 0)
            return NULL;
    }
    Py_RETURN_TRUE;
}

static PyMethodDef methods[] = {
    {"prepare", prepare, METH_VARARGS, prepare_doc},
    {"copy_state", copy_state, METH_VARARGS, copy_state_doc},
    {"values_differ", values_differ, METH_VARARGS, values_differ_doc},
    {"compute_delta", compute_delta, METH_VARARGS, compute_delta_doc},
    {"search_cell", search_cell, METH_VARARGS, search_cell_doc},
    {NULL, NULL, 0, NULL},
};

static struct PyModuleDef definition = {
    PyModuleDef_HEAD_INIT,
    .m_name = "relay.wire.states._states",
    .m_doc = "The loops over a room's entities. See relay.wire.states.",
    .m_size = -1, /* what `prepare` sets is global to the process */
    .m_methods = methods,
};

PyMODINIT_FUNC PyInit__states(void)
{
    PyObject *module = PyModule_Create(&definition);
    if (module != NULL && PyModule_AddIntConstant(module, "VERSION", VERSION) < 0)
        Py_CLEAR(module);
    return module;
}
