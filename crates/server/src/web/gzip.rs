//! Compresses a response for a client that accepts gzip.

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::header::{ACCEPT_ENCODING, CONTENT_ENCODING, VARY};
use http::{HeaderMap, HeaderValue, Response};
use std::io::Write;

pub(super) fn if_accepted(request: &HeaderMap, mut response: Response<Bytes>) -> Response<Bytes> {
    response.headers_mut().insert(VARY, HeaderValue::from_static("accept-encoding"));
    if accepts_gzip(request) {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        // Writing into memory does not fail, and the plain body would still be valid.
        if let Ok(compressed) = encoder.write_all(response.body()).and_then(|()| encoder.finish()) {
            *response.body_mut() = compressed.into();
            response.headers_mut().insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        }
    }
    response
}

/// RFC 9110, section 12.5.3: a weight of 0 refuses a coding.
fn accepts_gzip(request: &HeaderMap) -> bool {
    let lists = request.get_all(ACCEPT_ENCODING).iter().filter_map(|value| value.to_str().ok());
    lists.flat_map(|list| list.split(',')).any(|item| {
        let (coding, weight) = item.split_once(';').unwrap_or((item, ""));
        let is_refused = weight.split_once('=').is_some_and(|(_, weight)| weight.trim().parse() == Ok(0.0));
        coding.trim().eq_ignore_ascii_case("gzip") && !is_refused
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;

    #[test]
    fn only_a_client_that_accepts_gzip_gets_it() {
        let text = "a_metric 1\n".repeat(100);
        for (accepted, compressed) in [
            (None, false),
            (Some("identity"), false),
            (Some("gzip; q=0.0, br"), false),
            (Some("gzip"), true),
            (Some("br, GZIP;q=0.5"), true),
        ] {
            let request =
                accepted.map(|value| (ACCEPT_ENCODING, HeaderValue::from_static(value))).into_iter().collect();
            let response = if_accepted(&request, Response::new(text.clone().into()));
            assert_eq!(response.headers().contains_key(CONTENT_ENCODING), compressed, "{accepted:?}");
            let mut body = String::new();
            if compressed {
                flate2::read::GzDecoder::new(&response.body()[..]).read_to_string(&mut body).unwrap()
            } else {
                (&response.body()[..]).read_to_string(&mut body).unwrap()
            };
            assert_eq!(body, text);
        }
    }
}
