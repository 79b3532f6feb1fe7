//! The server accepts every `:authority` that etcd accepts, and logs the requests that HTTP/2 refuses.

use bytes::BytesMut;
use netsy_e2e::ops::put;
use netsy_e2e::raw_h2::{RawH2, encode, frame, literal_header};
use netsy_e2e::{Server, logged, netsy_only};
use prost::Message;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const PUT: &str = "/etcdserverpb.KV/Put";
const TIMEOUT: Duration = Duration::from_secs(10);

/// An HTTP/2 connection that makes one request at a time.
struct Connection {
    socket: TcpStream,
    next_stream: u32,
    /// The size of each write.
    write_bytes: usize,
}

impl Connection {
    async fn open(server: &Server, write_bytes: usize) -> Self {
        let mut socket = TcpStream::connect(server.address()).await.unwrap();
        socket.set_nodelay(true).unwrap();
        let preface = [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &encode(frame::SETTINGS, 0, 0, &[])].concat();
        socket.write_all(&preface).await.unwrap();
        let mut connection = Self { socket, next_stream: 1, write_bytes };
        assert_eq!(connection.read_frame().await, (frame::SETTINGS, 0));
        connection.socket.write_all(&encode(frame::SETTINGS, frame::ACK, 0, &[])).await.unwrap();
        connection
    }

    /// Returns the next frame's type and stream.
    async fn read_frame(&mut self) -> (u8, u32) {
        let read = async {
            let length_and_kind = self.socket.read_u32().await?;
            let _flags = self.socket.read_u8().await?;
            let stream = self.socket.read_u32().await?;
            self.socket.read_exact(&mut vec![0; (length_and_kind >> 8) as usize]).await?;
            std::io::Result::Ok((length_and_kind as u8, stream))
        };
        tokio::time::timeout(TIMEOUT, read).await.expect("no frame in time").expect("the connection closed")
    }

    /// Puts `key` with `fields` after the other pseudo-headers. Returns false if the stream is reset.
    async fn put(&mut self, fields: &[u8], key: &str) -> bool {
        let stream = self.next_stream;
        self.next_stream += 2;
        let mut block = BytesMut::from(&[0x83, 0x86][..]); // :method POST, :scheme http
        literal_header(&mut block, ":path", PUT);
        // Splits the frames inside the authority.
        let split = block.len() + fields.len() / 2;
        block.extend_from_slice(fields);
        literal_header(&mut block, "content-type", "application/grpc");
        let request = put(key, "v");
        let message = [&[0][..], &(request.encoded_len() as u32).to_be_bytes(), &request.encode_to_vec()].concat();
        let frames = [
            encode(frame::HEADERS, 0, stream, &block[..split]),
            encode(frame::CONTINUATION, frame::END_HEADERS, stream, &block[split..]),
            encode(frame::DATA, frame::END_STREAM, stream, &message),
        ];
        for chunk in frames.concat().chunks(self.write_bytes) {
            self.socket.write_all(chunk).await.unwrap();
        }
        loop {
            match self.read_frame().await {
                (frame::DATA, id) if id == stream => return true,
                (frame::RST_STREAM, id) if id == stream => return false,
                _ => {}
            }
        }
    }
}

/// A field that adds `:authority` to the dynamic table.
fn indexed_authority(value: &str) -> Vec<u8> {
    [&[0x41, value.len() as u8], value.as_bytes()].concat()
}

#[tokio::test]
async fn any_authority_is_served() {
    let server = Server::start().await;
    let client = server.client().await;
    for write_bytes in [usize::MAX, 1] {
        let mut connection = Connection::open(&server, write_bytes).await;
        for value in [
            "localhost:2379",
            "#initially=[http://127.0.0.1:2379]",
            "127.0.0.1:2379,127.0.0.1:22379",
            "127.0.0.1:2379%2C127.0.0.1:22379",
            "http://127.0.0.1:2379",
            "/run/etcd.sock",
            "",
        ] {
            let mut literal_name = BytesMut::new();
            literal_header(&mut literal_name, ":authority", value);
            let newest_entry = vec![0xbe];
            for (encoding, field) in [literal_name.to_vec(), indexed_authority(value), newest_entry].iter().enumerate()
            {
                let key = format!("{write_bytes} {encoding} {value}");
                assert!(connection.put(field, &key).await, "{key}: reset");
                assert!(client.get(key.as_str()).await.is_some(), "{key}: not written");
            }
        }
        assert!(connection.put(&[0x81], "static entry").await);
        // `http://` in Huffman code.
        assert!(connection.put(b"\x41\x86\x9d\x29\xae\xe3\x0c\x7f", "huffman").await);
    }
}

#[tokio::test]
async fn stream_resets_are_logged_with_a_rate_limit() {
    netsy_only!();
    let server = Server::start().await;
    let mut connection = Connection::open(&server, usize::MAX).await;
    assert!(connection.put(&indexed_authority("/run/etcd.sock"), "k").await);
    assert!(!server.whole_log().contains("request_refused"));

    let start = Instant::now();
    for _ in 0..20 {
        let mut connection = Connection::open(&server, usize::MAX).await;
        // A second `:path`, late enough to be in the CONTINUATION frame.
        assert!(!connection.put(b"\x01\x01h\x84", "k").await);
    }
    logged(&server, TIMEOUT.as_secs(), &["request_refused", "stream reset with PROTOCOL_ERROR"]).await;
    let lines = server.log_since_start().matches("request_refused").count() as u64;
    assert!(lines <= 1 + start.elapsed().as_secs(), "{}", server.log_tail());
}

#[tokio::test]
async fn connection_errors_are_logged() {
    netsy_only!();
    let server = Server::start().await;
    let mut raw = RawH2::connect(server.address()).await.unwrap();
    raw.send(frame::CONTINUATION, frame::END_HEADERS, 1, &[]).await.unwrap();
    assert!(raw.closed_within(TIMEOUT).await);
    logged(&server, TIMEOUT.as_secs(), &["request_refused", "connection closed with PROTOCOL_ERROR"]).await;
}
