//! Voters of the releases that make no report to other nodes. `netsy status --can-stop` judges each by its own status.

use super::fields::ClusterStatus;

impl ClusterStatus {
    /// The IDs and client URLs of the voters that would be healthy, except that they made no report.
    pub fn unreported(&self) -> Vec<(String, Vec<String>)> {
        let nodes = self.nodes.iter().filter(|node| node.healthy == Some(None));
        nodes.map(|node| (node.name.clone(), node.client_urls.clone())).collect()
    }

    /// Judges such a voter by its `own` status. If the voter does not count, the reason joins the problems.
    pub fn add_own_status(&mut self, id: &str, own: Result<Self, String>) {
        let judged = own.and_then(|own| self.judge_own_status(id, &own));
        for node in self.nodes.iter_mut().filter(|node| node.name == id) {
            node.healthy = Some(Some(judged.is_ok()));
        }
        self.count_voters();

        if let Err(error) = judged {
            self.trouble.push(format!("voter {id} was asked directly, and does not count as healthy: {error}"));
        }
    }

    /// Also records it if the voter is the Primary, and confirms the voters.
    fn judge_own_status(&mut self, id: &str, own: &Self) -> Result<(), String> {
        let is_same_cluster = own.cluster.id == self.cluster.id && own.cluster.uid == self.cluster.uid;
        if own.seen_by != id || !is_same_cluster {
            return Err("another node responds at its client URL".to_owned());
        }

        let is_primary = own.cluster.primary.as_deref() == Some(id) && self.cluster.primary.as_deref() == Some(id);
        if is_primary && self.needs_the_same_voters_as(own) {
            self.cluster.voters_confirmed = true;
        }

        // A status has one problem for each voter that is not connected. If both nodes miss it, neither is at fault.
        let missed = self.missed_voters();
        let excused = own.missed_voters().into_iter().filter(|name| missed.contains(name)).count();
        if own.trouble.len() > excused {
            return Err(own.trouble.join("; "));
        }
        Ok(())
    }

    fn count_voters(&mut self) {
        let healthy = self.nodes.iter().filter(|node| node.is_healthy()).count();
        let cluster = &mut self.cluster;
        let needed = if cluster.voters_confirmed { cluster.needed_voters.flatten() } else { None };

        cluster.healthy_voters = Some(healthy);
        cluster.spare_voters = needed.map_or(0, |needed| healthy.saturating_sub(needed));
    }

    fn missed_voters(&self) -> Vec<&str> {
        let missed = self.nodes.iter().filter(|node| node.voter && !node.connected);
        missed.map(|node| node.name.as_str()).collect()
    }

    fn needs_the_same_voters_as(&self, other: &Self) -> bool {
        self.voters() == other.voters()
            && self.cluster.quorum == other.cluster.quorum
            && self.cluster.copies_min == other.cluster.copies_min
            && self.cluster.elections == other.cluster.elections
    }

    /// Each voter's ID, and whether it still has the database that holds its vote.
    fn voters(&self) -> Vec<(&str, bool)> {
        let voters = self.nodes.iter().filter(|node| node.voter || node.voter_lost);
        voters.map(|node| (node.name.as_str(), node.voter)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster_status::{Cluster, Node};
    use std::time::Duration;

    /// As `seen_by` sees a cluster in which the Primary n1, and n2, run an earlier release.
    fn during_upgrade(seen_by: &str) -> ClusterStatus {
        let node = |name: &str, healthy: Option<bool>| Node {
            name: name.to_owned(),
            voter: true,
            connected: true,
            healthy: Some(healthy),
            ..Node::default()
        };
        let cluster = Cluster {
            uid: Some("u".to_owned()),
            primary: Some("n1".to_owned()),
            quorum: -1,
            healthy_voters: Some(1),
            needed_voters: Some(Some(2)),
            ..Cluster::default()
        };
        let nodes = vec![node("n1", None), node("n2", None), node("n3", Some(true))];
        ClusterStatus { seen_by: seen_by.to_owned(), cluster, nodes, ..ClusterStatus::default() }
    }

    #[test]
    fn a_voter_of_an_earlier_release_counts_only_by_its_own_status() {
        type Change = fn(&mut ClusterStatus);
        // The node whose status differs, and whether n1, n2 and n3 can stop.
        let cases: [(&str, Change, [bool; 3]); 9] = [
            ("n1", |_| {}, [true; 3]),
            ("n2", |own| own.trouble.push("the disk is full".to_owned()), [false, true, false]),
            ("n1", |own| own.trouble.push("the disk is full".to_owned()), [true, false, false]),
            ("n2", |own| own.seen_by = "n3".to_owned(), [false, true, false]),
            ("n2", |own| own.cluster.uid = Some("another".to_owned()), [false, true, false]),
            ("n2", |own| own.cluster.quorum = 2, [true; 3]),
            ("n1", |own| own.cluster.quorum = 2, [false; 3]),
            ("n1", |own| own.cluster.primary = Some("n2".to_owned()), [false; 3]),
            ("n1", |own| own.nodes[1].voter = false, [false; 3]),
        ];
        for (case, (changed, change, expected)) in cases.into_iter().enumerate() {
            let mut status = during_upgrade("n3");
            for (id, _) in status.unreported() {
                let mut own = during_upgrade(&id);
                if id == changed {
                    change(&mut own);
                }
                status.add_own_status(&id, Ok(own));
            }

            let can_stop = ["n1", "n2", "n3"].map(|id| status.can_stop(id, Duration::ZERO).is_ok());
            assert_eq!(can_stop, expected, "case {case}");
            assert_eq!(status.cluster.spare_voters == 1, expected == [true; 3], "case {case}");
        }

        let mut status = during_upgrade("n3");
        status.add_own_status("n2", Err("connection refused".to_owned()));
        assert!(status.trouble[0].ends_with("connection refused"));
        assert_eq!(status.cluster.healthy_voters, Some(1));
    }

    #[test]
    fn a_missing_voter_counts_against_another_only_if_the_responding_node_reaches_it() {
        for (is_missed_by_both, problems, is_healthy) in [(true, 1, true), (true, 2, false), (false, 1, false)] {
            let mut status = during_upgrade("n3");
            status.nodes[1].connected = !is_missed_by_both;

            let mut own = during_upgrade("n1");
            own.nodes[1].connected = false;
            own.trouble = vec!["a problem".to_owned(); problems];

            status.add_own_status("n1", Ok(own));
            assert_eq!(status.can_stop("n2", Duration::ZERO).is_ok(), is_healthy, "{status:?}");
        }
    }
}
