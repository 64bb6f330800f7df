//! Inputs for the AMQP decoder: frames, values and message sections, decoded and converted to
//! stored messages.

use super::{DecoderScalingCase, concat_parts, key_name, with_u32_length};
use ringmq_gateway_amqp::fuzzing::read_amqp;

const NULL: &[u8] = &[0x40];
const TRUE: &[u8] = &[0x41];
const FALSE: &[u8] = &[0x42];
const LIST: u8 = 0xd0;
const MAP: u8 = 0xd1;
const ARRAY: u8 = 0xf0;

const ANNOTATIONS: u8 = 0x72;
const APPLICATION_PROPERTIES: u8 = 0x74;
const DATA: u8 = 0x75;
const VALUE: u8 = 0x77;

pub(super) fn scaling_cases() -> Vec<DecoderScalingCase> {
    let shape = |name, size, input| DecoderScalingCase::new(name, read_amqp, size, input);
    vec![
        shape("AMQP: properties of different names", 200, |n| {
            encode_connection_with_send(&described(
                APPLICATION_PROPERTIES,
                &map(n, |at| string(&key_name(at))),
            ))
        }),
        shape("AMQP: properties of one name", 200, |n| {
            encode_connection_with_send(&described(
                APPLICATION_PROPERTIES,
                &map(n, |_| string("k")),
            ))
        }),
        shape("AMQP: annotations", 200, |n| {
            encode_send_with_annotations(&map(n, |at| symbol(&key_name(at))))
        }),
        shape("AMQP: keys that are lists", 100, |n| {
            encode_send_with_annotations(&map(n, |at| list(&[&uint(at)])))
        }),
        shape("AMQP: keys that are maps", 100, |n| {
            encode_send_with_annotations(&map(n, |at| map(1, |_| uint(at))))
        }),
        shape("AMQP: keys that are NaN", 200, |n| {
            encode_send_with_annotations(&map(n, |at| {
                [0x72, 0x7f, 0xc0, (at >> 8) as u8, at as u8].to_vec()
            }))
        }),
        shape("AMQP: a long list", 400, |n| {
            encode_send_with_annotation(&compound(LIST, n, &NULL.repeat(n)))
        }),
        shape("AMQP: a long list, deeply nested", 400, |n| {
            let long = compound(LIST, n, &NULL.repeat(n));
            encode_send_with_annotation(&(0..12).fold(long, |inside, _| list(&[&inside])))
        }),
        shape("AMQP: an array of numbers", 400, |n| {
            encode_send_with_annotation(&compound(ARRAY, n, &vec![0x50; n + 1]))
        }),
        shape("AMQP: an array of symbols", 400, |n| encode_send_with_annotation(&symbols(n))),
        shape("AMQP: a list with a wrong count", 2_000, |n| {
            encode_send_with_annotation(&compound(LIST, n - 1, &NULL.repeat(n)))
        })
        .expect_error("a count of values"),
        shape("AMQP: data sections", 200, |n| {
            encode_connection_with_send(&described(DATA, b"\xa0\x01x").repeat(n))
        }),
        shape("AMQP: repeated sections of properties", 50, |n| {
            encode_connection_with_send(
                &described(APPLICATION_PROPERTIES, &map(1, |_| string("k"))).repeat(n),
            )
        }),
        shape("AMQP: properties of an open", 200, |n| {
            let properties = map(n, |at| symbol(&key_name(at)));
            open(&[&[&string("c")[..]], &[NULL; 8][..], &[&properties]].concat())
        }),
        shape("AMQP: capabilities of an open", 400, |n| {
            open(&[&[&string("c")[..]], &[NULL; 6][..], &[&symbols(n)]].concat())
        }),
        shape("AMQP: filters of a source", 200, |n| {
            let filters = map(n, |at| symbol(&key_name(at)));
            encode_open_begin_attach(
                TRUE,
                &[&[&string("q")[..]], &[NULL; 6][..], &[&filters]].concat(),
            )
        }),
        shape("AMQP: messages in one read", 10, |n| {
            let message = |at| transfer(at, FALSE, &described(VALUE, NULL));
            [encode_open_begin_attach(FALSE, &[]), concat_parts(n, message)].concat()
        }),
        shape("AMQP: transfers of one message", 50, |n| {
            let message = data_section(1_000 * n);
            let parts: Vec<_> = message.chunks(1_000).map(|part| transfer(0, TRUE, part)).collect();
            [encode_open_begin_attach(FALSE, &[]), parts.concat(), transfer(0, FALSE, b"")].concat()
        }),
        shape("AMQP: empty frames", 1_000, |n| {
            [open(&[&string("c")]), frame(b"").repeat(n)].concat()
        }),
        shape("AMQP: a frame in pieces", 50_000, |n| encode_connection_with_send(&data_section(n)))
            .in_chunks_of(32),
    ]
}

