//! The four requests of S3 that a backup makes, served from memory, with seeded failures.
#![allow(clippy::unwrap_used)] // A failure here is the test's.
#![allow(missing_docs)] // The other fields say it with their names.

use crate::random::SeededRng;
use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};

/// An in-memory S3 server with the single bucket `b`.
#[derive(Debug)]
pub struct FakeS3 {
    pub address: SocketAddr,
    bucket: Arc<Mutex<FakeBucket>>,
}

#[derive(Debug)]
pub struct FakeBucket {
    pub objects: BTreeMap<String, Vec<u8>>,
    pub requests: u64,
    /// Bytes of objects that were sent.
    pub downloaded_bytes: usize,
    pub is_full: bool,
    pub faults: StoreFaults,
    pub listing: StoreListing,
    random: SeededRng,
}

/// How requests fail. The default is that none does.
#[derive(Debug, Clone, Default)]
pub struct StoreFaults {
    /// Percentage of requests that fail, most of them for good. Half of those still take effect.
    pub failing_percent: u64,
    pub outage: Option<StoreOutage>,
    /// Each download ends after this many bytes.
    pub cut_after_bytes: Option<usize>,
    /// A download that has ended early keeps its connection, until the client gives it up.
    pub stalls: bool,
    pub ignores_ranges: bool,
}

/// An error response to a series of requests.
#[derive(Debug, Clone)]
pub struct StoreOutage {
    /// Only requests whose first line begins with this count, and fail.
    pub request: &'static str,
    /// The requests that succeed before it.
    pub after: u64,
    pub failures: u64,
    pub status: u16,
    /// S3's error code and message.
    pub error: (&'static str, &'static str),
}

#[derive(Debug, Clone, Copy)]
pub struct StoreListing {
    pub page_keys: usize,
    /// Without it, a page has no continuation token, and `start-after` is ignored.
    pub has_v2: bool,
    pub ignores_prefix: bool,
}

#[derive(Default)]
struct Response {
    status: u16,
    headers: String,
    body: Vec<u8>,
    unsent_bytes: usize,
    stalls: bool,
}

impl StoreFaults {
    /// Faults that every command must outlast. An outage hits the requests that begin with `request`.
    pub fn draw_transient(random: &mut SeededRng, request: &'static str) -> StoreFaults {
        let (after, failures) = (random.between(1, 5), random.between(4, 6));
        let outage = match random.below(4) {
            0 => Some(StoreOutage::unavailable(request, after, failures)),
            1 => Some(StoreOutage {
                status: 400,
                error: ("RequestTimeout", ""),
                ..StoreOutage::unavailable(request, after, 1)
            }),
            _ => None,
        };
        let cut_after_bytes = random.once_in(3).then(|| random.between(50_000, 200_000) as usize);
        StoreFaults { outage, cut_after_bytes, ..StoreFaults::default() }
    }
}

impl StoreOutage {
    pub fn unavailable(request: &'static str, after: u64, failures: u64) -> StoreOutage {
        StoreOutage { request, after, failures, status: 503, error: ("ServiceUnavailable", "") }
    }

    fn hits(&mut self, request: &str) -> bool {
        if !request.starts_with(self.request) || self.failures == 0 {
            return false;
        }
        let has_begun = self.after == 0;
        *(if has_begun { &mut self.failures } else { &mut self.after }) -= 1;
        has_begun
    }
}

