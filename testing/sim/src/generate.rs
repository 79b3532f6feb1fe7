//! Derives a scenario from a seed.

use crate::rng::Rng;
use crate::scenario::{
    DiskFate, EXTENSION_MAX, Encryption, FAULTS_MIN, Fault, Loss, Move, OPS_MIN, Scenario, Upkeep, Weather,
};
use crate::verdicts::lasting_fault;
use netsy_protocol::config::Settings;
use netsy_protocol::delegation::Elections;
use netsy_runtime::simulation::Work;

const VERDICT_ROUNDS: usize = 3;

impl Scenario {
    /// The scenario of a seed. Half of them concentrate on one subject, because a race needs several faults to coincide.
    /// The voters elect in every second block of 16 seeds.
    pub fn of_seed(seed: u64) -> Self {
        let scenario = Self::focused(seed);

        // Most members in etcd mode have its default.
        let keeps_default = scenario.listed && !seed.is_multiple_of(3);
        let keep_vote_on_stop = scenario.keep_vote_on_stop || keeps_default;
        Self { member_calls: scenario.listed, keep_vote_on_stop, ..scenario }
    }

    /// The scenario of a seed for the oracle of the status: one to five members, and up to two lasting faults at a time.
    pub fn of_verdicts(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let nodes = *rng.pick(&[1, 2, 2, 3, 3, 3, 3, 4, 5]).unwrap_or(&3);
        let quorum = if rng.chance(150) { 0 } else { -1 };
        let mut scenario = Self::scripted(seed, nodes, quorum, 0, &[]);

        scenario.elections = if rng.chance(600) { Elections::Voters } else { Elections::Bucket };
        scenario.keep_vote_on_stop = scenario.elections == Elections::Voters && rng.chance(300);
        scenario.names_peers = rng.chance(300);
        scenario.settings.copies_min = nodes.min(2);
        scenario.listed = rng.chance(500);
        if scenario.listed {
            scenario.settings.deregistration_timeout = 0;
        }

        // A client that waits for a failed node must not be the last one that could write.
        scenario.clients = 10;
        scenario.think_time_max = 2_000;

        let draw_fault = |rng: &mut Rng| {
            let [node, other] = [(); 2].map(|()| rng.below(nodes as u64) as usize);
            lasting_fault(rng.bits(), node, other)
        };
        for _ in 0..VERDICT_ROUNDS {
            let count = rng.range(1, 2);
            scenario.lasting_faults.push((0..count).map(|_| draw_fault(&mut rng)).collect());
        }
        scenario
    }

    /// The scenario of a seed in which one to five members move from bucket to bucket, amid crashes and partitions (R31).
    pub fn of_moves(seed: u64) -> Self {
        let mut rng = Rng::new(!seed);
        let mut scenario = Self::mixed(seed);
        let nodes = *rng.pick(&[1, 2, 2, 3, 3, 3, 4, 5]).unwrap_or(&3);
        (scenario.nodes, scenario.started) = (nodes, nodes);
        scenario.rest_on_disks(&mut rng);
        scenario.keep_vote_on_stop = rng.chance(300);
        scenario.encryption = if rng.chance(250) { Encryption::FromStart } else { Encryption::Off };

        scenario.replace_faults(&mut rng, (800, 4_000), |rng| {
            let (node, length, down) = (rng.below(nodes as u64) as usize, rng.range(500, 4_000), rng.range(20, 3_000));
            let mut faults = match rng.below(12) {
                0 | 1 => vec![Fault::CrashPrimary { down, disk: DiskFate::Kept }],
                2 | 3 => vec![Fault::IsolatePrimary { length }],
                4 => vec![Fault::PausePrimary { length }],
                5 => vec![Fault::Isolate { node, length: length * 2 }],
                6 => vec![Fault::Cut { from: node, to: (node + 1) % nodes, length }],
                7 => (0..nodes).map(|node| Fault::PowerLoss { node, down: rng.range(20, 1_000) }).collect(),
                8 => vec![Fault::Crash { node, down: down * 3, disk: DiskFate::Kept }],
                9 => vec![Fault::Stop { node, down }],
                10 => vec![Fault::CutStore { node, length: length * 2 }],
                _ => vec![Fault::Move],
            };
            if rng.chance(400) {
                let how = Move {
                    is_old_store_dead: rng.chance(400),
                    has_bad_target: rng.chance(400),
                    restarts_early: rng.chance(200),
                    abandons_first_target: rng.chance(200),
                    pause: rng.range(0, 3_000),
                };
                faults.insert(0, Fault::MoveBucket(how));
            }
            faults
        });

        // Half of the failures come a moment after the request, while the record is on its way.
        for (at, fault) in &mut scenario.faults {
            if !matches!(fault, Fault::MoveBucket(_)) && rng.chance(500) {
                *at += rng.range(0, 300);
            }
        }
        scenario
    }

