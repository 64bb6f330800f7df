//! A slow network in front of one name server.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

/// The proxy drops every chunk that contains this text.
type DropPattern = Arc<Mutex<Option<&'static str>>>;

pub struct LatencyProxy {
    pub address: String,
    drop_pattern: DropPattern,
    stopped: Arc<AtomicBool>,
}

impl LatencyProxy {
    pub fn start(target: &str, round_trip: Duration) -> LatencyProxy {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let proxy =
            LatencyProxy { address, drop_pattern: DropPattern::default(), stopped: Arc::default() };
        let target = target.to_owned();
        let drop_pattern = proxy.drop_pattern.clone();
        let stopped = proxy.stopped.clone();
        spawn(move || {
            for near in listener.incoming().take_while(|_| !stopped.load(Ordering::Relaxed)) {
                let (Ok(near), Ok(far)) = (near, TcpStream::connect(&target)) else { continue };
                // TCP's own handshake takes a round trip.
                let open = Instant::now() + round_trip;
                forward_with_delay(&near, &far, open, round_trip / 2, drop_pattern.clone());
                forward_with_delay(&far, &near, open, round_trip / 2, drop_pattern.clone());
            }
        });
        proxy
    }

    pub fn drop_matching(&self, text: &'static str) {
        *self.drop_pattern.lock().unwrap() = Some(text);
    }
}

impl Drop for LatencyProxy {
    fn drop(&mut self) {
        self.stopped.store(true, Ordering::Relaxed);
        // This ends the wait for a connection.
        let _ = TcpStream::connect(&self.address);
    }
}

fn forward_with_delay(
    from: &TcpStream,
    to: &TcpStream,
    open: Instant,
    delay: Duration,
    drop_pattern: DropPattern,
) {
    let mut from = from.try_clone().unwrap();
    let mut to = to.try_clone().unwrap();
    let _ = to.set_nodelay(true);
    let (sender, in_flight) = mpsc::channel::<(Instant, Vec<u8>)>();
    spawn(move || {
        let mut bytes = vec![0; 64 << 10];
        while let Ok(read @ 1..) = from.read(&mut bytes) {
            let has = |text| String::from_utf8_lossy(&bytes[..read]).contains(text);
            if !drop_pattern.lock().unwrap().is_some_and(has) {
                let _ = sender.send((Instant::now().max(open) + delay, bytes[..read].to_vec()));
            }
        }
    });
    spawn(move || {
        for (due, bytes) in in_flight {
            sleep(due.saturating_duration_since(Instant::now()));
            if to.write_all(&bytes).is_err() {
                break;
            }
        }
        let _ = to.shutdown(Shutdown::Both);
    });
}
