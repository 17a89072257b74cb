//! Computes the password hashes that are stored for users.

use aws_lc_rs::digest;
use base64::{
    Engine, alphabet,
    engine::{GeneralPurpose, GeneralPurposeConfig},
};
use bytes::Bytes;

use super::Error;

/// Work factor of bcrypt. It does not depend on the setting `--bcrypt-cost`, because all members must store the same
/// hash.
const BCRYPT_COST: u32 = 10;
/// Maximum length of a password. bcrypt would ignore all bytes after this length.
const PASSWORD_BYTES_MAX: usize = 72;

/// Like etcd, accepts base64 in which the unused bits of the last character are not zero.
const BASE64: GeneralPurpose =
    GeneralPurpose::new(&alphabet::STANDARD, GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true));

/// Returns the hash to store for a user. Since etcd 3.5, the log contains only the hash, `hash_base64`. Up to etcd 3.4,
/// the log contains the password itself, and every member hashes it. The salt is then derived from the unique
/// `request_id`, so that all members get the same hash.
pub(crate) fn stored_hash(password: &str, hash_base64: &str, request_id: u64) -> Result<Bytes, Error> {
    if password.is_empty() || !hash_base64.is_empty() {
        // Like etcd, ignore line breaks.
        let digits: Vec<u8> = hash_base64.bytes().filter(|byte| !b"\r\n".contains(byte)).collect();
        return BASE64.decode(digits).map(Bytes::from).map_err(|_| Error::UnusablePassword);
    }
    if password.len() > PASSWORD_BYTES_MAX {
        return Err(Error::UnusablePassword);
    }
    let digest = digest::digest(&digest::SHA256, &request_id.to_be_bytes());
    let salt = digest.as_ref()[..16].try_into().expect("a digest has 32 bytes");
    let parts = bcrypt::hash_with_salt(password, BCRYPT_COST, salt).expect("bcrypt accepts this cost");
    // Like etcd, mark the hash with the bcrypt version `2a`.
    Ok(parts.format_for_version(bcrypt::Version::TwoA).into())
}
