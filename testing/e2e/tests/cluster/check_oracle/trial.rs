//! One seed: its setup, its events, the verdict and the outcome.

use super::cluster::{Cluster, Verdict};
use super::drill::{Drill, Outcome};
use super::events::{self, Event, Nature};
use super::setup::{MEMBERS, Setup};
use netsy_e2e::random::Random;
use std::time::{Duration, Instant};

/// How long the check may go on refusing after a repair or a restart.
const RECOVERY_MAX: Duration = Duration::from_secs(45);
const PAUSE: Duration = Duration::from_millis(500);

pub struct Trial {
    pub seed: u64,
    setup: Setup,
    /// The events that took place, in order.
    pub events: Vec<Event>,
    pub verdict: Verdict,
    /// A refusal that the next command did not repeat.
    pub withdrawn: Option<Verdict>,
    outcome: Outcome,
    /// The members' directories, which are kept after a disagreement.
    kept: Vec<String>,
}

impl Trial {
    pub async fn run(seed: u64) -> Self {
        let mut random = Random::new(seed);
        let setup = Setup::draw(&mut random);
        let mut cluster = Cluster::start(setup).await;
        let asked = random.below(MEMBERS as u64) as usize;
        let mut drill = Drill::default();
        drill.write(&cluster, asked).await.expect("a write to the new cluster");

        let mut events = vec![];
        let mut lasting_refusal = None;
        for event in events::draw(&cluster, &mut random) {
            lasting_refusal = take_place(&event, &mut cluster, &mut drill, asked).await;
            events.push(event);
            if lasting_refusal.is_some() {
                break;
            }
        }

        // A busy machine can cause a true refusal, such as for an election. An all-clear gets no second chance.
        let mut verdict = lasting_refusal.unwrap_or_else(|| cluster.check(asked));
        let mut withdrawn = None;
        if !verdict.is_all_clear {
            tokio::time::sleep(PAUSE).await;
            let second = cluster.check(asked);
            if second.is_all_clear {
                withdrawn = Some(std::mem::replace(&mut verdict, second));
            }
        }

        // The order only saves time, because the drill ends at its first failure.
        let first = events.last().map_or(0, |event| event.member);
        let outcome = drill.run(&mut cluster, first).await;

        let mut trial = Self { seed, setup, events, verdict, withdrawn, outcome, kept: vec![] };
        if !trial.agrees() {
            trial.kept = cluster.keep_directories();
        }
        trial
    }

    pub fn agrees(&self) -> bool {
        self.verdict.is_all_clear == self.outcome.is_ok()
    }

    pub fn summary(&self) -> String {
        let outcome = self.outcome.as_ref().map_or_else(|failure| failure.lines().next().unwrap(), |()| "all is well");
        let mut line = format!("{}; {}; {outcome}", self.setup, self.event_list());
        if let Some(refusal) = &self.withdrawn {
            line += &format!("; the first command refused: {:?}", refusal.output);
        }
        line
    }

    pub fn report(&self) -> String {
        let verdict = if self.verdict.is_all_clear { "all-clear" } else { "refusal" };
        let outcome = self.outcome.as_ref().map_or_else(String::as_str, |()| "all is well");
        let parts = [
            format!("NETSY_SEED={}", self.seed),
            format!("setup: {}", self.setup),
            format!("events: {}", self.event_list()),
            format!("verdict: {verdict}\n{}", self.verdict.output.trim()),
            format!("outcome: {outcome}"),
            format!("logs: {}", self.kept.join(" ")),
        ];
        parts.map(|part| part.replace('\n', "\n    ")).join("\n  ")
    }

    fn event_list(&self) -> String {
        self.events.iter().map(Event::to_string).collect::<Vec<_>>().join(", ")
    }
}

/// Returns the refusal if the check does not recover from a repaired fault or a restart.
async fn take_place(event: &Event, cluster: &mut Cluster, drill: &mut Drill, asked: usize) -> Option<Verdict> {
    let repair: Vec<_> = event.steps.iter().filter_map(|step| step.apply(cluster)).collect();
    match event.nature {
        Nature::Fault | Nature::Harmless => return None,
        Nature::Restart => drill.restart(cluster, event.member).await.expect("a restart without faults"),
        Nature::Repaired => {
            // The members get to see the fault, so that they have something to forget.
            cluster.check(asked);
            for step in repair.iter().rev() {
                step.apply(cluster);
            }
        }
    }

    let began = Instant::now();
    loop {
        let verdict = cluster.check(asked);
        if verdict.is_all_clear {
            return None;
        }
        if began.elapsed() > RECOVERY_MAX {
            return Some(verdict);
        }
        tokio::time::sleep(PAUSE).await;
    }
}
