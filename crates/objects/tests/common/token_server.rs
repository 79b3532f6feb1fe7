//! A fake token or metadata service on loopback that records its requests.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::sync::Arc;

use parking_lot::Mutex;

/// The request line and body of each request.
pub type Requests = Vec<(String, String)>;

pub struct TokenServer {
    pub endpoint: String,
    requests: Arc<Mutex<Requests>>,
}

impl TokenServer {
    /// `respond` maps a request line and body to a content type and body, or to `None` for a 404. The server's thread
    /// runs until the test binary exits.
    pub fn start(respond: impl Fn(&str, &str) -> Option<(&'static str, String)> + Send + 'static) -> TokenServer {
        Self::failing_first(0, (500, ""), respond)
    }

    /// Responds to the first `times` requests with the status and body of `failure`.
    pub fn failing_first(
        times: usize,
        failure: (u16, &'static str),
        respond: impl Fn(&str, &str) -> Option<(&'static str, String)> + Send + 'static,
    ) -> TokenServer {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let requests: Arc<Mutex<Requests>> = Arc::default();
        let noted = Arc::clone(&requests);
        std::thread::spawn(move || {
            for socket in listener.incoming() {
                let Some((line, body, socket)) = socket.ok().and_then(read) else { continue };
                let response = match respond(&line, &body) {
                    _ if noted.lock().len() < times => (failure.0, "text/plain", failure.1.to_string()),
                    Some((kind, body)) => (200, kind, body),
                    None => (404, "text/plain", String::new()),
                };
                noted.lock().push((line, body));
                reply(socket, response);
            }
        });
        TokenServer { endpoint, requests }
    }

    pub fn requests(&self) -> Requests {
        self.requests.lock().clone()
    }
}

fn read(socket: TcpStream) -> Option<(String, String, TcpStream)> {
    let mut reader = BufReader::new(socket);
    let mut line = String::new();
    reader.read_line(&mut line).ok()?;
    let mut length = 0;
    loop {
        let mut header = String::new();
        reader.read_line(&mut header).ok()?;
        if header.trim().is_empty() {
            break;
        }
        if let Some((name, value)) = header.split_once(':')
            && name.eq_ignore_ascii_case("content-length")
        {
            length = value.trim().parse().ok()?;
        }
    }
    let mut body = vec![0; length];
    reader.read_exact(&mut body).ok()?;
    Some((line.trim().to_string(), String::from_utf8_lossy(&body).into_owned(), reader.into_inner()))
}

fn reply(mut socket: TcpStream, (status, kind, body): (u16, &str, String)) {
    let status = http::StatusCode::from_u16(status).unwrap();
    let head = format!(
        "HTTP/1.1 {status}\r\nContent-Type: {kind}\r\nContent-Length: {}\r\nConnection: close\r\n\
         x-aws-ec2-metadata-token-ttl-seconds: 21600\r\n\r\n{body}",
        body.len()
    );
    // The client may have disconnected.
    let _ = socket.write_all(head.as_bytes());
}