    fn focused(seed: u64) -> Self {
        let mut rng = Rng::new(!seed);
        let mut scenario = Self::mixed(seed);
        let voters_elect = seed % 32 >= 16;
        match seed % 16 {
            _ if matches!(seed % 32, 7 | 25 | 28) => scenario.focus_on_slow_members(&mut rng),
            11 if voters_elect => return Self::of_moves(seed),
            3 if voters_elect => return scenario.losing_objects_amid_failures(&mut rng),
            7 if voters_elect => return scenario.losing_objects_amid_mistakes(&mut rng),
            14 if voters_elect => return scenario.changing_members(&mut rng),
            6 if voters_elect => return scenario.two_mistakes_at_once(&mut rng),
            5 | 13 if voters_elect => return scenario.mistakes_with_machines(&mut rng),
            2 | 4 | 8 if voters_elect => scenario.focus_on_electing_without_the_bucket(&mut rng),
            0 | 8 => scenario.focus_on_catching_up(&mut rng),
            4 | 12 => scenario.focus_on_stalled_replicas(&mut rng),
            1 | 9 => scenario.focus_on_failover(&mut rng),
            2 => scenario.focus_on_outages(&mut rng),
            10 => scenario.focus_on_restarts(&mut rng),
            15 => scenario.focus_on_mistakes(&mut rng),
            _ => {}
        }
        if voters_elect {
            scenario.let_voters_elect(&mut rng);
        }
        if matches!(seed % 16, 1 | 3 | 6 | 14) {
            scenario.refuse_dials();
        }
        // A mistaken process has no wrapping key, so it would be refused for that alone.
        if seed % 16 != 15 && rng.chance(250) {
            scenario.encrypt(&mut rng);
        }
        scenario
    }

    /// Now and then, a node cannot be dialed, or cannot open any connection.
    fn refuse_dials(&mut self) {
        let mut rng = Rng::new(self.seed.rotate_left(32));
        let mut at = rng.range(0, 5_000);
        while at < self.calm_at + EXTENSION_MAX {
            let node = rng.below(self.nodes as u64) as usize;
            let length = rng.range(2_000, 15_000);
            let fault = if rng.chance(700) {
                Fault::ClosePeerPort { node, length }
            } else {
                Fault::RefuseNewConnections { node, length: length / 2 }
            };
            self.faults.push((at, fault));
            at += length + rng.range(0, 8_000);
        }
    }

    fn encrypt(&mut self, rng: &mut Rng) {
        self.encryption = if rng.chance(500) { Encryption::FromStart } else { Encryption::AfterRestarts };
        let mut at = 0;
        while at < self.calm_at + EXTENSION_MAX {
            at += rng.range(500, 6_000);
            let outage = Fault::KeyServiceDown { length: rng.range(500, 5_000) };
            self.faults.push((at, if rng.chance(200) { outage } else { Fault::RotateKey }));
        }
    }

    /// In a third of these runs, an operator switches back and forth.
    fn let_voters_elect(&mut self, rng: &mut Rng) {
        (self.elections, self.keep_vote_on_stop) = (Elections::Voters, rng.chance(100));
        if rng.chance(333) {
            let (mut at, both) = (0, [Elections::Voters, Elections::Voters, Elections::Bucket]);
            self.elections = *rng.pick(&both).unwrap_or(&Elections::Voters);
            while at < self.calm_at + EXTENSION_MAX {
                at += rng.range(500, 8_000);
                self.faults
                    .push((at, Fault::SetElections { elections: *rng.pick(&both).unwrap_or(&Elections::Voters) }));
            }
        }
    }

