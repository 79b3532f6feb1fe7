//! Azure Blob Storage: where its protocol differs from S3's, and the account that tests use.

use base64::prelude::{BASE64_STANDARD, Engine};

use crate::objects::Stored;
use crate::wire::escape;

/// The storage account of the fake and of Azurite.
pub const ACCOUNT: &str = "netsytest";
/// Its key: [`crate::real::SECRET`] in base64.
pub const ACCOUNT_KEY: &str = "dGVzdHRlc3Q=";

/// An account SAS with all blob and container permissions.
pub fn sas_token() -> String {
    let (permissions, expiry, version) = ("rwdlc", "2999-01-01T00:00:00Z", "2019-12-12");
    let fields = format!("{ACCOUNT}\n{permissions}\nb\nco\n\n{expiry}\n\n\n{version}\n");
    let signature = BASE64_STANDARD.encode(crate::signed::sign(crate::real::SECRET.as_bytes(), &fields));
    let signature = signature.replace('+', "%2B").replace('/', "%2F").replace('=', "%3D");
    format!("sv={version}&ss=b&srt=co&sp={permissions}&se={expiry}&sig={signature}")
}

pub(crate) fn listing(page: &[(String, Stored)], more: bool) -> String {
    let mut xml = String::from("\u{feff}<?xml version=\"1.0\" encoding=\"utf-8\"?><EnumerationResults><Blobs>");
    for (key, object) in page {
        xml.push_str(&format!(
            "<Blob><Name>{}</Name><Properties><Last-Modified>Thu, 01 Jan 2026 00:00:00 GMT</Last-Modified>\
             <Content-Length>{}</Content-Length><Content-Type>application/octet-stream</Content-Type></Properties></Blob>",
            escape(key), object.bytes.len()
        ));
    }
    let marker = page.last().filter(|_| more).map(|(key, _)| format!("after:{}", escape(key))).unwrap_or_default();
    format!("{xml}</Blobs><NextMarker>{marker}</NextMarker></EnumerationResults>")
}
