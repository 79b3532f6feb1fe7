//! Chooses a restored cluster's `quorum`, `copies_min` and `elections`.

use crate::config::{Loaded, SettingSource};
use netsy_bucket::control::replication::Replication;
use netsy_node::Elections;

/// The settings of the restore's target.
pub struct Wanted {
    /// With the defaults for what the target does not state.
    own: Replication,
    states_quorum: bool,
    states_copies_min: bool,
}

impl Wanted {
    pub fn of(target: &Loaded) -> Self {
        let states =
            |key: &str| target.effective.iter().any(|line| line.key == key && line.source != SettingSource::Default);
        let own = Replication {
            quorum: target.config.quorum,
            copies_min: target.config.copies_min as u32,
            voters_elect: target.config.elections.map(|elections| elections == Elections::Voters),
        };
        Self { own, states_quorum: states("replication.quorum"), states_copies_min: states("replication.copies_min") }
    }

    /// What the target states, and otherwise what the source had.
    pub fn inheriting(&self, source: Option<Replication>) -> Replication {
        let Some(source) = source else { return self.own };
        Replication {
            quorum: if self.states_quorum { self.own.quorum } else { source.quorum },
            copies_min: if self.states_copies_min { self.own.copies_min } else { source.copies_min },
            voters_elect: self.own.voters_elect.or(source.voters_elect),
        }
    }
}

/// Names the `chosen` settings, and those of the source if they differ.
pub fn sentence(chosen: Replication, source: Option<Replication>) -> String {
    let comparison = match source {
        Some(source) if source == chosen => ", as the source had".to_owned(),
        Some(source) => format!("; the source had {}", describe(source)),
        None => "; the source does not record its own".to_owned(),
    };
    format!("It has {}{comparison}.\n", describe(chosen))
}

fn describe(Replication { quorum, copies_min, voters_elect }: Replication) -> String {
    let Some(voters_elect) = voters_elect else { return format!("quorum {quorum} and copies_min {copies_min}") };
    let elections = if voters_elect { Elections::Voters } else { Elections::Bucket };
    format!("quorum {quorum}, copies_min {copies_min} and elections {:?}", elections.name())
}