    /// Primaries fail and the voters change, while the bucket is down for all nodes or for some.
    fn focus_on_electing_without_the_bucket(&mut self, rng: &mut Rng) {
        let nodes = self.nodes;
        self.settings.quorum = *rng.pick(&[-1, -1, -1, 1, 2]).unwrap_or(&-1);
        self.settings.copies_min = self.settings.copies_min.min(nodes);
        (self.listed, self.reboots) = (rng.chance(400), rng.chance(500));
        self.upkeep.compaction_retention = self.upkeep.compaction_retention.min(1_000);
        self.replace_faults(rng, (500, 3_000), |rng| {
            let (node, length) = (rng.below(nodes as u64) as usize, rng.range(500, 4_000));
            let (down, disk) = (rng.range(20, 3_000), DiskFate::Kept);
            let outage = match rng.below(10) {
                0 => Fault::StoreDown { length: rng.range(5_000, 15_000) },
                1 | 2 => Fault::CutStore { node: rng.below(nodes as u64) as usize, length: rng.range(2_000, 15_000) },
                3 => Fault::CutStoreOfPrimary { length },
                _ => Fault::StarvePrimary { length: if rng.chance(300) { length } else { 0 } },
            };
            let mut faults = match rng.below(12) {
                0 | 1 => vec![Fault::CrashPrimary { down, disk }],
                2 | 3 => vec![Fault::IsolatePrimary { length }],
                4 => vec![Fault::PausePrimary { length }],
                5 => vec![Fault::Move],
                6 => vec![Fault::Stop { node, down }],
                7 => (0..nodes).map(|node| Fault::PowerLoss { node, down: rng.range(20, 1_000) }).collect(),
                8 => {
                    vec![Fault::Cut { from: node, to: (node + 1) % nodes, length }, Fault::CrashPrimary { down, disk }]
                }
                9 => vec![Fault::Isolate { node, length }, Fault::Stop { node: (node + 1) % nodes, down }],
                10 => vec![Fault::StopAll { down }],
                _ => vec![Fault::Crash { node, down, disk }],
            };
            faults.push(outage);
            faults
        });
    }

    /// A cluster whose members are all voters for good.
    fn rest_on_disks(&mut self, rng: &mut Rng) {
        (self.elections, self.listed, self.reboots) = (Elections::Voters, rng.chance(500), rng.chance(500));
        let Settings { quorum, copies_min, voters_max, deregistration_timeout, .. } = &mut self.settings;
        (*quorum, *copies_min, *voters_max, *deregistration_timeout) = (-1, self.nodes.min(2), 5, 0);
        self.other_lease = None;
    }

    /// The bucket loses objects, fails and refuses requests, while nodes crash and are partitioned (R19).
    fn losing_objects_amid_failures(mut self, rng: &mut Rng) -> Self {
        let nodes = self.nodes;
        self.rest_on_disks(rng);
        self.encryption = if rng.chance(250) { Encryption::FromStart } else { Encryption::Off };
        // Two or four voters need the bucket after a revocation.
        self.last_store_fault = (nodes % 2 == 1).then(|| store_fault(rng, EXTENSION_MAX));
        self.replace_faults(rng, (500, 4_000), |rng| {
            let (node, length, down) = (rng.below(nodes as u64) as usize, rng.range(500, 4_000), rng.range(20, 3_000));
            let bucket = match rng.below(6) {
                0 => store_fault(rng, length * 3),
                1 => Fault::CutStore { node, length: length * 3 },
                2 => Fault::CopyBucket,
                _ => Fault::LoseObjects(loss(rng)),
            };
            let mut faults = vec![bucket];
            match rng.below(9) {
                0 | 1 => faults.push(Fault::CrashPrimary { down, disk: DiskFate::Kept }),
                2 => faults.push(Fault::IsolatePrimary { length }),
                3 => faults.push(Fault::PausePrimary { length }),
                4 => faults.push(Fault::Move),
                5 => faults.extend((0..nodes).map(|node| Fault::PowerLoss { node, down: rng.range(20, 1_000) })),
                6 => faults.push(Fault::Crash { node, down: down * 3, disk: DiskFate::Kept }),
                _ => {}
            }
            faults
        });
        self
    }

    /// The bucket loses objects, while an operator restarts members, replaces them and starts the wrong processes (R19, R20).
    fn losing_objects_amid_mistakes(mut self, rng: &mut Rng) -> Self {
        let nodes = self.nodes.max(3);
        self.rest_on_disks(rng);
        // With other faults, the members may be beyond a starting process's reach.
        (self.nodes, self.started, self.listed, self.weather) = (nodes, nodes, true, Weather::FAIR);
        self.settings.copies_min = 2;
        self.replace_faults(rng, (2_000, 6_000), |rng| {
            let (node, lose) = (rng.below(nodes as u64) as usize, Fault::LoseObjects(loss(rng)));
            match rng.below(12) {
                8 | 9 => vec![Fault::Backup { node: 0 }, Fault::Crash { node: 0, down: 200, disk: DiskFate::Kept }],
                10 => vec![Fault::OlderDisk { node: 0, length: rng.range(2_000, 8_000) }, Fault::Move],
                11 => vec![Fault::SwappedDisks { node }],
                0 | 1 => vec![lose, Fault::Replace { node }],
                2 => vec![lose, Fault::Stop { node, down: rng.range(20, 1_500) }],
                3 => vec![lose, Fault::CloneDisk { node, renamed: rng.chance(500) }],
                4 => vec![Fault::UnrelatedCluster { length: rng.range(6_000, 9_000) }, Fault::Move],
                5 => vec![Fault::CopyBucket, Fault::OldPrefix { node }],
                6 => vec![Fault::CopyBucket, Fault::OtherStore { node, disk: DiskFate::Kept }],
                _ => vec![Fault::CopyBucket, Fault::Move],
            }
        });
        self
    }

