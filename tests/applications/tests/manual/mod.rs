//! What `docs/clients/testing.md` tells the authors of applications is true.

mod billing;

use ringmq::{ErrorKind, Message, Queue, Record};
use std::time::{Duration, UNIX_EPOCH};

#[test]
fn the_code_on_the_page_is_the_code_that_runs() {
    let page = include_str!("../../../../docs/clients/testing.md");
    let blocks: Vec<&str> = page.split("```").filter_map(|it| it.strip_prefix("rust\n")).collect();
    assert_eq!(blocks.len(), 3);
    assert!(include_str!("billing.rs").contains(&blocks.join("\n")));
}

#[test]
fn a_record_has_the_fields_of_its_message() {
    let born = UNIX_EPOCH + Duration::from_secs(1000);
    let queue = Queue::new("orders", "b", 3);
    let message = Message::new("orders", "a book").tag("paid").key("42").group("Ada").id("first");
    let record = Record::from_message(message.born(born).queue(queue.clone())).unwrap();
    assert_eq!((record.topic(), record.body()), ("orders", &b"a book"[..]));
    assert_eq!((record.tag(), record.group()), (Some("paid"), Some("Ada")));
    assert_eq!((record.keys(), record.id().as_str()), (vec!["42"], "first"));
    assert_eq!((record.queue(), record.offset(), record.delivery_attempt()), (&queue, 0, 1));
    assert!(record.born_at() == born && record.stored_at() > born);
}

#[test]
fn a_record_has_an_id_of_its_own_and_the_limits_of_a_message() {
    let of_size = |bytes| Record::from_message(Message::new("orders", vec![0; bytes]));
    assert_ne!(of_size(0).unwrap().id(), of_size(Message::BODY_BYTES_MAX).unwrap().id());
    assert_eq!(of_size(Message::BODY_BYTES_MAX + 1).unwrap_err().kind(), ErrorKind::Invalid);
}
