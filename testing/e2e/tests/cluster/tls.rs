//! Mutual TLS on every connection, with certificates from `netsy certs`, etcdctl as the client, and certificate
//! rotation under load.

use crate::cluster::metrics;
use netsy_e2e::etcdctl::Etcdctl;
use netsy_e2e::nodes::{Nodes, primary_in, voters_in};
use netsy_e2e::{eventually, netsy_only};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

/// A directory with a CA and the certificates that it signed.
struct Ca {
    dir: PathBuf,
}

impl Ca {
    fn new(nodes: &Nodes, dir: PathBuf, cluster: &str) -> Self {
        let ca = Self { dir };
        ca.make(nodes, &["certs", "ca", "--cluster-id", cluster]);
        ca
    }

    fn make(&self, nodes: &Nodes, args: &[&str]) {
        let mut all = args.to_vec();
        let dir = self.dir.display().to_string();
        all.extend(["--dir", &dir]);
        nodes.run_netsy(&all).expect("certificates");
    }

    fn file(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    fn etcdctl(&self, trusted: &Path, endpoints: &str, client: &str) -> Etcdctl {
        let file = |kind: &str| self.file(&format!("client-{client}.{kind}"));
        Etcdctl::with_tls(endpoints, trusted, &file("crt"), &file("key"))
    }

    /// The flags with which a netsy command connects as `holder`, such as `client-app`.
    fn options(&self, holder: &str) -> Vec<String> {
        let [ca, cert, key] = ["ca.crt".to_owned(), format!("{holder}.crt"), format!("{holder}.key")]
            .map(|name| self.file(&name).display().to_string());
        vec![format!("--cacert={ca}"), format!("--cert={cert}"), format!("--key={key}")]
    }
}

/// Replaces a file atomically, as certificate renewal tools do.
fn replace_file(from: &Path, to: &Path) {
    let beside = to.with_extension("new");
    std::fs::copy(from, &beside).expect("copy");
    std::fs::rename(&beside, to).expect("rename");
}

/// The directory from which node `name` reads its certificates.
fn live(root: &Path, name: &str) -> PathBuf {
    root.join("live").join(name)
}

fn node_arguments(root: &Path, name: &str) -> Vec<String> {
    let dir = live(root, name);
    [("ca-cert", "ca.crt"), ("server-cert", "node.crt"), ("server-key", "node.key")]
        .map(|(option, file)| format!("--tls-{option}={}", dir.join(file).display()))
        .to_vec()
}

fn install_certificates(ca: &Ca, root: &Path, nodes: usize) {
    for number in 1..=nodes {
        let (name, dir) = (format!("n{number}"), live(root, &format!("n{number}")));
        // The key comes first. Until both are replaced the pair does not match, and the old one stays in use.
        replace_file(&ca.file(&format!("node-{name}.key")), &dir.join("node.key"));
        replace_file(&ca.file(&format!("node-{name}.crt")), &dir.join("node.crt"));
    }
}

fn trust(cas: &[&Ca], root: &Path, nodes: usize) -> PathBuf {
    let all: String = cas.iter().map(|ca| std::fs::read_to_string(ca.file("ca.crt")).expect("ca.crt")).collect();
    let bundle = root.join("bundle.crt");
    std::fs::write(&bundle, all).expect("bundle");
    for number in 1..=nodes {
        replace_file(&bundle, &live(root, &format!("n{number}")).join("ca.crt"));
    }
    bundle
}

/// The days until n1's certificates expire: the server's, the one for connecting to peers, and the CA's.
async fn days_left(nodes: &mut Nodes) -> [f64; 3] {
    let found = metrics::scrape_at(nodes.node(1).health_address()).await;
    ["server", "client", "ca"].map(|name| {
        let left = found.get(&format!("netsy_certificate_ttl_seconds{{certificate=\"{name}\"}}"));
        (left.expect("the node has certificates") / 86_400.0).ceil()
    })
}

fn has_three_voters(list: &str) -> bool {
    voters_in(list) == 3 && primary_in(list).is_some()
}

/// Waits until each node has reloaded its certificates `times` times.
async fn reloaded(nodes: &mut Nodes, times: usize) {
    for number in 1..=3 {
        let reloads = || nodes.node(number).log_since_start().matches("certificates reloaded").count() >= times;
        eventually(&format!("reload {times} of the certificates of n{number}"), reloads).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn three_nodes_with_mtls_and_certificates_that_change_under_load() {
    netsy_only!();
    let root = tempfile::tempdir().expect("a directory");
    let root = root.path().to_path_buf();
    let dir = root.clone();
    let mut nodes = Nodes::with(3, "", move |name| node_arguments(&dir, name));
    let old = Ca::new(&nodes, root.join("old"), "e2e");
    for name in ["n1", "n2", "n3"] {
        std::fs::create_dir_all(live(&root, name)).expect("a directory");
        old.make(&nodes, &["certs", "node", name]);
    }
    old.make(&nodes, &["certs", "client", "app"]);
    let old_ca = old.file("ca.crt");
    trust(&[&old], &root, 3);
    install_certificates(&old, &root, 3);
    nodes.spawn();
    let own = old.options("client-app");
    let own: Vec<&str> = own.iter().map(String::as_str).collect();
    let list = [&["member", "list"], own.as_slice()].concat();
    let seen = nodes.await_output(&list, has_three_voters).await;
    assert!(seen.contains("https://127.0.0.1"), "{seen}");

    // etcdctl works on every node. Two of them forward the write.
    let endpoints = nodes.endpoints();
    for address in endpoints.split(',') {
        let etcdctl = old.etcdctl(&old_ca, address, "app");
        assert_eq!(etcdctl.run(&["put", "k", address]), "OK\n");
        assert_eq!(etcdctl.run(&["get", "k", "--print-value-only"]), format!("{address}\n"));
    }
    // Clients without TLS, or with another CA's certificate, are rejected.
    let first = endpoints.split(',').next().expect("an address");
    assert!(netsy_e2e::Client::connect(&format!("http://{first}")).await.try_get("k").await.is_err());
    let stranger = Ca::new(&nodes, root.join("stranger"), "e2e");
    stranger.make(&nodes, &["certs", "client", "app"]);
    stranger.etcdctl(&old_ca, first, "app").fails(&["get", "k"]);
    let other = stranger.options("client-app");
    let other: Vec<&str> = other.iter().map(String::as_str).collect();
    let refused = nodes.command(1, &[&["member", "list"], other.as_slice()].concat()).expect_err("another CA");
    assert!(refused.contains("TLS"), "{refused}");

    // During the rotation, a watch and a keep-alive stay connected. Writes use new connections, and some are forwarded.
    let etcdctl = Arc::new(old.etcdctl(&old_ca, &endpoints, "app"));
    let watch = etcdctl.start(&["watch", "w/", "--prefix", "--rev=1"]);
    let lease = etcdctl.run(&["lease", "grant", "9"]);
    let lease = lease.split_whitespace().nth(1).expect("an id").to_owned();
    let renewals = etcdctl.start(&["lease", "keep-alive", &lease]);
    renewals.await_lines(1);
    let (stop, client) = (Arc::new(AtomicBool::new(false)), Arc::new(Mutex::new(etcdctl.clone())));
    let finished = Arc::new(AtomicUsize::new(0));
    let writer = {
        let stop = stop.clone();
        let client = client.clone();
        let finished = finished.clone();
        std::thread::spawn(move || {
            while !stop.load(Ordering::Relaxed) {
                let number = finished.load(Ordering::SeqCst);
                let etcdctl = client.lock().expect("the client").clone();
                let done = etcdctl.try_run(&["put", &format!("w/{number}"), "x"]);
                assert!(done.ok, "write {number}: {done:?}");
                finished.fetch_add(1, Ordering::SeqCst);
            }
        })
    };
    // Returns once the previous client's last write has finished, and the next client has written too.
    let switch_client = async |next: Etcdctl| {
        *client.lock().expect("the client") = Arc::new(next);
        let wanted = finished.load(Ordering::SeqCst) + 4;
        eventually("further writes", || finished.load(Ordering::SeqCst) >= wanted).await;
    };

    assert_eq!(days_left(&mut nodes).await, [365.0, 365.0, 3650.0]);

    // Rotates the CA: trust both, switch the nodes, switch the client, then drop the old CA.
    let new = Ca::new(&nodes, root.join("new"), "e2e");
    for name in ["n1", "n2", "n3"] {
        new.make(&nodes, &["certs", "node", name, "--days", "90"]);
    }
    new.make(&nodes, &["certs", "client", "app"]);
    let both = trust(&[&old, &new], &root, 3);
    reloaded(&mut nodes, 1).await;
    switch_client(old.etcdctl(&both, &endpoints, "app")).await;
    install_certificates(&new, &root, 3);
    reloaded(&mut nodes, 2).await;
    assert_eq!(days_left(&mut nodes).await, [90.0, 90.0, 3650.0]);
    switch_client(new.etcdctl(&both, &endpoints, "app")).await;
    let alone = root.join("new/ca.crt");
    for number in 1..=3 {
        replace_file(&alone, &live(&root, &format!("n{number}")).join("ca.crt"));
    }
    reloaded(&mut nodes, 3).await;
    switch_client(new.etcdctl(&alone, &endpoints, "app")).await;
    old.etcdctl(&both, first, "app").fails(&["get", "k"]);
    renewals.await_lines(5);
    stop.store(true, Ordering::Relaxed);
    writer.join().expect("no write failed");
    let written = finished.load(Ordering::SeqCst);
    assert!(written > 10, "{written} writes");
    // The watch received every write on its original connection.
    let events = watch.await_lines(3 * written);
    for number in 0..written {
        assert!(events.contains(&format!("w/{number}\n")), "w/{number} was not seen");
    }
    // New peer connections use the new certificates.
    nodes.node(2).kill();
    nodes.node(2).spawn();
    let address = endpoints.split(',').nth(1).expect("an address");
    let etcdctl = new.etcdctl(&alone, address, "app");
    eventually("a read", || etcdctl.try_run(&["get", "k"]).ok).await;
    assert_eq!(etcdctl.run(&["put", "k", "after"]), "OK\n");
}

/// Changing the cluster requires an operator's or a node's certificate (docs/decisions/0010).
#[tokio::test(flavor = "multi_thread")]
async fn a_client_does_not_change_the_cluster() {
    netsy_only!();
    let root = tempfile::tempdir().expect("a directory");
    let dir = root.path().to_path_buf();
    let mut nodes = Nodes::with(3, "", move |name| node_arguments(&dir, name));
    let root = root.path();
    let ca = Ca::new(&nodes, root.join("ca"), "e2e");
    for name in ["n1", "n2", "n3"] {
        std::fs::create_dir_all(live(root, name)).expect("a directory");
        ca.make(&nodes, &["certs", "node", name]);
    }
    ca.make(&nodes, &["certs", "client", "app"]);
    ca.make(&nodes, &["certs", "operator", "alice"]);
    let trusted = trust(&[&ca], root, 3);
    install_certificates(&ca, root, 3);
    nodes.spawn();
    let run = |nodes: &Nodes, number: usize, holder: &str, command: &[&str]| {
        let options = ca.options(holder);
        nodes.command(number, &[command, &options.iter().map(String::as_str).collect::<Vec<_>>()].concat())
    };
    // Any client may list the members.
    let options = ca.options("client-app");
    let list: Vec<&str> = ["member", "list"].into_iter().chain(options.iter().map(String::as_str)).collect();
    let primary = primary_in(&nodes.await_output(&list, has_three_voters).await).expect("a Primary");
    let other = primary % 3 + 1;
    let endpoints = nodes.endpoints();
    let endpoint = |number: usize| endpoints.split(',').nth(number - 1).expect("an address");

    for number in [primary, other] {
        for command in [
            ["member", "move-primary", "n1"].as_slice(),
            &["member", "remove", "n9"],
            &["cluster", "set", "--quorum", "0"],
            &["recover", "--lost", "n1"],
            &["recover", "--lost", "n1", "--confirm", "e2e/1"],
        ] {
            let refused = run(&nodes, number, "client-app", command).expect_err("a client");
            assert!(refused.contains("netsy://e2e/client/app may not call"), "{command:?}: {refused}");
            assert!(refused.contains("netsy certs operator NAME"), "{command:?}: {refused}");
        }
        let refused = ca.etcdctl(&trusted, endpoint(number), "app").fails(&["member", "remove", "77"]);
        assert!(refused.contains("netsy://e2e/client/app may not call MemberRemove"), "{refused}");
    }
    // etcdctl sends `move-leader` only to the leader.
    let refused = ca.etcdctl(&trusted, &endpoints, "app").fails(&["move-leader", "77"]);
    assert!(refused.contains("netsy://e2e/client/app may not call MoveLeader"), "{refused}");
    // An operator or a node may, both on the Primary and through a replica.
    for (number, holder) in [(primary, "operator-alice"), (other, "operator-alice"), (other, "node-n1")] {
        for quorum in ["0", "-1"] {
            let set = run(&nodes, number, holder, &["cluster", "set", "--quorum", quorum]).expect("set");
            assert!(set.contains(&format!("quorum {quorum}, ")), "{set}");
        }
        let nobody = run(&nodes, number, holder, &["member", "remove", "n9"]).expect_err("nobody");
        assert!(nobody.contains("there is no node n9"), "{nobody}");
        let nothing = run(&nodes, number, holder, &["recover", "--lost", "n1"]).expect_err("it serves");
        assert!(nothing.contains("there is nothing to recover"), "{nothing}");
    }
    let file = |kind: &str| ca.file(&format!("operator-alice.{kind}"));
    let etcdctl = Etcdctl::with_tls(endpoint(other), &trusted, &file("crt"), &file("key"));
    assert!(etcdctl.fails(&["member", "remove", "77"]).contains("member not found"));
    // An operator's certificate also allows client requests.
    assert_eq!(etcdctl.run(&["put", "k", "v"]), "OK\n");
    let moved = run(&nodes, other, "operator-alice", &["member", "move-primary", &format!("n{other}")]).expect("moved");
    assert!(moved.contains(&format!("n{other} is Primary")), "{moved}");
}
