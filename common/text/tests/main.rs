//! Files as editors and shells save them.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq_test_support::random::SeededRng;
use ringmq_text::{check_value, decode, decode_strict, secret};

fn utf16(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
    format!("\u{feff}{text}").encode_utf16().flat_map(unit).collect()
}

#[test]
fn every_encoding_and_line_end_gives_the_same_text() {
    // In UTF-16, the fifth and sixth characters contain the bytes of a line feed and a carriage
    // return.
    let alphabet = ['a', ' ', '\n', 'ä', '\u{4e0a}', '\u{d0a}', '😀', '\u{fffd}'];
    for seed in 0..500 {
        let mut random = SeededRng::new(seed);
        let length = random.below(20);
        let text: String = (0..length).map(|_| *random.pick(&alphabet)).collect();
        for end in ["\n", "\r\n", "\r"] {
            let saved = text.replace('\n', end);
            let marked = format!("\u{feff}{saved}").into_bytes();
            let wide = [utf16(&saved, u16::to_le_bytes), utf16(&saved, u16::to_be_bytes)];
            for bytes in [saved.as_bytes(), &marked, &wide[0], &wide[1]] {
                assert_eq!(decode(bytes).unwrap(), text, "{bytes:?}");
                assert_eq!(decode_strict(bytes).unwrap(), text, "{bytes:?}");
            }
            for bytes in [saved.as_bytes(), &wide[0], &wide[1]].into_iter().filter(|_| end != "\r")
            {
                let first = text.lines().next().unwrap_or_default();
                assert_eq!(secret::read_password(bytes).unwrap(), first, "{bytes:?}");
            }
        }
    }
}

#[test]
fn any_bytes_are_decoded_or_rejected() {
    let alphabet = [0, b'a', b'#', b'\n', b'\r', 0xff, 0xfe, 0xef, 0xbb, 0xbf, 0xd8, 0xc3];
    for seed in 0..5000 {
        let mut random = SeededRng::new(seed);
        let length = random.below(12);
        let bytes: Vec<u8> = (0..length).map(|_| *random.pick(&alphabet)).collect();
        if let Ok(utf8) = str::from_utf8(&bytes) {
            assert_eq!(secret::decode_exact(&bytes).unwrap(), utf8);
        }
        let Ok(text) = decode(&bytes) else { continue };
        assert!(!text.contains(['\r', '\0']), "{bytes:?}");
        assert_eq!(check_value(&text).is_ok(), decode_strict(&bytes).is_ok(), "{bytes:?}");
    }
}

#[test]
fn another_encoding_is_marked_and_a_file_with_nuls_is_rejected() {
    assert_eq!(decode(b"# \xe4\r\na=1\r\n").unwrap(), "# \u{fffd}\na=1\n");
    assert_eq!(decode(b"\xff\xfea\0\n\0b").unwrap(), "a\n\u{fffd}");
    assert_eq!(decode("\u{feff}a\n\u{feff}b".as_bytes()).unwrap(), "a\nb");
    let utf32 = b"\xff\xfe\0\0a\0\0\0";
    for (bytes, line) in [(&b"a\0=\0"[..], 1), (b"a\rb\r\n\0", 3), (utf32, 1)] {
        let error = decode(bytes).unwrap_err().to_string();
        assert!(error.starts_with(&format!("line {line} has a NUL")), "{error}");
    }
    assert!(secret::decode_exact(utf32).is_err());
}

#[test]
fn a_password_is_one_line_of_limited_length() {
    let mut source = &b"\xef\xbb\xbfa\rb \r\nnext\xff"[..];
    assert_eq!(secret::read_password(&mut source).unwrap(), "\u{feff}a\rb ");
    assert_eq!(source, b"next\xff");
    assert_eq!(secret::read_password(&[b'a'; 5000][..]).unwrap().len(), 4096);
}
