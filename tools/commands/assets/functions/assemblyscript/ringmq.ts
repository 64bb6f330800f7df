// Reads the input of a call where it lies, because decoding it to strings costs fuel.

// Unknown is that of SQL: it does not match, and neither does its NOT.
export const enum Result { NoMatch, Match, Unknown }

const enum List { Arguments, Tag, Keys, Group, Properties, Body }

const enum Char {
  Space = 0x20, Quote = 0x22, Comma = 0x2c, Colon = 0x3a, OpenArray = 0x5b, Backslash = 0x5c,
  CloseArray = 0x5d, OpenObject = 0x7b, CloseObject = 0x7d,
}

// UTF-8 in the input. It is valid until the call ends.
export class Text {
  constructor(readonly at: usize, readonly bytes: usize) {}

  toString(): string {
    return String.UTF8.decodeUnsafe(this.at, this.bytes);
  }

  // NaN if it does not begin with a number.
  toNumber(): f64 {
    return parseFloat(this.toString());
  }

  // The text of a top-level field of an object, with its quotes or brackets. Call it again for a
  // nested field. It neither validates the text nor decodes escapes.
  jsonField(name: string): Text | null {
    const wanted = String.UTF8.encode(name);
    const end = this.at + this.bytes;
    let key: usize = 0, keyBytes: usize = 0, value: usize = 0, depth: i32 = 0;
    for (let at = this.at; at < end; at++) {
      const byte: i32 = load<u8>(at);
      if (byte == Char.Quote) {
        key = ++at;
        while (at < end && load<u8>(at) != Char.Quote) at += load<u8>(at) == Char.Backslash ? 2 : 1;
        keyBytes = at - key;
      } else if (byte >= Char.OpenArray) {
        if (byte == Char.OpenObject || byte == Char.OpenArray) depth++;
        else if (byte == Char.CloseObject || byte == Char.CloseArray) {
          if (--depth == 0) return value != 0 ? trimmed(value, at) : null;
        }
      } else if (depth == 1) {
        if (byte == Char.Colon && equals(key, keyBytes, wanted)) value = at + 1;
        else if (byte == Char.Comma && value != 0) return trimmed(value, at);
      }
    }
    return null;
  }
}

// A message, and the arguments of the call.
export class Message {
  constructor(private at: usize) {}

  // Counted from 0. Numbers are texts too.
  argument(index: u32): Text | null { return this.item(List.Arguments, index); }
  tag(): Text | null { return this.item(List.Tag, 0); }
  key(index: u32): Text | null { return this.item(List.Keys, index); }
  group(): Text | null { return this.item(List.Group, 0); }
  // null if it is longer than function_body_bytes, or without ringmq_reads_body.
  body(): Text | null { return this.item(List.Body, 0); }
  bornMs(): i64 { return load<i64>(this.at, 8); }
  storedMs(): i64 { return load<i64>(this.at, 16); }
  attempts(): u32 { return load<u32>(this.at, 24); }
  bodyBytes(): u32 { return load<u32>(this.at, 28); }

  property(name: string): Text | null {
    const wanted = String.UTF8.encode(name);
    const list = this.list(List.Properties);
    for (let left = load<u32>(list), at = list + 4; left > 0; left -= 2, at = skip(at, 2)) {
      if (equals(at + 4, load<u32>(at), wanted)) return textAt(skip(at, 1));
    }
    return null;
  }

  private item(list: List, index: u32): Text | null {
    const at = this.list(list);
    return index < load<u32>(at) ? textAt(skip(at + 4, index)) : null;
  }

  private list(list: List): usize {
    let at = this.at + load<u32>(this.at);
    for (let before = 0; before < list; before++) at = skip(at + 4, load<u32>(at));
    return at;
  }
}

function skip(at: usize, items: u32): usize {
  for (; items > 0; items--) at += 4 + load<u32>(at);
  return at;
}

function textAt(at: usize): Text {
  return new Text(at + 4, load<u32>(at));
}

function equals(at: usize, bytes: usize, other: ArrayBuffer): bool {
  return bytes == <usize>other.byteLength && memory.compare(at, changetype<usize>(other), bytes) == 0;
}

function trimmed(from: usize, to: usize): Text {
  while (from < to && <i32>load<u8>(from) <= Char.Space) from++;
  while (from < to && <i32>load<u8>(to - 1) <= Char.Space) to--;
  return new Text(from, to - from);
}
