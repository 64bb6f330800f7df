//! `log dump`: lists the records of one segment, one per line.

use std::io::{self, BufWriter, Write as _};
use std::ops::ControlFlow;

use ringmq_args::values::format_utc;
use ringmq_args::{GlobalOptions, LogDumpArgs};
use ringmq_core::offline::WalkEvent;
use ringmq_offline::scan::SingleSegment;
use ringmq_schema::record::{RecordKind, RecordRef};
use ringmq_terminal::failure::CommandError;
use ringmq_terminal::output::{self, OutputFormat, SCHEMA};
use serde::Serialize;

use super::failure;

const HEADING: &str = "POSITION KIND EPOCH BYTES TOPIC QUEUE OFFSET STORED ID TAG\n";

#[derive(Serialize, Default)]
struct DumpLine {
    schema: u32,
    position: u64,
    kind: String,
    length_bytes: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    epoch: Option<u32>,
    /// The record's own checksums are valid, but its write unit is corrupt.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    in_damage: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    damage: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    store_ms: Option<i64>,
    #[serde(flatten, skip_serializing_if = "Option::is_none")]
    message: Option<DumpMessageFields>,
    #[serde(flatten, skip_serializing_if = "Option::is_none")]
    unit: Option<DumpUnitFields>,
}

#[derive(Serialize)]
struct DumpMessageFields {
    topic_id: u32,
    queue: u32,
    offset: u64,
    message_id: String,
    tag_hash: u32,
}

#[derive(Serialize)]
struct DumpUnitFields {
    log_id: String,
    shard: u32,
    durable_position: u64,
}

pub(super) fn run(args: &LogDumpArgs, global: &GlobalOptions) -> Result<(), CommandError> {
    let segment = SingleSegment::open(&args.segment, args.from).map_err(failure)?;
    let mut out = DumpWriter {
        out: BufWriter::with_capacity(64 << 10, io::stdout().lock()),
        format: global.output,
        start_position: args.from,
        remaining_lines: args.limit.unwrap_or(u64::MAX),
        write_error: None,
        epoch: 0,
        corrupt_positions: Vec::new(),
    };
    out.write_heading()?;
    // `Break` means that the limit was reached, which is no error.
    let flushed = segment.walk(&mut |event| out.handle_event(&event)).map_err(failure)?;
    if let Some(error) = out.write_error.take() {
        return Err(error.into());
    }
    out.out.flush()?;
    let interior = out.corrupt_positions.iter().filter(|&&from| from < flushed).count();
    if interior == 0 {
        return Ok(());
    }
    Err(CommandError::new(
        format!(
            "{} below the durable end {flushed}",
            output::count(interior as u64, "corrupt range")
        ),
        "`ringmq log verify` on the folder of the shard says what is lost",
    ))
}

struct DumpWriter<W: io::Write> {
    out: W,
    format: OutputFormat,
    start_position: u64,
    remaining_lines: u64,
    write_error: Option<io::Error>,
    epoch: u32,
    corrupt_positions: Vec<u64>,
}

impl<W: io::Write> DumpWriter<W> {
    fn write_heading(&mut self) -> io::Result<()> {
        match self.format {
            OutputFormat::Json => Ok(()),
            OutputFormat::Table | OutputFormat::Wide => self.out.write_all(HEADING.as_bytes()),
        }
    }

