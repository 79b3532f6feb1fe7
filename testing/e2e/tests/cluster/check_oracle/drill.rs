//! Finds out whether a cluster is well: restarts each member, makes it the Primary, and then kills the Primary.
//!
//! It reads only facts from the status, such as roles and revisions, and none of netsy's judgements of its own health.

use super::cluster::Cluster;
use super::setup::{MEMBERS, name};
use netsy_api::etcdserverpb::{MemberListRequest, MoveLeaderRequest, RangeRequest};
use netsy_e2e::{Client, ops};
use std::time::{Duration, Instant};

/// The limit of each wait, far above what a busy machine needs.
const PATIENCE: Duration = Duration::from_secs(90);
/// What remains of a wait once a member has logged a symptom. A symptom alone is no failure, because netsy may cope.
const PATIENCE_AFTER_SYMPTOM: Duration = Duration::from_secs(15);
const SYMPTOMS: [&str; 8] = [
    "peer_connection_refused",
    "peer_refused",
    "invalid peer certificate",
    "start_waits",
    "upload_refused",
    "needs the wrapping key",
    "Permission denied",
    "NOSPACE",
];
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A member that is ready and fails this many new connections in a row does not serve its clients.
const CONNECTIONS_MAX: usize = 10;
/// A busy machine may end one term before its first upload.
const TERMS_MAX: usize = 3;

/// The error is the first failure that was observed.
pub type Outcome<T = ()> = Result<T, String>;

#[derive(Default)]
pub struct Drill {
    /// The keys of the acknowledged writes.
    acknowledged: Vec<String>,
    /// The member that the drill has stopped.
    down: Option<usize>,
    /// How many calls the store had denied before the drill. Until then, a denial is no failure.
    earlier_denials: Option<usize>,
    /// The length of each log at the latest stop. Symptoms count from there.
    log_starts: [usize; MEMBERS],
}

impl Drill {
    /// The whole drill, beginning with the member `first`.
    pub async fn run(&mut self, cluster: &mut Cluster, first: usize) -> Outcome {
        self.earlier_denials = cluster.fake.as_ref().map(|store| store.denials().len());
        for member in (0..MEMBERS).map(|offset| (first + offset) % MEMBERS) {
            self.restart(cluster, member).await?;
            self.upload_as_primary(cluster, member).await?;
        }

        let primary = self.primary(cluster).await?;
        self.kill(cluster, primary);
        self.write(cluster, (primary + 1) % MEMBERS).await?;
        self.start(cluster, primary).await?;

        for member in 0..MEMBERS {
            self.find_every_write(cluster, member).await?;
        }
        self.evidence(cluster)
    }

    pub async fn restart(&mut self, cluster: &mut Cluster, member: usize) -> Outcome {
        self.evidence(cluster)?;
        self.note_stop(cluster, member);
        cluster.servers[member].process.terminate().unwrap();

        let has_exited = async || require(!cluster.servers[member].process.can_respond(), "it still runs");
        self.wait(cluster, member, "stop", has_exited).await?;
        cluster.servers[member].kill();
        self.start(cluster, member).await
    }

    pub fn kill(&mut self, cluster: &mut Cluster, member: usize) {
        self.note_stop(cluster, member);
        cluster.servers[member].kill();
    }

    fn note_stop(&mut self, cluster: &Cluster, member: usize) {
        self.down = Some(member);
        self.log_starts = std::array::from_fn(|member| cluster.log(member).len());
    }

    /// Starts the member, and waits until it serves clients and has its vote.
    async fn start(&mut self, cluster: &mut Cluster, member: usize) -> Outcome {
        let log_start = cluster.log(member).len();
        require(cluster.servers[member].binary().exists(), &format!("{} has no executable", name(member)))?;
        cluster.servers[member].spawn();
        self.down = None;

        let is_ready =
            async || require(cluster.log(member)[log_start..].lines().any(|line| has_event(line, "ready")), "");
        self.wait(cluster, member, "become ready", is_ready).await?;
        self.connect(cluster, member).await?;
        for observer in 0..MEMBERS {
            self.wait(cluster, member, "rejoin as a voter", async || cluster.sees_every_voter(observer).await).await?;
        }
        self.dial_as_peer(cluster, member).await
    }

