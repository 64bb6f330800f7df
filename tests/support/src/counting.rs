//! Counts instructions with valgrind, and compares them with a file of earlier counts. The count is
//! the same on a busy and on a quiet machine, so a change that costs more can fail.

use std::path::Path;
use std::process::{Command, ExitCode};

/// Compilers differ a little. A difference above this is worth examining.
const TOLERANCE: f64 = 0.1;

/// Counts the instructions of this program with these arguments, in a process of its own.
pub fn count_instructions(args: &[&str]) -> u64 {
    let text = callgrind(&["--callgrind-out-file=/dev/null"], args);
    let counted = text.lines().find_map(|line| line.split_once("Collected :"));
    let (_, number) = counted.unwrap_or_else(|| panic!("valgrind printed no count: {text}"));
    number.trim().parse().expect("a number of instructions")
}

/// Like [`count_instructions`], for each call of a function that is not inlined. It saves a start of valgrind
/// for each count.
pub fn count_instructions_per_call(function: &str, args: &[&str], folder: &Path) -> Vec<u64> {
    let file = folder.join("callgrind").display().to_string();
    let options = [
        format!("--callgrind-out-file={file}"),
        format!("--toggle-collect={function}"),
        format!("--dump-after={function}"),
    ];
    callgrind(&options.each_ref().map(String::as_str), args);
    let dumps = (1..).map_while(|call| std::fs::read_to_string(format!("{file}.{call}")).ok());
    let total =
        |dump: String| dump.lines().find_map(|it| it.strip_prefix("totals: ")?.parse().ok());
    dumps.map(|dump| total(dump).expect("a number of instructions")).collect()
}

/// Runs this program, and returns what valgrind has printed.
fn callgrind(options: &[&str], args: &[&str]) -> String {
    let mut valgrind = Command::new("valgrind");
    valgrind.arg("--tool=callgrind").args(options);
    let output = valgrind.arg(std::env::current_exe().expect("it is running")).args(args).output();
    let output = output.expect("valgrind is needed, Debian package valgrind");
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{text}");
    text.into_owned()
}

/// Prints the instructions that each named path takes for a message. Fails if one takes over a
/// tenth more than `file` says. With the argument `--write`, writes a new file.
pub fn compare_with_baseline(
    file: &str,
    instructions_by_name: impl Iterator<Item = (&'static str, f64)>,
) -> ExitCode {
    let baseline = std::fs::read_to_string(file).unwrap_or_default();
    let baseline = |name: &str| {
        let mut lines = baseline.lines().filter_map(|line| line.split_once('\t'));
        lines.find_map(|(count, entry)| (entry == name).then(|| count.parse::<f64>().ok())?)
    };
    let mut written = String::new();
    let mut has_regressed = false;
    for (name, per_message) in instructions_by_name {
        written.push_str(&format!("{per_message:.0}\t{name}\n"));
        let ratio = baseline(name).map(|before| per_message / before);
        has_regressed |= ratio.is_none_or(|ratio| ratio > 1.0 + TOLERANCE);
        let verdict = match ratio {
            None => format!("not in {file}"),
            Some(ratio) if ratio > 1.0 + TOLERANCE => format!("{ratio:.2} of what it was: MORE"),
            Some(ratio) if ratio < 1.0 - TOLERANCE => {
                format!("{ratio:.2} of what it was: write it down with -- --write")
            }
            Some(ratio) => format!("{ratio:.2} of what it was"),
        };
        println!("{per_message:>8.0} instructions a message  {name}  ({verdict})");
    }
    if std::env::args().any(|arg| arg == "--write") {
        std::fs::write(file, written).expect("the baseline is writable");
        return ExitCode::SUCCESS;
    }
    if has_regressed { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}
