//! Reads the common name of a certificate. `certificates.rs` matches a private certificate by it if that has no DNS name.

use der::Decode;
use der::asn1::AnyRef;
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;

/// The encoded object identifier 2.5.4.3.
const COMMON_NAME_OID: &[u8] = &[0x55, 0x04, 0x03];

/// The parts of a usual name are shorter. A longer one ends the search.
const PART_BYTES_MAX: usize = 255;

/// The first common name in a certificate's subject.
pub(super) fn common_name(certificate: &CertificateDer<'_>) -> Option<Vec<u8>> {
    // A trust anchor is the only view of a subject that rustls offers.
    let mut store = RootCertStore::empty();
    store.add(certificate.clone()).ok()?;

    find_in_subject(&store.roots.first()?.subject).map(<[u8]>::to_vec)
}

/// Each part of a subject is a set of attributes (RFC 5280, 4.1.2.4). Only the first attribute of a part counts.
fn find_in_subject(mut subject: &[u8]) -> Option<&[u8]> {
    loop {
        let (part, later_parts) = AnyRef::from_der_partial(subject).ok()?;
        if part.value().len() > PART_BYTES_MAX {
            return None;
        }

        let (attribute, _) = AnyRef::from_der_partial(part.value()).ok()?;
        let (oid, value) = AnyRef::from_der_partial(attribute.value()).ok()?;

        // Other values are not decoded, so that any string type may precede the common name.
        if oid.value() == COMMON_NAME_OID {
            let (name, _) = AnyRef::from_der_partial(value).ok()?;
            return Some(name.value());
        }
        subject = later_parts;
    }
}

#[cfg(test)]
mod tests {
    use der::{Encode, Tag};

    use super::*;

    const HOST: &[u8] = b"cache.example";
    const ORGANIZATION_OID: &[u8] = &[0x55, 0x04, 0x0A];

    fn encode(tag: Tag, content: &[u8]) -> Vec<u8> {
        let value = AnyRef::new(tag, content).expect("short");
        value.encode_to_slice(&mut [0; 512]).expect("short").to_vec()
    }

    /// A part of a subject with one attribute, whose value is encoded already.
    fn part(oid: &[u8], value: &[u8]) -> Vec<u8> {
        let attribute = [&encode(Tag::ObjectIdentifier, oid), value].concat();
        encode(Tag::Set, &encode(Tag::Sequence, &attribute))
    }

    fn name_part(name: &[u8]) -> Vec<u8> {
        part(COMMON_NAME_OID, &encode(Tag::Utf8String, name))
    }

    #[test]
    fn first_common_name_is_found_in_each_string_type() {
        for tag in [
            Tag::Utf8String,
            Tag::PrintableString,
            Tag::TeletexString,
            Tag::Ia5String,
        ] {
            let subject = [part(COMMON_NAME_OID, &encode(tag, HOST)), name_part(b"other")].concat();
            assert_eq!(find_in_subject(&subject), Some(HOST));
        }
    }

    #[test]
    fn other_attributes_are_skipped_up_to_the_size_limit() {
        let universal_string = vec![0x1C, 4, 0, 0, 0, b'a'];
        let longest = encode(Tag::Utf8String, &[b'a'; 244]);
        let too_long = encode(Tag::Utf8String, &[b'a'; 245]);

        for (value, expected) in [(universal_string, Some(HOST)), (longest, Some(HOST)), (too_long, None)] {
            let subject = [part(ORGANIZATION_OID, &value), name_part(HOST)].concat();
            assert_eq!(find_in_subject(&subject), expected);
        }
    }

    #[test]
    fn truncated_subject_has_no_common_name() {
        let subject = name_part(HOST);
        for len in 0..subject.len() {
            assert_eq!(find_in_subject(&subject[..len]), None);
        }
    }
}
