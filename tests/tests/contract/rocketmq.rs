//! A mock of RocketMQ without messages, as the source of `ringmq mirror`.
//!
//! The body of a response is the file that is named after the code of the request.

use ringmq_test_kit::TestRuntime;
use serde_json::{Value, json};
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

const RESPONSE_FLAG: u32 = 1;

/// Serves as name server and broker until the runtime ends.
pub(super) fn start_mock_rocketmq(runtime: &TestRuntime, bodies_dir: PathBuf) -> SocketAddr {
    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
    let address = listener.local_addr().unwrap();
    runtime.spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(stream, bodies_dir.clone()));
        }
    });
    address
}

async fn serve(mut stream: TcpStream, bodies_dir: PathBuf) -> io::Result<()> {
    loop {
        let mut frame = vec![0; stream.read_u32().await? as usize];
        stream.read_exact(&mut frame).await?;
        // The header follows its length, and requests of the mirror have no body.
        let request: Value = serde_json::from_slice(&frame[4..])?;
        let header = json!({
            "code": 0,
            "flag": RESPONSE_FLAG,
            "opaque": request["opaque"],
            "extFields": { "offset": "0", "nextBeginOffset": "0", "maxOffset": "0" },
        });
        let header = header.to_string().into_bytes();
        let body = std::fs::read(bodies_dir.join(request["code"].to_string())).unwrap_or_default();
        let lengths = [4 + header.len() + body.len(), header.len()];
        let lengths = lengths.map(|bytes| (bytes as u32).to_be_bytes()).concat();
        stream.write_all(&[lengths, header, body].concat()).await?;
    }
}
