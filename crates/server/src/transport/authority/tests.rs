//! Most tests pass the filter's output to a real `h2` server and compare the requests that it decodes.

use super::hpack::put_integer;
use super::*;
use crate::transport::connection::ConnectionLimits;
use futures::FutureExt;
use netsy_fuzz::{Random, Verdict};
use std::collections::VecDeque;

const VALID: [&str; 4] = ["localhost", "127.0.0.1:2379", "[::1]:2379", "etcd-0.etcd.svc:2379"];
const INVALID: [&[u8]; 8] = [
    b"",
    b"#initially=[http://127.0.0.1:2379]",
    b"10.0.0.1:2379,10.0.0.2:2379",
    b"10.0.0.1:2379%2C10.0.0.2:2379",
    b"https://127.0.0.1:2379",
    b"/run/etcd.sock",
    b"a b",
    b"\xff\xfe",
];
/// `:method: POST`, `:scheme: http` and `:path: /` from the static table.
const REQUEST_LINE: [u8; 3] = [0x83, 0x86, 0x84];

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

fn connection(frames: &[u8]) -> Vec<u8> {
    [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", &frame(4, 0, 0, &[])[..], frames].concat()
}

fn string(text: &[u8], is_huffman: bool) -> Vec<u8> {
    let mut bytes = Vec::new();
    if is_huffman {
        httlib_huffman::encode(text, &mut bytes).unwrap();
    } else {
        bytes.extend_from_slice(text);
    }
    let mut literal = Vec::new();
    put_integer(&mut literal, if is_huffman { 0x80 } else { 0 }, 0x7f, bytes.len());
    [literal, bytes].concat()
}

/// Filters `input` in reads of `read_bytes`, as the socket wrapper does.
fn filter(input: &[u8], read_bytes: usize) -> Vec<u8> {
    let mut filter = AuthorityFilter::new();
    let mut output = Vec::new();
    for read in input.to_vec().chunks_mut(read_bytes) {
        let passed = filter.push(read);
        output.extend_from_slice(&read[..passed]);
        while filter.pop(read_bytes, |bytes| output.extend_from_slice(bytes)) {}
        assert!(filter.buffer.len() < BLOCK_FRAMES_MAX * (HEADER_BYTES + PAYLOAD_BYTES_MAX));
    }
    output
}

/// The requests that `h2` accepts from `input`, or its connection error.
fn decode(input: &[u8]) -> Result<Vec<http::request::Parts>, h2::Error> {
    // At end of file `h2` would discard the requests that are not yet accepted.
    let (silence, _writer) = tokio::io::duplex(1);
    let socket = tokio::io::join(tokio::io::AsyncReadExt::chain(input, silence), tokio::io::sink());
    let mut server = h2::server::Builder::new()
        .max_header_list_size(ConnectionLimits::default().header_bytes_max)
        .handshake::<_, bytes::Bytes>(socket)
        .now_or_never()
        .expect("the input starts with the preface")?;
    let mut requests = Vec::new();
    let mut open_streams = Vec::new();
    while let Some(Some(accepted)) = server.accept().now_or_never() {
        let (request, response) = accepted?;
        requests.push(request.into_parts().0);
        open_streams.push(response);
    }
    Ok(requests)
}

fn authority(request: &http::request::Parts) -> Option<&str> {
    request.uri.authority().map(|authority| authority.as_str())
}

#[test]
fn invalid_values_are_removed_and_valid_ones_pass_in_every_encoding() {
    let mut names = vec![vec![0x41], vec![0x01], vec![0x11]];
    for first in [0x40, 0x00, 0x10] {
        names.extend([false, true].map(|is_huffman| [vec![first], string(b":authority", is_huffman)].concat()));
    }
    for (name, is_huffman) in names.iter().flat_map(|name| [(name, false), (name, true)]) {
        let request = |value: &[u8]| {
            let block = [&REQUEST_LINE, &name[..], &string(value, is_huffman)].concat();
            connection(&frame(TYPE_HEADERS, FLAG_END_HEADERS, 1, &block))
        };
        for value in VALID {
            let input = request(value.as_bytes());
            assert_eq!(filter(&input, input.len()), input, "{value}");
            assert_eq!(authority(&decode(&input).unwrap()[0]), Some(value));
        }
        for value in INVALID {
            let input = request(value);
            assert!(decode(&input).unwrap_or_default().is_empty(), "h2 accepts {}", value.escape_ascii());
            assert_eq!(authority(&decode(&filter(&input, input.len())).unwrap()[0]), None);
        }
    }
}

#[test]
fn frames_and_reads_may_split_a_block_anywhere() {
    let block = [&REQUEST_LINE, &[0x41][..], &string(INVALID[1], true), b"\x40\x01x\x01y"].concat();
    for split in 0..=block.len() {
        let first = [&[3, 0, 0, 0, 0, 16], &block[..split], &[0; 3]].concat();
        let frames = [
            frame(TYPE_HEADERS, FLAG_PADDED | FLAG_PRIORITY, 1, &first),
            frame(TYPE_CONTINUATION, FLAG_END_HEADERS, 1, &block[split..]),
            frame(TYPE_HEADERS, FLAG_END_HEADERS, 3, &[0x83, 0x86, 0x84, 0xbf, 0xbe]),
        ];
        let input = connection(&frames.concat());
        let output = filter(&input, input.len());
        let requests = decode(&output).unwrap();
        assert_eq!(requests.len(), 2);
        assert!(requests.iter().all(|request| request.headers["x"] == "y"));
        for read_bytes in 1..input.len() {
            assert_eq!(filter(&input, read_bytes), output, "split at {split}, reads of {read_bytes}");
        }
    }
}

#[test]
fn data_that_looks_like_headers_is_not_edited() {
    let input = connection(&frame(0, 0, 1, &frame(TYPE_HEADERS, FLAG_END_HEADERS, 1, &[0x81])));
    assert_eq!(filter(&input, input.len()), input);
}

/// The filter stops editing after these, which is only safe if `h2` closes the connection.
#[test]
fn malformed_blocks_reach_h2_and_close_the_connection() {
    let open = frame(TYPE_HEADERS, 0, 1, &REQUEST_LINE);
    let cases = [
        [open.clone(), frame(TYPE_CONTINUATION, 0, 1, &[]).repeat(BLOCK_FRAMES_MAX - 1)].concat(),
        [open, frame(6, 0, 0, &[0; 8])].concat(),
        frame(TYPE_HEADERS, FLAG_END_HEADERS, 1, &[0x83; PAYLOAD_BYTES_MAX + 1]),
        frame(TYPE_HEADERS, FLAG_END_HEADERS | FLAG_PADDED, 1, &[2, 0x83]),
        frame(TYPE_HEADERS, FLAG_END_HEADERS | FLAG_PRIORITY, 1, &[0; 4]),
        frame(TYPE_HEADERS, FLAG_END_HEADERS, 1, &[0x81, 0x41, 5, b'/']),
        frame(TYPE_HEADERS, FLAG_END_HEADERS, 1, &[0xff, 0x80, 0x80, 0x80, 0x80, 0]),
    ];
    for (case, frames) in cases.iter().enumerate() {
        let input = connection(frames);
        assert_eq!(filter(&input, 7), input, "case {case}");
        assert!(decode(&input).is_err_and(|error| error.is_go_away()), "case {case}");
    }
}

/// A client's HPACK encoder that picks among all valid representations at random.
struct Encoder {
    random: Random,
    table: VecDeque<(&'static str, Vec<u8>)>,
    capacity: usize,
}

impl Encoder {
    fn below(&mut self, end: usize) -> usize {
        self.random.below(end as u64) as usize
    }

    fn evict(&mut self) {
        while self.table.iter().map(|(name, value)| 32 + name.len() + value.len()).sum::<usize>() > self.capacity {
            self.table.pop_back();
        }
    }

    fn resize(&mut self, block: &mut Vec<u8>) {
        self.capacity = [0, 42, 43, 200, 4096, 4096][self.below(6)];
        self.evict();
        put_integer(block, 0x20, 0x1f, self.capacity);
    }

    fn field(&mut self, block: &mut Vec<u8>, name: &'static str, value: &[u8]) {
        let dynamic = self.table.iter().zip(62..).map(|((name, value), index)| (index, *name, &value[..]));
        let entries = [(1, ":authority", &b""[..])].into_iter().chain(dynamic).filter(|entry| entry.1 == name);
        // The oldest match is the one that an eviction in the wrong table would break.
        let exact = entries.clone().filter(|entry| entry.2 == value).map(|entry| entry.0).max();
        let name_indexes: Vec<usize> = entries.map(|entry| entry.0).chain([0]).collect();
        if let Some(index) = exact
            && self.below(2) == 0
        {
            return put_integer(block, 0x80, 0x7f, index);
        }
        let (flags, prefix_mask) = [(0x40, 0x3f), (0x40, 0x3f), (0x00, 0x0f), (0x10, 0x0f)][self.below(4)];
        let name_index = name_indexes[self.below(name_indexes.len())];
        put_integer(block, flags, prefix_mask, name_index);
        if name_index == 0 {
            block.extend(string(name.as_bytes(), self.below(2) == 0));
        }
        block.extend(string(value, self.below(2) == 0));
        if flags == 0x40 {
            self.table.push_front((name, value.to_vec()));
            self.evict();
        }
    }
}

#[test]
fn dynamic_tables_stay_consistent_through_evictions_and_resizes() {
    for seed in 0..30 {
        let mut encoder = Encoder { random: Random::new(seed), table: VecDeque::new(), capacity: 4096 };
        let mut frames = Vec::new();
        let mut expected = Vec::new();
        for stream in (1..600).step_by(2) {
            let mut block = Vec::new();
            if encoder.below(100) == 0 {
                encoder.resize(&mut block);
            }
            block.extend(REQUEST_LINE);
            let valid = VALID.get(encoder.below(3 * VALID.len())).copied();
            let value = valid.map_or(INVALID[encoder.below(INVALID.len())], str::as_bytes);
            encoder.field(&mut block, ":authority", value);
            let marker = encoder.below(40).to_string();
            encoder.field(&mut block, "x", marker.as_bytes());
            frames.extend(frame(TYPE_HEADERS, FLAG_END_HEADERS, stream, &block));
            expected.push((valid, marker));
        }
        let requests = decode(&filter(&connection(&frames), 1 + encoder.below(500))).unwrap();
        let decoded: Vec<_> =
            requests.iter().map(|head| (authority(head), head.headers["x"].to_str().unwrap().to_owned())).collect();
        assert_eq!(decoded, expected, "seed {seed}");
    }
}

#[test]
fn fuzz_authority_values() {
    let corpus: Vec<_> = VALID.map(str::as_bytes).iter().chain(&INVALID).map(|value| value.to_vec()).collect();
    netsy_fuzz::run("authority values", &corpus, 3_000, |value| {
        let value = &value[..value.len().min(1000)];
        let valid = http::uri::Authority::try_from(value).ok();
        for is_huffman in [false, true] {
            let block = [&REQUEST_LINE, &[0x41][..], &string(value, is_huffman)].concat();
            let input = connection(&frame(TYPE_HEADERS, FLAG_END_HEADERS, 1, &block));
            let requests = decode(&filter(&input, input.len())).unwrap();
            assert_eq!(authority(&requests[0]), valid.as_ref().map(|valid| valid.as_str()));
        }
        Verdict::Accepted
    });
}

#[test]
fn fuzz_authority_frames() {
    let corpus = [false, true].map(|is_huffman| {
        let block = [&REQUEST_LINE, &[0x41][..], &string(INVALID[1], is_huffman), b"\x40\x01x\x01y"].concat();
        let frames = [
            frame(TYPE_HEADERS, FLAG_PADDED, 1, &[&[2], &block[..8], &[0; 2]].concat()),
            frame(TYPE_CONTINUATION, FLAG_END_HEADERS, 1, &block[8..]),
            frame(0, 1, 1, b"data"),
            frame(TYPE_HEADERS, FLAG_END_HEADERS, 3, b"\x83\x86\x84\x7f\x00\x01h\xbf"),
        ];
        frames.concat()
    });
    netsy_fuzz::run("authority frames", &corpus, 50_000, |frames| {
        let input = connection(frames);
        let output = filter(&input, input.len());
        assert!(output.len() <= input.len());
        assert_eq!(filter(&input, 1 + input.len() % 13), output, "the output depends on read boundaries");
        if output.len() < input.len() { Verdict::Accepted } else { Verdict::Refused }
    });
}
