//! Signatures of JSON web tokens (RFC 7518), with keys from PEM files.

use actd_client::tls;
use aws_lc_rs::{
    hmac,
    rand::SystemRandom,
    signature::{
        self, EcdsaKeyPair, EcdsaSigningAlgorithm, Ed25519KeyPair, KeyPair, ParsedPublicKey, RsaKeyPair, RsaParameters,
        RsaSignatureEncoding, VerificationAlgorithm,
    },
};
use base64::{Engine, prelude::BASE64_STANDARD};

/// Signs and verifies messages with one algorithm and one key.
pub(crate) enum Signer {
    Secret(hmac::Key),
    /// Without a private key, it can only verify.
    KeyPair {
        private: Option<PrivateKey>,
        public: ParsedPublicKey,
    },
}

pub(crate) enum PrivateKey {
    Rsa(RsaKeyPair, &'static RsaSignatureEncoding),
    Ecdsa(EcdsaKeyPair),
    Ed25519(Ed25519KeyPair),
}

impl Signer {
    /// Creates the signer for a signature algorithm, such as `RS256`. `public` and `private` are the contents of the
    /// key files. A private key alone can sign and verify, a public key alone can only verify. If both are given, they
    /// must belong together. For HMAC, the private key's file contains the secret itself.
    pub(crate) fn new(method: &str, public: Option<&[u8]>, private: Option<&[u8]>) -> Result<Self, String> {
        let hmac = |algorithm| {
            let secret = private.filter(|secret| !secret.is_empty());
            let secret = secret.ok_or_else(|| format!("{method} needs a priv-key with the shared secret"))?;
            Ok(Self::Secret(hmac::Key::new(algorithm, secret)))
        };
        let rsa = |verification: &'static RsaParameters, encoding| {
            Self::key_pair("RSA", verification, public, private, |der| {
                let pair = RsaKeyPair::from_der(der).or_else(|_| RsaKeyPair::from_pkcs8(der)).ok()?;
                Some(PrivateKey::Rsa(pair, encoding))
            })
        };
        let ecdsa = |curve, algorithm: &'static EcdsaSigningAlgorithm| {
            Self::key_pair(curve, algorithm.verification_algorithm(), public, private, |der| {
                EcdsaKeyPair::from_private_key_der(algorithm, der).ok().map(PrivateKey::Ecdsa)
            })
        };
        match method {
            "HS256" => hmac(hmac::HMAC_SHA256),
            "HS384" => hmac(hmac::HMAC_SHA384),
            "HS512" => hmac(hmac::HMAC_SHA512),
            "RS256" => rsa(&signature::RSA_PKCS1_2048_8192_SHA256, &signature::RSA_PKCS1_SHA256),
            "RS384" => rsa(&signature::RSA_PKCS1_2048_8192_SHA384, &signature::RSA_PKCS1_SHA384),
            "RS512" => rsa(&signature::RSA_PKCS1_2048_8192_SHA512, &signature::RSA_PKCS1_SHA512),
            "PS256" => rsa(&signature::RSA_PSS_2048_8192_SHA256, &signature::RSA_PSS_SHA256),
            "PS384" => rsa(&signature::RSA_PSS_2048_8192_SHA384, &signature::RSA_PSS_SHA384),
            "PS512" => rsa(&signature::RSA_PSS_2048_8192_SHA512, &signature::RSA_PSS_SHA512),
            "ES256" => ecdsa("P-256", &signature::ECDSA_P256_SHA256_FIXED_SIGNING),
            "ES384" => ecdsa("P-384", &signature::ECDSA_P384_SHA384_FIXED_SIGNING),
            "ES512" => ecdsa("P-521", &signature::ECDSA_P521_SHA512_FIXED_SIGNING),
            "EdDSA" => Self::key_pair("Ed25519", &signature::ED25519, public, private, |der| {
                Ed25519KeyPair::from_pkcs8(der).ok().map(PrivateKey::Ed25519)
            }),
            "" => Err("sign-method is missing, for example sign-method=RS256".to_owned()),
            _ => Err(format!("unknown sign-method {method:?}")),
        }
    }

    /// Parses the given keys of one kind. If only the private key is given, the public key is derived from it.
    fn key_pair(
        kind: &str,
        verification: &'static dyn VerificationAlgorithm,
        public: Option<&[u8]>,
        private: Option<&[u8]>,
        parse_private: impl Fn(&[u8]) -> Option<PrivateKey>,
    ) -> Result<Self, String> {
        let unusable_key = |name: &str| format!("the {name} contains no usable {kind} key in PEM format");
        let parse_public = |der: &[u8]| {
            // Like etcd, accept a certificate instead of a public key.
            let key = tls::public_key(der).unwrap_or(der);
            ParsedPublicKey::new(verification, key).ok()
        };
        let private = private
            .map(|file| decode_pem(file).and_then(|der| parse_private(&der)).ok_or_else(|| unusable_key("priv-key")))
            .transpose()?;
        let public = public
            .map(|file| decode_pem(file).and_then(|der| parse_public(&der)).ok_or_else(|| unusable_key("pub-key")))
            .transpose()?;
        let public = match (public, &private) {
            (Some(public), _) => public,
            (None, Some(private)) => {
                ParsedPublicKey::new(verification, private.public_key()).map_err(|_| unusable_key("priv-key"))?
            }
            (None, None) => return Err(format!("a {kind} key is missing: set priv-key, pub-key or both")),
        };
        let signer = Self::KeyPair { private, public };
        if signer.sign(b"test").is_some_and(|signature| !signer.verify(b"test", &signature)) {
            return Err("pub-key and priv-key do not match".to_owned());
        }
        Ok(signer)
    }

    /// Signs a message. Returns `None` if there is no private key.
    pub(crate) fn sign(&self, message: &[u8]) -> Option<Vec<u8>> {
        match self {
            Self::Secret(key) => Some(hmac::sign(key, message).as_ref().to_vec()),
            Self::KeyPair { private, .. } => private.as_ref()?.sign(message),
        }
    }

    pub(crate) fn verify(&self, message: &[u8], signature: &[u8]) -> bool {
        match self {
            Self::Secret(key) => hmac::verify(key, message, signature).is_ok(),
            Self::KeyPair { public, .. } => public.verify_sig(message, signature).is_ok(),
        }
    }
}

