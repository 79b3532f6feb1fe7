//! Decides what a starting process does next. docs/internals/protocol.md prints this function as a table.

/// What the local database can do without the bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Disk {
    /// The database cannot be opened or loaded.
    Damaged,
    /// The database is new, or has no record of its cluster.
    Dependent,
    /// The database knows its cluster, and can follow a Primary during an outage.
    Replica,
    /// The database belongs to a cluster that elects without the bucket, and has used this bucket before.
    Voter,
    /// The node is already running from the database, unregistered.
    Serving,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Bucket {
    Usable,
    /// The bucket is unreachable or too slow.
    Silent,
    /// The bucket or its key service rejects requests.
    Refusing,
    /// The bucket has lost the manifest that a voter knows, or holds another cluster (R19).
    Changed,
    /// The bucket does not fit the database or the settings.
    Wrong,
}

/// What the node's registration shows about the database. A missing or unreadable registration counts as `Current`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Registered {
    Current,
    /// The database is a backup, or another one has taken its place (R11).
    Superseded,
    Removed,
}

/// Whether the node's name, or the whole prefix, belongs to a live process (R23).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Owner {
    /// There is no owner, or this process reaches the cluster that owns the prefix.
    Absent,
    /// Only a challenge through the bucket can tell.
    Unknown,
    /// A member is connected with an earlier process, or has not noticed its end yet.
    Suspected,
    /// The owner responds to a challenge through the bucket, but is out of reach.
    Remote,
    /// The owner responds at its peer URL, or a member stays connected with the owner.
    Connected,
}

/// How this process waits for the bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wait {
    /// It gives up at a deadline, because it expects to start from its disk.
    Limited,
    Unlimited,
    /// The bucket needs a refill, but the cluster last ran a release that needs a full stop. No node of this release can
    /// then start from its disk.
    Futile,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Facts {
    pub(super) disk: Disk,
    pub(super) bucket: Bucket,
    pub(super) registered: Registered,
    pub(super) owner: Owner,
    pub(super) wait: Wait,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StartPlan {
    /// Register, and then found, join or rejoin the cluster.
    Register,
    /// Run unregistered, and decide again later.
    FromDisk,
    /// Find out whether there is an owner, and decide again.
    Challenge,
    /// Quarantine the database, and decide again with a new one.
    Rebuild,
    /// Read the bucket once more without a deadline, and decide again.
    ReadAgain,
    Wait,
    Refuse,
    /// Refuse, because only the earlier release can refill the bucket.
    RefuseUpgrade,
}

impl Facts {
    /// What a starting process does next, given what it knows about its database and the bucket.
    pub(super) fn plan(self) -> StartPlan {
        if self.registered == Registered::Removed {
            return StartPlan::Refuse;
        }

        // A database that is a backup, or that another database has replaced, never runs without the bucket.
        let is_current = self.registered == Registered::Current;
        match (self.bucket, self.disk) {
            (Bucket::Wrong, _) => StartPlan::Refuse,
            (Bucket::Usable, _) => self.plan_with_bucket(is_current),
            // A voter, or a node that already serves, outlasts any other trouble with the bucket.
            (_, Disk::Voter | Disk::Serving) if is_current => StartPlan::FromDisk,
            // A replica outlasts only an outage.
            (Bucket::Silent, Disk::Replica) if is_current => StartPlan::FromDisk,
            // For a node that depends on the bucket, rejected requests most likely mean a mistake in its settings.
            (Bucket::Refusing, _) => StartPlan::Refuse,
            // Only the bucket can tell what becomes of this database.
            (Bucket::Silent | Bucket::Changed, _) => match self.wait {
                Wait::Limited => StartPlan::ReadAgain,
                Wait::Unlimited => StartPlan::Wait,
                Wait::Futile => StartPlan::RefuseUpgrade,
            },
        }
    }

    /// The plan with a usable bucket. An *owner* is another live process that has this node's name or the bucket's
    /// prefix, and a challenge finds out whether there is any. The database `is_current` unless it is a backup or has
    /// been replaced.
    fn plan_with_bucket(self, is_current: bool) -> StartPlan {
        match (self.owner, self.disk) {
            // A challenge takes seconds, so a voter serves from its disk first, and challenges in the background.
            (Owner::Unknown, Disk::Voter) if is_current => StartPlan::FromDisk,
            // While an unreachable owner has the prefix, a node that already serves continues without the bucket.
            (Owner::Remote, Disk::Serving) if is_current => StartPlan::FromDisk,
            (Owner::Unknown | Owner::Suspected, _) => StartPlan::Challenge,
            (Owner::Remote | Owner::Connected, _) => StartPlan::Refuse,
            (Owner::Absent, disk) if disk == Disk::Damaged || !is_current => StartPlan::Rebuild,
            (Owner::Absent, _) => StartPlan::Register,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all_facts() -> Vec<Facts> {
        let mut all = vec![];
        for disk in [Disk::Damaged, Disk::Dependent, Disk::Replica, Disk::Voter, Disk::Serving] {
            for bucket in [Bucket::Usable, Bucket::Silent, Bucket::Refusing, Bucket::Changed, Bucket::Wrong] {
                for registered in [Registered::Current, Registered::Superseded, Registered::Removed] {
                    let owners = [Owner::Absent, Owner::Unknown, Owner::Suspected, Owner::Remote, Owner::Connected];
                    all.extend(owners.map(|owner| Facts { disk, bucket, registered, owner, wait: Wait::Unlimited }));
                }
            }
        }
        all
    }

    fn word(value: &dyn std::fmt::Debug) -> String {
        format!("{value:?}").to_lowercase()
    }

    #[test]
    fn the_kind_of_wait_changes_only_a_plan_to_wait() {
        for facts in all_facts() {
            let plans = [Wait::Limited, Wait::Futile].map(|wait| Facts { wait, ..facts }.plan());
            match facts.plan() {
                StartPlan::Wait => assert_eq!(plans, [StartPlan::ReadAgain, StartPlan::RefuseUpgrade]),
                other => assert_eq!(plans, [other; 2]),
            }
        }
    }

    #[test]
    fn every_start_matches_one_row_of_the_manual() {
        let page = include_str!("../../../../../docs/internals/protocol.md");
        let table =
            page.lines().skip_while(|line| !line.starts_with("| bucket | registration | owner | disk | plan |"));
        let rows = table.skip(2).take_while(|line| line.starts_with('|'));
        let rows: Vec<Vec<_>> = rows.map(|row| row.split('|').skip(1).map(str::trim).collect()).collect();
        for facts in all_facts() {
            let words = [word(&facts.bucket), word(&facts.registered), word(&facts.owner), word(&facts.disk)];
            let fits = |(word, cell): (&String, &&str)| *cell == "any" || cell.split(", ").any(|one| one == word);
            let matching = rows.iter().filter(|row| words.iter().zip(*row).all(fits));
            let plans: Vec<_> = matching.map(|row| row[4].replace(' ', "")).collect();
            assert_eq!(plans, [word(&facts.plan())], "{facts:?}");
        }
    }
}
