#include "ringmq.h"

enum { PAGE_BYTES = 65536 };

// The linker puts it after the stack and the data.
extern char __heap_base;

EXPORT(ringmq_buffer_v1) void *ringmq_buffer_v1(uint32_t bytes) {
    uintptr_t needed = ((uintptr_t)&__heap_base + bytes) / PAGE_BYTES + 1;
    uintptr_t pages = __builtin_wasm_memory_size(0);
    if (needed > pages) {
        __builtin_wasm_memory_grow(0, needed - pages);
    }
    return &__heap_base;
}

EXPORT(ringmq_filter_v1) Result ringmq_filter_v1(const Message *message, uint32_t bytes) {
    (void)bytes;
    return filter(message);
}

static uint32_t take_number(const char **at) {
    uint32_t number;
    __builtin_memcpy(&number, *at, sizeof number);
    *at += sizeof number;
    return number;
}

static Text take_text(const char **at) {
    uint32_t bytes = take_number(at);
    *at += bytes;
    return (Text){*at - bytes, bytes};
}

static const char *find_list(const Message *message, List list) {
    const char *at = (const char *)message + message->fixed_bytes;
    for (List before = ARGUMENTS; before < list; before++) {
        for (uint32_t left = take_number(&at); left > 0; left--) {
            take_text(&at);
        }
    }
    return at;
}

Text message_item(const Message *message, List list, uint32_t index) {
    const char *at = find_list(message, list);
    if (index >= take_number(&at)) {
        return (Text){0};
    }
    for (; index > 0; index--) {
        take_text(&at);
    }
    return take_text(&at);
}

Text message_property(const Message *message, Text name) {
    const char *at = find_list(message, PROPERTIES);
    for (uint32_t left = take_number(&at); left > 0; left -= 2) {
        Text found = take_text(&at);
        Text value = take_text(&at);
        if (text_equals(found, name)) {
            return value;
        }
    }
    return (Text){0};
}

bool text_equals(Text a, Text b) {
    bool is_equal = a.at && b.at && a.bytes == b.bytes;
    for (uint32_t i = 0; is_equal && i < a.bytes; i++) {
        is_equal = a.at[i] == b.at[i];
    }
    return is_equal;
}

static bool take_char(Text *text, char wanted) {
    if (text->bytes == 0 || *text->at != wanted) {
        return false;
    }
    *text = (Text){text->at + 1, text->bytes - 1};
    return true;
}

// Appends digits to `number`, and returns how many.
static int take_digits(Text *text, double *number) {
    int count = 0;
    for (; text->bytes > 0 && *text->at >= '0' && *text->at <= '9'; count++) {
        *number = *number * 10 + (*text->at++ - '0');
        text->bytes--;
    }
    return count;
}

bool text_number(Text text, double *number) {
    double digits = 0, exponent = 0, scale = 1;
    bool is_negative = take_char(&text, '-');
    bool is_number = take_digits(&text, &digits) > 0;
    int decimals = take_char(&text, '.') ? take_digits(&text, &digits) : 0;
    if (take_char(&text, 'e') || take_char(&text, 'E')) {
        bool is_small = !take_char(&text, '+') && take_char(&text, '-');
        is_number &= take_digits(&text, &exponent) > 0;
        exponent = is_small ? -exponent : exponent;
    }
    exponent -= decimals;
    for (int i = 0; i < 308 && i < __builtin_fabs(exponent); i++) {
        scale *= 10;
    }
    digits = exponent < 0 ? digits / scale : digits * scale;
    *number = is_negative ? -digits : digits;
    return is_number && text.bytes == 0;
}

static Text trimmed(const char *from, const char *to) {
    while (from < to && (uint8_t)*from <= ' ') {
        from++;
    }
    while (from < to && (uint8_t)to[-1] <= ' ') {
        to--;
    }
    return (Text){from, (uint32_t)(to - from)};
}

// Each round of a loop costs the fuel of its whole body, so these loops are small and not inlined.

// The position after the quote that ends a string.
__attribute__((noinline)) static uint32_t string_end(const char *text, uint32_t at, uint32_t end) {
    while (at < end && text[at] != '"') {
        at += 1 + (text[at] == '\\');
    }
    return at + 1;
}

// The position of the comma or bracket after a value.
__attribute__((noinline)) static uint32_t value_end(const char *text, uint32_t at, uint32_t end) {
    static const int8_t NESTING[256] = {['{'] = 1, ['['] = 1, ['}'] = -1, [']'] = -1};
    for (int depth = 0; at < end;) {
        uint8_t byte = text[at];
        depth += NESTING[byte];
        if (depth < (byte == ',')) {
            break;
        }
        at = byte == '"' ? string_end(text, at + 1, end) : at + 1;
    }
    return at;
}

Text json_field(Text object, Text name) {
    const char *text = object.at;
    uint32_t at = 0, end = object.bytes;
    // Blanks, and a byte order mark.
    while (at < end && (int8_t)text[at] <= ' ') {
        at++;
    }
    if (at == end || text[at] != '{') {
        return (Text){0};
    }
    for (;;) {
        while (at < end && text[at] != '"') {
            at++;
        }
        uint32_t key = at + 1, colon = string_end(text, key, end);
        at = value_end(text, colon + 1, end);
        if (at > end) {
            return (Text){0};
        }
        if (text_equals((Text){text + key, colon - 1 - key}, name)) {
            Text value = trimmed(text + colon, text + at);
            return take_char(&value, ':') ? trimmed(value.at, text + at) : (Text){0};
        }
    }
}
