//! Structured logs on standard error. docs/reference/logs.md lists the events, and decision 0015 explains the design.

use crate::log_queue::Queue;
use anyhow::{Context, anyhow};
use clap::{Args, ValueEnum};
use netsy_api::printable;
use netsy_runtime::log_output;
use std::backtrace::{Backtrace, BacktraceStatus};
use std::borrow::Cow;
use std::fmt;
use std::io::{self, Write as _};
use std::panic::PanicHookInfo;
use std::sync::atomic::{AtomicBool, Ordering};
use tracing::field::{Field, Visit};
use tracing::{Dispatch, Level, Metadata};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::{RecordFields, VisitOutput};
use tracing_subscriber::filter::{LevelFilter, filter_fn};
use tracing_subscriber::fmt::format::{DefaultVisitor, Writer};
use tracing_subscriber::fmt::{FormatFields, MakeWriter};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

/// The object storage client logs every retry at info level, several times a second during an outage. netsy logs
/// outages itself.
const STORE_CLIENT: &str = "object_store";

/// The field that names an event. An event's name is stable, even if its message changes.
const EVENT: &str = "event";

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    Text,
    Json,
}

#[derive(Args, Clone, Debug)]
pub struct LogArgs {
    /// Log level (error, warn, info, debug, trace), or a filter like "info,netsy_objects=debug".
    #[arg(long, env = "NETSY_LOG", default_value = default_level(), value_name = "FILTER")]
    pub log: String,
    /// Log format.
    #[arg(long, env = "NETSY_LOG_FORMAT", value_enum, ignore_case = true, default_value = "text")]
    pub log_format: LogFormat,
}

/// `NETSY_DEBUG` is Go Netsy's switch for debug logs.
pub fn default_level() -> &'static str {
    if crate::input::is_enabled("NETSY_DEBUG") { "debug" } else { "info" }
}

impl LogArgs {
    /// Environment variables that give a child process the same log settings.
    pub fn environment(&self) -> [(&'static str, &str); 2] {
        let format = match self.log_format {
            LogFormat::Text => "text",
            LogFormat::Json => "json",
        };
        [("NETSY_LOG", self.log.as_str()), ("NETSY_LOG_FORMAT", format)]
    }
}

/// How text lines look.
#[derive(Clone, Copy)]
pub struct Style {
    pub colours: bool,
    /// Whether a line names the module that logged it.
    pub modules: bool,
}

impl Style {
    /// For files.
    pub const PLAIN: Self = Self { colours: false, modules: true };
}

/// Whether the log format is JSON.
static JSON: AtomicBool = AtomicBool::new(false);

/// Starts logging. Call it once, before anything is logged.
pub fn start(args: &LogArgs) -> anyhow::Result<()> {
    let style = Style { colours: io::IsTerminal::is_terminal(&io::stderr()), modules: true };
    start_to(args, style, queue_to(io::stderr()))
}

/// Starts the queue of the process's log.
pub fn queue_to(output: impl io::Write + Send + 'static) -> Queue {
    let queue = Queue::start(output);
    log_output::install(Box::new(queue.clone()));
    queue
}

/// Like [`start`], for another destination than standard error. `writer` must lead to a [queue](queue_to).
pub fn start_to<W>(args: &LogArgs, style: Style, writer: W) -> anyhow::Result<()>
where
    W: for<'w> MakeWriter<'w> + Send + Sync + 'static,
{
    let mut warnings = vec![];
    let args = &LogArgs { log: crate::log_filter::directives(&args.log, &mut warnings), ..*args };
    lines(args, style, writer)?.try_init().map_err(|e| anyhow!("logs: {e}"))?;
    JSON.store(args.log_format == LogFormat::Json, Ordering::Relaxed);
    std::panic::set_hook(Box::new(panicked));
    config_warnings(&warnings);
    Ok(())
}

/// Reports a setting that has no effect or is probably a mistake: in the log if there is one, else on standard error.
pub fn config_warning(warning: &str) {
    let warning = printable::line(warning);
    if tracing::dispatcher::get_default(|dispatch| dispatch.is::<tracing::subscriber::NoSubscriber>()) {
        on_stderr(&format!("warning: {warning}"));
    } else {
        tracing::warn!(event = "config_warning", "{warning}");
    }
}

pub fn config_warnings(warnings: &[String]) {
    for warning in warnings {
        config_warning(warning);
    }
}

fn lines<W>(args: &LogArgs, style: Style, writer: W) -> anyhow::Result<Dispatch>
where
    W: for<'w> MakeWriter<'w> + Send + Sync + 'static,
{
    let filter = parse_filter(&args.log)?;
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(writer)
        .with_ansi(style.colours)
        .with_target(style.modules || args.log_format == LogFormat::Json)
        // Internal errors go to standard error, which panics if that is what cannot be written.
        .log_internal_errors(false);
    Ok(match args.log_format {
        LogFormat::Text => builder.fmt_fields(EventLast).finish().with(filter_fn(has_no_secrets)).into(),
        LogFormat::Json => {
            builder.map_writer(Escaping).json().flatten_event(true).finish().with(filter_fn(has_no_secrets)).into()
        }
    })
}

fn parse_filter(directives: &str) -> anyhow::Result<EnvFilter> {
    EnvFilter::try_new(without_retry_logs(directives))
        .with_context(|| format!("log filter {directives:?} (--log, NETSY_LOG)"))
}

/// Fails if [`start`] would refuse this filter.
pub fn check_filter(filter: &str) -> anyhow::Result<()> {
    parse_filter(&crate::log_filter::directives(filter, &mut vec![])).map(drop)
}

/// Reports the error with which the process exits, and flushes the log.
pub fn fatal_error(error: &str) {
    if JSON.load(Ordering::Relaxed) && tracing::enabled!(Level::ERROR) {
        tracing::error!(event = "process_failed", error, "exiting after an error");
        log_output::flush();
    } else {
        after_log(&format!("netsy: {error}"));
    }
}

/// Writes a line to standard error after the queued ones. A node waits a bounded time for that, so that it can exit.
fn after_log(line: &str) {
    if !log_output::is_installed() {
        return on_stderr(line);
    }

    log_output::flush();
    let mut queue = Queue::start(io::stderr());
    let _ = queue.write_all(format!("{}\n", one_message(line)).as_bytes());
    log_output::LogQueue::flush(&queue);
}

/// Writes a line to standard error. Unlike `eprintln!`, it does not panic if the pipe is closed.
pub fn on_stderr(line: &str) {
    let _ = writeln!(io::stderr(), "{}", one_message(line));
}

/// Escapes `text` and indents its further lines, so that none of them passes for a message of its own.
fn one_message(text: &str) -> String {
    printable::lines(text).replace("\n  ", "\n").replace('\n', "\n  ")
}

/// Unlike clap's own `exit`, it escapes the arguments that the error repeats.
pub fn exit_with_usage(usage: &clap::Error) -> ! {
    log_output::flush();
    let _ = write!(io::stderr(), "{}", printable::lines(&usage.render().to_string()));
    std::process::exit(usage.exit_code())
}

/// Escapes what JSON leaves as it is. Each write is a whole log line.
struct Escaping<W>(W);

impl<'w, W: MakeWriter<'w>> MakeWriter<'w> for Escaping<W> {
    type Writer = Escaping<W::Writer>;