    /// An operator boots, reverts and mounts the wrong things, while nodes crash and registrations are damaged (R23 to R25).
    fn mistakes_with_machines(mut self, rng: &mut Rng) -> Self {
        let nodes = self.nodes.max(3);
        self.rest_on_disks(rng);
        // An owner that cannot reach the bucket during a challenge loses its prefix.
        (self.nodes, self.started, self.weather) = (nodes, nodes, Weather::FAIR);
        (self.settings.copies_min, self.keep_vote_on_stop) = (2, rng.chance(500));
        self.replace_faults(rng, (1_500, 5_000), |rng| {
            let (node, down) = (rng.below(nodes as u64) as usize, rng.range(20, 1_500));
            let (machines, length) = (rng.range(1, (1 << nodes) - 1) as u8, rng.range(200, 9_000));
            match rng.below(12) {
                0 | 1 => vec![Fault::MountLate { machines, length }],
                2 => vec![Fault::MountLate { machines, length }, Fault::CrashPrimary { down, disk: DiskFate::Kept }],
                3 | 4 => vec![Fault::Drill { machines, length: length + 6_000 }],
                5 => vec![Fault::RevertAll { age: down }],
                6 => vec![Fault::SecondInstallation],
                7 => vec![Fault::OtherEndpoint { node }],
                8 => vec![Fault::LoseObjects(Loss::DamagedRegistration(node)), Fault::PowerLoss { node, down }],
                9 => vec![Fault::Crash { node, down, disk: DiskFate::Kept }],
                _ => vec![Fault::Move],
            }
        });
        self
    }

    /// An operator replaces members and moves them, while nodes crash and the Primary is partitioned (R26).
    fn changing_members(mut self, rng: &mut Rng) -> Self {
        let nodes = self.nodes.max(3);
        self.rest_on_disks(rng);
        (self.nodes, self.started, self.weather) = (nodes, nodes, Weather::FAIR);
        (self.settings.copies_min, self.listed, self.names_peers) = (2, rng.chance(800), true);
        self.replace_faults(rng, (1_500, 4_000), |rng| {
            let (node, machines) = (rng.below(nodes as u64) as usize, rng.range(1, (1 << nodes) - 1) as u8);
            let change = match rng.below(7) {
                0..=2 => Fault::Rejoin { node, is_down: rng.chance(400), as_learner: rng.chance(600) },
                3 => Fault::UpdateAddress { node },
                4 => Fault::NewAddresses { machines, outage: 0 },
                5 => Fault::NewAddresses { machines, outage: rng.range(1_000, 8_000) },
                _ => Fault::ForeignDisk { node },
            };
            let (node, down, disk) = (rng.below(nodes as u64) as usize, rng.range(20, 1_500), DiskFate::Kept);
            let failure = match rng.below(6) {
                0 => Fault::CrashPrimary { down, disk },
                1 => Fault::Crash { node, down, disk },
                2 => Fault::IsolatePrimary { length: down },
                _ => Fault::Move,
            };
            vec![change, failure]
        });
        self
    }

