//! Debian's chromium, driven by its chromedriver.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq_test_kit::eventually;
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// A browser with one window.
#[derive(Debug)]
pub struct HeadlessBrowser {
    driver: Child,
    port: u16,
    session: String,
}

/// Returns the driver and its port, or `None` if it has exited.
fn start_driver_unless_it_exits(directory: &Path) -> Option<(Child, u16)> {
    let mut driver = Command::new("chromedriver")
        .arg("--port=0")
        // The browser leaves files there.
        .env("HOME", directory)
        .stdout(Stdio::piped())
        .spawn()
        .expect("apt-get install chromium-driver");
    let lines = BufReader::new(driver.stdout.take().unwrap()).lines();
    let port = lines.map_while(Result::ok).find_map(|line| {
        line.strip_suffix('.')?.rsplit_once("started successfully on port ")?.1.parse().ok()
    });
    match port {
        Some(port) => Some((driver, port)),
        None => {
            driver.wait().unwrap();
            None
        }
    }
}

impl HeadlessBrowser {
    /// Starts the browser with its files in this directory. It accepts any certificate.
    pub fn start(directory: &Path) -> HeadlessBrowser {
        // With port 0 the driver takes a free port of IPv6, and exits if that of IPv4 is in use.
        let (driver, port) =
            (0..5).find_map(|_| start_driver_unless_it_exits(directory)).expect("it says its port");
        let mut browser = HeadlessBrowser { driver, port, session: String::new() };
        let mut args = vec![
            "--headless".to_owned(),
            "--disable-gpu".to_owned(),
            "--disable-quic".to_owned(),
            "--no-first-run".to_owned(),
            "--disable-background-networking".to_owned(),
            "--disable-component-update".to_owned(),
            "--disable-sync".to_owned(),
            format!("--user-data-dir={}", directory.join("browser").display()),
        ];
        // Without this, Chromium does not start as root.
        args.extend(rustix::process::geteuid().is_root().then(|| "--no-sandbox".to_owned()));
        let capabilities = json!({ "capabilities": { "alwaysMatch": {
            "acceptInsecureCerts": true,
            "goog:chromeOptions": { "args": args },
            "goog:loggingPrefs": { "browser": "ALL" },
        } } });
        let session = browser.call("POST", "", &capabilities);
        browser.session = format!("/{}", session["sessionId"].as_str().expect("a session"));
        browser
    }

    /// Sends a WebDriver command, which must succeed, and returns its value.
    pub fn call(&self, method: &str, path: &str, body: &Value) -> Value {
        let (status, body) = self.send(method, path, body).unwrap();
        assert!(status.starts_with("HTTP/1.1 200"), "{path}: {body}");
        serde_json::from_str::<Value>(&body).unwrap()["value"].take()
    }

    fn send(&self, method: &str, path: &str, body: &Value) -> std::io::Result<(String, String)> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port))?;
        let session = &self.session;
        let body = body.to_string();
        let body = if method == "POST" { &*body } else { "" };
        write!(
            stream,
            "{method} /session{session}{path} HTTP/1.1\r\nHost: localhost\r\n\
             Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        )?;
        // The driver does not close the connection.
        let mut response = BufReader::new(stream);
        let mut status = String::new();
        let mut length = 0;
        let mut line = String::new();
        response.read_line(&mut status)?;
        while response.read_line(&mut line)? > 2 {
            if let Some(value) = line.to_lowercase().strip_prefix("content-length:") {
                length = value.trim().parse().unwrap_or(0);
            }
            line.clear();
        }
        let mut body = vec![0; length];
        response.read_exact(&mut body)?;
        Ok((status, String::from_utf8_lossy(&body).into_owned()))
    }

    /// Loads a page.
    pub fn open(&self, url: &str) {
        self.call("POST", "/url", &json!({ "url": url }));
    }

    /// Runs a script in the page, and returns its value.
    pub fn run_script(&self, script: &str) -> Value {
        self.call("POST", "/execute/sync", &json!({ "script": script, "args": [] }))
    }

    /// Clicks the first element for this selector, and waits for the next page.
    pub fn click(&self, selector: &str) {
        let script = format!(
            "window.isOld = true; const e = document.querySelector({}); if (e) e.click(); return !!e",
            json!(selector)
        );
        assert_eq!(
            self.run_script(&script),
            json!(true),
            "no {selector} on {}",
            self.run_script("return location.href")
        );
        eventually(&format!("a click on {selector} opens a page"), || {
            self.run_script("return !window.isOld && document.readyState === 'complete'")
                == json!(true)
        });
    }

    /// Sets the size of the window.
    pub fn resize(&self, width: u32, height: u32) {
        let size =
            json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.emulate("setDeviceMetricsOverride", &size);
    }

    /// Changes what pages see of the machine, with a command of the DevTools protocol.
    pub fn emulate(&self, command: &str, parameters: &Value) {
        let body = json!({ "cmd": format!("Emulation.{command}"), "params": parameters });
        self.call("POST", "/goog/cdp/execute", &body);
    }

    /// Script errors and Content Security Policy violations since the last call.
    pub fn errors(&self) -> Vec<Value> {
        let entries = self.call("POST", "/se/log", &json!({ "type": "browser" }));
        let entries = entries.as_array().cloned().unwrap_or_default();
        entries.into_iter().filter(|entry| entry["level"] == "SEVERE").collect()
    }
}

impl Drop for HeadlessBrowser {
    fn drop(&mut self) {
        // This ends the browser. Nothing can be done if it fails.
        let _ = self.send("DELETE", "", &Value::Null);
        let _ = self.driver.kill();
        let _ = self.driver.wait();
    }
}
