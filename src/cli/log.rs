//! Non-blocking log output. A dedicated thread writes the lines, so no task ever blocks or fails, even if standard
//! error is closed, on a full disk, or read by a stalled collector. Lines that do not fit into the queue are dropped,
//! and their count is logged once writing works again. Repeats of a line are suppressed and counted for ten seconds.

use std::{
    io::{self, Write},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, AtomicUsize, Ordering},
        mpsc::{self, Receiver, RecvTimeoutError, Sender, SyncSender},
    },
    time::{Duration, Instant},
};

use clap::ValueEnum;

/// The maximum size of all queued lines, in bytes.
const QUEUED_BYTES_MAX: usize = 1 << 20;
/// How long a flush waits for queued lines when the process exits.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);
/// How long repeats of a line are suppressed before their count is written.
const REPEAT_SUPPRESSION_PERIOD: Duration = Duration::from_secs(10);
/// The maximum number of distinct lines that are tracked for repeats at the same time.
const LINES_TRACKED_FOR_REPEATS_MAX: usize = 64;

/// The format of the lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// For people.
    #[default]
    Text,
    /// One JSON object a line.
    Json,
}

enum LogWriterMessage {
    Line(Vec<u8>),
    Flush(SyncSender<()>),
}

/// A handle to the log. Clones are cheap, and all write to the same output.
#[derive(Clone)]
pub struct Log {
    queue: Sender<LogWriterMessage>,
    queued_bytes: Arc<AtomicUsize>,
    lost_lines: Arc<AtomicU64>,
    node_name: Arc<OnceLock<String>>,
}

impl Log {
    /// Creates a log, and spawns the thread that writes its lines to `out`.
    pub fn new(out: impl Write + Send + 'static, format: LogFormat) -> Log {
        let (queue, lines) = mpsc::channel();
        let log = Log { queue, queued_bytes: Arc::default(), lost_lines: Arc::default(), node_name: Arc::default() };
        let Log { queued_bytes, lost_lines, node_name, .. } = log.clone();
        let writer = LogLineWriter { out, format, queued_bytes, lost_lines, node_name, recent_lines: Vec::new() };
        std::thread::spawn(move || writer.run(&lines));
        log
    }

    /// Sets the node name that is added to all later JSON lines.
    pub fn set_node_name(&self, name: &str) {
        let _ = self.node_name.set(serde_json::json!(name).to_string());
    }

    /// Waits until all lines are written, for up to half a second.
    pub fn flush(&self) {
        let (done, flushed) = mpsc::sync_channel(1);
        if self.queue.send(LogWriterMessage::Flush(done)).is_ok() {
            let _ = flushed.recv_timeout(FLUSH_TIMEOUT);
        }
    }
}

