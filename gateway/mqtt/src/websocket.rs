//! MQTT over WebSocket: the handshake, and binary messages as a stream of bytes.

use bytes::Bytes;
use futures_util::{SinkExt as _, StreamExt as _};
use ringmq_gateway_base::Config;
use ringmq_gateway_base::socket::{ClientStream, READ_BYTES_MAX, READ_BYTES_MIN};
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::machine::TryParse as _;
use tokio_tungstenite::tungstenite::handshake::server::{
    Request, Response, create_response, write_response,
};
use tokio_tungstenite::tungstenite::http::header::{
    CONTENT_LENGTH, ORIGIN, SEC_WEBSOCKET_PROTOCOL,
};
use tokio_tungstenite::tungstenite::http::{HeaderValue, StatusCode, Uri};
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};

/// The first byte of an HTTP `GET`. No MQTT CONNECT begins with it.
pub(crate) const FIRST_BYTE: u8 = b'G';
const SUBPROTOCOL: &str = "mqtt";
/// Longest request for an upgrade, with its cookies.
const REQUEST_BYTES_MAX: usize = 64 << 10;

/// Does the handshake on a connection from which [`FIRST_BYTE`] has been read. The address of a
/// trusted proxy becomes that of its client.
pub(crate) async fn accept(
    config: &Config,
    mut stream: ClientStream,
    address: &mut IpAddr,
) -> io::Result<ClientStream> {
    let request = read_request(&mut stream).await.map_err(bad_request);
    let upgrade = |request: Request| {
        let forwarded = request.headers().get_all("x-forwarded-for");
        let forwarded = forwarded.iter().map(HeaderValue::as_bytes);
        *address =
            config.trusted_proxies.forwarded_for(*address, forwarded).map_err(bad_request)?;
        upgrade_response(config, &request)
    };
    let (response, rejection) = match request.and_then(upgrade) {
        Ok(response) => (response, None),
        Err((status, text)) => {
            let mut response = Response::default();
            *response.status_mut() = status;
            response.headers_mut().insert(CONTENT_LENGTH, text.len().into());
            (response, Some(text))
        }
    };
    let mut bytes = Vec::new();
    write_response(&mut bytes, &response).map_err(io::Error::other)?;
    bytes.extend(rejection.as_deref().unwrap_or_default().as_bytes());
    stream.write_all(&bytes).await?;
    stream.flush().await?;
    if let Some(text) = rejection {
        return Err(io::Error::other(text));
    }
    // A message may hold the largest packet and some small ones.
    let max_bytes = Some(config.mqtt_packet_bytes_max.saturating_add(READ_BYTES_MAX));
    let limits = WebSocketConfig::default().read_buffer_size(READ_BYTES_MIN).write_buffer_size(0);
    let limits = limits.max_message_size(max_bytes).max_frame_size(max_bytes);
    let socket = WebSocketStream::from_raw_socket(stream, Role::Server, Some(limits)).await;
    Ok(Box::new(WebSocketByteStream { socket, unread: Bytes::new() }))
}

/// Reads the request for an upgrade. The crate's handshake would parse it from its beginning after each
/// read, which is quadratic.
async fn read_request(stream: &mut ClientStream) -> io::Result<Request> {
    let mut bytes = vec![FIRST_BYTE];
    loop {
        let known = bytes.len();
        if known == REQUEST_BYTES_MAX {
            let text = format!("a WebSocket request has more than {REQUEST_BYTES_MAX} bytes");
            return Err(io::Error::other(text));
        }
        bytes.reserve(READ_BYTES_MIN);
        if stream.take((REQUEST_BYTES_MAX - known) as u64).read_buf(&mut bytes).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let is_blank_line = |end: &[u8]| matches!(end, b"\n\r\n" | [_, b'\n', b'\n']);
        // The first bytes are parsed too, so that another protocol is rejected at once.
        if known > 1 && !bytes[known - 2..].windows(3).any(is_blank_line) {
            continue;
        }
        match Request::try_parse(&bytes).map_err(io::Error::other)? {
            Some((length, request)) if length == bytes.len() => return Ok(request),
            Some(_) => return Err(io::Error::other("bytes follow the WebSocket request")),
            None => {}
        }
    }
}

fn bad_request(reason: impl ToString) -> (StatusCode, String) {
    (StatusCode::BAD_REQUEST, reason.to_string())
}

/// Checks the origin and subprotocol of an upgrade request, and builds the response.
fn upgrade_response(config: &Config, request: &Request) -> Result<Response, (StatusCode, String)> {
    let mut response = create_response(request).map_err(bad_request)?;
    let headers = request.headers();
    // Without a password, any web page could connect through its visitor's browser.
    let needs_password = config.access && config.anonymous_user.is_empty();
    if let Some(origin) = headers.get(ORIGIN).filter(|_| !needs_password)
        && !origin.to_str().is_ok_and(|origin| is_origin_allowed(origin, &config.mqtt_origins))
    {
        tracing::warn!(?origin, "a browser is refused: add its origin to mqtt_origins");
        return Err((
            StatusCode::FORBIDDEN,
            "this origin is not in the gateway's mqtt_origins".to_owned(),
        ));
    }
    let offered = headers.get_all(SEC_WEBSOCKET_PROTOCOL).iter().flat_map(HeaderValue::to_str);
    if !offered.flat_map(|names| names.split(',')).any(|name| name.trim() == SUBPROTOCOL) {
        return Err(bad_request("the WebSocket subprotocol must be mqtt"));
    }
    response.headers_mut().insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(SUBPROTOCOL));
    Ok(response)
}

