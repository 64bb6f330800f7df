//! `top` in a terminal: it fits, follows resizes, quits, and restores the terminal.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::process::Child;
use std::sync::mpsc::{Receiver, channel};

use ringmq::{Message, TopicSpec};
use ringmq_test_kit::{Cluster, Signal, WAIT_TIMEOUT};
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};
use rustix::termios::{LocalModes, Winsize, tcgetattr, tcsetwinsize};

use crate::support::{send_signal, wait_for_exit};

/// The escape sequence that begins each frame.
const CURSOR_HOME: &str = "\x1b[H";
const LEAVE_ALTERNATE_SCREEN: &str = "\x1b[?1049l";

/// `top` on a pseudo-terminal. It is killed if it is dropped.
struct TopProcess {
    child: Child,
    pty_master: File,
    pty_slave: OwnedFd,
    original_modes: LocalModes,
    output: Receiver<Vec<u8>>,
    unread: Vec<u8>,
}

impl TopProcess {
    fn start(cluster: &Cluster, options: &str) -> TopProcess {
        let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
        let keyboard = File::from(openpt(flags).unwrap());
        unlockpt(&keyboard).unwrap();
        let terminal = ioctl_tiocgptpeer(&keyboard, flags).unwrap();
        set_size(&terminal, 24, 80);
        let modes = tcgetattr(&terminal).unwrap().local_modes;
        let end = || terminal.try_clone().unwrap();
        let mut command = cluster.cli(&format!("top {options}")).env("TERM", "xterm").command();
        let child = command.stdin(end()).stdout(end()).stderr(end()).spawn().unwrap();
        let (sender, output) = channel();
        let mut screen = keyboard.try_clone().unwrap();
        std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(count @ 1..) = screen.read(&mut buffer) {
                let _ = sender.send(buffer[..count].to_vec());
            }
        });
        TopProcess {
            child,
            pty_master: keyboard,
            pty_slave: terminal,
            original_modes: modes,
            output,
            unread: Vec::new(),
        }
    }

    /// Returns the output before the next occurrence of a text.
    fn read_until(&mut self, text: &str) -> String {
        loop {
            if let Some(at) = self.unread.windows(text.len()).position(|it| it == text.as_bytes()) {
                let read: Vec<u8> = self.unread.drain(..at + text.len()).take(at).collect();
                return String::from_utf8(read).unwrap();
            }
            self.unread.extend(self.output.recv_timeout(WAIT_TIMEOUT).expect(text));
        }
    }

    /// Returns the lines of the next frame with this height.
    fn next_frame(&mut self, height: usize) -> Vec<String> {
        let frames = std::iter::repeat_with(|| self.read_until(CURSOR_HOME).replace("\x1b[2K", ""));
        let mut frames = frames.take(500);
        let frame = frames.find(|it| it.split('\n').count() == height && it.contains("TOPIC"));
        frame.expect("it fits").split('\n').map(|line| line.trim_end().to_owned()).collect()
    }

    fn assert_exit_restores_terminal(&mut self, code: i32) {
        assert_eq!(wait_for_exit(&mut self.child), Some(code));
        assert!(
            self.read_until(LEAVE_ALTERNATE_SCREEN).ends_with("\x1b[?25h"),
            "the cursor is shown"
        );
        assert_eq!(tcgetattr(&self.pty_slave).unwrap().local_modes, self.original_modes);
    }
}

impl Drop for TopProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn set_size(terminal: &OwnedFd, ws_row: u16, ws_col: u16) {
    tcsetwinsize(terminal, Winsize { ws_row, ws_col, ws_xpixel: 0, ws_ypixel: 0 }).unwrap();
}

#[test]
fn top_fits_the_terminal_and_restores_it() {
    let cluster = Cluster::single().broker_flags(&["--shards=1"]).start();
    let busiest = format!("z-{}", "long".repeat(25));
    cluster.run(async |client| {
        for topic in (0..30).map(|n| format!("t{n}")).chain([busiest.clone()]) {
            client.admin().create_topic(TopicSpec::new(topic).queues(1)).await.unwrap();
        }
        let producer = client.producer("p").build().await.unwrap();
        let _receipt = producer.send(Message::new(busiest.as_str(), "x")).await.unwrap();
    });
    cluster.cli("topic consume").args([&busiest, "--group", "readers"]).succeeds();

    let mut top = TopProcess::start(&cluster, "--every 100ms --rows 50");
    for (height, width) in [(24, 80), (8, 60)] {
        set_size(&top.pty_slave, height, width);
        let lines = top.next_frame(height.into());
        let at = |start: &str| lines.iter().position(|line| line.starts_with(start));
        assert!(lines.iter().all(|line| line.chars().count() <= width.into()), "{lines:#?}");
        assert!(lines[0].contains("q quits"), "{lines:#?}");
        assert_eq!(at("z-long"), at("TOPIC").map(|header| header + 1), "{lines:#?}");
        assert!(lines[at("z-long").unwrap()].ends_with(" B"), "numbers stay: {lines:#?}");
        assert!(at("GROUP").is_some() && at("broker-a/0").is_some(), "{lines:#?}");
    }
    top.pty_master.write_all(b"xq").unwrap();
    top.assert_exit_restores_terminal(0);

    // `top` also quits between two refreshes.
    let endings: [fn(&mut TopProcess); 2] = [
        |top| top.pty_master.write_all(b"\x03").unwrap(),
        |top| send_signal(&top.child, Signal::TERM),
    ];
    for end in endings {
        let mut top = TopProcess::start(&cluster, "--every 1h");
        top.read_until("measuring");
        end(&mut top);
        top.assert_exit_restores_terminal(0);
    }

    let mut top = TopProcess::start(&cluster, "--every 100ms --timeout 2s");
    top.next_frame(24);
    cluster.servers().for_each(|server| server.stop());
    top.assert_exit_restores_terminal(5);
    top.read_until("error: ");
}