    fn handle_event(&mut self, event: &WalkEvent<'_>) -> ControlFlow<()> {
        if let WalkEvent::Unit { header } = event {
            self.epoch = header.epoch.get();
        }
        let Some(line) = self.event_line(event) else { return ControlFlow::Continue(()) };
        // A corrupt range is listed if it ends after `from`, a record if it begins there or later.
        let before = match line.damage {
            Some(_) => line.position + line.length_bytes <= self.start_position,
            None => line.position < self.start_position,
        };
        if before {
            return ControlFlow::Continue(());
        }
        if self.remaining_lines == 0 {
            return ControlFlow::Break(());
        }
        self.remaining_lines -= 1;
        if line.damage.is_some() {
            self.corrupt_positions.push(line.position);
        }
        if let Err(error) = write_line(&mut self.out, self.format, &line) {
            self.write_error = Some(error);
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    }

    /// Returns the line for an event; `None` if this output format does not list it.
    fn event_line(&self, event: &WalkEvent<'_>) -> Option<DumpLine> {
        let wide = self.format == OutputFormat::Wide;
        let control = |position, kind: &str, length_bytes| DumpLine {
            schema: SCHEMA,
            position,
            kind: kind.to_owned(),
            length_bytes,
            epoch: Some(self.epoch),
            ..DumpLine::default()
        };
        match *event {
            WalkEvent::Record { position, record, in_valid_unit: sound } => {
                Some(record_line(position, &record, sound))
            }
            WalkEvent::Corruption(corruption) => Some(DumpLine {
                epoch: None,
                damage: Some(corruption.reason),
                ..control(corruption.from, "damage", corruption.to - corruption.from)
            }),
            WalkEvent::Unit { header } if wide => Some(DumpLine {
                unit: Some(DumpUnitFields {
                    log_id: format!("{:016x}", header.log_id),
                    shard: header.shard.get(),
                    durable_position: header.flushed_position.get(),
                }),
                ..control(header.position.get(), "unit", u64::from(header.unit_bytes.get()))
            }),
            WalkEvent::Padding { position, bytes } if wide => Some(control(position, "pad", bytes)),
            WalkEvent::Seal { position, bytes, .. } if wide => {
                Some(control(position, "seal", bytes))
            }
            WalkEvent::Free { from, to } if wide => {
                Some(DumpLine { epoch: None, ..control(from, "free", to - from) })
            }
            _ => None,
        }
    }
}

fn record_line(position: u64, record: &RecordRef<'_>, is_unit_intact: bool) -> DumpLine {
    let header = record.header;
    let kind = RecordKind::from_code(header.prefix.kind);
    let message = (kind == Some(RecordKind::Message)).then(|| DumpMessageFields {
        topic_id: header.topic.get(),
        queue: header.queue.get(),
        offset: header.offset.get(),
        message_id: ringmq::MessageId(header.message_id).to_string(),
        tag_hash: header.tag_hash.get(),
    });
    DumpLine {
        schema: SCHEMA,
        position,
        kind: kind.map_or_else(String::new, |kind| format!("{kind:?}").to_lowercase()),
        length_bytes: record.bytes.len() as u64,
        epoch: Some(header.epoch.get()),
        in_damage: !is_unit_intact,
        store_ms: Some(header.store_ms.get()),
        message,
        ..DumpLine::default()
    }
}

fn write_line(out: &mut impl io::Write, format: OutputFormat, line: &DumpLine) -> io::Result<()> {
    if format == OutputFormat::Json {
        serde_json::to_writer(&mut *out, line)?;
        return out.write_all(b"\n");
    }
    write!(out, "{} {}", line.position, line.kind)?;
    if let Some(what) = line.damage {
        return writeln!(out, " {} bytes: {what}", line.length_bytes);
    }
    match line.epoch {
        Some(epoch) => write!(out, " {epoch} {}", line.length_bytes)?,
        None => write!(out, " - {}", line.length_bytes)?,
    }
    if let Some(unit) = &line.unit {
        let DumpUnitFields { log_id, shard, durable_position } = unit;
        return writeln!(out, " log {log_id} shard {shard} durable to {durable_position}");
    }
    let stored = line.store_ms.map_or_else(|| "-".to_owned(), format_utc);
    match &line.message {
        Some(message) => write!(
            out,
            " {} {} {} {stored} {} {:08x}",
            message.topic_id, message.queue, message.offset, message.message_id, message.tag_hash
        )?,
        None => write!(out, " - - - {stored} - -")?,
    }
    out.write_all(if line.in_damage { b" (in a corrupt unit)\n" } else { b"\n" })
}
