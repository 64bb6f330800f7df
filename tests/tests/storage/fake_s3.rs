//! The four requests of S3 that a backup makes, served from memory, with seeded failures.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq_tests::random::SeededRng;
use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};

/// An in-memory S3 server with the single bucket `b`.
pub(super) struct FakeS3 {
    pub(super) address: SocketAddr,
    bucket: Arc<Mutex<FakeBucket>>,
}

pub(super) struct FakeBucket {
    pub(super) objects: BTreeMap<String, Vec<u8>>,
    pub(super) requests: u64,
    /// Percentage of requests that fail. Half of those still take effect.
    pub(super) failing_percent: u64,
    pub(super) is_full: bool,
    random: SeededRng,
}

impl FakeS3 {
    pub(super) fn start(seed: u64) -> FakeS3 {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let bucket = Arc::new(Mutex::new(FakeBucket {
            objects: BTreeMap::new(),
            requests: 0,
            failing_percent: 0,
            is_full: false,
            random: SeededRng::new(seed),
        }));
        let weak = Arc::downgrade(&bucket);
        let address = listener.local_addr().unwrap();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let Some(bucket) = weak.upgrade() else { break };
                std::thread::spawn(move || serve_request(&stream, &bucket));
            }
        });
        FakeS3 { address, bucket }
    }

    /// Locks the bucket. Requests hang while the guard is held.
    pub(super) fn bucket(&self) -> MutexGuard<'_, FakeBucket> {
        self.bucket.lock().unwrap()
    }
}

fn serve_request(mut stream: &TcpStream, bucket: &Mutex<FakeBucket>) -> Option<()> {
    let mut reader = BufReader::new(stream);
    let lines = reader.by_ref().lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let length = head.iter().find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.unwrap_or("0").parse().ok()?];
    reader.read_exact(&mut body).ok()?;
    let mut words = head.first()?.split(' ');
    let (status, body) = bucket.lock().ok()?.respond(words.next()?, words.next()?, body);
    let head = format!(
        "HTTP/1.1 {status} X\r\nConnection: close\r\nETag: \"e\"\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );
    stream.write_all(&[head.as_bytes(), &body].concat()).ok()
}

impl FakeBucket {
    fn respond(&mut self, method: &str, target: &str, body: Vec<u8>) -> (u16, Vec<u8>) {
        self.requests += 1;
        let fails = self.random.percent(self.failing_percent);
        // The client retries 503, but not 400.
        let failure = (if self.random.percent(80) { 400 } else { 503 }, Vec::new());
        if (fails && self.random.once_in(2)) || (self.is_full && method == "PUT") {
            return failure;
        }
        let content = match (method, target.strip_prefix("/b/")) {
            ("PUT", Some(name)) => {
                self.objects.insert(name.to_owned(), body);
                Some(Vec::new())
            }
            ("DELETE", Some(name)) => self.objects.remove(name).map(|_| Vec::new()),
            (_, Some(name)) => self.objects.get(name).cloned(),
            (_, None) => Some(self.list_objects(&target.replace("%2F", "/")).into_bytes()),
        };
        if fails { failure } else { content.map_or((404, Vec::new()), |content| (200, content)) }
    }

    fn list_objects(&self, target: &str) -> String {
        let value = |key: &str| target.split(['?', '&']).find_map(|it| it.strip_prefix(key));
        let prefix = value("prefix=").unwrap_or_default();
        let after = value("start-after=").unwrap_or_default();
        let mut text = "<ListBucketResult>".to_owned();
        for (name, content) in &self.objects {
            if name.starts_with(prefix) && name.as_str() > after {
                text += &format!(
                    "<Contents><Key>{name}</Key><Size>{}</Size>\
                     <LastModified>2026-01-01T00:00:00Z</LastModified></Contents>",
                    content.len()
                );
            }
        }
        text + "</ListBucketResult>"
    }
}