/// Whether a list has this origin, its host, or `*`.
fn is_origin_allowed(origin: &str, list: &str) -> bool {
    // Sandboxed pages of any site send `null`, which has no scheme.
    let uri = origin.parse::<Uri>().ok().filter(|uri| uri.scheme().is_some());
    let names = [Some("*"), uri.as_ref().map(|_| origin), uri.as_ref().and_then(Uri::host)];
    list.split(';')
        .any(|entry| names.iter().flatten().any(|name| entry.trim().eq_ignore_ascii_case(name)))
}

/// Binary WebSocket messages as a byte stream. MQTT packets need not align with messages.
struct WebSocketByteStream {
    socket: WebSocketStream<ClientStream>,
    unread: Bytes,
}

impl AsyncRead for WebSocketByteStream {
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
                // The next read responds to a ping or a close.
                Some(_) => {}
            }
        }
        let bytes = self.unread.len().min(into.remaining());
        into.put_slice(&self.unread.split_to(bytes));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for WebSocketByteStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.socket.poll_ready_unpin(context)).map_err(io::Error::other)?;
        let part = Bytes::copy_from_slice(&bytes[..bytes.len().min(READ_BYTES_MAX)]);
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
        ready!(self.socket.poll_ready_unpin(context)).map_err(io::Error::other)?;
        let frame = CloseFrame { code: CloseCode::Normal, reason: "".into() };
        // The crate's own Close frame has no status code. This fails if either side has sent one.
        let _ = self.socket.start_send_unpin(Message::Close(Some(frame)));
        self.socket.poll_close_unpin(context).map_err(io::Error::other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio_tungstenite::tungstenite::Error;
    use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;

    type WebSocketClient = WebSocketStream<tokio::io::DuplexStream>;

    /// Both ends of a connection, or the HTTP status of the rejection.
    async fn connect(
        config: &Config,
        origin: Option<&str>,
        protocols: &str,
    ) -> Result<(WebSocketClient, ClientStream), u16> {
        let (near, mut far) = tokio::io::duplex(1 << 20);
        let mut request = "ws://gateway/mqtt".into_client_request().unwrap();
        request.headers_mut().insert(SEC_WEBSOCKET_PROTOCOL, protocols.parse().unwrap());
        request.headers_mut().extend(origin.map(|origin| (ORIGIN, origin.parse().unwrap())));
        let accepting = async {
            assert_eq!(far.read_u8().await.unwrap(), FIRST_BYTE);
            accept(config, Box::new(far), &mut [127, 0, 0, 1].into()).await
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

    #[test]
    fn a_request_may_come_in_any_pieces_and_has_a_limit() {
        let request = |cookie_bytes: usize, newline: &str| {
            let head = format!(
                "GET / HTTP/1.1\nConnection: Upgrade\nUpgrade: websocket\nSec-WebSocket-Version: 13\n\
                 Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\nSec-WebSocket-Protocol: mqtt\n\
                 Cookie: {}\n\n",
                "c".repeat(cookie_bytes)
            );
            head.replace('\n', newline).into_bytes()
        };
        let read = |request: Vec<u8>, piece_bytes| {
            let close = b"\x88\x80\0\0\0\0";
            crate::stub_cluster::serve_over_websocket(&[&request[..], close].concat(), piece_bytes)
        };
        for piece_bytes in [1, 2, 3, READ_BYTES_MAX] {
            assert_eq!(read(request(1, "\r\n"), piece_bytes), Ok(()));
        }
        assert_eq!(read(request(1, "\n"), 1), Ok(()));
        let max_bytes = REQUEST_BYTES_MAX - request(0, "\r\n").len();
        assert_eq!(read(request(max_bytes, "\r\n"), READ_BYTES_MAX), Ok(()));
        assert!(
            read(request(max_bytes + 1, "\r\n"), READ_BYTES_MAX).unwrap_err().contains("more than")
        );
        assert!(read(request(1, "\n"), READ_BYTES_MAX).unwrap_err().contains("bytes follow"));
        assert!(read(b"G\0".to_vec(), READ_BYTES_MAX).unwrap_err().contains("token"));
    }

    #[tokio::test]
    async fn only_binary_messages_within_the_limit_are_read() {
        let config = Config { mqtt_packet_bytes_max: 100, ..Config::default() };
        for bad in [Message::text("x"), Message::binary(vec![0; 101 + READ_BYTES_MAX])] {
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
