//! What netsy reads of a store's XML before `object_store` does.

use bytes::Bytes;
use object_store::path::Path;
use quick_xml::Reader;
use quick_xml::escape::unescape;
use quick_xml::events::Event;

/// Azure sends one, and the reader's positions would not count it.
const BYTE_ORDER_MARK: char = '\u{feff}';

/// The text of the first element with this name, still escaped. An error's XML may be truncated or badly escaped.
pub(super) fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    let xml = xml.trim_start_matches(BYTE_ORDER_MARK);
    let mut reader = Reader::from_str(xml);
    let config = reader.config_mut();
    config.allow_dangling_amp = true;
    config.allow_unmatched_ends = true;
    config.check_end_names = false;
    loop {
        match reader.read_event().ok()? {
            Event::Start(tag) if tag.local_name().as_ref() == name => {
                let span = reader.read_to_end(tag.name()).ok()?;
                return xml.get(span.start as usize..span.end as usize);
            }
            Event::Eof => return None,
            _ => {}
        }
    }
}

/// A page of a listing without the keys that netsy cannot have written, or `None` if it is not a listing.
///
/// A key that is not a valid `object_store` path, such as `a//b`, would fail the whole listing, and a directory marker,
/// `a/`, would be reported as `a`. Amazon S3 may return an error body with status 200, which `object_store` reads as an
/// empty last page. The log would then seem to end early, and snapshot parts would seem unreferenced.
pub(super) fn without_foreign_keys(page: &[u8]) -> Option<Bytes> {
    let page = String::from_utf8_lossy(page);
    let page = page.trim_start_matches(BYTE_ORDER_MARK);
    let is_valid_path = |key: &str| unescape(key).is_ok_and(|key| !key.ends_with('/') && Path::parse(key).is_ok());

    let mut reader = Reader::from_str(page);
    let mut is_listing = false;
    reader.config_mut().allow_dangling_amp = true;
    let mut kept = String::with_capacity(page.len());
    let mut copy_from = 0;

    loop {
        let start = reader.buffer_position() as usize;
        let tag = match reader.read_event().ok()? {
            Event::Start(root) | Event::Empty(root) if !is_listing => {
                if !matches!(root.local_name().as_ref(), "ListBucketResult" | "EnumerationResults") {
                    return None;
                }
                is_listing = true;
                continue;
            }
            Event::Start(tag) => tag,
            Event::Eof => return is_listing.then(|| (kept + &page[copy_from..]).into()),
            _ => continue,
        };

        // S3 and GCS, then Azure.
        let key_element = match tag.local_name().as_ref() {
            "Contents" => "Key",
            "Blob" => "Name",
            _ => continue,
        };

        reader.read_to_end(tag.name()).ok()?;
        let end = reader.buffer_position() as usize;
        if element(page.get(start..end)?, key_element).is_some_and(|key| !is_valid_path(key)) {
            kept.push_str(&page[copy_from..start]);
            copy_from = end;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listing_loses_exactly_its_foreign_keys() {
        for (root, object, key) in [("ListBucketResult", "Contents", "Key"), ("EnumerationResults", "Blob", "Name")] {
            let page = |keys: &[&str]| {
                let objects: Vec<_> = keys
                    .iter()
                    .map(|text| format!("<{object}><{key}>{text}</{key}><Size>1</Size></{object}>"))
                    .collect();
                format!("<?xml version=\"1.0\"?><{root} xmlns=\"x\"><Name>b/</Name>{}</{root}>", objects.concat())
            };
            let all = page(&["a/", "é/a", "a//b", "a&#1;", "a&#0;", "a&#43;b", "a/../b", "z", "z&#47;"]);
            for start in ["", "\u{feff}"] {
                let own = without_foreign_keys(format!("{start}{all}").as_bytes());
                assert_eq!(own, Some(page(&["é/a", "a&#43;b", "z"]).into()));
            }
            assert!(without_foreign_keys(format!("<{root}/>").as_bytes()).is_some());
            for other in
                [String::new(), format!("<Error><Message>no {root}</Message></Error>"), format!("<a><{root}/></a>")]
            {
                assert_eq!(without_foreign_keys(other.as_bytes()), None, "{other}");
            }
        }
    }

    #[test]
    fn an_element_is_found_in_malformed_errors_too() {
        for xml in [
            "\u{feff}<?xml version=\"1.0\"?><Error><Code>a</Code></Error>",
            "<Error><!-- <Code>b</Code> --><Code xmlns=\"x\">a</Code><Message>cut sho",
            "status 403: <Error><Message>R&D<br></Message></b><Code>a</Code>",
        ] {
            assert_eq!((element(xml, "Code"), element(xml, "Key")), (Some("a"), None), "{xml}");
        }
    }
}
