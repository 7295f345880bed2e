/* Faster versions of the Python functions that run for every task. See __init__.py.
 *
 * Each function returns exactly what its Python reference returns, or *declines* by returning None. It declines
 * invalid input, and every field, flag or extra that is not listed here. It never reports why.
 *
 * Input is read only through `Reader` and output is written only through `Writer`, which check all bounds.
 */
#define PY_SSIZE_T_CLEAN
#define Py_LIMITED_API 0x030B0000
#include <Python.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

#if __BYTE_ORDER__ != __ORDER_LITTLE_ENDIAN__
#error "Records are copied into structs, which requires a little-endian machine."
#endif

/* ---- The stored format. The loader compares it with the Python definitions (see `describe_format`). ---- */

#define HEADER_FIELDS(X) \
    X(uint8_t, version) X(uint8_t, state) X(uint16_t, flags) X(uint32_t, attempts) \
    X(int64_t, created_at_us) X(int64_t, next_attempt_at_us) X(int64_t, lease_until_us) \
    X(int64_t, finished_at_us) X(int64_t, last_attempt_at_us) \
    X(uint32_t, metadata_length) X(uint32_t, payload_length) X(uint16_t, lease_owner_length) \
    X(uint16_t, last_error_length) X(uint16_t, request_id_length) X(uint16_t, events_length) \
    X(uint64_t, lease_token) X(int64_t, expire_at_us)

#define CONSTANTS(X) \
    X(RECORD_VERSION, 2) X(NONE, INT64_MIN) X(STATE_SCHEDULED, 0) X(STATE_LEASED, 1) X(STATE_DONE, 2) \
    X(FLAG_EXTERNAL_PAYLOAD, 1) X(FLAG_BY_CLOCK, 4) X(FLAG_EXTRAS, 8) \
    X(EXTRA_PRIORITY, 1) X(EXTRA_GROUP, 2) X(EXTRA_LIMIT_KEY, 3) X(EXTRA_UNIQUE_KEY, 4) \
    X(EVENT_LEASED, 1) X(EVENT_ACKED, 2) X(EVENT_BYTES, 14) X(MIN_FULL_HISTORY_BYTES, 224) \
    X(SUFFIX_BYTES, 16) X(MAX_PAYLOAD_INLINE_BYTES, 4096) X(MAX_METADATA_BYTES, 16384) \
    X(MAX_METADATA_PAIRS, 64) X(MAX_NAMESPACE_BYTES, 255) X(MAX_NAME_BYTES, 255) X(MAX_REQUEST_ID_BYTES, 255) \
    X(MAX_PRIORITY, 9) X(MIN_DELIVER_AT_US, 0) X(MAX_DELIVER_AT_US, 253402300799999999)

#define DECLARE_FIELD(type, name) type name;
#define DECLARE_CONSTANT(name, value) enum { name = value };
typedef struct __attribute__((packed)) { HEADER_FIELDS(DECLARE_FIELD) } Header;
CONSTANTS(DECLARE_CONSTANT)

#define BIAS (UINT64_C(1) << 63) /* Added to the times in keys, so that they sort bytewise. */
#define ID_CHARACTERS 26

/* ---- Reading. After a read past the end, `failed` stays set and the reader is empty. ---- */

typedef struct { const uint8_t *data; size_t size; } Span;
typedef struct { Span rest; bool failed; } Reader;
#define TEXT(literal) ((Span){(const uint8_t *)(literal), sizeof(literal) - 1})
#define EMPTY TEXT("")

static Span take(Reader *in, uint64_t size) {
    if (size > in->rest.size) {
        *in = (Reader){EMPTY, true};
        return EMPTY;
    }
    Span taken = {in->rest.data, size};
    in->rest = (Span){taken.data + size, in->rest.size - size};
    return taken;
}

/* Read a little-endian number of at most 8 bytes. */
static uint64_t take_number(Reader *in, size_t size) {
    uint64_t number = 0;
    Span bytes = take(in, size);
    memcpy(&number, bytes.data, bytes.size);
    return number;
}

