//! What a run records: violations, counters, the nodes' log events, and a digest of its schedule.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::hash::{DefaultHasher, Hash};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::time::Instant;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

/// Log events that no simulated fault justifies.
const FORBIDDEN_EVENTS: [&str; 10] = [
    "committed_entries_lost",
    "database_damaged",
    "fail_stop",
    "forwarded_request_panicked",
    "handler_panicked",
    "peer_connection_panicked",
    "primary_not_understood",
    "replica_not_understood",
    "replica_stream_panicked",
    "stream_refused",
];

pub(crate) struct Journal {
    start: Instant,
    prints: bool,
    failed: AtomicBool,
    /// Violations are recorded, but the run goes on.
    pub(crate) is_lenient: AtomicBool,
    pub(crate) record: Mutex<Record>,
}

#[derive(Default)]
pub(crate) struct Record {
    pub(crate) violations: Vec<String>,
    pub(crate) counters: BTreeMap<String, u64>,
    /// The machine of each `database_is_backup` event.
    pub(crate) backups: Vec<usize>,
    /// The database with which each machine's node last started.
    pub(crate) databases: BTreeMap<usize, String>,
    pub(crate) steps: u64,
    pub(crate) digest: DefaultHasher,
    /// The machine whose task is running.
    machine: Option<usize>,
    pub(crate) task: u64,
}

impl Record {
    /// Keeps what the checks need to know about the machine that logged an event.
    fn observe(&mut self, fields: &Fields) {
        match (fields.event.as_str(), self.machine) {
            ("database_is_backup", Some(machine)) => self.backups.push(machine),
            ("node_started", Some(machine)) => drop(self.databases.insert(machine, fields.database.clone())),
            _ => {}
        }
    }
}

impl Journal {
    /// With `prints`, every event goes to standard error.
    pub(crate) fn new(prints: bool) -> Arc<Self> {
        Arc::new(Self {
            start: Instant::now(),
            prints,
            failed: AtomicBool::new(false),
            is_lenient: AtomicBool::new(false),
            record: Mutex::default(),
        })
    }

    /// Counts the nodes' log events by their `event` field.
    pub(crate) fn subscriber(self: &Arc<Self>) -> impl Subscriber + Send + Sync + use<> {
        let level = if self.prints { Level::DEBUG } else { Level::INFO };
        tracing_subscriber::registry().with(Targets::new().with_target("netsy", level)).with(Events(self.clone()))
    }

    pub(crate) fn now(&self) -> u64 {
        self.start.elapsed().as_millis() as u64
    }

    pub(crate) fn begin_step(&self, task: u64, machine: Option<usize>) {
        let mut record = self.record.lock();
        (self.now(), task).hash(&mut record.digest);
        (record.steps, record.machine, record.task) = (record.steps + 1, machine, task);
    }

    pub(crate) fn count(&self, what: &str) {
        let mut record = self.record.lock();
        what.hash(&mut record.digest);
        *record.counters.entry(what.to_owned()).or_default() += 1;
    }

    pub(crate) fn counted(&self, what: &str) -> u64 {
        self.record.lock().counters.get(what).copied().unwrap_or(0)
    }

    /// Records a violation, which ends the run.
    pub(crate) fn violation(&self, text: String) {
        self.print(format_args!("VIOLATION {text}"));
        self.failed.store(!self.is_lenient.load(Ordering::Relaxed), Ordering::Relaxed);
        self.record.lock().violations.push(text);
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.failed.load(Ordering::Relaxed)
    }

    pub(crate) fn print(&self, line: fmt::Arguments<'_>) {
        if self.prints {
            let machine = self.record.lock().machine.map_or("  ".to_owned(), |index| format!("n{index}"));
            eprintln!("{:>7} {machine} {line}", self.now());
        }
    }
}

struct Events(Arc<Journal>);

impl<S: Subscriber> Layer<S> for Events {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut fields = Fields::default();
        event.record(&mut fields);
        self.0.print(format_args!("{}{}", fields.event, fields.text));
        if !fields.event.is_empty() {
            self.0.count(&fields.event);
        }
        if fields.event == "election_begun" {
            self.0.count(&fields.why);
        }
        self.0.record.lock().observe(&fields);
        if FORBIDDEN_EVENTS.contains(&fields.event.as_str()) {
            self.0.violation(format!("a node logged {}:{}", fields.event, fields.text));
        }
    }
}

#[derive(Default)]
struct Fields {
    event: String,
    why: String,
    database: String,
    text: String,
}

impl Visit for Fields {
    fn record_str(&mut self, field: &Field, value: &str) {
        match field.name() {
            "event" => return value.clone_into(&mut self.event),
            "why" => value.clone_into(&mut self.why),
            _ => {}
        }
        self.record_debug(field, &value);
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if field.name() == "database" {
            self.database = format!("{value:?}");
        }
        // Writing to a String cannot fail.
        let _ = match field.name() {
            "message" => write!(self.text, " {value:?}"),
            name => write!(self.text, " {name}={value:?}"),
        };
    }
}
