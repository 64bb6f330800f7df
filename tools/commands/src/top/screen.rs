//! The terminal while `top` runs: its alternate screen, and keys without Enter.
//!
//! Invariant: dropping an [`AlternateScreen`] restores the terminal, so `q`, a signal and an error all do.

use std::future::pending;
use std::io::{self, IsTerminal as _};

use tokio::io::AsyncReadExt as _;
#[cfg(unix)]
use tokio::signal::unix::{Signal, SignalKind, signal};

use ringmq_terminal::failure::CommandError;
use ringmq_terminal::output;

/// Switches to the alternate screen and hides the cursor.
const ENTER_SCREEN: &str = "\x1b[?1049h\x1b[?25l";
const LEAVE_SCREEN: &str = "\x1b[?25h\x1b[?1049l";
/// `q`, Ctrl-C, Ctrl-D and Ctrl-\.
const QUIT_KEYS: &[u8] = b"qQ\x03\x04\x1c";

#[derive(PartialEq, Eq)]
pub(super) enum TerminalEvent {
    Quit,
    Redraw,
}

pub(super) struct AlternateScreen {
    /// `None` if stdin is not a terminal from which this process may read.
    keyboard_input: Option<(tokio::io::Stdin, keyboard::Keyboard)>,
    #[cfg(unix)]
    resized: Signal,
}

impl AlternateScreen {
    /// Takes over the terminal. Returns `None` if stdout is not a terminal, or cannot move its
    /// cursor.
    pub(super) fn open() -> Result<Option<AlternateScreen>, CommandError> {
        if !io::stdout().is_terminal() || std::env::var_os("TERM").is_some_and(|it| it == "dumb") {
            return Ok(None);
        }
        let screen = AlternateScreen {
            #[cfg(unix)]
            resized: signal(SignalKind::window_change())?,
            keyboard_input: keyboard::take().map(|keyboard| (tokio::io::stdin(), keyboard)),
        };
        output::print(ENTER_SCREEN)?;
        Ok(Some(screen))
    }

    /// Height and width.
    pub(super) fn height_and_width(&self) -> (usize, usize) {
        let (height, width) = console::Term::stdout().size();
        (height.into(), width.into())
    }

    /// Replaces what is shown. No newline follows the last line, which would scroll.
    pub(super) fn draw(&self, lines: &[String]) -> Result<(), CommandError> {
        let height = self.height_and_width().0.max(lines.len());
        let all = (0..height).map(|at| lines.get(at).map_or("", String::as_str));
        // Each line is erased before it is written: afterwards, a full one would lose its end.
        let text: Vec<String> = all.map(|line| format!("\x1b[2K{line}")).collect();
        output::print(&format!("\x1b[H{}", text.join("\r\n")))
    }

    /// Waits for a key or a new size; without a screen, forever. Dropping the future loses nothing.
    pub(super) async fn next_event(screen: &mut Option<AlternateScreen>) -> TerminalEvent {
        let Some(screen) = screen else { return pending().await };
        let key = async {
            let Some((stdin, _)) = &mut screen.keyboard_input else { return pending().await };
            match stdin.read_u8().await {
                Ok(key) if !QUIT_KEYS.contains(&key) => TerminalEvent::Redraw,
                // An error means that the terminal is gone.
                _ => TerminalEvent::Quit,
            }
        };
        #[cfg(unix)]
        let resized = screen.resized.recv();
        #[cfg(not(unix))]
        let resized = pending::<()>();
        tokio::select! {
            event = key => event,
            _ = resized => TerminalEvent::Redraw,
        }
    }
}

impl Drop for AlternateScreen {
    fn drop(&mut self) {
        // A terminal that is gone needs no restoring.
        let _ = output::print(LEAVE_SCREEN);
    }
}

#[cfg(unix)]
mod keyboard {
    use std::io::stdin;

    use rustix::process::getpgrp;
    use rustix::termios::{
        LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcgetpgrp, tcsetattr,
    };

    /// Holds the terminal's original settings, and restores them when dropped.
    pub(super) struct Keyboard(Termios);

    /// Makes the terminal pass on each key at once, without echo.
    pub(super) fn take() -> Option<Keyboard> {
        // A background job that changes the terminal's settings would be stopped.
        if tcgetpgrp(stdin()).is_ok_and(|foreground| foreground != getpgrp()) {
            return None;
        }
        let before = tcgetattr(stdin()).ok()?;
        let mut settings = before.clone();
        // Without ISIG, Ctrl-Z and Ctrl-\ cannot leave the shell with this screen.
        settings.local_modes -= LocalModes::ICANON | LocalModes::ECHO | LocalModes::ISIG;
        settings.special_codes[SpecialCodeIndex::VMIN] = 1;
        settings.special_codes[SpecialCodeIndex::VTIME] = 0;
        tcsetattr(stdin(), OptionalActions::Now, &settings).ok()?;
        Some(Keyboard(before))
    }

    impl Drop for Keyboard {
        fn drop(&mut self) {
            let _ = tcsetattr(stdin(), OptionalActions::Now, &self.0);
        }
    }
}

/// On other systems, Ctrl-C ends the view.
#[cfg(not(unix))]
mod keyboard {
    pub(super) enum Keyboard {}

    pub(super) fn take() -> Option<Keyboard> {
        None
    }
}
