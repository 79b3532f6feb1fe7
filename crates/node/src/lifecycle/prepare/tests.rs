use super::*;
use netsy_localdb::{LocalDb, OpenOptions};
use netsy_net::{Accepts, Address, ListenAddress, Listener};
use netsy_objects::{BucketConfig, layout};
use std::fs::DirBuilder;
use std::os::unix::fs::{DirBuilderExt, symlink};

fn start_in(directory: &Path) -> NextStart {
    NextStart { data_dir: Some(directory.join("data")), ..NextStart::default() }
}

fn plain(address: Address) -> Vec<ListenAddress> {
    vec![ListenAddress { address, accepts: Accepts::Plain }]
}

/// The step at which a start fails, and those at which a check beside a node does.
async fn failed_steps(start: NextStart) -> [Vec<Step>; 2] {
    let of_check = check_start(&start, Depth::Machine).await;
    let of_start = Vec::from_iter(prepare(start).err());
    [of_start, of_check].map(|failures| failures.iter().map(|failure| failure.step).collect())
}

#[tokio::test]
async fn preparing_creates_nothing() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path();
    let start = NextStart {
        log_files: vec![path.join("log")],
        health: plain(Address::Unix(path.join("sock"))),
        ..start_in(path)
    };

    assert_eq!(failed_steps(start).await, [[], []]);
    assert_eq!(path.read_dir().expect("a directory").count(), 0);
}

#[tokio::test]
async fn a_start_and_a_check_fail_at_the_same_step() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path();
    std::fs::write(path.join("file"), "").expect("a file");
    symlink("gone/target", path.join("dangling")).expect("a link");
    std::fs::create_dir_all(path.join("odd/LOCK")).expect("a directory");

    let log = |name: &str| NextStart { log_files: vec![path.join(name)], ..start_in(path) };
    let socket = |name: &str| NextStart { health: plain(Address::Unix(path.join(name))), ..start_in(path) };
    let data = |name: &str| NextStart { data_dir: Some(path.join(name)), ..NextStart::default() };
    let tcp = |address: &str| plain(Address::Tcp(address.parse().expect("an address")));
    let faults = [
        (Step::LogFiles, log("gone/log")),
        (Step::LogFiles, log("odd")),
        (Step::LogFiles, log("dangling")),
        (Step::Addresses, socket("gone/sock")),
        (Step::Addresses, socket("file")),
        (Step::Addresses, socket(&"long".repeat(30))),
        (Step::Addresses, NextStart { http: socket("sock").health, ..socket("sock") }),
        // A machine has no address that is reserved for documentation.
        (Step::Addresses, NextStart { health: tcp("203.0.113.77:0"), ..start_in(path) }),
        (Step::DataDirectory, data("file")),
        (Step::DataDirectory, data("file/")),
        (Step::DataDirectory, data("file/below")),
        (Step::DataDirectory, data("dangling")),
        (Step::DataDirectory, data("odd")),
        (Step::DataDirectory, NextStart { written_directories: vec![path.join("file")], ..start_in(path) }),
    ];

    for (number, (step, start)) in faults.into_iter().enumerate() {
        assert_eq!(failed_steps(start).await, [[step], [step]], "fault {number}");
    }
}

#[tokio::test]
async fn only_a_start_needs_its_ports_and_its_lock_to_be_free() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path();
    for address in [Address::Tcp(([127, 0, 0, 1], 0).into()), Address::Unix(path.join("sock"))] {
        let listener = Listener::bind(&address).expect("bound");
        let start = NextStart { health: plain(listener.address().expect("an address")), ..start_in(path) };
        assert_eq!(failed_steps(start).await, [vec![Step::Addresses], vec![]]);
    }

    let _open = LocalDb::open(&path.join("data"), &OpenOptions::new("c")).expect("a database");
    assert_eq!(failed_steps(start_in(path)).await, [vec![Step::DataDirectory], vec![]]);
}

/// Why a check refuses the `file` store in `directory`.
async fn store_refusal(directory: &Path) -> String {
    let start = NextStart { storage: Some(BucketConfig::file(directory)), ..NextStart::default() };
    let failures = check_start(&start, Depth::Bucket).await;
    let [StepFailure { step: Step::Bucket, error, .. }] = &failures[..] else { panic!("{failures:?}") };
    error.clone()
}

#[tokio::test]
async fn a_file_in_place_of_a_subdirectory_of_the_store_is_refused() {
    let store = tempfile::tempdir().expect("a directory");
    let log = store.path().join(layout::LOG.trim_end_matches('/'));
    std::fs::write(&log, "").expect("a file");

    assert_eq!(store_refusal(store.path()).await, format!("{} is not a directory: move it away", log.display()));
}

/// Runs `test` without the capability with which root ignores file permissions. Only a new thread, and those that it
/// starts, lose it.
fn with_permissions_enforced(test: impl AsyncFnOnce() + Send + 'static) {
    let thread = std::thread::spawn(move || {
        #[cfg(target_os = "linux")]
        {
            use rustix::thread::{CapabilitySet, capabilities, set_capabilities};
            let mut sets = capabilities(None).expect("the capabilities");
            sets.effective.remove(CapabilitySet::DAC_OVERRIDE);
            sets.permitted.remove(CapabilitySet::DAC_OVERRIDE);
            set_capabilities(None, sets).expect("fewer capabilities");
        }
        tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(test());
    });
    thread.join().expect("the test passes");
}

#[test]
fn a_read_only_data_directory_is_refused() {
    with_permissions_enforced(async || {
        let directory = tempfile::tempdir().expect("a directory");
        DirBuilder::new().mode(0o500).create(directory.path().join("data")).expect("a directory");

        assert_eq!(failed_steps(start_in(directory.path())).await, [[Step::DataDirectory], [Step::DataDirectory]]);
    });
}

#[test]
fn a_read_only_subdirectory_of_the_store_is_refused() {
    with_permissions_enforced(async || {
        let store = tempfile::tempdir().expect("a directory");
        let log = store.path().join(layout::LOG.trim_end_matches('/'));
        DirBuilder::new().mode(0o500).create(&log).expect("a directory");

        let refusal = store_refusal(store.path()).await;
        assert!(refusal.contains(&format!("cannot read and write {}", log.display())), "{refusal}");
    });
}
