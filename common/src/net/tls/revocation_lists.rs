//! Reads the revocation lists in a file of authorities, and tells which certificates they revoke. No IO.
//!
//! Whoever writes that file decides whom to trust, so a list needs no signature, date or scope to count. The lists of
//! rustls would refuse all certificates of an authority that has changed its key, and would not apply to the file's own
//! intermediate authorities.
//!
//! The issuer's name and the serial number identify a certificate (RFC 5280, section 4.1.2.2). The key that has signed a
//! list does not matter, because an authority may sign with its new key for the certificates of its old one.

use std::collections::{HashMap, HashSet};

use x509_cert::der::asn1::AnyRef;
use x509_cert::der::oid::ObjectIdentifier;
use x509_cert::der::{self, Decode, Tag, Tagged};
use x509_cert::ext::Extension;
use x509_cert::name::Name;

use super::names::{NormalName, items_of};
use super::subject;

/// The extension with which an entry names another issuer than that of its list.
const CERTIFICATE_ISSUER: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.29.29");

#[derive(Debug, thiserror::Error)]
pub(super) enum ListError {
    #[error("a revocation list is damaged: {0}")]
    Damaged(#[from] der::Error),
    #[error("a revocation list is incomplete")]
    Incomplete,
    #[error("a revocation list has the certificates of another issuer; use that issuer's own list")]
    Indirect,
    #[error(
        "the revocation list of \"{0}\" matches no authority in this file; add that authority's certificate to the file, \
         even if it is an intermediate one, or remove the list"
    )]
    Unmatched(String),
}

/// The lists of a file, by the name of their issuer.
#[derive(Debug, Default)]
pub(super) struct Revoked(HashMap<NormalName, Lists>);

/// The contents of all lists of one issuer.
#[derive(Debug)]
struct Lists {
    /// The issuer's name as an error shows it.
    issuer: String,
    serials: HashSet<Vec<u8>>,
}

/// The fields of a certificate that revocation depends on.
struct Fields<'a> {
    serial: &'a [u8],
    issuer: NormalName,
    subject: NormalName,
}

/// Returns the signed fields of a list or a certificate. The typed decoders refuse lists of version 1.
fn signed_fields(encoded: &[u8]) -> Result<Vec<AnyRef<'_>>, ListError> {
    let parts = items_of(AnyRef::from_der(encoded)?)?;
    Ok(items_of(*parts.first().ok_or(ListError::Incomplete)?)?)
}

/// Returns a serial number without its leading zeros, which some tools leave out although the number then is negative.
fn serial_of(number: AnyRef<'_>) -> &[u8] {
    let bytes = number.value();
    &bytes[bytes.iter().take_while(|byte| **byte == 0).count()..]
}

impl<'a> Fields<'a> {
    fn of(certificate: &'a [u8]) -> Option<Self> {
        let fields = signed_fields(certificate).ok()?;
        let has_version = fields.first()?.tag().is_context_specific();
        let [serial, _algorithm, issuer, _validity, subject, ..] = fields[usize::from(has_version)..] else {
            return None;
        };
        Some(Fields {
            serial: serial_of(serial),
            issuer: NormalName::of(issuer).ok()?,
            subject: NormalName::of(subject).ok()?,
        })
    }
}

impl Revoked {
    pub(super) fn add(&mut self, list: &[u8]) -> Result<(), ListError> {
        let fields = signed_fields(list)?;
        let mut sequences = fields.iter().filter(|field| field.tag() == Tag::Sequence);
        // The first sequence is the signature's algorithm.
        let issuer = *sequences.nth(1).ok_or(ListError::Incomplete)?;
        let lists = self.0.entry(NormalName::of(issuer)?).or_insert_with(|| {
            let name = issuer.decode_as::<Name>();
            let issuer =
                name.map_or_else(|_| "an unreadable name".to_owned(), |name| subject::text_of(&name));
            Lists { issuer, serials: HashSet::new() }
        });
        let Some(entries) = sequences.next() else { return Ok(()) };
        for entry in items_of(*entries)? {
            let [serial, _date, ref extensions @ ..] = items_of(entry)?[..] else {
                return Err(ListError::Incomplete);
            };
            for extensions in extensions {
                let extensions: Vec<Extension> = extensions.decode_as()?;
                if extensions.iter().any(|extension| extension.extn_id == CERTIFICATE_ISSUER) {
                    return Err(ListError::Indirect);
                }
            }
            lists.serials.insert(serial_of(serial).to_vec());
        }
        Ok(())
    }

