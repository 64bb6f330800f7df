//! A bare client of RocketMQ's remoting protocol, with one request in flight.

use super::bare_client::connect_without_delay;
use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

const ROUTE_REQUEST_CODE: u32 = 105;

/// A connection to a gateway.
pub struct BareRemotingClient(TcpStream);

impl BareRemotingClient {
    pub fn connect(address: SocketAddr) -> anyhow::Result<BareRemotingClient> {
        let stream = connect_without_delay(address)?;
        Ok(BareRemotingClient(stream))
    }

    /// The gateway's port for the first broker of a topic.
    pub fn broker_address(&mut self, topic: &str) -> anyhow::Result<SocketAddr> {
        let route: Value = serde_json::from_slice(&self.call(
            ROUTE_REQUEST_CODE,
            json!({ "topic": topic }),
            b"",
        )?)?;
        let address = route["brokerDatas"][0]["brokerAddrs"]["0"].as_str();
        Ok(address.context("the route has no master")?.parse()?)
    }

    /// Returns the body of the response, if that reports success.
    pub fn call(&mut self, code: u32, fields: Value, body: &[u8]) -> anyhow::Result<Vec<u8>> {
        let header = json!({
            "code": code, "extFields": fields, "flag": 0, "language": "JAVA", "opaque": 1, "version": 479,
        });
        let header = header.to_string();
        let [frame_length, header_length] =
            [4 + header.len() + body.len(), header.len()].map(|bytes| (bytes as u32).to_be_bytes());
        self.0.write_all(&[&frame_length, &header_length, header.as_bytes(), body].concat())?;
        loop {
            let (header, body) = self.read_frame()?;
            // Frames without the response flag are requests from the server: skip them.
            if header["flag"].as_u64().is_some_and(|flag| flag & 1 == 1) {
                ensure!(header["code"] == 0, "request {code} has failed: {header}");
                return Ok(body);
            }
        }
    }

    fn read_frame(&mut self) -> anyhow::Result<(Value, Vec<u8>)> {
        let mut lengths = [[0; 4]; 2];
        self.0.read_exact(lengths.as_flattened_mut())?;
        let [frame_length, header_length] = lengths.map(|bytes| u32::from_be_bytes(bytes) as usize);
        let mut header = vec![0; frame_length - 4];
        self.0.read_exact(&mut header)?;
        let body = header.split_off(header_length);
        Ok((serde_json::from_slice(&header)?, body))
    }
}