    fn make_writer(&'w self) -> Self::Writer {
        Escaping(self.0.make_writer())
    }

    fn make_writer_for(&'w self, line: &Metadata<'_>) -> Self::Writer {
        Escaping(self.0.make_writer_for(line))
    }
}

impl<W: io::Write> io::Write for Escaping<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write_all(printable::lines(&String::from_utf8_lossy(bytes)).as_bytes())?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// The AWS libraries log whole requests, including their credentials, at trace level.
fn has_no_secrets(line: &Metadata<'_>) -> bool {
    *line.level() != Level::TRACE || !line.target().starts_with("aws_")
}

/// Replaces the default panic message, which may contain keys and values and is not JSON.
fn panicked(panic: &PanicHookInfo<'_>) {
    let place = panic.location().map(ToString::to_string).unwrap_or_default();
    let said = without_data(panic.payload_as_str().unwrap_or_default());
    let thread = std::thread::current();
    let thread = thread.name().unwrap_or_default();
    let backtrace = Backtrace::capture(); // Only if RUST_BACKTRACE enables it.
    let backtrace = (backtrace.status() == BacktraceStatus::Captured).then(|| tracing::field::display(backtrace));
    if tracing::enabled!(Level::ERROR) {
        tracing::error!(event = "panicked", thread, said, backtrace, "panicked at {place}: please report this");
        log_output::flush();
    } else {
        after_log(&format!("netsy: thread {thread:?} panicked at {place}: {said}"));
    }
}

/// Cuts a panic message at its first quote or bracket. Data is printed inside those, but numbers are not.
fn without_data(said: &str) -> &str {
    said.split(['"', '\'', '`', '[', '{', '(', '<']).next().unwrap_or_default().trim_end()
}

/// Formats a text line's fields as usual, except that they are escaped and the event's name comes last.
struct EventLast;

impl<'writer> FormatFields<'writer> for EventLast {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> fmt::Result {
        let mut visitor = WithoutEvent { others: DefaultVisitor::new(writer.by_ref(), true), event: None };
        fields.record(&mut visitor);
        let WithoutEvent { others, event } = visitor;
        others.finish()?;
        match event {
            Some(event) if writer.has_ansi_escapes() => write!(writer, " \x1b[2m{EVENT}={event}\x1b[0m"),
            Some(event) => write!(writer, " {EVENT}={event}"),
            None => Ok(()),
        }
    }
}