    /// Mistakes and changes of the members overlap, while nodes crash and are partitioned, and registrations are lost.
    fn two_mistakes_at_once(mut self, rng: &mut Rng) -> Self {
        let nodes = self.nodes.max(3);
        self.rest_on_disks(rng);
        (self.nodes, self.started, self.weather) = (nodes, nodes, Weather::FAIR);
        (self.settings.copies_min, self.listed, self.names_peers) = (2, rng.chance(700), true);
        (self.keep_vote_on_stop, self.overlaps_mistakes) = (rng.chance(500), true);
        self.replace_faults(rng, (800, 2_500), |rng| {
            let (node, length) = (rng.below(nodes as u64) as usize, rng.range(200, 6_000));
            let machines = rng.range(1, (1 << nodes) - 1) as u8;
            let mistake = match rng.below(10) {
                0 | 1 => Fault::MountLate { machines: 1 << node, length },
                2 => Fault::Drill { machines, length: length + 6_000 },
                3 => Fault::SecondInstallation,
                4 => Fault::CloneDisk { node, renamed: rng.chance(500) },
                5 => Fault::OtherEndpoint { node },
                6 => Fault::Rejoin { node, is_down: rng.chance(400), as_learner: rng.chance(600) },
                7 => Fault::UpdateAddress { node },
                8 => Fault::NewAddresses { machines, outage: 0 },
                _ => Fault::ForeignDisk { node },
            };
            let (node, length, disk) = (rng.below(nodes as u64) as usize, rng.range(20, 1_500), DiskFate::Kept);
            let failure = match rng.below(12) {
                0 => Fault::Crash { node, down: length, disk },
                1 => Fault::Stop { node, down: length },
                2 => Fault::Isolate { node, length },
                3 => Fault::IsolatePrimary { length },
                4 => Fault::Cut { from: node, to: (node + 1) % nodes, length },
                5 => Fault::LoseObjects(Loss::Registrations),
                6 => Fault::LoseObjects(Loss::DamagedRegistration(node)),
                _ => Fault::Move,
            };
            vec![mistake, failure]
        });
        self
    }

    /// One node falls behind again and again, and installs snapshots while its threads are busy.
    fn focus_on_catching_up(&mut self, rng: &mut Rng) {
        (self.nodes, self.started, self.think_time_max, self.keys) = (3, 3, 20, 8);
        self.upkeep = Upkeep {
            chunk_age: 100,
            snapshot_records: 10,
            snapshot_retention: 0,
            compaction_interval: rng.range(200, 1_000),
            compaction_retention: rng.range(50, 300),
            small_limits: true,
        };
        let load_ms = *rng.pick(&[(0, 50), (200, 2_000), (6_000, 14_000)]).unwrap_or(&(0, 0));
        (self.watchers, self.lagging_nodes) = (usize::from(rng.chance(200)), vec![2]);
        self.weather = Weather { store_ms: (2, 10), load_ms, ..Weather::FAIR };
        self.replace_faults(rng, (6_500, 8_000), |rng| {
            let (node, length) = (2, rng.range(4_500, 6_000));
            vec![
                Fault::Isolate { node, length },
                Fault::Starve { node, length: 8_000 },
                Fault::SlowDisk { node, length: if rng.chance(200) { 8_000 } else { 0 } },
            ]
        });
    }

    /// One of a replica's threads stalls until the replica has fallen behind and installed a snapshot.
    fn focus_on_stalled_replicas(&mut self, rng: &mut Rng) {
        self.focus_on_catching_up(rng);
        (self.lagging_nodes, self.clients, self.think_time_max) = (vec![0, 1], 8, 40);
        (self.weather.load_ms, self.weather.apply_ms, self.weather.contention) = ((0, 50), (0, 5), 500);
        self.faults.clear();
        // An isolated replica delegates snapshots to the other one, so this always hits the one that writes them.
        for (round, at) in (3_000..self.calm_at + EXTENSION_MAX).step_by(9_000).enumerate() {
            let (node, work) = (round % 2, if rng.chance(500) { Work::Apply } else { Work::Blocking });
            self.faults.push((at - 1_000, Fault::MoveTo { node: 2 }));
            // A short stall first builds a backlog.
            self.faults.push((at - 1_000, Fault::Stall { node, work, length: 400 }));
            self.faults.push((at, Fault::Stall { node, work, length: rng.range(8_000, 11_000) }));
            self.faults.push((at + 1_500, Fault::Isolate { node, length: rng.range(4_500, 6_000) }));
        }
    }

