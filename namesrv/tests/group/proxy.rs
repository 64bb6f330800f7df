//! A slow network in front of one name server.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

/// What is read at once and has this text in it never arrives.
type Lost = Arc<Mutex<Option<&'static str>>>;

pub struct Proxy {
    pub address: String,
    lost: Lost,
    stopped: Arc<AtomicBool>,
}

impl Proxy {
    pub fn start(target: &str, round_trip: Duration) -> Proxy {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let proxy = Proxy { address, lost: Lost::default(), stopped: Arc::default() };
        let (target, lost, stopped) =
            (target.to_owned(), proxy.lost.clone(), proxy.stopped.clone());
        spawn(move || {
            for near in listener.incoming().take_while(|_| !stopped.load(Ordering::Relaxed)) {
                let (Ok(near), Ok(far)) = (near, TcpStream::connect(&target)) else { continue };
                // TCP's own handshake takes a round trip.
                let open = Instant::now() + round_trip;
                carry(&near, &far, (open, round_trip / 2), lost.clone());
                carry(&far, &near, (open, round_trip / 2), lost.clone());
            }
        });
        proxy
    }

    pub fn lose(&self, text: &'static str) {
        *self.lost.lock().unwrap() = Some(text);
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.stopped.store(true, Ordering::Relaxed);
        // This ends the wait for a connection.
        let _ = TcpStream::connect(&self.address);
    }
}

fn carry(from: &TcpStream, to: &TcpStream, (open, delay): (Instant, Duration), lost: Lost) {
    let (mut from, mut to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
    let _ = to.set_nodelay(true);
    let (sender, in_flight) = mpsc::channel::<(Instant, Vec<u8>)>();
    spawn(move || {
        let mut bytes = vec![0; 64 << 10];
        while let Ok(read @ 1..) = from.read(&mut bytes) {
            let has = |text| String::from_utf8_lossy(&bytes[..read]).contains(text);
            if !lost.lock().unwrap().is_some_and(has) {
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
