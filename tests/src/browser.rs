//! Debian's chromium, driven by its chromedriver.
#![allow(clippy::unwrap_used, clippy::missing_panics_doc)] // A failure here is the test's.

use crate::wait::eventually;
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// A browser with one window.
#[derive(Debug)]
pub struct Browser {
    driver: Child,
    port: u16,
    session: String,
}

/// Returns the driver and its port, or `None` if it has exited.
fn start_driver(folder: &Path) -> Option<(Child, u16)> {
    let mut driver = Command::new("chromedriver")
        .arg("--port=0")
        // The browser leaves files there.
        .env("HOME", folder)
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

impl Browser {
    /// Starts it with its files in this folder. It accepts any certificate.
    pub fn start(folder: &Path) -> Browser {
        // With port 0 it takes a free port of IPv6, and exits if that of IPv4 is in use.
        let (driver, port) = (0..5).find_map(|_| start_driver(folder)).expect("it says its port");
        let mut browser = Browser { driver, port, session: String::new() };
        let mut args = vec![
            "--headless".to_owned(),
            "--disable-gpu".to_owned(),
            "--disable-quic".to_owned(),
            "--no-first-run".to_owned(),
            "--disable-background-networking".to_owned(),
            "--disable-component-update".to_owned(),
            "--disable-sync".to_owned(),
            format!("--user-data-dir={}", folder.join("browser").display()),
        ];
        // Without this, it does not start as root.
        args.extend(rustix::process::geteuid().is_root().then(|| "--no-sandbox".to_owned()));
        let wanted = json!({ "capabilities": { "alwaysMatch": {
            "acceptInsecureCerts": true,
            "goog:chromeOptions": { "args": args },
            "goog:loggingPrefs": { "browser": "ALL" },
        } } });
        let session = browser.call("POST", "", &wanted);
        browser.session = format!("/{}", session["sessionId"].as_str().expect("a session"));
        browser
    }

    /// A command of the WebDriver protocol, which must succeed.
    pub fn call(&self, method: &str, path: &str, body: &Value) -> Value {
        let (status, body) = self.send(method, path, body).unwrap();
        assert!(status.starts_with("HTTP/1.1 200"), "{path}: {body}");
        serde_json::from_str::<Value>(&body).unwrap()["value"].take()
    }

    fn send(&self, method: &str, path: &str, body: &Value) -> std::io::Result<(String, String)> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port))?;
        let (session, body) = (&self.session, body.to_string());
        let body = if method == "POST" { &*body } else { "" };
        write!(
            stream,
            "{method} /session{session}{path} HTTP/1.1\r\nHost: localhost\r\n\
             Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        )?;
        // The driver does not close the connection.
        let mut answer = BufReader::new(stream);
        let (mut status, mut length, mut line) = (String::new(), 0, String::new());
        answer.read_line(&mut status)?;
        while answer.read_line(&mut line)? > 2 {
            if let Some(value) = line.to_lowercase().strip_prefix("content-length:") {
                length = value.trim().parse().unwrap_or(0);
            }
            line.clear();
        }
        let mut body = vec![0; length];
        answer.read_exact(&mut body)?;
        Ok((status, String::from_utf8_lossy(&body).into_owned()))
    }

    /// Loads a page.
    pub fn open(&self, url: &str) {
        self.call("POST", "/url", &json!({ "url": url }));
    }

    /// Runs a script in the page, and returns its value.
    pub fn run(&self, script: &str) -> Value {
        self.call("POST", "/execute/sync", &json!({ "script": script, "args": [] }))
    }

    /// Clicks the first element for this selector, and waits for the next page.
    pub fn click(&self, selector: &str) {
        let script = format!(
            "window.isOld = true; const e = document.querySelector({}); if (e) e.click(); return !!e",
            json!(selector)
        );
        assert_eq!(
            self.run(&script),
            json!(true),
            "no {selector} on {}",
            self.run("return location.href")
        );
        eventually(&format!("a click on {selector} opens a page"), || {
            self.run("return !window.isOld && document.readyState === 'complete'") == json!(true)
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

    /// Errors of scripts and refusals of the page's policy since the last call.
    pub fn errors(&self) -> Vec<Value> {
        let entries = self.call("POST", "/se/log", &json!({ "type": "browser" }));
        let entries = entries.as_array().cloned().unwrap_or_default();
        entries.into_iter().filter(|entry| entry["level"] == "SEVERE").collect()
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // This ends the browser. Nothing can be done if it fails.
        let _ = self.send("DELETE", "", &Value::Null);
        let _ = self.driver.kill();
        let _ = self.driver.wait();
    }
}