    /// Disks and links are slow or stall, so that nodes apply more than they have stored when they or the Primary fail.
    fn focus_on_slow_members(&mut self, rng: &mut Rng) {
        let nodes = self.nodes.max(3);
        (self.nodes, self.started, self.reboots) = (nodes, nodes, rng.chance(500));
        self.settings.quorum = *rng.pick(&[-1, -1, -1, 1]).unwrap_or(&-1);
        self.weather.slow_sync_ms = *rng.pick(&[(30, 80), (150, 250), (100, 1_500)]).unwrap_or(&(150, 250));
        self.faults.clear();
        // After an operator's transfer, no automatic one follows.
        let (has_operator, mut at) = (rng.chance(300), rng.range(2_000, 4_000));
        while at < self.calm_at + EXTENSION_MAX {
            let (node, length, by) = (rng.below(nodes as u64) as usize, rng.range(1_000, 6_000), rng.range(20, 250));
            let (down, disk) = (rng.range(20, 2_000), DiskFate::Kept);
            let slow = match rng.below(8) {
                0..=2 => Fault::SlowDisk { node, length },
                3..=5 => Fault::StallSync { node, length: length / 2 },
                6 => Fault::SlowLink { node, length, by },
                _ => Fault::SlowLinkOfPrimary { length: length * 3, by },
            };
            let failure = match rng.below(12) {
                0 | 1 => Fault::PowerLoss { node, down },
                2 => Fault::Crash { node, down, disk },
                3 => Fault::CrashPrimary { down, disk },
                4 | 5 => Fault::IsolatePrimary { length: length / 2 },
                6 => Fault::Stop { node, down },
                7 => Fault::StopAll { down },
                8 if has_operator => Fault::MoveTo { node },
                _ => Fault::StallSync { node: (node + 1) % nodes, length: by },
            };
            self.faults.extend([(at, slow), (at + rng.range(100, 1_000), failure)]);
            at += rng.range(800, 3_000);
        }
    }

    /// Nodes restart during long bucket outages, some of them from backups (R11).
    fn focus_on_outages(&mut self, rng: &mut Rng) {
        let nodes = self.nodes.max(3);
        (self.nodes, self.started, self.settings.quorum) = (nodes, nodes, -1);
        self.faults.retain(|(_, fault)| matches!(fault, Fault::Cut { .. } | Fault::SlowDisk { .. } | Fault::Move));
        let mut at = 3_000;
        while at < self.calm_at + EXTENSION_MAX {
            let end = at + rng.range(20_000, 40_000);
            // Most restarts spare the Primary, without which nothing happens until the outage ends.
            self.faults.extend([(at - 1_000, Fault::MoveTo { node: 0 }), (at, Fault::StoreDown { length: end - at })]);
            let mut node = 1;
            while at < end {
                at += rng.range(2_000, 12_000);
                let first = u64::from(rng.chance(900));
                node = if rng.chance(400) { node } else { rng.range(first, nodes as u64 - 1) as usize };
                let down = rng.range(20, 1_000);
                let disk =
                    *rng.pick(&[DiskFate::BackedUp, DiskFate::BackedUp, DiskFate::Old]).unwrap_or(&DiskFate::Kept);
                let restart =
                    if rng.chance(150) { Fault::Stop { node, down } } else { Fault::Crash { node, down, disk } };
                self.faults.push((at, restart));
            }
            if rng.chance(500) {
                let (down, disk) = (rng.range(20, 1_000), DiskFate::Old);
                self.faults.push((end, Fault::Crash { node, down, disk }));
                self.faults.push((end, Fault::CrashPrimary { down: 5_000, disk: DiskFate::Kept }));
            }
            at += rng.range(5_000, 10_000);
        }
    }

    /// Nodes restart just as the Elector deregisters them, and many writes to the bucket get no response.
    fn focus_on_restarts(&mut self, rng: &mut Rng) {
        (self.nodes, self.started, self.settings.deregistration_timeout) = (5, 5, 2_000);
        self.weather = Weather { store_unanswered: 200, ..Weather::FAIR };
        self.replace_faults(rng, (1_000, 3_000), |rng| {
            vec![Fault::Crash { node: rng.below(5) as usize, down: rng.range(1_500, 4_000), disk: DiskFate::Kept }]
        });
    }

    /// An operator starts processes with the wrong bucket, disk or flags, while leadership moves.
    fn focus_on_mistakes(&mut self, rng: &mut Rng) {
        let nodes = self.nodes.max(3);
        (self.nodes, self.started, self.listed) = (nodes, nodes, rng.chance(500));
        // With other faults, a member may be beyond anyone's reach, and replacing it is then correct.
        (self.weather, self.settings.deregistration_timeout) = (Weather::FAIR, 0);
        self.replace_faults(rng, (1_000, 4_000), |rng| {
            let node = rng.below(nodes as u64) as usize;
            let mistake = match rng.below(5) {
                0 => Fault::OtherStore { node, disk: DiskFate::Kept },
                1 => Fault::OtherStore { node, disk: DiskFate::Wiped },
                2 => Fault::ForeignNode { node, reaches_peers: rng.chance(700) },
                3 => Fault::ForeignDatabase { node },
                _ => Fault::DropFlags { node },
            };
            vec![mistake, Fault::Move]
        });
    }