/* Consume `expected` and return true if the input starts with it. */
static bool skip(Reader *in, Span expected) {
    if (in->rest.size < expected.size || memcmp(in->rest.data, expected.data, expected.size)) return false;
    take(in, expected.size);
    return true;
}

/* Read a protobuf varint of at most 63 bits. Negative numbers are longer, so they fail. */
static uint64_t take_varint(Reader *in) {
    uint64_t number = 0;
    for (int shift = 0; shift < 63; shift += 7) {
        uint64_t byte = take_number(in, 1);
        number |= (byte & 127) << shift;
        if (byte < 128) return number;
    }
    *in = (Reader){EMPTY, true};
    return 0;
}

/* Protobuf tags, by field number. */
#define NUMBER(field) ((field) << 3)
#define BYTES(field) ((field) << 3 | 2)

static Span take_bytes(Reader *in) { return take(in, take_varint(in)); }

/* ---- Writing. Output that does not fit sets `failed`, and the function then declines. ---- */

typedef struct { size_t size; bool failed; uint8_t data[24 << 10]; } Writer;
/* An initializer would clear the whole buffer, which costs more than encoding a task. */
#define NEW_WRITER(name) Writer name; name.size = 0; name.failed = false

static void put(Writer *out, Span bytes) {
    if (bytes.size > sizeof out->data - out->size) {
        out->failed = true;
        return;
    }
    memcpy(out->data + out->size, bytes.data, bytes.size);
    out->size += bytes.size;
}

static Span written_since(const Writer *out, size_t start) { return (Span){out->data + start, out->size - start}; }
static void put_number(Writer *out, uint64_t number, size_t size) { put(out, (Span){(uint8_t *)&number, size}); }
static void put_big_endian(Writer *out, uint64_t number, size_t size) {
    put_number(out, __builtin_bswap64(number) >> (64 - 8 * size), size);
}

static void put_decimal(Writer *out, uint64_t number) {
    if (number >= 10) put_decimal(out, number / 10);
    put_number(out, '0' + number % 10, 1);
}

static void put_varint(Writer *out, uint64_t number) {
    for (; number > 127; number >>= 7) put_number(out, number | 128, 1);
    put_number(out, number, 1);
}

static size_t varint_size(uint64_t number) { return number > 127 ? 1 + varint_size(number >> 7) : 1; }

static void put_tagged(Writer *out, uint64_t tag, uint64_t number) {
    put_varint(out, tag);
    put_varint(out, number);
}

static void put_bytes_field(Writer *out, int field, Span bytes) {
    put_tagged(out, BYTES(field), bytes.size);
    put(out, bytes);
}

static void put_unless_empty(Writer *out, int field, Span bytes) {
    if (bytes.size) put_bytes_field(out, field, bytes);
}

static PyObject *to_bytes(Span bytes) { return PyBytes_FromStringAndSize((const char *)bytes.data, bytes.size); }
static PyObject *finish(const Writer *out) { return out->failed ? Py_NewRef(Py_None) : to_bytes(written_since(out, 0)); }

/* ---- Metadata, which is stored as JSON in the form of `record.metadata_json`. ---- */

typedef struct { Span key, value; } Pair;
static const char ESCAPED[] = "\"\\\b\f\n\r\t", ESCAPE_LETTERS[] = "\"\\bfnrt", HEX_DIGITS[] = "0123456789abcdef";

/* Return the position of `byte` in `characters`, or -1. */
static int find(const char *characters, uint8_t byte) {
    const char *found = byte ? strchr(characters, byte) : NULL;
    return found ? (int)(found - characters) : -1;
}

/* Consume the bytes up to the next one that JSON escapes. */
static Span take_unescaped(Reader *in) {
    const uint8_t *data = in->rest.data;
    size_t size = 0;
    while (size < in->rest.size && data[size] >= 0x20 && data[size] != '"' && data[size] != '\\') size++;
    return take(in, size);
}