fn uint(number: usize) -> Vec<u8> {
    [&[0x70][..], &(number as u32).to_be_bytes()].concat()
}

fn string(text: &str) -> Vec<u8> {
    [&[0xa1, text.len() as u8], text.as_bytes()].concat()
}

fn symbol(text: &str) -> Vec<u8> {
    [&[0xa3, text.len() as u8], text.as_bytes()].concat()
}

fn symbols(count: usize) -> Vec<u8> {
    compound(
        ARRAY,
        count,
        &[vec![0xa3], concat_parts(count, |at| symbol(&key_name(at)).split_off(1))].concat(),
    )
}

fn compound(code: u8, count: usize, values: &[u8]) -> Vec<u8> {
    [vec![code], with_u32_length([&(count as u32).to_be_bytes(), values].concat())].concat()
}

fn list(values: &[&[u8]]) -> Vec<u8> {
    compound(LIST, values.len(), &values.concat())
}

fn map(pairs: usize, key: impl Fn(usize) -> Vec<u8>) -> Vec<u8> {
    compound(MAP, 2 * pairs, &concat_parts(pairs, |at| [key(at), uint(7)].concat()))
}

fn described(code: u8, value: &[u8]) -> Vec<u8> {
    [&[0, 0x53, code], value].concat()
}

fn data_section(bytes: usize) -> Vec<u8> {
    described(DATA, &[vec![0xb0], with_u32_length(vec![0; bytes])].concat())
}

fn frame(body: &[u8]) -> Vec<u8> {
    [&(8 + body.len() as u32).to_be_bytes(), &[2, 0, 0, 0], body].concat()
}

fn open(fields: &[&[u8]]) -> Vec<u8> {
    [b"AMQP\0\x01\0\0".to_vec(), frame(&described(0x10, &list(fields)))].concat()
}

/// Encodes open, begin, and the attach of a link whose source has these fields.
fn encode_open_begin_attach(is_receiver: &[u8], source: &[&[u8]]) -> Vec<u8> {
    let begin = list(&[NULL, &uint(0), &uint(100), &uint(100)]);
    let source = described(0x28, &list(source));
    let target = described(0x29, &list(&[&string("q")]));
    let attach = list(&[&string("l"), &uint(0), is_receiver, NULL, NULL, &source, &target]);
    [open(&[&string("c")]), frame(&described(0x11, &begin)), frame(&described(0x12, &attach))]
        .concat()
}

fn transfer(delivery: usize, has_more: &[u8], payload: &[u8]) -> Vec<u8> {
    let fields = list(&[&uint(0), &uint(delivery), b"\xa0\x01t", NULL, NULL, has_more]);
    frame(&[&described(0x14, &fields), payload].concat())
}

/// The byte stream of a connection that sends one message with these sections.
fn encode_connection_with_send(sections: &[u8]) -> Vec<u8> {
    [encode_open_begin_attach(FALSE, &[]), transfer(0, FALSE, sections)].concat()
}

/// The gateway decodes annotations, and encodes them again as a property.
fn encode_send_with_annotations(map: &[u8]) -> Vec<u8> {
    encode_connection_with_send(&described(ANNOTATIONS, map))
}

fn encode_send_with_annotation(value: &[u8]) -> Vec<u8> {
    encode_send_with_annotations(&compound(MAP, 2, &[&symbol("a"), value].concat()))
}