    /// Primaries are deposed in quick succession while their threads lag.
    fn focus_on_failover(&mut self, rng: &mut Rng) {
        let nodes = self.nodes.max(3);
        (self.nodes, self.started, self.think_time_max) = (nodes, nodes, 20);
        (self.weather.contention, self.weather.store_ms) = (500, (2, 10));
        self.replace_faults(rng, (500, 3_000), |rng| {
            let (node, length) = (rng.below(nodes as u64) as usize, rng.range(500, 4_000));
            let starve = Fault::StarvePrimary { length };
            match rng.below(8) {
                0 => vec![Fault::IsolatePrimary { length }, Fault::CutStoreOfPrimary { length }],
                1 => vec![Fault::IsolatePrimary { length }, starve],
                2 => vec![Fault::PausePrimary { length }, starve],
                3 => vec![Fault::Cut { from: node, to: (node + 1) % nodes, length }, starve],
                4 => vec![Fault::Move, starve],
                5 => vec![Fault::CrashPrimary { down: rng.range(1, 100), disk: DiskFate::Kept }],
                6 => vec![Fault::DiskError { node }, Fault::CrashPrimary { down: length, disk: DiskFate::Kept }],
                _ => vec![Fault::Move, Fault::Stall { node, work: Work::Preemption, length: rng.range(50, 400) }],
            }
        });
    }

    /// Injects one `group` of faults after each `gap`.
    fn replace_faults(&mut self, rng: &mut Rng, gap: (u64, u64), group: impl Fn(&mut Rng) -> Vec<Fault>) {
        self.faults.clear();
        let mut at = 2_000;
        while at < self.calm_at + EXTENSION_MAX {
            self.faults.extend(group(rng).into_iter().map(|fault| (at, fault)));
            at += rng.range(gap.0, gap.1);
        }
    }

    /// Any topology, settings and faults.
    fn mixed(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let nodes = *rng.pick(&[3, 3, 3, 3, 5, 5, 1, 2, 4]).unwrap_or(&3);
        let quorum = *rng.pick(&[-1, -1, -1, -1, 0, 0, 1, 2]).unwrap_or(&-1);
        let calm_at = rng.range(25_000, 45_000);
        let read_lease = *rng.pick(&[0, 2_000, 2_000, 5_000]).unwrap_or(&2_000);
        let settings = Settings {
            quorum,
            copies_min: if rng.chance(200) { 1 } else { 2 },
            voters_max: if rng.chance(200) { 3 } else { 5 },
            read_lease,
            deregistration_timeout: *rng.pick(&[0, 5_000, 15_000, 180_000]).unwrap_or(&180_000),
            leader_timeout: 5_000,
            drain_timeout: 8_000,
            quorum_timeout: *rng.pick(&[100, 500, 500]).unwrap_or(&500),
            ..Settings::default()
        };
        let bad = rng.below(4);
        let scale = |rng: &mut Rng, most: u64| if bad == 0 { 0 } else { rng.below(most * bad / 3 + 1) };
        let weather = Weather {
            late_packets: scale(&mut rng, 20),
            resets: scale(&mut rng, 20),
            narrow_connections: if rng.chance(250) { rng.range(1, 500) } else { 0 },
            stalls: scale(&mut rng, 30),
            contention: *rng.pick(&[0, 100, 500]).unwrap_or(&0),
            store_lost: scale(&mut rng, 60),
            store_unanswered: scale(&mut rng, 60),
            store_late: scale(&mut rng, 60),
            store_ms: *rng.pick(&[(2, 10), (5, 40), (20, 200)]).unwrap_or(&(5, 40)),
            write_interval_ms: 0,
            sync_ms: *rng.pick(&[(1, 3), (1, 10), (2, 60)]).unwrap_or(&(1, 10)),
            slow_sync_ms: Weather::FAIR.slow_sync_ms,
            apply_ms: *rng.pick(&[(0, 0), (0, 5), (5, 80)]).unwrap_or(&(0, 0)),
            load_ms: *rng.pick(&[(0, 0), (20, 300), (200, 4_000)]).unwrap_or(&(0, 0)),
        };
        let upkeep = Upkeep {
            chunk_age: *rng.pick(&[100, 300, 1_000]).unwrap_or(&1_000),
            snapshot_records: *rng.pick(&[10, 10, 40, 200]).unwrap_or(&40),
            snapshot_retention: *rng.pick(&[0, 0, 5_000, 86_400_000]).unwrap_or(&0),
            compaction_interval: rng.range(1_000, 6_000),
            compaction_retention: rng.range(200, 4_000),
            small_limits: rng.chance(700),
        };
        let mut faults = vec![];
        let wipes = rng.chance(300);
        let stops = rng.chance(300);
        let recovers = rng.chance(150);
        let mut at = rng.range(1_000, 4_000);
        // A cluster of one or two nodes needs longer gaps between faults, or it never serves.
        let gap = rng.range(350, 1_300) * if nodes < 3 { 2 } else { 1 };
        // Faults after `calm_at` are sparser, and are used only if the run is extended to reach its minimums.
        while at < calm_at + EXTENSION_MAX {
            let what = if recovers && rng.chance(60) { Fault::Recover } else { fault(&mut rng, nodes, wipes, stops) };
            faults.push((at, what));
            at += rng.range(1, gap * if at < calm_at { 2 } else { 6 });
        }
        Self {
            seed,
            nodes,
            started: nodes,
            listed: false,
            member_calls: false,
            names_peers: false,
            overlaps_mistakes: false,
            new_machines: seed.is_multiple_of(3),
            reboots: false,
            settings,
            elections: Elections::Bucket,
            keep_vote_on_stop: false,
            last_store_fault: None,
            upkeep,
            encryption: Encryption::Off,
            auth: rng.chance(200),
            weather,
            faults,
            lasting_faults: vec![],
            checks_restart: false,
            clients: rng.range(8, 14) as usize,
            clients_from: 0,
            requests: vec![],
            plan: None,
            watchers: rng.range(1, 3) as usize,
            think_time_max: *rng.pick(&[20, 50, 200]).unwrap_or(&50),
            keys: *rng.pick(&[3, 8, 30]).unwrap_or(&8),
            drift_ppm: *rng.pick(&[0, 500, 4_000]).unwrap_or(&0),
            calm_at,
            minimums: (OPS_MIN, FAULTS_MIN),
            client_compactions: rng.chance(300),
            always_connected: false,
            lagging_nodes: vec![],
            other_lease: if rng.chance(200) { rng.pick(&[0, 1_000, 8_000]).copied() } else { None },
        }
    }
}

