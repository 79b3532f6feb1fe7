//! Passwords, tokens and client certificates.

use super::user::User;
use super::{ALICE_PASSWORD, ALLOWED, Cluster, DENIED, ROOT_PASSWORD, outcome};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use netsy_e2e::etcdctl::Etcdctl;
use netsy_e2e::nodes::Nodes;
use netsy_e2e::{eventually, netsy_only, ops};
use std::cell::Cell;

#[tokio::test]
async fn no_password_hash_or_token_is_logged() {
    const WRONG_PASSWORD: &str = "mistyped-password";
    let Some(mut cluster) = Cluster::start("", &["--log=trace"]).await else { return };
    let (root, alice) = cluster.enable().await;
    let tokens = [&root[0], &alice[0]].map(|user| user.token.clone().expect("a token"));
    for user in &alice {
        user.login("alice", WRONG_PASSWORD).await.expect_err("a wrong password");
        assert_eq!([user.put("rw/k").await, user.put("secret").await], [ALLOWED, DENIED]);
        user.with_token(&format!("{}x", tokens[1])).put("rw/k").await;
        user.watch().add(ops::watch_key("rw/k")).await;
    }
    let signatures = tokens.iter().map(|token| token.rsplit('.').next().expect("a signature"));
    let secrets: Vec<_> = signatures.chain([ROOT_PASSWORD, ALICE_PASSWORD, WRONG_PASSWORD, "$2a$04$"]).collect();
    for number in 1..=3 {
        let log = cluster.nodes.node(number).whole_log();
        assert!(log.contains(" TRACE "));
        for secret in &secrets {
            let as_bytes = format!("{:?}", secret.as_bytes()).replace(['[', ']'], "");
            assert_eq!(log.lines().find(|line| line.contains(secret) || line.contains(&as_bytes)), None, "n{number}");
        }
    }
}

#[tokio::test]
async fn a_flood_of_logins_does_not_block_a_put() {
    const LOGINS: usize = 400;
    netsy_only!();
    let mut nodes = Nodes::new(1, "");
    nodes.start().await;
    let anonymous = User::anonymous(nodes.node(1).client().await);
    anonymous.add_user("root", ROOT_PASSWORD).await;
    anonymous.grant_role("root", "root").await;
    anonymous.change("AuthEnable", ()).await;
    let token = anonymous.login("root", ROOT_PASSWORD).await.expect("login");
    let root = User::anonymous(nodes.node(1).client().await).with_token(&token);

    let mut logins: FuturesUnordered<_> = (0..LOGINS).map(|_| anonymous.login("root", "wrong")).collect();
    assert!(outcome(logins.next().await.expect("a login")).contains("authentication failed"));
    let hashed = Cell::new(0);
    let count = logins.for_each(async |login| {
        hashed
            .set(hashed.get() + usize::from(login.is_err_and(|status| status.code() == tonic::Code::InvalidArgument)));
    });
    tokio::select! {
        () = count => panic!("the put waited for all logins"),
        put = root.put("k") => assert_eq!(put, ALLOWED),
    }
    assert!(hashed.get() < 128, "the put waited for {} logins", hashed.get());
}

mod suite_etcdctl {
    use super::*;

    #[tokio::test]
    async fn a_client_certificate_names_a_user() {
        netsy_only!();
        let directory = tempfile::tempdir().expect("a directory");
        let file = |name: &str| directory.path().join(name);
        let mut nodes = Nodes::with(2, "", |node| {
            let files = [
                ("ca-cert", "ca.crt".into()),
                ("server-cert", format!("node-{node}.crt")),
                ("server-key", format!("node-{node}.key")),
            ];
            let tls = files.map(|(option, name): (_, String)| format!("--tls-{option}={}", file(&name).display()));
            tls.into_iter().chain(["--bcrypt-cost=4".to_owned()]).collect()
        });
        for subject in ["ca --cluster-id=e2e", "node n1", "node n2", "client root", "client app", "client stranger"] {
            let into = format!("--dir={}", directory.path().display());
            let command: Vec<_> = ["certs"].into_iter().chain(subject.split(' ')).chain([into.as_str()]).collect();
            nodes.run_netsy(&command).expect("a certificate");
        }
        nodes.spawn();
        let addresses = [1, 2].map(|number| nodes.node(number).address().to_owned());
        let etcdctl = |address: &str, name: &str| {
            let [cert, key] = ["crt", "key"].map(|kind| file(&format!("client-{name}.{kind}")));
            Etcdctl::with_tls(address, &file("ca.crt"), &cert, &key)
        };
        for address in &addresses {
            eventually("a read", || etcdctl(address, "root").try_run(&["get", "k"]).ok).await;
        }
        for command in [
            "user add root:secret",
            "user grant-role root root",
            "user add app --no-password",
            "role add app",
            "role grant-permission app readwrite k",
            "user grant-role app app",
            "auth enable",
        ] {
            etcdctl(&addresses[0], "root").run(&command.split(' ').collect::<Vec<_>>());
        }
        // One of the nodes forwards the writes, and must not lend them its own identity.
        for address in &addresses {
            for (name, command, allowed) in [
                ("app", "put k v", true),
                ("app", "put other v", false),
                ("app", "get other", false),
                ("stranger", "put k v", false),
                ("root", "put other v", true),
                ("stranger", "--user=root:secret put other v", true),
            ] {
                let done = etcdctl(address, name).try_run(&command.split(' ').collect::<Vec<_>>());
                assert!(
                    done.ok == allowed && (allowed || format!("{done:?}").contains("permission denied")),
                    "{name}: {command}: {done:?}"
                );
            }
        }
    }
}
