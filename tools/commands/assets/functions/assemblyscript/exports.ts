// What the broker calls: version 1 of its interface.

import { filter } from "./function";
import { Message } from "./ringmq";

let input: ArrayBuffer = new ArrayBuffer(0);

// Remove this if the function does not read bodies: brokers then neither decompress nor copy them.
export function ringmq_reads_body(): void {}

export function ringmq_buffer_v1(bytes: i32): usize {
  // The minimal runtime frees the garbage of the last call only here.
  __collect();
  if (input.byteLength < bytes) input = new ArrayBuffer(bytes);
  return changetype<usize>(input);
}

export function ringmq_filter_v1(at: usize, _bytes: i32): i32 {
  return filter(new Message(at));
}
