//! Extracts the common name from a certificate. webpki exposes the subject only as DER, which is parsed with yasna.

use rustls::pki_types::CertificateDer;
use webpki::EndEntityCert;
use yasna::{
    PCBit,
    models::{ObjectIdentifier, TaggedDerValue},
    tags,
};

const COMMON_NAME: &[u64] = &[2, 5, 4, 3];

/// Returns the last common name in the certificate's subject, which is the one that etcd uses. Returns `None` if any
/// part of the subject is malformed, since falling back to an earlier name would identify a different user.
pub(in crate::real) fn common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let parsed = EndEntityCert::try_from(certificate).ok()?;
    // Restore the `SEQUENCE` header, which webpki has stripped.
    let subject = yasna::construct_der(|der| der.write_sequence(|sets| sets.next().write_der(parsed.subject())));
    let (_, name) = parse_attributes(&subject).ok()?.into_iter().rfind(|(kind, _)| kind.components() == COMMON_NAME)?;
    decode_string(&name)
}

/// Returns the type and value of each attribute in `subject`. Parses it as BER, since some CAs do not sort their sets
/// as DER requires.
fn parse_attributes(subject: &[u8]) -> yasna::ASN1Result<Vec<(ObjectIdentifier, TaggedDerValue)>> {
    let sets = yasna::parse_ber(subject, |subject| {
        subject.collect_sequence_of(|set| {
            set.collect_set_of(|pair| {
                pair.read_sequence(|pair| Ok((pair.next().read_oid()?, pair.next().read_tagged_der()?)))
            })
        })
    })?;
    Ok(sets.concat())
}

/// Decodes an ASN.1 string of any type. The character set is not enforced, since some CAs put `_` or `@` into a
/// `PrintableString`.
fn decode_string(string: &TaggedDerValue) -> Option<String> {
    let width = match string.tag() {
        _ if string.pcbit() == PCBit::Constructed => return None,
        tags::TAG_UTF8STRING => return string.as_str().map(String::from),
        tags::TAG_PRINTABLESTRING
        | tags::TAG_IA5STRING
        | tags::TAG_TELETEXSTRING
        | tags::TAG_VISIBLESTRING
        | tags::TAG_NUMERICSTRING => 1,
        tags::TAG_BMPSTRING => 2,
        tags::TAG_UNIVERSALSTRING => 4,
        _ => return None,
    };
    let character = |bytes: &[u8]| {
        let code_point = bytes.iter().fold(0, |high, low| high << 8 | u32::from(*low));
        char::from_u32(code_point).filter(|_| bytes.len() == width)
    };
    string.value().chunks(width).map(character).collect()
}
