//! A server that a real broker can advertise in its place, to seem older or broken.

use ringmq_schema::build::FrameBuilder;
use ringmq_schema::connection::{HelloAnswer, HelloAnswerArgs};
use ringmq_schema::frame;
use ringmq_schema::opcode::Opcode;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};

/// Writes the response to a request with this opcode and correlation number.
type MockResponder = fn(&mut Vec<u8>, u16, u64);

/// Starts a broker that responds to `Hello` with this version and no features, and leaves all other
/// requests to `respond`.
pub(super) fn start_mock_broker(
    name: &'static str,
    id: u32,
    version: u16,
    respond: MockResponder,
) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            std::thread::spawn(move || serve(stream, name, id, version, respond));
        }
    });
    address
}

fn serve(
    mut stream: TcpStream,
    name: &str,
    broker_id: u32,
    version: u16,
    respond: MockResponder,
) -> std::io::Result<()> {
    let mut received = Vec::new();
    let mut buffer = [0; 4096];
    loop {
        while let Ok(Some(request)) = frame::parse(&received, u32::MAX) {
            let header = request.header;
            let mut out = Vec::new();
            let (opcode, correlation) = (header.opcode.get(), header.correlation.get());
            if opcode == Opcode::Hello.code() {
                FrameBuilder::new().response(&mut out, opcode, correlation, 0, |fbb| {
                    let broker = Some(fbb.create_string(name));
                    let cluster = Some(fbb.create_string("default"));
                    let args = HelloAnswerArgs { version, shards: 2, ..Default::default() };
                    HelloAnswer::create(
                        fbb,
                        &HelloAnswerArgs { cluster, broker, broker_id, ..args },
                    )
                });
            } else {
                respond(&mut out, opcode, correlation);
            }
            let length = header.length.get() as usize;
            received.drain(..length);
            stream.write_all(&out)?;
        }
        match stream.read(&mut buffer)? {
            0 => return Ok(()),
            bytes => received.extend_from_slice(&buffer[..bytes]),
        }
    }
}
