//! Splits a request body into JSON objects, and bounds their size, nesting and number of values before they are parsed.

use bytes::{Bytes, BytesMut};
use netsy_service::status::{Code, Status};

/// Objects and arrays within each other. A nested transaction takes three levels.
const DEPTH_MAX: usize = 100;

pub(super) struct Splitter {
    buffer: BytesMut,
    /// Bytes of the buffer that belong to the current object.
    scanned: usize,
    depth: usize,
    in_string: bool,
    escaped: bool,
    /// Parsed, a value takes far more memory than its text.
    values: usize,
    bytes_max: usize,
    values_max: usize,
}

impl Splitter {
    pub(super) fn new(bytes_max: usize, values_max: usize) -> Self {
        Self {
            buffer: BytesMut::new(),
            scanned: 0,
            depth: 0,
            in_string: false,
            escaped: false,
            values: 0,
            bytes_max,
            values_max,
        }
    }

    pub(super) fn push(&mut self, data: &[u8]) {
        self.buffer.extend_from_slice(data);
    }

    /// Frees the buffer.
    pub(super) fn clear(&mut self) {
        *self = Self::new(self.bytes_max, self.values_max);
    }

    /// Whether an object has begun and not ended.
    pub(super) fn is_inside(&self) -> bool {
        self.depth > 0
    }

    /// The next complete object, with any whitespace before it.
    pub(super) fn next(&mut self) -> Result<Option<Bytes>, Status> {
        while let Some(&byte) = self.buffer.get(self.scanned) {
            self.scanned += 1;
            if self.scanned > self.bytes_max {
                let message = format!("netsy: the JSON request is larger than {} bytes", self.bytes_max);
                return Err(Status::new(Code::ResourceExhausted, message));
            }

            match byte {
                _ if self.escaped => self.escaped = false,
                b'\\' if self.in_string => self.escaped = true,
                b'"' if self.is_inside() => self.in_string = !self.in_string,
                _ if self.in_string || byte.is_ascii_whitespace() => {}
                _ if !self.is_inside() && byte != b'{' => {
                    return Err(Status::new(Code::InvalidArgument, "netsy: a request must be a JSON object"));
                }
                b'{' | b'[' if self.depth == DEPTH_MAX => {
                    let message = format!("netsy: the JSON request is nested more than {DEPTH_MAX} levels deep");
                    return Err(Status::new(Code::InvalidArgument, message));
                }
                b'{' | b'[' | b',' if self.values == self.values_max => {
                    let message = format!("netsy: the JSON request holds more than {} values", self.values_max);
                    return Err(Status::new(Code::ResourceExhausted, message));
                }
                b'{' | b'[' => {
                    self.depth += 1;
                    self.values += 1;
                }
                b',' => self.values += 1,
                b'}' | b']' => {
                    self.depth -= 1;
                    if self.depth == 0 {
                        self.values = 0;
                        return Ok(Some(self.buffer.split_to(std::mem::take(&mut self.scanned)).freeze()));
                    }
                }
                _ => {}
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split(input: &[u8], piece: usize) -> Result<Vec<Bytes>, Status> {
        let mut splitter = Splitter::new(1_000, 200);
        let mut objects = vec![];
        for data in input.chunks(piece) {
            splitter.push(data);
            while let Some(object) = splitter.next()? {
                objects.push(object);
            }
        }
        Ok(objects)
    }

    #[test]
    fn objects_are_split_and_bounded() {
        assert_eq!(split(br#"{"a":"}\"{\\"} {"b":[{}]}{"#, 3).expect("valid"), [r#"{"a":"}\"{\\"}"#, r#" {"b":[{}]}"#]);
        assert_eq!(split(&[b'{'; 101], 7).expect_err("too deep").code, Code::InvalidArgument);
        assert_eq!(split(&[b' '; 1_001], 7).expect_err("too large").code, Code::ResourceExhausted);
        assert_eq!(split(&[&b"{"[..], &[b','; 200]].concat(), 7).expect_err("too many").code, Code::ResourceExhausted);
        assert_eq!(split(b"}", 1).expect_err("no object").code, Code::InvalidArgument);
    }

    #[test]
    fn fuzz_json_streams() {
        let corpus = [br#"{"a":"}\"{\\"} {"b":[{},[1,"]"]]}"#.to_vec()];
        netsy_fuzz::run("JSON streams", &corpus, 20_000, |input| {
            let objects = split(input, usize::MAX);
            assert_eq!(objects, split(input, 1));
            if input.len() < 100 && serde_json::from_slice::<serde_json::Map<_, _>>(input).is_ok() {
                assert_eq!(objects, Ok(vec![Bytes::copy_from_slice(input.trim_ascii_end())]));
            }
            if objects.is_ok() { netsy_fuzz::Verdict::Accepted } else { netsy_fuzz::Verdict::Refused }
        });
    }
}