static void put_json_string(Writer *out, Span text) {
    Reader in = {text, false};
    put(out, TEXT("\""));
    for (put(out, take_unescaped(&in)); in.rest.size; put(out, take_unescaped(&in))) {
        uint8_t byte = take_number(&in, 1);
        int letter = find(ESCAPED, byte);
        if (letter >= 0) put(out, (Span){(uint8_t[]){'\\', ESCAPE_LETTERS[letter]}, 2});
        else put(out, (Span){(uint8_t[]){'\\', 'u', '0', '0', '0' + (byte >> 4), HEX_DIGITS[byte & 15]}, 6});
    }
    put(out, TEXT("\""));
}

/* Decode a string that `put_json_string` wrote into `scratch`, and return its position there. */
static Span take_json_string(Reader *in, Writer *scratch) {
    size_t start = scratch->size;
    in->failed |= !skip(in, TEXT("\""));
    for (put(scratch, take_unescaped(in)); !in->failed && !skip(in, TEXT("\"")); put(scratch, take_unescaped(in))) {
        int position = -1, high = skip(in, TEXT("\\u001"));
        bool is_numeric = high || skip(in, TEXT("\\u000"));
        if (is_numeric || skip(in, TEXT("\\"))) position = find(is_numeric ? HEX_DIGITS : ESCAPE_LETTERS, take_number(in, 1));
        if (position < 0) in->failed = true;
        else put_number(scratch, is_numeric ? high << 4 | position : ESCAPED[position], 1);
    }
    return written_since(scratch, start);
}

/* Order keys by length and then by bytes, as MySQL does. */
static int compare_keys(Span a, Span b) {
    return a.size == b.size ? memcmp(a.data, b.data, a.size) : a.size < b.size ? -1 : 1;
}

/* ---- Creating tasks. The reference is `CommandBuilder.create_tasks`. ---- */

typedef struct {
    Span request_id, namespace, payload, group, limit_key;
    int64_t deliver_at_us, expire_at_us;
    uint64_t tts_seconds, tts_ms, priority;
    size_t pair_count;
    Pair *pairs; /* Sorted by key. There is space for MAX_METADATA_PAIRS. */
} NewTask;

/* Parse a Timestamp into `*time_us`, rounding up. Protobuf merges a repeated message, so a second one declines. */
static bool parse_timestamp(Span message, int64_t *time_us) {
    Reader in = {message, false};
    uint64_t seconds = 0, nanos = 0;
    while (in.rest.size) {
        switch (take_varint(&in)) {
            case NUMBER(1): seconds = take_varint(&in); break;
            case NUMBER(2): nanos = take_varint(&in); break;
            default: return false;
        }
    }
    if (in.failed || *time_us != NONE || seconds >> 40 || nanos > 999999999) return false;
    *time_us = seconds * 1000000 + (nanos + 999) / 1000;
    return *time_us <= MAX_DELIVER_AT_US;
}

static bool parse_pair(Span message, NewTask *task) {
    Reader in = {message, false};
    Pair pair = {EMPTY, EMPTY};
    while (in.rest.size) {
        switch (take_varint(&in)) {
            case BYTES(1): pair.key = take_bytes(&in); break;
            case BYTES(2): pair.value = take_bytes(&in); break;
            default: return false;
        }
    }
    if (in.failed || task->pair_count == MAX_METADATA_PAIRS) return false;
    size_t at = task->pair_count++;
    for (; at && compare_keys(task->pairs[at - 1].key, pair.key) > 0; at--) task->pairs[at] = task->pairs[at - 1];
    task->pairs[at] = pair;
    return !at || compare_keys(task->pairs[at - 1].key, pair.key) != 0;
}

/* Return true if UTF-8 text is short enough and has none of the characters U+0000-001F and U+007F-009F. */
static bool is_valid_name(Span name, size_t max_bytes) {
    for (size_t at = 0; at < name.size; at++) {
        uint8_t byte = name.data[at];
        if (byte < 0x20 || byte == 0x7F || (at && name.data[at - 1] == 0xC2 && byte <= 0x9F)) return false;
    }
    return name.size <= max_bytes;
}

