//! The common name of a certificate. webpki gives the subject only as DER.

use rustls::pki_types::CertificateDer;
use webpki::EndEntityCert;

/// The object identifier 2.5.4.3.
const COMMON_NAME: &[u8] = &[0x55, 4, 3];

/// The last common name of the subject, which is the one that etcd takes.
pub(in crate::env::real) fn common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let parsed = EndEntityCert::try_from(certificate).ok()?;
    // A subject is a list of sets of pairs, each with an identifier and a value.
    let pairs = elements(parsed.subject()).flat_map(elements).map(elements);
    let name = pairs.filter_map(|mut pair| (pair.next()? == COMMON_NAME).then(|| pair.next())?).last()?;
    String::from_utf8(name.to_vec()).ok()
}

/// The contents of each element in `der`, whatever its tag.
fn elements(mut der: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (length, mut rest) = match der {
            [_, length @ ..=0x7f, rest @ ..] | [_, 0x81, length, rest @ ..] => (usize::from(*length), rest),
            [_, 0x82, high, low, rest @ ..] => (usize::from(u16::from_be_bytes([*high, *low])), rest),
            _ => return None,
        };
        let contents = rest.split_off(..length)?;
        der = rest;
        Some(contents)
    })
}
