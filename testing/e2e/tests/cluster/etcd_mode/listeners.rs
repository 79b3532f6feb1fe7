//! Several listen URLs, unix sockets, and ports for HTTP alone.

use super::members::{Members, await_log, member};
use netsy_e2e::Client;
use netsy_e2e::ports::free_address;
use std::io::{Read, Write};
use std::net::TcpStream;

fn get(mut socket: impl Read + Write, path: &str) -> String {
    socket
        .write_all(format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").as_bytes())
        .unwrap();
    let mut response = String::new();
    socket.read_to_string(&mut response).unwrap();
    response
}

#[tokio::test]
async fn every_listen_url_serves() {
    let directory = tempfile::tempdir().unwrap();
    let [plain, tls, metrics] = ["plain", "tls", "metrics"].map(|name| directory.path().join(name));
    let shared = free_address();
    let urls = [
        format!("http://{shared}"),
        format!("https://{shared}"),
        format!("http://{}", free_address()),
        format!("unix://{}", plain.display()),
        format!("unixs://{}", tls.display()),
    ];
    let metrics_port = free_address();
    let flags = [
        format!("--listen-client-urls={}", urls.join(",")),
        format!("--listen-metrics-urls=unix://{},http://{metrics_port}", metrics.display()),
    ];
    let mut server = member("a", "http", &["--auto-tls", &flags[0], &flags[1]]);
    server.spawn();
    await_log(&mut server, "ready to serve client requests").await;
    for url in &urls {
        server.command(&["cluster", "show", "--insecure-skip-tls-verify", "--endpoints", url]).expect(url);
    }
    assert!(server.command(&["cluster", "show", "--endpoints", &format!("unix://{}", tls.display())]).is_err());
    assert!(get(std::os::unix::net::UnixStream::connect(&metrics).unwrap(), "/livez").starts_with("HTTP/1.1 200"));
    assert!(get(TcpStream::connect(metrics_port).unwrap(), "/metrics").contains("etcd_server_has_leader"));
    server.stop().await;
    assert_eq!(directory.path().read_dir().unwrap().count(), 0, "the socket files are removed");
}

#[tokio::test]
async fn http_urls_take_http_off_the_grpc_port() {
    let http = free_address();
    let mut server = member("a", "http", &[&format!("--listen-client-http-urls=http://{http}")]);
    server.start_again().await;
    assert!(get(TcpStream::connect(&http).unwrap(), "/version").contains("etcdserver"));
    assert!(get(TcpStream::connect(server.address()).unwrap(), "/version").starts_with("HTTP/1.1 404"));
    assert!(Client::connect(&format!("http://{http}")).await.try_get("key").await.is_err());
}

#[tokio::test]
async fn peers_connect_over_unix_sockets_and_second_listeners() {
    let directory = tempfile::tempdir().unwrap();
    let peer_urls = [format!("unix://{}/peer", directory.path().display()), format!("http://{}", free_address())];
    let mut members = Members::at(&peer_urls, "http", &[]);
    let unused = format!("unix://{}/unused", directory.path().display());
    members.servers[1].options_mut().extra_args.push(format!("--listen-peer-urls={unused},{}", peer_urls[1]));
    members.start().await;
    // A restarted member connects to the other, which is Primary by then, and forwards the write to it.
    for server in &mut members.servers {
        server.stop().await;
        server.start_again().await;
        server.client().await.put("key", "value").await;
    }
}

#[tokio::test]
async fn the_peer_port_lists_the_members_and_does_not_pass_for_etcd() {
    let addresses = [free_address(), free_address()];
    let mut members = Members::at(&addresses.each_ref().map(|address| format!("http://{address}")), "http", &[]);
    members.start().await;
    let request = |path| get(TcpStream::connect(addresses[1].to_string()).unwrap(), path);
    let mut expected: Vec<_> = members.servers.iter().map(|server| format!("http://{}", server.address())).collect();
    expected.sort();
    netsy_e2e::eventually("both client URLs are listed", || {
        let response = request("/members");
        let listed: Vec<serde_json::Value> = serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap();
        let mut urls: Vec<_> = listed.iter().filter_map(|member| member["clientURLs"][0].as_str()).collect();
        urls.sort_unstable();
        urls == expected
    })
    .await;
    assert!(request("/version").starts_with("HTTP/1.1 404 "));
}