impl FakeS3 {
    pub fn start(seed: u64) -> FakeS3 {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let bucket = Arc::new(Mutex::new(FakeBucket {
            objects: BTreeMap::new(),
            requests: 0,
            downloaded_bytes: 0,
            is_full: false,
            faults: StoreFaults::default(),
            listing: StoreListing { page_keys: 1000, has_v2: true, ignores_prefix: false },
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
    pub fn bucket(&self) -> MutexGuard<'_, FakeBucket> {
        self.bucket.lock().unwrap()
    }
}

fn serve_request(mut stream: &TcpStream, bucket: &Mutex<FakeBucket>) -> Option<()> {
    let mut reader = BufReader::new(stream);
    let lines = reader.by_ref().lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let header = |name: &str| head.iter().find_map(|line| line.strip_prefix(name));
    let mut body = vec![0; header("content-length: ").unwrap_or("0").parse().ok()?];
    reader.read_exact(&mut body).ok()?;
    let from = header("range: bytes=").and_then(|range| range.split('-').next()?.parse().ok());
    let Response { status, headers, body, unsent_bytes, stalls } =
        bucket.lock().ok()?.respond(head.first()?, from, body)?;
    let head = format!(
        "HTTP/1.1 {status} X\r\nConnection: close\r\nETag: \"e\"\r\n{headers}Content-Length: {}\r\n\r\n",
        body.len()
    );
    stream.write_all(&[head.as_bytes(), &body[..body.len() - unsent_bytes]].concat()).ok()?;
    if stalls && unsent_bytes > 0 {
        reader.read_to_end(&mut Vec::new()).ok()?;
    }
    Some(())
}

impl Response {
    fn new(status: u16, body: impl Into<Vec<u8>>) -> Response {
        Response { status, body: body.into(), ..Response::default() }
    }
}

impl FakeBucket {
    fn respond(&mut self, request: &str, from: Option<usize>, body: Vec<u8>) -> Option<Response> {
        let mut words = request.split(' ');
        let (method, target) = (words.next()?, words.next()?);
        self.requests += 1;
        if let Some(outage) = &mut self.faults.outage
            && outage.hits(request)
        {
            let (code, message) = outage.error;
            let body = format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>");
            return Some(Response::new(outage.status, body));
        }
        let fails = self.random.percent(self.faults.failing_percent);
        // The client retries 503, but not 400.
        let failure = Response::new(if self.random.percent(80) { 400 } else { 503 }, "");
        if (fails && self.random.once_in(2)) || (self.is_full && method == "PUT") {
            return Some(failure);
        }
        let response = match (method, target.strip_prefix("/b/")) {
            ("PUT", Some(name)) => {
                self.objects.insert(name.to_owned(), body);
                Some(Response::new(200, ""))
            }
            ("DELETE", Some(name)) => self.objects.remove(name).map(|_| Response::new(200, "")),
            (_, Some(name)) => self.download(name, from),
            (_, None) => Some(Response::new(200, self.list_objects(&target.replace("%2F", "/")))),
        };
        Some(if fails { failure } else { response.unwrap_or(Response::new(404, "")) })
    }

    fn download(&mut self, name: &str, from: Option<usize>) -> Option<Response> {
        let content = self.objects.get(name)?;
        let size = content.len();
        let mut response = match from.filter(|_| !self.faults.ignores_ranges) {
            Some(from) if from >= size => Response::new(416, ""),
            Some(from) => Response {
                headers: format!("Content-Range: bytes {from}-{}/{size}\r\n", size - 1),
                ..Response::new(206, &content[from..])
            },
            None => Response::new(200, content.clone()),
        };
        let sent_bytes = response.body.len().min(self.faults.cut_after_bytes.unwrap_or(size));
        response.unsent_bytes = response.body.len() - sent_bytes;
        response.stalls = self.faults.stalls;
        self.downloaded_bytes += sent_bytes;
        Some(response)
    }

    fn list_objects(&self, target: &str) -> String {
        let StoreListing { page_keys, has_v2, ignores_prefix } = self.listing;
        let value = |key: &str| target.split(['?', '&']).find_map(|it| it.strip_prefix(key));
        let prefix = value("prefix=").filter(|_| !ignores_prefix).unwrap_or_default();
        let after = value("continuation-token=").or(value("start-after=")).filter(|_| has_v2);
        let is_listed = |name: &str| name.starts_with(prefix) && Some(name) > after;
        let mut listed = self.objects.iter().filter(|(name, _)| is_listed(name));
        let mut text = "<ListBucketResult>".to_owned();
        let mut last = "";
        for (name, content) in listed.by_ref().take(page_keys) {
            last = name;
            text += &format!(
                "<Contents><Key>{name}</Key><Size>{}</Size>\
                 <LastModified>2026-01-01T00:00:00Z</LastModified></Contents>",
                content.len()
            );
        }
        let is_truncated = listed.next().is_some();
        text += &format!("<IsTruncated>{is_truncated}</IsTruncated>");
        if is_truncated {
            let tag = if has_v2 { "NextContinuationToken" } else { "NextMarker" };
            text += &format!("<{tag}>{last}</{tag}>");
        }
        text + "</ListBucketResult>"
    }
}