impl Write for Log {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let waiting = self.queued_bytes.fetch_add(line.len(), Ordering::Relaxed) + line.len();
        if waiting > QUEUED_BYTES_MAX || self.queue.send(LogWriterMessage::Line(line.to_vec())).is_err() {
            self.queued_bytes.fetch_sub(line.len(), Ordering::Relaxed);
            self.lost_lines.fetch_add(1, Ordering::Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A recently written line, with the number of repeats that were suppressed since.
struct RecentLogLine {
    text: Vec<u8>,
    suppress_repeats_until: Instant,
    repeats: u64,
}

struct LogLineWriter<W> {
    out: W,
    format: LogFormat,
    queued_bytes: Arc<AtomicUsize>,
    lost_lines: Arc<AtomicU64>,
    node_name: Arc<OnceLock<String>>,
    recent_lines: Vec<RecentLogLine>,
}

impl<W: Write> LogLineWriter<W> {
    fn run(mut self, lines: &Receiver<LogWriterMessage>) {
        loop {
            let message = match self.recent_lines.iter().map(|recent| recent.suppress_repeats_until).min() {
                Some(until) => lines.recv_timeout(until.saturating_duration_since(Instant::now())),
                None => lines.recv().map_err(|_| RecvTimeoutError::Disconnected),
            };
            match message {
                Ok(LogWriterMessage::Line(line)) => {
                    if !self.suppress_repeat(&line) {
                        self.write(&line);
                    }
                    self.queued_bytes.fetch_sub(line.len(), Ordering::Relaxed);
                }
                Ok(LogWriterMessage::Flush(done)) => {
                    self.write_repeat_counts(None);
                    let _ = done.send(());
                }
                Err(RecvTimeoutError::Timeout) => self.write_repeat_counts(Some(Instant::now())),
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    /// Records `line`, and returns whether it should be suppressed because it repeats a recent line apart from its
    /// timestamp.
    fn suppress_repeat(&mut self, line: &[u8]) -> bool {
        let after_time = if self.format == LogFormat::Json { b',' } else { b' ' };
        let text = line.iter().position(|byte| *byte == after_time).map_or(line, |end| &line[end..]);
        if let Some(recent) = self.recent_lines.iter_mut().find(|recent| recent.text == text) {
            recent.repeats += 1;
            return true;
        }
        if self.recent_lines.len() < LINES_TRACKED_FOR_REPEATS_MAX {
            self.recent_lines.push(RecentLogLine {
                text: text.to_vec(),
                suppress_repeats_until: Instant::now() + REPEAT_SUPPRESSION_PERIOD,
                repeats: 0,
            });
        }
        false
    }

    /// Writes the repeat counts of the lines whose suppression window has expired at `now`, or of all lines if `now` is
    /// `None`.
    fn write_repeat_counts(&mut self, now: Option<Instant>) {
        let is_over = |recent: &mut RecentLogLine| now.is_none_or(|now| recent.suppress_repeats_until <= now);
        let over: Vec<_> = self.recent_lines.extract_if(.., is_over).filter(|recent| recent.repeats > 0).collect();
        for RecentLogLine { text, repeats, .. } in over {
            let start = match (self.format, repeats) {
                (LogFormat::Json, _) => format!("{{\"repeated\":{repeats}"),
                (LogFormat::Text, 1) => format!("once more within {REPEAT_SUPPRESSION_PERIOD:?}:"),
                (LogFormat::Text, _) => format!("{repeats} times more within {REPEAT_SUPPRESSION_PERIOD:?}:"),
            };
            self.write(&[start.as_bytes(), &text].concat());
        }
    }

    /// Writes `line`, preceded by the count of lost lines if there are any. If the write fails, the line counts as
    /// lost.
    fn write(&mut self, line: &[u8]) {
        let lost = self.lost_lines.swap(0, Ordering::Relaxed);
        let reported = match self.format {
            _ if lost == 0 => Ok(()),
            LogFormat::Text => writeln!(self.out, "{lost} lines of this log were lost"),
            LogFormat::Json => writeln!(self.out, "{{\"lost\":{lost}}}"),
        };
        let named = match self.node_name.get().filter(|_| self.format == LogFormat::Json) {
            Some(node) => &[format!("{{\"node\":{node},").as_bytes(), &line[1..]].concat(),
            None => line,
        };
        if reported.is_err() {
            self.lost_lines.fetch_add(lost + 1, Ordering::Relaxed);
        } else if self.out.write_all(named).is_err() {
            self.lost_lines.fetch_add(1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    /// A mock output. Writes fail while `is_full` is true, and block while its mutex is held.
    #[derive(Clone, Default)]
    struct MockOutput {
        written: Arc<Mutex<Vec<u8>>>,
        is_full: Arc<Mutex<bool>>,
    }

    impl Write for MockOutput {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            if *self.is_full.lock().unwrap() {
                return Err(io::ErrorKind::StorageFull.into());
            }
            self.written.lock().unwrap().extend(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    impl MockOutput {
        fn text(&self) -> String {
            String::from_utf8(self.written.lock().unwrap().clone()).unwrap()
        }
    }

    #[test]
    fn lines_that_cannot_be_written_are_counted() {
        let output = MockOutput::default();
        let mut log = Log::new(output.clone(), LogFormat::Text);
        *output.is_full.lock().unwrap() = true;
        log.write_all(b"1 a\n").unwrap();
        log.write_all(b"2 b\n").unwrap();
        Log::flush(&log);
        *output.is_full.lock().unwrap() = false;
        log.write_all(b"3 c\n").unwrap();
        Log::flush(&log);
        assert_eq!(output.text(), "2 lines of this log were lost\n3 c\n");
    }

    #[test]
    fn a_task_that_logs_does_not_wait_for_an_output_that_hangs() {
        let output = MockOutput::default();
        let mut log = Log::new(output.clone(), LogFormat::Text);
        let hangs = output.is_full.lock().unwrap();
        let line = [b'x'; 1000];
        for _ in 0..2 * QUEUED_BYTES_MAX / line.len() {
            log.write_all(&line).unwrap();
        }
        assert!(log.queued_bytes.load(Ordering::Relaxed) <= QUEUED_BYTES_MAX);
        assert!(log.lost_lines.load(Ordering::Relaxed) > 0);
        drop(hangs);
    }

    #[test]
    fn repeated_lines_are_suppressed_and_counted() {
        let output = MockOutput::default();
        let mut log = Log::new(output.clone(), LogFormat::Text);
        for time in 0..4 {
            log.write_all(format!("{time} refused\n").as_bytes()).unwrap();
        }
        Log::flush(&log);
        assert_eq!(output.text(), "0 refused\n3 times more within 10s: refused\n");
    }

    #[test]
    fn json_format_writes_one_object_per_line() {
        let output = MockOutput::default();
        let mut log = Log::new(output.clone(), LogFormat::Json);
        log.set_node_name("a \"name\"");
        for time in 0..3 {
            log.write_all(format!("{{\"timestamp\":{time},\"message\":\"refused\"}}\n").as_bytes()).unwrap();
        }
        Log::flush(&log);
        let lines: Vec<serde_json::Value> =
            output.text().lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        assert_eq!((&lines[0]["node"], &lines[0]["timestamp"]), (&"a \"name\"".into(), &0.into()));
        assert_eq!((&lines[1]["repeated"], &lines[1]["message"]), (&2.into(), &"refused".into()));
    }
}