/* Parse and validate a CreateTaskRequest. Protobuf has already checked that its strings are UTF-8. */
static bool parse_task(Span message, NewTask *task) {
    Reader in = {message, false};
    bool is_valid = true;
    while (is_valid && in.rest.size) {
        switch (take_varint(&in)) {
            case BYTES(1): task->request_id = take_bytes(&in); break;
            case BYTES(2): task->namespace = take_bytes(&in); break;
            case BYTES(3): is_valid = parse_pair(take_bytes(&in), task); break;
            case BYTES(4): task->payload = take_bytes(&in); break;
            case BYTES(5): is_valid = parse_timestamp(take_bytes(&in), &task->deliver_at_us); break;
            case NUMBER(6): task->tts_seconds = take_varint(&in); break;
            case BYTES(10): is_valid = parse_timestamp(take_bytes(&in), &task->expire_at_us); break;
            case NUMBER(11): task->tts_ms = take_varint(&in); break;
            case NUMBER(200): task->priority = take_varint(&in); break;
            case BYTES(201): task->group = take_bytes(&in); break;
            case BYTES(202): task->limit_key = take_bytes(&in); break;
            default: return false;
        }
    }
    Span name = task->namespace;
    return is_valid && !in.failed
        && name.size && name.data[name.size - 1] != '*' && is_valid_name(name, MAX_NAMESPACE_BYTES)
        && is_valid_name(task->group, MAX_NAME_BYTES) && is_valid_name(task->limit_key, MAX_NAME_BYTES)
        && !(task->group.size && task->limit_key.size) && task->priority <= MAX_PRIORITY
        && task->request_id.size <= MAX_REQUEST_ID_BYTES && task->payload.size <= MAX_PAYLOAD_INLINE_BYTES
        && task->tts_seconds <= UINT32_MAX && task->tts_ms <= UINT32_MAX;
}

static Span put_metadata_json(Writer *out, const NewTask *task) {
    size_t start = out->size;
    put(out, TEXT("{"));
    for (size_t at = 0; at < task->pair_count; at++) {
        if (at) put(out, TEXT(", "));
        put_json_string(out, task->pairs[at].key);
        put(out, TEXT(": "));
        put_json_string(out, task->pairs[at].value);
    }
    put(out, TEXT("}"));
    return written_since(out, start);
}

/* Write the extra that names the task's group or limit key, if it has one. */
static void put_lane(Writer *out, const NewTask *task) {
    Span name = task->group.size ? task->group : task->limit_key;
    if (!name.size) return;
    put_number(out, task->group.size ? EXTRA_GROUP : EXTRA_LIMIT_KEY, 1);
    put_number(out, name.size, 2);
    put(out, name);
}

static Span put_extras(Writer *out, const NewTask *task) {
    size_t start = out->size, lane_size = task->group.size + task->limit_key.size;
    if (!task->priority && !lane_size) return EMPTY;
    put_number(out, (task->priority ? 4 : 0) + (lane_size ? 3 + lane_size : 0), 2);
    if (task->priority) put(out, (Span){(uint8_t[]){EXTRA_PRIORITY, 1, 0, task->priority}, 4});
    put_lane(out, task);
    return written_since(out, start);
}

/* Write the namespace prefix, followed by `number`. */
static Span put_key(Writer *out, const NewTask *task, uint64_t number) {
    size_t start = out->size;
    put_number(out, task->namespace.size, 1);
    put(out, task->namespace);
    put_big_endian(out, number, 8);
    return written_since(out, start);
}

static void put_optional_time(Writer *out, int64_t time_us) {
    if (time_us == NONE) put(out, TEXT("None"));
    else put_decimal(out, time_us);
}

/* Write the bytes that `commands._fingerprint` digests. */
static void put_fingerprint_input(Writer *out, const NewTask *task, uint64_t delay_ms, Span metadata, Span extras) {
    size_t characters = 0;
    for (size_t at = 0; at < task->namespace.size; at++) characters += (task->namespace.data[at] & 0xC0) != 0x80;
    put(out, extras);
    if (delay_ms) put(out, TEXT("+"));
    put_optional_time(out, delay_ms ? (int64_t)delay_ms : task->deliver_at_us);
    put(out, TEXT("|"));
    put_optional_time(out, task->expire_at_us);
    put(out, TEXT("|"));
    put_decimal(out, characters);
    put(out, TEXT("|"));
    put(out, task->namespace);
    put(out, TEXT("|"));
    put_big_endian(out, metadata.size, 4);
    put(out, metadata);
    put(out, task->payload);
}

