//! One-off requests with AWS Signature Version 4, for servers that reject anonymous ones.

use crate::real::{KEY_ID, SECRET};
use ring::{digest, hmac};
use std::fmt::Write as _;
use std::io::{Read, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;
use time::OffsetDateTime;

/// Gets an object. Returns the status and the whole response, or `None` if there is no response.
pub fn get(server: SocketAddr, bucket: &str, key: &str) -> Option<(u16, String)> {
    request(server, "GET", &format!("/{bucket}/{key}"))
}

/// Creates a bucket, and returns whether it now exists.
pub fn make_bucket(server: SocketAddr, bucket: &str) -> bool {
    // 409: an earlier attempt created it late.
    request(server, "PUT", &format!("/{bucket}")).is_some_and(|(status, _)| matches!(status, 200 | 409))
}

fn request(server: SocketAddr, method: &str, path: &str) -> Option<(u16, String)> {
    let now = OffsetDateTime::now_utc();
    let day = format!("{:04}{:02}{:02}", now.year(), u8::from(now.month()), now.day());
    let date = format!("{day}T{:02}{:02}{:02}Z", now.hour(), now.minute(), now.second());
    let scope = format!("{day}/us-east-1/s3/aws4_request");
    let signed = "host;x-amz-content-sha256;x-amz-date";
    let canonical_request = format!(
        "{method}\n{path}\n\nhost:{server}\nx-amz-content-sha256:UNSIGNED-PAYLOAD\nx-amz-date:{date}\n\n{signed}\n\
         UNSIGNED-PAYLOAD"
    );
    let text = format!(
        "AWS4-HMAC-SHA256\n{date}\n{scope}\n{}",
        hex(digest::digest(&digest::SHA256, canonical_request.as_bytes()))
    );
    let mut secret = format!("AWS4{SECRET}").into_bytes();
    for part in scope.split('/') {
        secret = sign(&secret, part).as_ref().to_vec();
    }
    let head = format!(
        "{method} {path} HTTP/1.1\r\nHost: {server}\r\nConnection: close\r\nContent-Length: 0\r\nx-amz-date: {date}\r\n\
         x-amz-content-sha256: UNSIGNED-PAYLOAD\r\nAuthorization: AWS4-HMAC-SHA256 Credential={KEY_ID}/{scope}, \
         SignedHeaders={signed}, Signature={}\r\n\r\n",
        hex(sign(&secret, &text))
    );
    let mut socket = TcpStream::connect(server).ok()?;
    socket.set_read_timeout(Some(Duration::from_secs(10))).ok()?;
    socket.write_all(head.as_bytes()).ok()?;
    let mut response = vec![];
    socket.read_to_end(&mut response).ok()?;
    let response = String::from_utf8_lossy(&response).into_owned();
    Some((response.split(' ').nth(1)?.parse().ok()?, response))
}

pub(crate) fn sign(secret: &[u8], text: &str) -> hmac::Tag {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), text.as_bytes())
}

fn hex(bytes: impl AsRef<[u8]>) -> String {
    bytes.as_ref().iter().fold(String::new(), |mut out, byte| {
        // Writing into a String cannot fail.
        let _ = write!(out, "{byte:02x}");
        out
    })
}