struct WithoutEvent<'a> {
    others: DefaultVisitor<'a>,
    event: Option<String>,
}

impl Visit for WithoutEvent<'_> {
    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == EVENT {
            self.event = Some(value.to_owned());
        } else if field.name() == "message" {
            self.record_debug(field, &format_args!("{value}"));
        } else {
            self.record_debug(field, &value);
        }
    }

    fn record_error(&mut self, field: &Field, value: &(dyn std::error::Error + 'static)) {
        let mut text = value.to_string();
        let mut source = value.source();
        while let Some(cause) = source {
            text = format!("{text}: {cause}");
            source = cause.source();
        }
        self.record_debug(field, &format_args!("{text}"));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let text = format!("{value:?}");
        let text = if field.name() == "backtrace" { printable::lines(&text) } else { printable::line(&text) };
        self.others.record_debug(field, &format_args!("{text}"));
    }
}

/// Limits the object storage client to warnings, if the filter would log more and does not name it.
fn without_retry_logs(filter: &str) -> Cow<'_, str> {
    // An empty filter would log only errors.
    let filter = if filter.is_empty() { "info" } else { filter };
    // A filter's default level is its last bare level.
    let rest = filter.split(',').filter_map(|part| part.parse::<LevelFilter>().ok()).next_back();
    if filter.contains(STORE_CLIENT) || rest.is_none_or(|rest| rest <= LevelFilter::WARN) {
        return filter.into();
    }
    format!("{filter},{STORE_CLIENT}=warn").into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::{Command, Stdio};
    use std::sync::{Arc, Mutex};

    #[derive(Clone, Default)]
    struct Lines(Arc<Mutex<Vec<u8>>>);

    impl io::Write for Lines {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().expect("no panic").write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// Captures what `work` logs.
    fn written(log: &str, log_format: LogFormat, work: impl FnOnce()) -> String {
        let lines_written = Lines::default();
        let writer = lines_written.clone();
        let args = LogArgs { log: log.to_owned(), log_format };
        let dispatch = lines(&args, Style::PLAIN, move || writer.clone()).expect("a filter");
        tracing::dispatcher::with_default(&dispatch, work);
        String::from_utf8(lines_written.0.lock().expect("no panic").clone()).expect("text")
    }

    /// Which of four lines pass `filter`: info and warn, from the storage client and from netsy.
    fn shown(filter: &str) -> String {
        let text = written(filter, LogFormat::Text, || {
            tracing::info!(target: "object_store::client::retry", "<library-info>");
            tracing::warn!(target: "object_store::client::retry", "<library-warn>");
            tracing::info!(target: "netsy_node", "<info>");
            tracing::warn!(target: "netsy_node", "<warn>");
        });
        let all = ["<library-info>", "<library-warn>", "<info>", "<warn>"];
        all.into_iter().filter(|line| text.contains(line)).collect()
    }

    #[test]
    fn storage_retries_are_logged_only_if_the_filter_names_the_library() {
        for filter in ["info", "debug", "info,netsy_objects=debug", "netsy_peer=debug,info", "INFO", "3", ""] {
            assert_eq!(shown(filter), "<library-warn><info><warn>", "{filter}");
        }
        assert_eq!(shown("info,object_store=info"), "<library-info><library-warn><info><warn>");
        assert_eq!(shown("warn,object_store::client=info"), "<library-info><library-warn><warn>");
        // The limit never makes a stricter filter more verbose.
        assert_eq!(shown("error"), "");
        assert_eq!(shown("warn"), "<library-warn><warn>");
        assert_eq!(shown("netsy_node=info"), "<info><warn>");
        assert_eq!(shown("info,object_store=off"), "<info><warn>");
    }

    fn election() {
        tracing::info!(event = "primary_elected", term = 3, primary = %"n1", "Primary elected");
    }

    #[test]
    fn text_lines_have_the_message_first_and_the_event_name_last() {
        let text = written("info", LogFormat::Text, election);
        let (_, said) = text.split_once(" INFO netsy::logs::tests: ").expect("time, level and place come before");
        assert_eq!(said, "Primary elected term=3 primary=n1 event=primary_elected\n");
        let text = written("info", LogFormat::Text, || tracing::info!(n = 1, "a library's"));
        assert!(text.ends_with(": a library's n=1\n"), "{text}");
    }

    #[test]
    fn json_lines_are_flat_objects() {
        let text = written("info", LogFormat::Json, || {
            election();
            election();
        });
        assert_eq!(text.lines().count(), 2);
        let mut line: serde_json::Value = serde_json::from_str(text.lines().next().expect("a line")).expect("JSON");
        assert!(line["timestamp"].take().is_string());
        let known = serde_json::json!({
            "timestamp": null, "level": "INFO", "message": "Primary elected", "event": "primary_elected", "term": 3,
            "primary": "n1", "target": "netsy::logs::tests",
        });
        assert_eq!(line, known);
    }

    #[test]
    fn logged_text_stays_on_its_line_and_controls_no_terminal() {
        let key = "a\nINFO\u{1b}[2J\u{9b}\u{202e}";
        let error = io::Error::other(key);
        let error: &(dyn std::error::Error + 'static) = &error;
        let log = || tracing::info!(quoted = key, shown = %key, error, "{key}");
        let [text, json] = [LogFormat::Text, LogFormat::Json].map(|format| written("info", format, log));
        for line in [&text, &json] {
            assert!(line.trim_end().bytes().all(|byte| (b' '..=b'~').contains(&byte)), "{line:?}");
        }
        assert_eq!(serde_json::from_str::<serde_json::Value>(&json).expect("JSON")["shown"], key);
        assert_eq!(one_message("a\u{202e}\nnetsy: b\n  c"), "a\\u202e\n  netsy: b\n  c");
    }

    #[test]
    fn requests_to_aws_are_never_logged() {
        let text = written("trace,aws_sigv4=trace", LogFormat::Text, || {
            tracing::trace!(target: "aws_sigv4::http_request", "<whole>");
            tracing::debug!(target: "aws_sigv4::http_request", "<debug>");
            tracing::trace!("<ours>");
        });
        assert!(!text.contains("<whole>") && text.contains("<debug>") && text.contains("<ours>"), "{text}");
    }

    #[test]
    fn a_panic_is_logged_without_data() {
        for (said, told) in [
            ("the len is 3 but the index is 5", "the len is 3 but the index is 5"),
            ("byte index 2 is out of bounds of `secret`", "byte index 2 is out of bounds of"),
            ("a key: \"secret\"", "a key:"),
            ("a key: b\"secret\"", "a key: b"),
            ("bytes: [115, 101]", "bytes:"),
            ("a put: Put { key: 1 }", "a put: Put"),
            ("", ""),
        ] {
            assert_eq!(without_data(said), told);
        }
    }

    /// Runs `test` in a child process, because it needs to panic or to have a closed standard error.
    fn again(test: &str, how: &str, format: &str, stderr_is_read: bool) -> std::process::Output {
        let mut command = Command::new(std::env::current_exe().expect("this program"));
        command.args(["--exact", test, "--nocapture"]).env("NETSY_TEST_LOGS", how).env("NETSY_LOG_FORMAT", format);
        let pipes = command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut child = pipes.env_remove("RUST_BACKTRACE").spawn().expect("runs");
        if !stderr_is_read {
            drop(child.stderr.take());
        }
        // The child waits for its standard input to close.
        drop(child.stdin.take());
        child.wait_with_output().expect("ends")
    }

    /// In a child started by [`again`], starts logging and returns the scenario. `None` in the parent.
    fn started_again() -> Option<String> {
        let how = std::env::var("NETSY_TEST_LOGS").ok()?;
        let json = std::env::var("NETSY_LOG_FORMAT").is_ok_and(|format| format == "json");
        let log_format = if json { LogFormat::Json } else { LogFormat::Text };
        start(&LogArgs { log: "info".to_owned(), log_format }).expect("started once");
        io::stdin().lines().for_each(drop);
        Some(how)
    }

    #[test]
    fn a_log_that_nobody_reads_ends_nothing() {
        if started_again().is_some() {
            election();
            fatal_error("an error");
            std::process::exit(7); // Proves that the child reached this line.
        }
        let ended = again("logs::tests::a_log_that_nobody_reads_ends_nothing", "log", "text", false);
        assert_eq!(ended.status.code(), Some(7));
    }

    #[test]
    fn a_panic_is_an_event_too() {
        if started_again().is_some() {
            panic!("of {:?}", "a value");
        }
        for format in ["text", "json"] {
            let ended = again("logs::tests::a_panic_is_an_event_too", "panic", format, true);
            let text = String::from_utf8_lossy(&ended.stderr).into_owned();
            assert!(!ended.status.success() && !text.contains("a value"), "{text}");
            let line = text.lines().find(|line| line.contains("panicked at ")).expect("a line");
            if format == "text" {
                assert!(line.ends_with(" said=\"of\" event=panicked"), "{line}");
            } else {
                let line: serde_json::Value = serde_json::from_str(line).expect("JSON");
                assert_eq!((&line["event"], &line["said"]), (&"panicked".into(), &"of".into()));
            }
        }
    }
}
