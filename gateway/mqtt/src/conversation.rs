//! A cluster that answers at once: for the fuzz target, and for counting instructions.

use super::messages;
use super::packet::Refusal;
use super::rules::Place;
use super::session::{Asked, Limits, Numbers, Session};
use super::websocket;
use super::wire::Welcome;
use bytes::{Bytes, BytesMut};
use futures_util::FutureExt as _;
use ringmq_gateway_base::Config;
use ringmq_gateway_base::socket::INPUT_BYTES;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncReadExt as _, ReadBuf};

/// One client's connection.
pub(crate) struct Conversation<'a> {
    session: Session,
    input: BytesMut,
    topic: Arc<str>,
    /// A byte for each request: an odd one refuses it.
    decisions: std::slice::Iter<'a, u8>,
}

impl<'a> Conversation<'a> {
    pub(crate) fn new(config: &Config, decisions: &'a [u8]) -> Conversation<'a> {
        let (session, input) = (Session::new(Limits::of(config)), BytesMut::new());
        Conversation { session, input, topic: "t".into(), decisions: decisions.iter() }
    }

    /// Answers all that the client asks for with these bytes. Fails if some of them were invalid.
    pub(crate) fn hear(&mut self, bytes: &[u8]) -> Result<(), String> {
        self.input.extend_from_slice(bytes);
        let mut invalid = None;
        while let Some(asked) = self.session.take(&mut self.input) {
            invalid = self.answer(asked).or(invalid);
            self.session.output().clear();
        }
        invalid.as_ref().or(self.session.ended()).map_or(Ok(()), |why| Err(why.to_string()))
    }

    /// Returns what is wrong with the request.
    fn answer(&mut self, asked: Asked) -> Option<Refusal> {
        let is_refused = self.decisions.next().is_some_and(|byte| byte & 1 == 1);
        let ended = || if is_refused { Err(Refusal::quota()) } else { Ok(()) };
        match asked {
            Asked::Admit(_) => {
                let welcome = Welcome::default();
                self.session.admitted(ended().map(|()| (&welcome, Numbers::default())));
            }
            Asked::Note(step) => self.session.noted(step),
            Asked::Store(number, publish) => {
                let place = Place { rule: 0, topic: &self.topic, tag: None, is_ambiguous: false };
                let invalid = messages::stored(publish, &place, "c", 1).err();
                self.session.stored(number, invalid.clone().map_or_else(ended, Err));
                return invalid;
            }
            Asked::Subscribe(filters) => {
                let results = filters.into_iter().map(|wanted| Ok(wanted?.qos.min(1)));
                let results: Vec<_> = results.collect();
                self.session.subscribed(&results);
                return results.into_iter().find_map(Result::err);
            }
            Asked::Unsubscribe(filters) => {
                self.session.unsubscribed(&vec![is_refused; filters.len()]);
            }
        }
        None
    }
}

/// Serves a client that sends a request for an upgrade and frames, in pieces of this size.
pub(crate) fn converse_over_websocket(bytes: &[u8], piece_bytes: usize) -> Result<(), String> {
    let config = Config::default();
    let bytes = bytes.strip_prefix(&[websocket::FIRST]).ok_or("it is no GET request")?;
    // A client waits for the response before it sends frames.
    let end = bytes.windows(4).position(|it| it == b"\r\n\r\n").map_or(bytes.len(), |at| at + 4);
    let pieces = |bytes| Pieces { rest: Bytes::copy_from_slice(bytes), piece_bytes };
    let reader = pieces(&bytes[..end]).chain(pieces(&bytes[end..]));
    let socket = Box::new(tokio::io::join(reader, tokio::io::sink()));
    let served = async {
        let mut stream = websocket::accept(&config, socket).await?;
        let (mut conversation, mut read) = (Conversation::new(&config, &[]), vec![0; INPUT_BYTES]);
        while let count @ 1.. = stream.read(&mut read).await? {
            conversation.hear(&read[..count]).map_err(io::Error::other)?;
        }
        io::Result::Ok(())
    };
    served.now_or_never().ok_or("nothing waits")?.map_err(|error| error.to_string())
}

/// A socket that is always ready, with at most this many bytes.
struct Pieces {
    rest: Bytes,
    piece_bytes: usize,
}

impl AsyncRead for Pieces {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let count = self.rest.len().min(self.piece_bytes).min(into.remaining());
        into.put_slice(&self.rest.split_to(count));
        Poll::Ready(Ok(()))
    }
}