/* Return the `EncodedTask` for a CreateTaskRequest. */
static PyObject *encode_new_task(Span message, int64_t stamp_us, int64_t offset_us) {
    Pair pairs[MAX_METADATA_PAIRS];
    NewTask task = {EMPTY, EMPTY, EMPTY, EMPTY, EMPTY, NONE, NONE, .pairs = pairs};
    if (!parse_task(message, &task)) Py_RETURN_NONE;
    int64_t delay_ms = task.tts_seconds * 1000 + task.tts_ms;
    bool by_clock = task.deliver_at_us != NONE && !delay_ms;
    int64_t due_us = by_clock ? task.deliver_at_us : stamp_us + offset_us + delay_ms * 1000;
    if (due_us < MIN_DELIVER_AT_US || due_us > MAX_DELIVER_AT_US) Py_RETURN_NONE;
    if (by_clock && task.expire_at_us != NONE && task.expire_at_us <= due_us) Py_RETURN_NONE;

    NEW_WRITER(out);
    out.size = sizeof(Header);
    Span metadata = put_metadata_json(&out, &task);
    put(&out, task.request_id);
    Span extras = put_extras(&out, &task);
    put(&out, task.payload);
    Header header = {
        .version = RECORD_VERSION, .state = STATE_SCHEDULED,
        .flags = (by_clock ? FLAG_BY_CLOCK : 0) | (extras.size ? FLAG_EXTRAS : 0),
        .created_at_us = stamp_us, .next_attempt_at_us = by_clock ? due_us : due_us - offset_us,
        .lease_until_us = NONE, .finished_at_us = NONE, .last_attempt_at_us = NONE,
        .metadata_length = metadata.size, .payload_length = task.payload.size,
        .request_id_length = task.request_id.size, .expire_at_us = task.expire_at_us,
    };
    memcpy(out.data, &header, sizeof header);
    Span record = written_since(&out, 0);

    Span key = put_key(&out, &task, due_us + BIAS);
    Span timing = by_clock ? key : put_key(&out, &task, delay_ms);
    size_t start = out.size;
    if (extras.size) put_number(&out, task.priority, 1);
    put_lane(&out, &task);
    Span order = written_since(&out, start);
    start = out.size;
    if (task.request_id.size) put_fingerprint_input(&out, &task, delay_ms, metadata, extras);
    Span content = written_since(&out, start);
    if (out.failed || metadata.size > MAX_METADATA_BYTES) Py_RETURN_NONE;
    return Py_BuildValue(
        "NNLNNNNN", to_bytes(key), to_bytes(record), (long long)due_us, PyBool_FromLong(by_clock),
        to_bytes(timing), to_bytes(order), to_bytes(task.request_id), to_bytes(content));
}

/* ---- Existing records. The references are in `record.py` and `rpc/messages.py`. ---- */

typedef struct {
    Header header;
    Span metadata, lease_owner, last_error, request_id, extras, events, payload;
} Record;

/* Consume one extra. Return its kind, or 0 if the kind is unknown or the extra is damaged. */
static int take_extra(Reader *in, Span *value) {
    int kind = take_number(in, 1);
    *value = take(in, take_number(in, 2));
    bool is_name = kind == EXTRA_GROUP || kind == EXTRA_LIMIT_KEY || kind == EXTRA_UNIQUE_KEY;
    return !in->failed && (is_name || kind == EXTRA_PRIORITY) ? kind : 0;
}

