//! MQTT over WebSocket: the handshake, and binary messages as a stream of bytes.

use crate::base::socket::{INPUT_BYTES, SMALL_BYTES, Stream};
use crate::config::Config;
use bytes::Bytes;
use futures_util::{SinkExt as _, StreamExt as _};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::server::{
    Callback, ErrorResponse, Request, Response,
};
use tokio_tungstenite::tungstenite::http::header::{ORIGIN, SEC_WEBSOCKET_PROTOCOL};
use tokio_tungstenite::tungstenite::http::{HeaderValue, StatusCode, Uri};
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;

/// Begins `GET`, and no CONNECT.
pub(crate) const FIRST: u8 = b'G';
const SUBPROTOCOL: &str = "mqtt";

/// Does the handshake on a connection from which [`FIRST`] has been read.
pub(crate) async fn accept(config: &Config, stream: Stream) -> io::Result<Stream> {
    let (reader, writer) = tokio::io::split(stream);
    let whole: Stream = Box::new(tokio::io::join([FIRST].as_slice().chain(reader), writer));
    // A message may hold the largest packet and some small ones.
    let most = Some(config.mqtt_packet_bytes_max.saturating_add(INPUT_BYTES));
    let limits = WebSocketConfig::default().read_buffer_size(SMALL_BYTES).write_buffer_size(0);
    let limits = limits.max_message_size(most).max_frame_size(most);
    let accepted =
        tokio_tungstenite::accept_hdr_async_with_config(whole, Check(config), Some(limits));
    let socket = accepted.await.map_err(io::Error::other)?;
    Ok(Box::new(Binary { socket, unread: Bytes::new() }))
}

/// Decides on the request for an upgrade.
struct Check<'a>(&'a Config);

impl Callback for Check<'_> {
    fn on_request(
        self,
        request: &Request,
        mut response: Response,
    ) -> Result<Response, ErrorResponse> {
        let refusal = |status, text: &str| {
            let mut response = ErrorResponse::new(Some(text.to_owned()));
            *response.status_mut() = status;
            response
        };
        let (Check(config), headers) = (self, request.headers());
        // Any page that a browser shows could use what needs no password.
        let needs_password = config.access && config.anonymous_user.is_empty();
        if let Some(origin) = headers.get(ORIGIN).filter(|_| !needs_password)
            && !origin.to_str().is_ok_and(|origin| is_allowed(origin, &config.mqtt_origins))
        {
            tracing::warn!(?origin, "a browser is refused: add its origin to mqtt_origins");
            return Err(refusal(
                StatusCode::FORBIDDEN,
                "this origin is not in the gateway's mqtt_origins",
            ));
        }
        let offered = headers.get_all(SEC_WEBSOCKET_PROTOCOL).iter().flat_map(HeaderValue::to_str);
        if !offered.flat_map(|names| names.split(',')).any(|name| name.trim() == SUBPROTOCOL) {
            return Err(refusal(StatusCode::BAD_REQUEST, "the WebSocket subprotocol must be mqtt"));
        }
        response
            .headers_mut()
            .insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(SUBPROTOCOL));
        Ok(response)
    }
}

/// Whether a list has this origin, its host, or `*`.
fn is_allowed(origin: &str, list: &str) -> bool {
    // Sandboxed pages of any site send `null`, which has no scheme.
    let uri = origin.parse::<Uri>().ok().filter(|uri| uri.scheme().is_some());
    let names = [Some("*"), uri.as_ref().map(|_| origin), uri.as_ref().and_then(Uri::host)];
    list.split(';')
        .any(|entry| names.iter().flatten().any(|name| entry.trim().eq_ignore_ascii_case(name)))
}

/// Packets need not begin or end with a message.
struct Binary {
    socket: WebSocketStream<Stream>,
    unread: Bytes,
}