impl PrivateKey {
    fn public_key(&self) -> &[u8] {
        match self {
            Self::Rsa(pair, _) => pair.public_key().as_ref(),
            Self::Ecdsa(pair) => pair.public_key().as_ref(),
            Self::Ed25519(pair) => pair.public_key().as_ref(),
        }
    }

    fn sign(&self, message: &[u8]) -> Option<Vec<u8>> {
        match self {
            Self::Rsa(pair, encoding) => {
                let mut signature = vec![0; pair.public_modulus_len()];
                pair.sign(*encoding, &SystemRandom::new(), message, &mut signature).ok()?;
                Some(signature)
            }
            Self::Ecdsa(pair) => Some(pair.sign(&SystemRandom::new(), message).ok()?.as_ref().to_vec()),
            Self::Ed25519(pair) => Some(pair.sign(message).as_ref().to_vec()),
        }
    }
}

/// Decodes the first block in a PEM file.
fn decode_pem(file: &[u8]) -> Option<Vec<u8>> {
    let text = std::str::from_utf8(file).ok()?;
    let (_, block) = text.split_once("-----BEGIN ")?;
    let (_, block) = block.split_once("-----")?;
    let (block, _) = block.split_once("-----END ")?;
    let digits: String = block.chars().filter(|c| !c.is_ascii_whitespace()).collect();
    BASE64_STANDARD.decode(digits).ok()
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::encoding::{AsDer, Pkcs8V1Der, PublicKeyX509Der};

    use super::*;

    macro_rules! keys {
        ($name:literal) => {
            (
                &include_bytes!(concat!("../../../tests/data/jwt/", $name, ".key"))[..],
                &include_bytes!(concat!("../../../tests/data/jwt/", $name, ".pub"))[..],
            )
        };
    }

    // The key files cover all formats that openssl writes. The public RSA key is in a certificate.
    #[test]
    fn private_keys_can_sign_but_public_keys_can_only_verify() {
        let (rsa, ed25519) = (keys!("rsa"), keys!("ed25519"));
        let methods = [
            ("RS256", rsa),
            ("RS384", rsa),
            ("RS512", rsa),
            ("PS256", rsa),
            ("PS384", rsa),
            ("PS512", rsa),
            ("ES256", keys!("p256")),
            ("ES384", keys!("p384")),
            ("ES512", keys!("p521")),
            ("EdDSA", ed25519),
        ];
        for (method, (private, public)) in methods {
            let both = Signer::new(method, Some(public), Some(private)).unwrap_or_else(|e| panic!("{method}: {e}"));
            let signing = Signer::new(method, None, Some(private)).unwrap_or_else(|e| panic!("{method}: {e}"));
            let verifying = Signer::new(method, Some(public), None).unwrap_or_else(|e| panic!("{method}: {e}"));
            let signature = signing.sign(b"message").expect("a private key");
            for signer in [&both, &signing, &verifying] {
                assert!(signer.verify(b"message", &signature), "{method}");
                assert!(!signer.verify(b"massage", &signature) && !signer.verify(b"message", b""), "{method}");
            }
            assert!(verifying.sign(b"message").is_none(), "{method}");
            let other = if method == "EdDSA" { rsa } else { ed25519 };
            assert!(Signer::new(method, None, Some(other.0)).is_err(), "{method} with a key of another kind");
            assert!(Signer::new(method, None, None).is_err_and(|e| e.contains("is missing")), "{method}");
        }
        for method in ["HS256", "HS384", "HS512"] {
            let hmac = Signer::new(method, None, Some(b"secret")).unwrap_or_else(|e| panic!("{method}: {e}"));
            let signature = hmac.sign(b"message").expect("a secret");
            assert!(hmac.verify(b"message", &signature) && !hmac.verify(b"massage", &signature), "{method}");
            assert!(Signer::new(method, Some(b"secret"), None).is_err());
        }
        assert!(Signer::new("none", None, None).is_err() && Signer::new("", None, None).is_err());
    }

    fn encode_pem(der: &[u8]) -> Vec<u8> {
        format!("-----BEGIN KEY-----\n{}\n-----END KEY-----\n", BASE64_STANDARD.encode(der)).into_bytes()
    }

    #[test]
    fn rsa_keys_in_other_formats_are_accepted() {
        let pair = RsaKeyPair::from_der(&decode_pem(keys!("rsa").0).unwrap()).unwrap();
        let pkcs1 = encode_pem(pair.public_key().as_ref());
        let spki: PublicKeyX509Der<'_> = pair.public_key().as_der().unwrap();
        let pkcs8: Pkcs8V1Der<'_> = pair.as_der().unwrap();
        for public in [pkcs1, encode_pem(spki.as_ref())] {
            assert!(Signer::new("RS256", Some(&public), Some(&encode_pem(pkcs8.as_ref()))).is_ok());
        }
    }

    #[test]
    fn keys_that_do_not_belong_together_are_refused() {
        let other = EcdsaKeyPair::generate(&signature::ECDSA_P256_SHA256_FIXED_SIGNING).unwrap();
        let file = encode_pem(other.public_key().as_ref());
        assert!(Signer::new("ES256", Some(&file), None).is_ok());
        let error = Signer::new("ES256", Some(&file), Some(keys!("p256").0)).err().unwrap_or_default();
        assert!(error.contains("do not match"), "{error}");
    }

    #[test]
    fn damaged_key_files_are_refused() {
        for file in
            ["", "x", "-----BEGIN PUBLIC KEY-----\nAAAA", "-----BEGIN PUBLIC KEY-----\nMIX\n-----END PUBLIC KEY-----"]
        {
            for method in ["RS256", "ES256", "EdDSA"] {
                assert!(Signer::new(method, Some(file.as_bytes()), None).is_err(), "{method}: {file}");
            }
        }
    }
}