static bool parse_record(Span data, Record *record) {
    Reader in = {data, false};
    Header *header = &record->header;
    if (data.size < sizeof *header) return false;
    memcpy(header, take(&in, sizeof *header).data, sizeof *header);
    if (header->version != RECORD_VERSION) return false;
    if (header->flags & ~(FLAG_EXTERNAL_PAYLOAD | FLAG_BY_CLOCK | FLAG_EXTRAS)) return false;
    record->metadata = take(&in, header->metadata_length);
    record->lease_owner = take(&in, header->lease_owner_length);
    record->last_error = take(&in, header->last_error_length);
    record->request_id = take(&in, header->request_id_length);
    record->extras = header->flags & FLAG_EXTRAS ? take(&in, take_number(&in, 2)) : EMPTY;
    record->events = take(&in, header->events_length);
    record->payload = in.rest;
    Span value;
    for (Reader extras = {record->extras, false}; extras.rest.size;)
        if (!take_extra(&extras, &value)) return false;
    return !in.failed;
}

/* Encode a record with a new lease owner and one more event. Decline if an old event may have to be dropped. */
static PyObject *with_event(Record *record, Span owner, int kind, int64_t at_us) {
    Header *header = &record->header;
    if (header->events_length >= MIN_FULL_HISTORY_BYTES || owner.size > UINT8_MAX) Py_RETURN_NONE;
    header->lease_owner_length = owner.size;
    header->events_length += EVENT_BYTES + owner.size;
    NEW_WRITER(out);
    put(&out, (Span){(uint8_t *)header, sizeof *header});
    put(&out, record->metadata);
    put(&out, owner);
    put(&out, record->last_error);
    put(&out, record->request_id);
    if (header->flags & FLAG_EXTRAS) put_number(&out, record->extras.size, 2);
    put(&out, record->extras);
    put(&out, record->events);
    put_number(&out, kind, 1);
    put_number(&out, at_us, 8);
    put_number(&out, header->attempts, 4);
    put_number(&out, owner.size, 1);
    put(&out, owner);
    put(&out, record->payload);
    return finish(&out);
}

static void put_timestamp_field(Writer *out, int field, int64_t time_us) {
    if (time_us == NONE) return;
    out->failed |= time_us < 0;
    uint64_t seconds = time_us / 1000000, nanos = time_us % 1000000 * 1000;
    put_tagged(out, BYTES(field), (seconds ? 1 + varint_size(seconds) : 0) + (nanos ? 1 + varint_size(nanos) : 0));
    if (seconds) put_tagged(out, NUMBER(1), seconds);
    if (nanos) put_tagged(out, NUMBER(2), nanos);
}

static void put_metadata_fields(Writer *out, int field, Span json) {
    Reader in = {json, false};
    NEW_WRITER(scratch);
    if (skip(&in, TEXT("{}"))) return;
    for (bool more = skip(&in, TEXT("{")); more && !in.failed; more = skip(&in, TEXT(", "))) {
        Span key = take_json_string(&in, &scratch);
        in.failed |= !skip(&in, TEXT(": "));
        Span value = take_json_string(&in, &scratch);
        put_tagged(out, BYTES(field), 2 + varint_size(key.size) + key.size + varint_size(value.size) + value.size);
        put_bytes_field(out, 1, key);
        put_bytes_field(out, 2, value);
    }
    out->failed |= in.failed || scratch.failed || !skip(&in, TEXT("}"));
}

/* Write the Task fields of the extras. Both are in the same order. */
static void put_extra_fields(Writer *out, Span extras) {
    Span value;
    for (Reader in = {extras, false}; in.rest.size;) {
        int kind = take_extra(&in, &value);
        if (kind == EXTRA_PRIORITY) put_varint(out, NUMBER(200));
        else put_tagged(out, BYTES(kind == EXTRA_GROUP ? 201 : kind == EXTRA_LIMIT_KEY ? 202 : 220), value.size);
        put(out, value);
    }
}

/* ---- The module. `Loops` in __init__.py documents its functions. ---- */

typedef union { Span bytes; int64_t integer; uint64_t natural; } Argument;

