//! Histories with background churn, one mistake, and deliberate deletions before and after. The oracle knows the
//! mistake's keys.

use super::*;
use netsy_fuzz::Random;
use std::collections::BTreeSet;

const SEEDS: u64 = 60;
const TEAMS: [&str; 3] = ["shop", "blog", "ops"];
const DEFINITION: &str = "apiextensions.k8s.io/customresourcedefinitions/dbs.example.com";

struct Cluster {
    history: History,
    random: Random,
    /// Makes names unique.
    serial: usize,
}

impl Cluster {
    fn new(seed: u64) -> Self {
        let mut cluster = Self { history: History::default(), random: Random::new(seed), serial: 0 };
        cluster.history.create_all(&[DEFINITION, "clusterroles/shop"]);

        for team in TEAMS {
            cluster.history.create_all(&[&format!("namespaces/{team}")]);
            for resource in ["configmaps", "secrets", "deployments", "cronjobs", "example.com/dbs"] {
                for number in 0..4 {
                    cluster.history.create_all(&[&format!("{resource}/{team}/n{number}")]);
                }
            }
            let controller = format!("example.com/dbs/{team}/n0");
            cluster.history.create_controlled(&format!("statefulsets/{team}/pg"), &controller);
            cluster
                .history
                .create_controlled(&format!("controllerrevisions/{team}/pg"), &format!("statefulsets/{team}/pg"));
        }
        cluster
    }

    fn chance(&mut self, percent: u64) -> bool {
        self.random.below(100) < percent
    }

    fn keys_with(&self, part: &str) -> Vec<String> {
        self.history.live.keys().filter(|key| key.contains(part)).cloned().collect()
    }

    /// What controllers do all the time, for this many seconds.
    fn churn(&mut self, seconds: i64) {
        for _ in 0..seconds {
            self.history.pause(1);
            self.serial += 1;
            let serial = self.serial;
            let team = TEAMS[1 + self.random.below(2) as usize];

            let [set, pod, job] =
                ["replicasets", "pods", "jobs"].map(|resource| format!("{resource}/{team}/r{serial}"));
            self.history.create_controlled(&set, &format!("deployments/{team}/n0"));
            self.history.create_controlled(&pod, &set);
            self.history.create_controlled(&job, &format!("cronjobs/{team}/n0"));
            self.history.delete(&set);
            self.history.mark(&pod);
            self.history.delete(&pod);
            self.history.delete(&job);

            // A status changes at any time, also during the mistake.
            let keys = self.keys_with("deployments/");
            let key = &keys[self.random.below(keys.len() as u64) as usize];
            self.history.patch(key, json!({ "status": { "observed": serial } }));
        }
    }

    /// Deletes a key for good, well apart from the mistake.
    fn delete_deliberately(&mut self, resource: &str, team: &str) {
        self.churn(6);
        if let Some(key) = self.keys_with(&format!("{resource}/{team}/")).pop() {
            self.history.delete(&key);
        }
        self.churn(6);
    }

    /// Deletes some objects as one command would, and returns their keys.
    fn delete_objects(&mut self) -> BTreeSet<String> {
        let mut keys = self.keys_with("/shop/n");
        keys.push("clusterroles/shop".to_owned());
        keys.retain(|key| key.starts_with("secrets/") || self.random.below(3) == 0);

        for key in &keys {
            let gap = self.random.below(3) as i64;
            self.churn(gap);
            if self.chance(20) { self.history.mark(key) } else { self.history.delete(key) }
        }
        keys.into_iter().collect()
    }

    /// Plays the garbage collector and the controllers of namespaces and CRDs, however slowly. Returns their victims.
    fn cascade(&mut self, mut lost: BTreeSet<String>) -> BTreeSet<String> {
        loop {
            let is_doomed = |key: &String, object: &Value| {
                let owner = object["metadata"]["ownerReferences"][0]["uid"].as_str().unwrap_or_default();
                let is_in_namespace = lost.contains("namespaces/shop") && key.contains("/shop/");
                let is_defined = lost.contains(DEFINITION) && key.starts_with("example.com/");
                lost.contains(owner) || is_in_namespace || is_defined
            };
            let doomed = self.history.live.iter().find(|(key, live)| !lost.contains(*key) && is_doomed(key, &live.0));
            let Some(key) = doomed.map(|(key, _)| key.clone()) else { return lost };

            if self.chance(15) {
                self.delete_deliberately("configmaps", "ops");
            }
            self.history.delete(&key);
            lost.insert(key);
        }
    }
}

/// Controllers rewrite the status, and which version of it returns does not matter. A CronJob returns as new.
fn without_status(mut object: Value) -> Value {
    object["metadata"].as_object_mut().unwrap().shift_remove("creationTimestamp");
    object.as_object_mut().unwrap().shift_remove("status");
    object
}

#[test]
fn the_listed_command_undoes_the_mistake_and_nothing_else() {
    for seed in 0..SEEDS {
        let mut cluster = Cluster::new(seed);
        cluster.delete_deliberately("secrets", "shop");
        let before = cluster.history.live.clone();
        let before_revision = cluster.history.revision();

        let mut lost = cluster.delete_objects();
        let mut containers = vec![DEFINITION, "namespaces/shop"];
        containers.retain(|_| cluster.chance(40));
        for container in &containers {
            cluster.history.mark(container);
            lost.insert((*container).to_owned());
        }
        let lost = cluster.cascade(lost);
        if cluster.chance(50) {
            for container in &containers {
                cluster.history.delete(container);
            }
        }
        cluster.delete_deliberately("secrets", "blog");

        let deletions = cluster.history.deletions();
        let mistake = deletions.iter().find(|deletion| deletion.revisions.first > before_revision).unwrap();
        let written = writes(&cluster.history.undo(mistake));
        assert_eq!(written.keys().collect::<Vec<_>>(), lost.iter().collect::<Vec<_>>(), "seed {seed}");
        assert_eq!(mistake.count, lost.len(), "seed {seed}");
        for (key, value) in written {
            assert_eq!(without_status(value), without_status(before[&key].0.clone()), "seed {seed}: {key}");
        }

        // With only a selection, the plan has that part of the mistake, and the rest is reported.
        let selected = cluster.history.undelete(&namespaces(&["shop"]));
        let mut accounted: BTreeSet<&str> = keys_of(&selected.plan).into_iter().collect();
        assert!(accounted.iter().all(|key| key.contains("/shop/") || *key == "namespaces/shop"), "seed {seed}");
        accounted.extend(selected.review.remainders.iter().flat_map(|rest| &rest.keys).map(|key| short(key)));
        assert_eq!(accounted, lost.iter().map(String::as_str).collect(), "seed {seed}");
    }
}
