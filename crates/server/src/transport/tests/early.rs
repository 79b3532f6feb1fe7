//! Responses that are sent before their request has ended.

use super::*;

const RST_STREAM: u8 = 3;
const GOAWAY: u8 = 7;

/// tonic clients send END_STREAM in a separate frame after the message.
#[tokio::test]
async fn requests_may_end_after_their_response() {
    const ROUNDS: u32 = 30;
    const CALLS: u32 = 100;
    let server = start().await;
    let mut socket = TcpStream::connect(server.addr).await.unwrap();
    socket.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
    // Open the window for all responses.
    socket.write_all(b"\0\0\x04\x08\0\0\0\0\0\0\x10\0\0").await.unwrap();
    for round in 0..ROUNDS {
        let mut requests: Vec<u8> = Vec::new();
        let mut ends: Vec<u8> = Vec::new();
        for call in round * CALLS..(round + 1) * CALLS {
            let stream = (2 * call + 1).to_be_bytes();
            requests.extend_from_slice(&[0, 0, 3, 1, 4]);
            requests.extend_from_slice(&stream);
            requests.extend_from_slice(&[0x83, 0x86, 0x84]);
            requests.extend_from_slice(&[0, 0, 8, 0, 0]);
            requests.extend_from_slice(&stream);
            requests.extend_from_slice(b"\0\0\0\0\x03\x0a\x01k");
            ends.extend_from_slice(&[0, 0, 0, 0, 1]);
            ends.extend_from_slice(&stream);
        }
        socket.write_all(&requests).await.unwrap();
        // Each response ends with RST_STREAM(NO_ERROR), as the rest of the request is not needed.
        let mut answered = 0;
        while answered < CALLS {
            let (kind, payload) = drain::frame(&mut socket).await.unwrap();
            assert_ne!(kind, GOAWAY, "the connection ended in round {round}: {payload:?}");
            if kind == RST_STREAM && payload == [0u8; 4] {
                answered += 1;
            }
        }
        socket.write_all(&ends).await.unwrap();
    }
}