/* Convert arguments by their letters in `types`: (b)ytes, (s)tr, (i)nt64, (u)int64. Set an exception on failure. */
static bool parse_arguments(PyObject *const *objects, Py_ssize_t count, const char *types, Argument *arguments) {
    if ((size_t)count != strlen(types)) return PyErr_Format(PyExc_TypeError, "expected %zu arguments", strlen(types));
    for (Py_ssize_t at = 0; at < count; at++) {
        char *data = NULL;
        Py_ssize_t size = 0;
        if (types[at] == 'b') PyBytes_AsStringAndSize(objects[at], &data, &size);
        if (types[at] == 's') data = (char *)PyUnicode_AsUTF8AndSize(objects[at], &size);
        arguments[at].bytes = (Span){(uint8_t *)data, size};
        if (types[at] == 'i') arguments[at].integer = PyLong_AsLongLong(objects[at]);
        if (types[at] == 'u') arguments[at].natural = PyLong_AsUnsignedLongLong(objects[at]);
        if (PyErr_Occurred()) return false;
    }
    return true;
}

#define FUNCTION(name) static PyObject *name(PyObject *Py_UNUSED(module), PyObject *const *objects, Py_ssize_t count)
#define ARGUMENTS(types) Argument args[sizeof(types)]; if (!parse_arguments(objects, count, types, args)) return NULL

FUNCTION(encode_new_tasks) {
    ARGUMENTS("bii");
    Reader in = {args[0].bytes, false};
    int64_t stamp_us = args[1].integer, offset_us = args[2].integer, limit_us = MAX_DELIVER_AT_US;
    /* These bounds rule out overflow when times are added. */
    if (stamp_us < 0 || stamp_us > limit_us || offset_us < -limit_us || offset_us > limit_us) Py_RETURN_NONE;
    PyObject *tasks = PyList_New(0);
    while (tasks && in.rest.size && !in.failed) {
        switch (take_varint(&in)) {
            case BYTES(1): take_bytes(&in); break;   /* The caller handles request_id */
            case NUMBER(3): take_varint(&in); break; /* and with_etags, */
            case BYTES(4): take_bytes(&in); break;   /* and creators. */
            case BYTES(2): {
                PyObject *task = encode_new_task(take_bytes(&in), stamp_us, offset_us);
                in.failed |= task == Py_None;
                if (!task || PyList_Append(tasks, task) < 0) Py_CLEAR(tasks);
                Py_XDECREF(task);
                break;
            }
            default: in.failed = true;
        }
    }
    if (!tasks || !in.failed) return tasks;
    Py_DECREF(tasks);
    Py_RETURN_NONE;
}

FUNCTION(add_creator) {
    ARGUMENTS("bb");
    Record record;
    Span data = args[0].bytes, entry = args[1].bytes;
    if (!parse_record(data, &record) || record.events.size) Py_RETURN_NONE;
    record.header.events_length = entry.size;
    NEW_WRITER(out);
    put(&out, (Span){(uint8_t *)&record.header, sizeof(Header)});
    put(&out, (Span){data.data + sizeof(Header), data.size - sizeof(Header) - record.payload.size});
    put(&out, entry);
    put(&out, record.payload);
    return finish(&out);
}

FUNCTION(apply_lease) {
    ARGUMENTS("biubiii");
    int64_t due_us = args[1].integer, stamp_us = args[5].integer, clock_us = args[6].integer;
    Record record;
    Header *header = &record.header;
    if (!parse_record(args[0].bytes, &record) || header->state != STATE_SCHEDULED
        || header->next_attempt_at_us != due_us || due_us > (header->flags & FLAG_BY_CLOCK ? clock_us : stamp_us)
        || (header->expire_at_us != NONE && header->expire_at_us <= clock_us) || header->attempts == UINT32_MAX)
        Py_RETURN_NONE;
    header->state = STATE_LEASED;
    header->attempts++;
    header->lease_token = args[2].natural;
    header->lease_until_us = args[4].integer;
    header->last_attempt_at_us = stamp_us;
    return with_event(&record, args[3].bytes, EVENT_LEASED, stamp_us);
}

FUNCTION(apply_ack) {
    ARGUMENTS("bui");
    Record record;
    Header *header = &record.header;
    if (!parse_record(args[0].bytes, &record) || header->state != STATE_LEASED || header->lease_token != args[1].natural)
        Py_RETURN_NONE;
    long long until_us = header->lease_until_us;
    header->state = STATE_DONE;
    header->next_attempt_at_us = header->lease_until_us = NONE;
    header->finished_at_us = args[2].integer;
    PyObject *done = with_event(&record, EMPTY, EVENT_ACKED, args[2].integer);
    return done == Py_None ? done : Py_BuildValue("NL", done, until_us);
}