impl AsyncRead for Binary {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.unread.is_empty() {
            match ready!(self.socket.poll_next_unpin(context))
                .transpose()
                .map_err(io::Error::other)?
            {
                None => return Poll::Ready(Ok(())),
                Some(Message::Binary(bytes)) => self.unread = bytes,
                Some(Message::Text(_)) => {
                    return Poll::Ready(Err(io::Error::other("MQTT needs binary messages")));
                }
                // The next read answers a ping or a close.
                Some(_) => {}
            }
        }
        let bytes = self.unread.len().min(into.remaining());
        into.put_slice(&self.unread.split_to(bytes));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Binary {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.socket.poll_ready_unpin(context)).map_err(io::Error::other)?;
        let part = Bytes::copy_from_slice(&bytes[..bytes.len().min(INPUT_BYTES)]);
        let written = part.len();
        Poll::Ready(
            self.socket
                .start_send_unpin(Message::Binary(part))
                .map(|()| written)
                .map_err(io::Error::other),
        )
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.socket.poll_flush_unpin(context).map_err(io::Error::other)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.socket.poll_close_unpin(context).map_err(io::Error::other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio_tungstenite::tungstenite::Error;
    use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;

    type Client = WebSocketStream<tokio::io::DuplexStream>;

    /// Both ends, or the status of the refusal.
    async fn connect(
        config: &Config,
        origin: Option<&str>,
        protocols: &str,
    ) -> Result<(Client, Stream), u16> {
        let (near, mut far) = tokio::io::duplex(1 << 20);
        let mut request = "ws://gateway/mqtt".into_client_request().unwrap();
        request.headers_mut().insert(SEC_WEBSOCKET_PROTOCOL, protocols.parse().unwrap());
        request.headers_mut().extend(origin.map(|origin| (ORIGIN, origin.parse().unwrap())));
        let accepting = async {
            assert_eq!(far.read_u8().await.unwrap(), FIRST);
            accept(config, Box::new(far)).await
        };
        match tokio::join!(tokio_tungstenite::client_async(request, near), accepting) {
            (Ok((client, _)), Ok(server)) => Ok((client, server)),
            (Err(Error::Http(response)), Err(_)) => Err(response.status().as_u16()),
            (client, _) => panic!("the ends disagree: {client:?}"),
        }
    }

    #[tokio::test]
    async fn a_browser_needs_a_listed_origin_or_a_password() {
        let listed =
            Config { mqtt_origins: "https://a.example; b.example".into(), ..Config::default() };
        let guarded = Config { access: true, ..Config::default() };
        let anonymous = Config { anonymous_user: "guest".into(), ..guarded.clone() };
        let any = Config { mqtt_origins: "*".into(), ..Config::default() };
        let default = Config::default();
        for (config, origin, status) in [
            (&default, None, None),
            (&default, Some("http://localhost:3000"), None),
            (&default, Some("http://[::1]:3000"), None),
            (&default, Some("http://localhost.a.example"), Some(403)),
            (&default, Some("null"), Some(403)),
            (&listed, Some("https://a.example"), None),
            (&listed, Some("http://a.example"), Some(403)),
            (&listed, Some("http://b.example:8"), None),
            (&guarded, Some("https://a.example"), None),
            (&anonymous, Some("https://a.example"), Some(403)),
            (&any, Some("null"), None),
        ] {
            assert_eq!(connect(config, origin, "other, mqtt").await.err(), status, "{origin:?}");
        }
        assert_eq!(connect(&default, None, "other").await.err(), Some(400));
    }

    #[tokio::test]
    async fn only_binary_messages_within_the_limit_are_read() {
        let config = Config { mqtt_packet_bytes_max: 100, ..Config::default() };
        for bad in [Message::text("x"), Message::binary(vec![0; 101 + INPUT_BYTES])] {
            let (mut client, mut server) = connect(&config, None, "mqtt").await.unwrap();
            for message in [
                Message::binary("ab"),
                Message::Ping("p".into()),
                Message::binary(""),
                Message::binary("c"),
                bad,
            ] {
                client.send(message).await.unwrap();
            }
            let mut read = Vec::new();
            assert!(server.read_to_end(&mut read).await.is_err());
            assert_eq!(read, b"abc");
            assert_eq!(client.next().await.unwrap().unwrap(), Message::Pong("p".into()));
        }
    }
}