    /// A member that only dials out keeps working, but cannot reach another such member.
    async fn dial_as_peer(&self, cluster: &Cluster, member: usize) -> Outcome {
        let client = self.connect(cluster, member).await?;
        let list = async || {
            let listed = client.cluster().member_list(MemberListRequest::default()).await;
            listed.map(tonic::Response::into_inner).map_err(|status| status.to_string())
        };
        let listed = self.wait(cluster, member, "list the members", list).await?;

        let own_id = listed.header.unwrap().member_id;
        for url in listed.members.iter().filter(|listed| listed.id == own_id).flat_map(|own| &own.peer_ur_ls) {
            let connected = tokio::net::TcpStream::connect(url.split_once("://").unwrap().1).await;
            require(connected.is_ok(), &format!("no peer can dial {} at its advertised URL {url}", name(member)))?;
        }
        Ok(())
    }

    /// Connects to the client URL that the member advertises.
    async fn connect(&self, cluster: &Cluster, member: usize) -> Outcome<Client> {
        let advertised = async || {
            let status = cluster.status(member).await?;
            let own = status["nodes"].as_array().unwrap().iter().find(|node| node["name"] == status["seen_by"]);
            own.and_then(|node| node["client_urls"][0].as_str()).map(str::to_owned).ok_or_else(|| status.to_string())
        };
        let url = self.wait(cluster, member, "advertise a client URL", advertised).await?;

        let mut last_error = String::new();
        for _ in 0..CONNECTIONS_MAX {
            // With TLS 1.3, only a request shows whether the member has accepted the client's certificate.
            let request = RangeRequest { serializable: true, ..ops::get("key") };
            match cluster.connect(&url).await {
                Ok(client) => match client.range(request).await {
                    Ok(_) => return Ok(client),
                    Err(status) => last_error = format!("{status:?}"),
                },
                Err(error) => last_error = error,
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(format!("a client cannot use {} at its advertised URL\n{last_error}", name(member)))
    }

    pub async fn primary(&self, cluster: &Cluster) -> Outcome<usize> {
        self.wait(cluster, 0, "see a Primary", async || cluster.primary().await).await
    }

    /// Only the member's own upload counts. A Primary that cannot use the bucket leaves its writes to a successor.
    async fn upload_as_primary(&mut self, cluster: &Cluster, member: usize) -> Outcome {
        for _ in 0..TERMS_MAX {
            self.lead(cluster, member).await?;
            let before = self.wait(cluster, member, "report its status", async || cluster.status(member).await).await?;
            let revision = self.write(cluster, member).await?;

            let has_uploaded = async || {
                let status = cluster.status(member).await?;
                let bucket = &status["bucket"];
                let has_own_chunk = bucket["chunks_total"].as_u64() > before["bucket"]["chunks_total"].as_u64();
                if has_own_chunk && bucket["revision"].as_i64() >= Some(revision) {
                    return Ok(true);
                }
                if status["cluster"]["primary"] == status["seen_by"] { Err(bucket.to_string()) } else { Ok(false) }
            };
            if self.wait(cluster, member, "upload a write", has_uploaded).await? {
                return Ok(());
            }
        }

        let symptom = self.symptom(cluster).unwrap_or_default();
        Err(format!("{} uploads nothing in {TERMS_MAX} terms as the Primary\n{symptom}", name(member)))
    }

    async fn lead(&self, cluster: &Cluster, member: usize) -> Outcome {
        let client = self.connect(cluster, member).await?;
        let transfer = async || {
            let status = client.status().await.map_err(|status| status.to_string())?;
            let own_id = status.header.unwrap().member_id;
            if status.leader == own_id {
                return Ok(());
            }

            let primary = cluster.connect(&cluster.url(cluster.primary().await?)).await?;
            let response = primary.maintenance().move_leader(MoveLeaderRequest { target_id: own_id }).await;
            Err(format!("the transfer returned {response:?}"))
        };
        self.wait(cluster, member, "become the Primary", transfer).await
    }

    /// Writes a new key through the member, and returns its revision.
    pub async fn write(&mut self, cluster: &Cluster, member: usize) -> Outcome<i64> {
        let key = format!("drill/{}", self.acknowledged.len());
        let client = self.connect(cluster, member).await?;
        let put = async || client.try_put(ops::put(key.as_str(), "value")).await.map_err(|status| status.to_string());
        let response = self.wait(cluster, member, "accept a write", put).await?;
        self.acknowledged.push(key);
        Ok(response.header.unwrap().revision)
    }

    /// Waits until the member knows that some Primary has uploaded the revision.
    pub async fn await_upload(&self, cluster: &Cluster, member: usize, revision: i64) -> Outcome {
        let is_uploaded = async || {
            let uploaded = cluster.status(member).await?["bucket"]["revision"].as_i64();
            require(uploaded >= Some(revision), &format!("the bucket has revision {uploaded:?} of {revision}"))
        };
        self.wait(cluster, member, "upload a write", is_uploaded).await
    }

    async fn find_every_write(&self, cluster: &Cluster, member: usize) -> Outcome {
        let client = self.connect(cluster, member).await?;
        let read = async || client.range(ops::prefix("drill/")).await.map_err(|status| status.to_string());
        let found = self.wait(cluster, member, "serve a linearizable read", read).await?.kvs;
        match self.acknowledged.iter().find(|key| !found.iter().any(|kv| kv.key == key.as_bytes())) {
            Some(key) => Err(format!("{} has lost the acknowledged write of {key}", name(member))),
            None => Ok(()),
        }
    }

    /// Retries `attempt` until it succeeds, there is evidence of a failure, or the time is up.
    async fn wait<T>(
        &self,
        cluster: &Cluster,
        member: usize,
        goal: &str,
        mut attempt: impl AsyncFnMut() -> Outcome<T>,
    ) -> Outcome<T> {
        let mut deadline = Instant::now() + PATIENCE;
        let mut symptom = None;
        loop {
            let is_last = Instant::now() > deadline;
            let result = attempt().await;
            self.evidence(cluster)?;
            let Err(error) = result else { return result };
            if is_last {
                return Err(format!("{} does not {goal}\n{error}\n{}", name(member), symptom.unwrap_or_default()));
            }

            if symptom.is_none()
                && let Some(line) = self.symptom(cluster)
            {
                symptom = Some(line);
                deadline = deadline.min(Instant::now() + PATIENCE_AFTER_SYMPTOM);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Fails if a member has exited by itself or has another database, or if the store has denied a call.
    fn evidence(&self, cluster: &Cluster) -> Outcome {
        for member in 0..MEMBERS {
            let has_exited = self.down != Some(member) && !cluster.servers[member].process.can_respond();
            let log = cluster.log(member);
            if has_exited {
                return Err(format!("{} exits\n{}", name(member), log.lines().last().unwrap_or_default()));
            }

            let starts = log.lines().filter(|line| has_event(line, "node_started"));
            let mut databases: Vec<_> = starts.filter_map(|line| field(line, "database")).collect();
            assert!(!databases.is_empty(), "node_started names no database");
            databases.dedup();
            require(databases.len() == 1, &format!("{} comes back with another database", name(member)))?;
        }

        let (Some(store), Some(earlier)) = (&cluster.fake, self.earlier_denials) else { return Ok(()) };
        match store.denials().get(earlier) {
            Some(denial) => Err(format!("the store denies {} a {:?} of {}", denial.access_key, denial.op, denial.key)),
            None => Ok(()),
        }
    }

    fn symptom(&self, cluster: &Cluster) -> Option<String> {
        (0..MEMBERS).find_map(|member| {
            let log = cluster.log(member);
            let mut lines = log[self.log_starts[member]..].lines();
            let line = lines.find(|line| SYMPTOMS.iter().any(|symptom| line.contains(symptom)))?;
            Some(format!("{} logged: {line}", name(member)))
        })
    }
}

fn require(holds: bool, otherwise: &str) -> Outcome {
    if holds { Ok(()) } else { Err(otherwise.to_owned()) }
}

fn has_event(line: &str, event: &str) -> bool {
    field(line, "event") == Some(event)
}

/// A one-word field of a log line, in text or JSON.
fn field<'a>(line: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = line.split_once(&format!("\"{name}\":")).or_else(|| line.split_once(&format!(" {name}=")))?;
    rest.trim_start_matches('"').split(['"', ' ', ',']).next()
}