FUNCTION(encode_task) {
    ARGUMENTS("sbbbb");
    Record record;
    Header *header = &record.header;
    Reader key = {args[1].bytes, false};
    Span namespace = take(&key, take_number(&key, 1)), etag = args[4].bytes;
    if (key.rest.size != SUFFIX_BYTES || !parse_record(args[2].bytes, &record) || header->state != STATE_LEASED)
        Py_RETURN_NONE;
    NEW_WRITER(out);
    put_bytes_field(&out, 1, args[0].bytes);
    put_bytes_field(&out, 2, namespace);
    put_metadata_fields(&out, 3, record.metadata);
    put_unless_empty(&out, 4, args[3].bytes);
    put_timestamp_field(&out, 5, __builtin_bswap64(take_number(&key, 8)) - BIAS);
    put_timestamp_field(&out, 6, header->last_attempt_at_us);
    put_timestamp_field(&out, 7, header->created_at_us);
    put_bytes_field(&out, 10, TEXT("leased"));
    if (header->attempts) put_tagged(&out, NUMBER(11), header->attempts);
    put_timestamp_field(&out, 12, header->next_attempt_at_us);
    put_unless_empty(&out, 13, record.lease_owner);
    put_timestamp_field(&out, 14, header->lease_until_us);
    put_unless_empty(&out, 15, record.last_error);
    put_timestamp_field(&out, 16, header->finished_at_us);
    put_timestamp_field(&out, 17, header->expire_at_us);
    put_tagged(&out, BYTES(18), 2 * etag.size);
    for (size_t at = 0; at < etag.size; at++)
        put(&out, (Span){(uint8_t[]){HEX_DIGITS[etag.data[at] >> 4], HEX_DIGITS[etag.data[at] & 15]}, 2});
    put_unless_empty(&out, 19, record.request_id);
    put_extra_fields(&out, record.extras);
    return finish(&out);
}

FUNCTION(format_id) {
    ARGUMENTS("iu");
    uint64_t high = args[0].integer + BIAS, low = args[1].natural;
    char text[ID_CHARACTERS];
    for (int at = ID_CHARACTERS - 1; at >= 0; at--, low = low >> 5 | high << 59, high >>= 5)
        text[at] = "0123456789ABCDEFGHJKMNPQRSTVWXYZ"[low & 31];
    return PyUnicode_FromStringAndSize(text, ID_CHARACTERS);
}

FUNCTION(varint) {
    ARGUMENTS("u");
    NEW_WRITER(out);
    put_varint(&out, args[0].natural);
    return finish(&out);
}

#define FIELD_FORMAT(type, name) "(snn)"
#define FIELD_VALUES(type, name) , #name, (Py_ssize_t)offsetof(Header, name), (Py_ssize_t)sizeof(type)
#define CONSTANT_FORMAT(name, value) "sL"
#define CONSTANT_VALUES(name, value) , #name, (long long)name

FUNCTION(describe_format) {
    ARGUMENTS("");
    return Py_BuildValue("s[" HEADER_FIELDS(FIELD_FORMAT) "]{" CONSTANTS(CONSTANT_FORMAT) "}",
                         SOURCE_DIGEST HEADER_FIELDS(FIELD_VALUES) CONSTANTS(CONSTANT_VALUES));
}

#define EXPORT(name) {#name, (PyCFunction)(void (*)(void))name, METH_FASTCALL, NULL}
static PyMethodDef functions[] = {
    EXPORT(encode_new_tasks), EXPORT(add_creator), EXPORT(apply_lease), EXPORT(apply_ack), EXPORT(encode_task),
    EXPORT(format_id), EXPORT(varint), EXPORT(describe_format), {NULL, NULL, 0, NULL},
};
static PyModuleDef definition = {PyModuleDef_HEAD_INIT, .m_name = "_loops", .m_methods = functions};

PyMODINIT_FUNC PyInit__loops(void) { return PyModuleDef_Init(&definition); }
