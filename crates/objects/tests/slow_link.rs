//! Uploads to a store that reads them slowly, or not at all.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use netsy_objects::resolve::{Resolved, create_hedged};
use netsy_objects::{Bucket, BucketConfig, Provider, open};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep_until};

use crate::common::fake::credentials;
use crate::timing::{PATIENCE, ignore_stalls};

async fn bucket_at(listener: &TcpListener, timeout: Duration) -> Arc<dyn Bucket> {
    credentials();
    let config = BucketConfig {
        bucket: "bucket".into(),
        endpoint: Some(format!("http://{}", listener.local_addr().unwrap())),
        allow_http: true,
        timeout,
        ..BucketConfig::new(Provider::S3)
    };
    open(&config).await.unwrap().data
}

/// Accepts a connection, and reads its first request up to the body.
async fn accept(listener: &TcpListener) -> BufReader<TcpStream> {
    let mut stream = BufReader::new(listener.accept().await.unwrap().0);
    let mut line = String::new();
    while line != "\r\n" {
        line.clear();
        assert_ne!(stream.read_line(&mut line).await.unwrap(), 0, "the request ends early");
    }
    stream
}

#[tokio::test]
async fn uploads_that_share_a_slow_link_are_sent_once() {
    const LENGTH: usize = 512 << 10;
    const KEYS: [&str; 4] = ["a", "b", "c", "d"];
    /// For all of them together. It exceeds both the timeout and the delay of a hedge.
    const TRANSFER_TIME: Duration = Duration::from_secs(4);

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let bucket = bucket_at(&listener, Duration::from_secs(3)).await;
    ignore_stalls();

    let requests = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&requests);
    tokio::spawn(async move {
        let arrival = Instant::now() + TRANSFER_TIME;
        loop {
            let mut stream = accept(&listener).await;
            counted.fetch_add(1, Ordering::Relaxed);
            tokio::spawn(async move {
                // Buffers on the way take the bodies at once.
                stream.read_exact(&mut vec![0; LENGTH]).await?;
                sleep_until(arrival).await;
                stream.write_all(b"HTTP/1.1 200 OK\r\nETag: \"1\"\r\nContent-Length: 0\r\n\r\n").await
            });
        }
    });

    let body = Bytes::from(vec![0; LENGTH]);
    let is_mine = |_: &[u8]| true;
    for created in join_all(KEYS.map(|key| create_hedged(&*bucket, key, body.clone(), &is_mine))).await {
        assert!(matches!(created, Ok(Resolved::Mine(_))), "{created:?}");
    }
    assert_eq!(requests.load(Ordering::Relaxed), KEYS.len());
}

#[tokio::test]
async fn an_abandoned_upload_stops_sending() {
    /// Far more than the sockets buffer.
    const LENGTH: usize = 64 << 20;

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let bucket = bucket_at(&listener, PATIENCE).await;
    let mut stream = tokio::select! {
        created = bucket.create("a", vec![0; LENGTH].into()) => panic!("no response was sent: {created:?}"),
        stream = accept(&listener) => stream,
    };

    let mut received = vec![];
    let _reset = stream.read_to_end(&mut received).await;
    assert!(received.len() < LENGTH / 2, "{} bytes arrived", received.len());
}