    /// Checks that each list comes from one of these authorities, or from the issuer of one, which can revoke it.
    pub(super) fn check_issuers<T: AsRef<[u8]>>(&self, authorities: &[T]) -> Result<(), ListError> {
        let is_known = |name: &NormalName| {
            let mut all = authorities.iter().filter_map(|one| Fields::of(one.as_ref()));
            all.any(|one| one.subject == *name || one.issuer == *name)
        };
        let unmatched = self.0.iter().filter(|(name, _)| !is_known(name)).map(|(_, lists)| &lists.issuer);
        unmatched.min().map_or(Ok(()), |issuer| Err(ListError::Unmatched(issuer.clone())))
    }

    /// Returns whether a certificate is revoked. One that cannot be read might be.
    pub(super) fn contains(&self, certificate: &[u8]) -> bool {
        if self.0.values().all(|lists| lists.serials.is_empty()) {
            return false;
        }
        let Some(Fields { serial, issuer, .. }) = Fields::of(certificate) else { return true };
        self.0.get(&issuer).is_some_and(|lists| lists.serials.contains(serial))
    }

    /// Removes the revoked authorities, and those whose issuers in the same file are all removed.
    pub(super) fn remove_from<T: AsRef<[u8]>>(&self, authorities: &mut Vec<T>) {
        let mut removed = Vec::from_iter(authorities.extract_if(.., |one| self.contains(one.as_ref())));
        while let Some(gone) = removed.pop() {
            let Some(gone) = Fields::of(gone.as_ref()) else { continue };
            let has_namesake =
                |one: &T| Fields::of(one.as_ref()).is_some_and(|one| one.subject == gone.subject);
            if !authorities.iter().any(has_namesake) {
                let is_below =
                    |one: &mut T| Fields::of(one.as_ref()).is_some_and(|one| one.issuer == gone.subject);
                removed.extend(authorities.extract_if(.., is_below));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{
        BasicConstraints, CertificateParams, CertificateRevocationListParams, DistinguishedName, DnType,
        DnValue, IsCa, Issuer, KeyIdMethod, KeyPair, RevokedCertParams, date_time_ymd,
    };

    use super::*;

    struct Made {
        der: Vec<u8>,
        issuer: Issuer<'static, KeyPair>,
    }

    fn made(name: impl Into<DnValue>, serial: u64, by: Option<&Made>) -> Made {
        made_with([(DnType::CommonName, name.into())], serial, by)
    }

    fn made_with(name: impl IntoIterator<Item = (DnType, DnValue)>, serial: u64, by: Option<&Made>) -> Made {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        for (kind, value) in name {
            params.distinguished_name.push(kind, value);
        }
        params.serial_number = Some(serial.into());
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate().unwrap();
        let certificate =
            by.map_or_else(|| params.self_signed(&key), |by| params.signed_by(&key, &by.issuer));
        Made { der: certificate.unwrap().der().to_vec(), issuer: Issuer::new(params, key) }
    }

    fn list(by: &Made, serials: &[u64]) -> Vec<u8> {
        let revoked = |serial: &u64| RevokedCertParams {
            serial_number: (*serial).into(),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: Some(rcgen::RevocationReason::KeyCompromise),
            invalidity_date: None,
        };
        let params = CertificateRevocationListParams {
            this_update: date_time_ymd(2020, 1, 1),
            next_update: date_time_ymd(2020, 2, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: serials.iter().map(revoked).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        params.signed_by(&by.issuer).unwrap().der().to_vec()
    }

    #[test]
    fn every_list_revokes_the_certificates_of_its_issuer_whichever_key_has_signed_them() {
        let [old, renewed, other] = ["root", "root", "other"].map(|name| made(name, 1, None));
        let mut revoked = Revoked::default();
        for serials in [&[7][..], &[], &[200]] {
            revoked.add(&list(&old, serials)).unwrap();
        }
        for (serial, by, expected) in
            [(7, &old, true), (200, &old, true), (8, &old, false), (7, &renewed, true), (7, &other, false)]
        {
            assert_eq!(revoked.contains(&made("ann", serial, Some(by)).der), expected, "{serial}");
        }
    }

    #[test]
    fn a_list_applies_however_it_encodes_its_issuers_name() {
        let name = "Acme Root";
        let certificate = made("ann", 7, Some(&made(name, 1, None)));
        for spelling in [
            DnValue::PrintableString(name.try_into().unwrap()),
            DnValue::Ia5String(name.try_into().unwrap()),
            DnValue::TeletexString(name.try_into().unwrap()),
            DnValue::BmpString(name.try_into().unwrap()),
            DnValue::UniversalString(name.try_into().unwrap()),
            " ACME  root".into(),
        ] {
            let mut revoked = Revoked::default();
            revoked.add(&list(&made(spelling.clone(), 1, None), &[7])).unwrap();
            assert!(revoked.contains(&certificate.der), "{spelling:?}");
        }
    }

    #[test]
    fn the_kinds_of_a_names_attributes_matter_and_their_order_does_not() {
        let authority =
            |name: [(DnType, &str); 2]| made_with(name.map(|(kind, value)| (kind, value.into())), 1, None);
        let mut revoked = Revoked::default();
        revoked
            .add(&list(&authority([(DnType::CommonName, "a"), (DnType::OrganizationName, "b")]), &[7]))
            .unwrap();
        let reordered = authority([(DnType::OrganizationName, "b"), (DnType::CommonName, "a")]);
        let other = authority([(DnType::OrganizationName, "a"), (DnType::CommonName, "b")]);
        assert_eq!(
            [reordered, other].map(|by| revoked.contains(&made("ann", 7, Some(&by)).der)),
            [true, false]
        );
    }

    #[test]
    fn a_list_must_come_from_an_authority_in_the_file_or_from_the_issuer_of_one() {
        let root = made("root", 1, None);
        let middle = made("middle", 2, Some(&root));
        let check = |by: &Made, serials: &[u64], file: &Made| {
            let mut revoked = Revoked::default();
            revoked.add(&list(by, serials)).unwrap();
            revoked.check_issuers(&[&file.der])
        };
        for serials in [&[][..], &[7]] {
            check(&root, serials, &root).unwrap();
            check(&root, serials, &middle).unwrap();
            let error = check(&middle, serials, &root).unwrap_err().to_string();
            assert!(error.contains("\"CN=middle\" matches no authority"), "{error}");
        }
    }

    #[test]
    fn a_revoked_authority_is_removed_with_those_below_it() {
        let root = made("root", 1, None);
        let lost = made("lost", 2, Some(&root));
        let below = made("below", 3, Some(&lost));
        let beside = made("beside", 4, Some(&root));
        let mut revoked = Revoked::default();
        revoked.add(&list(&root, &[2])).unwrap();
        let mut authorities = vec![&below.der, &root.der, &lost.der, &beside.der];
        revoked.remove_from(&mut authorities);
        assert_eq!(authorities, [&root.der, &beside.der]);
    }

    #[test]
    fn a_truncated_list_is_refused() {
        let whole = list(&made("root", 1, None), &[2]);
        assert!((0..whole.len()).all(|end| Revoked::default().add(&whole[..end]).is_err()));
    }
}
