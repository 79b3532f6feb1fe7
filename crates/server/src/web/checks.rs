//! `/livez` and `/readyz`: named checks for kubelets, alone (`/readyz/NAME`) or together.

use super::{Query, TEXT, respond};
use bytes::Bytes;
use http::{Response, StatusCode};
use netsy_api::log::AlarmKind;
use netsy_service::Service;
use netsy_service::status::Status;
use std::fmt::Write as _;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
    NotDraining,
    Storage,
}

/// Why a check failed.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("the local database is damaged: {0}")]
    Damaged(String),
    #[error("alarm CORRUPT is active")]
    CorruptAlarm,
    #[error("{}", .0.message)]
    Read(Status),
    #[error("the node has no vote yet")]
    Learner,
    #[error("the server is stopping")]
    Draining,
    #[error("{0}")]
    Storage(String),
}

impl Check {
    fn name(self) -> &'static str {
        match self {
            Self::DataCorruption => "data_corruption",
            Self::SerializableRead => "serializable_read",
            Self::LinearizableRead => "linearizable_read",
            Self::NonLearner => "non_learner",
            Self::NotDraining => "not_draining",
            Self::Storage => "storage",
        }
    }

    async fn run(self, service: &Service) -> Result<(), Failure> {
        match self {
            Self::DataCorruption => {
                if let Some(damage) = service.node().damage() {
                    return Err(Failure::Damaged(damage));
                }
                let corrupt = service.node().status().alarms.iter().any(|(_, kind)| *kind == AlarmKind::Corrupt);
                if corrupt { Err(Failure::CorruptAlarm) } else { Ok(()) }
            }
            Self::SerializableRead => {
                // This takes the store's lock, which shows that the node is not deadlocked.
                service.node().revision();
                Ok(())
            }
            Self::LinearizableRead => service.check_linearizable_read().await.map_err(Failure::Read),
            Self::NonLearner if service.node().is_learner() => Err(Failure::Learner),
            Self::NotDraining if service.is_draining() => Err(Failure::Draining),
            Self::NonLearner | Self::NotDraining => Ok(()),
            Self::Storage => service.node().status().unready.map_or(Ok(()), |why| Err(Failure::Storage(why))),
        }
    }
}

const LIVE: &[Check] = &[Check::SerializableRead];
const READY: &[Check] = &[
    Check::DataCorruption,
    Check::SerializableRead,
    Check::LinearizableRead,
    Check::NonLearner,
    Check::NotDraining,
    Check::Storage,
];

/// Handles `/livez`, `/readyz` and their subpaths.
pub(super) async fn probe(service: &Service, path: &str, query: Query<'_>) -> Response<Bytes> {
    let mut parts = path.trim_start_matches('/').splitn(2, '/');
    let all = if parts.next() == Some("livez") { LIVE } else { READY };
    let checks: Vec<Check> = match parts.next() {
        None => all.to_vec(),
        Some(name) => all.iter().copied().filter(|check| check.name() == name).collect(),
    };
    if checks.is_empty() {
        return respond(StatusCode::NOT_FOUND, TEXT, "404 page not found\n");
    }

    let mut failed = false;
    let mut report = String::new();
    for check in checks {
        let name = check.name();
        // Writing into a String cannot fail.
        let _ = if query.all("exclude").any(|excluded| excluded == name) {
            writeln!(report, "[+]{name} excluded: ok")
        } else {
            match check.run(service).await {
                Ok(()) => writeln!(report, "[+]{name} ok"),
                Err(reason) => {
                    failed = true;
                    writeln!(report, "[-]{name} failed: {reason}")
                }
            }
        };
    }

    if failed {
        return respond(StatusCode::SERVICE_UNAVAILABLE, TEXT, report);
    }
    if query.has("verbose") {
        report.push_str("ok\n");
        return respond(StatusCode::OK, TEXT, report);
    }
    respond(StatusCode::OK, TEXT, "ok\n")
}
