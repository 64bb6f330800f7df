// Version 1 of the interface to the broker. There is no C library.

#pragma once

#include <stdbool.h>
#include <stdint.h>

#define EXPORT(name) __attribute__((export_name(#name)))
#define TEXT(literal) ((Text){(literal), sizeof(literal) - 1})

// UTF-8 without a terminating zero. `at` is null if there is no such text.
typedef struct {
    const char *at;
    uint32_t bytes;
} Text;

typedef struct {
    uint32_t fixed_bytes, flags;
    int64_t born_ms, stored_ms;
    uint32_t attempts, body_bytes;
} Message;

typedef enum { ARGUMENTS, TAG, KEYS, GROUP, PROPERTIES, BODY } List;
// UNKNOWN is that of SQL: it does not match, and neither does its NOT.
typedef enum { NO_MATCH, MATCH, UNKNOWN } Result;

// Your code.
Result filter(const Message *message);

// An item of a list, counted from 0. A body that is longer than function_body_bytes is missing.
Text message_item(const Message *message, List list, uint32_t index);
Text message_property(const Message *message, Text name);
bool text_equals(Text a, Text b);
// Reads a decimal number. With more than 15 digits, the last ones may be rounded wrongly.
bool text_number(Text text, double *number);
// The text of a top-level field of an object, with its quotes or brackets. Call it again for a nested
// field. It neither validates the text nor decodes escapes.
Text json_field(Text object, Text name);
