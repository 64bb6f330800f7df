// FUNCTION_NAME(100) matches messages whose JSON body has an "amount" of at least 100.

#include "ringmq.h"

// Remove this if the function does not read bodies: brokers then neither decompress nor copy them.
EXPORT(ringmq_reads_body) void ringmq_reads_body(void) {}

Result filter(const Message *message) {
    double least = 0, amount = 0;
    Text body = message_item(message, BODY, 0);
    if (!text_number(message_item(message, ARGUMENTS, 0), &least) || !body.at) {
        __builtin_trap(); // After a trap, the message is delivered.
    }
    if (!text_number(json_field(body, TEXT("amount")), &amount)) {
        return UNKNOWN;
    }
    return amount >= least ? MATCH : NO_MATCH;
}