fn loss(rng: &mut Rng) -> Loss {
    let count = rng.range(1, 6) as usize;
    let all = [Loss::All, Loss::All, Loss::Control, Loss::Registrations, Loss::Newest(count), Loss::Oldest(count)];
    match rng.below(10) {
        0 | 1 => Loss::Rollback,
        2 => Loss::RegistrationRollback,
        3 => Loss::DamagedRegistration(0),
        4 => Loss::CorruptManifest,
        _ => *rng.pick(&all).unwrap_or(&Loss::All),
    }
}

fn store_fault(rng: &mut Rng, length: u64) -> Fault {
    match rng.below(3) {
        0 => Fault::StoreDown { length },
        1 => Fault::StoreRefuses { length, reads: rng.chance(500) },
        _ => Fault::StoreSlow { length, by: rng.range(500, 10_000) },
    }
}

fn fault(rng: &mut Rng, nodes: usize, wipes: bool, stops: bool) -> Fault {
    let node = rng.below(nodes as u64) as usize;
    let other = rng.below(nodes as u64) as usize;
    let down = rng.range(20, 4_000);
    let length = rng.range(50, 5_000);
    let disk = match rng.below(10) {
        0 | 1 if wipes => DiskFate::Wiped,
        2 if wipes => DiskFate::Old,
        _ => DiskFate::Kept,
    };
    match rng.below(35) {
        0..=2 => Fault::Crash { node, down, disk },
        3..=5 => Fault::CrashPrimary { down, disk },
        6 => Fault::CrashElector { down },
        7 => Fault::Pause { node, length },
        8..=10 => Fault::PausePrimary { length },
        11 | 12 => Fault::Isolate { node, length },
        13..=15 => Fault::Cut { from: node, to: other, length },
        16 => Fault::CutStore { node, length },
        17 | 18 => Fault::CutStoreOfPrimary { length },
        19 => Fault::StoreDown { length: length / 2 },
        20 => Fault::SlowDisk { node, length },
        21 if stops => Fault::Stop { node, down },
        22 if stops => Fault::StopAll { down },
        21 | 22 => Fault::Move,
        23 => Fault::MoveTo { node },
        24 => Fault::SetQuorum { quorum: *rng.pick(&[-1, 0, 1, 2]).unwrap_or(&-1) },
        25 => Fault::SetCopies { copies: rng.range(1, 2) as usize },
        26 => Fault::Backup { node },
        27 | 28 => Fault::PowerLoss { node, down },
        29 => Fault::DiskError { node },

        30 => Fault::Remove { node },
        31 => Fault::FullDisk { node, length },
        32 if nodes > 2 => Fault::Crash { node, down: down * 5, disk },
        _ => Fault::Clock { node, by: length },
    }
}
