//! JSON Web Tokens (RFC 7519), signed with ES256 only.
//!
//! One fixed algorithm on `ring` needs no library such as `jsonwebtoken`. The signature is verified before the
//! claims are read.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use ring::digest::{SHA256, digest};
use ring::error::KeyRejected;
use ring::rand::SystemRandom;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair, UnparsedPublicKey,
};
use serde_json::{Value, json};

/// Why no token can be signed or verified.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SigningKeyError {
    #[error("the cluster has no signing key yet")]
    Missing,
    #[error("failed to generate a token signing key")]
    NotGenerated,
    #[error("the signing key cannot be read: {0}")]
    Unreadable(KeyRejected),
    #[error("cannot store the signing key")]
    NotStored(#[source] store::CommitError),
    #[error("failed to sign the token")]
    SigningFailed,
}

/// Why a token was not signed by this cluster.
#[derive(Debug, thiserror::Error)]
pub(crate) enum JwtError {
    #[error("the token is not a valid JWT")]
    Malformed,
    #[error("the token is not signed with ES256")]
    WrongAlgorithm,
    #[error("the token was not signed by this cluster")]
    WrongSignature,
}

/// The bytes before a P-256 public key in a SubjectPublicKeyInfo (RFC 5480).
const SPKI_PREFIX: [u8; 26] = [
    0x30, 0x59, 0x30, 0x13, 0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01, 0x06, 0x08, 0x2a, 0x86,
    0x48, 0xce, 0x3d, 0x03, 0x01, 0x07, 0x03, 0x42, 0x00,
];

/// Signs tokens, and verifies tokens that were signed with the same key.
pub(crate) struct TokenSigner {
    key: EcdsaKeyPair,
    key_id: String,
}

impl TokenSigner {
    /// Generates a private key, encoded as PKCS #8.
    pub fn generate_key() -> Result<Vec<u8>, SigningKeyError> {
        let result = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &SystemRandom::new());
        result.map(|document| document.as_ref().to_vec()).map_err(|_| SigningKeyError::NotGenerated)
    }

    pub fn from_pkcs8(key: &[u8]) -> Result<Self, SigningKeyError> {
        let key = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, key, &SystemRandom::new());
        let key = key.map_err(SigningKeyError::Unreadable)?;
        let id = BASE64.encode(digest(&SHA256, &[&SPKI_PREFIX, key.public_key().as_ref()].concat()));
        Ok(Self { key, key_id: id })
    }

    /// Returns a signed token with these claims.
    pub fn sign(&self, claims: &Value) -> Result<String, SigningKeyError> {
        let header = json!({"alg": "ES256", "kid": self.key_id});
        let mut token =
            format!("{}.{}", BASE64.encode(header.to_string()), BASE64.encode(claims.to_string()));
        let signing_result = self.key.sign(&SystemRandom::new(), token.as_bytes());
        let signature = signing_result.map_err(|_| SigningKeyError::SigningFailed)?;
        token.push('.');
        BASE64.encode_string(signature, &mut token);
        Ok(token)
    }

    /// Returns the claims of a token if it was signed with this key.
    pub fn verify(&self, token: &str) -> Result<Value, JwtError> {
        let (signed_part, signature) = token.rsplit_once('.').ok_or(JwtError::Malformed)?;
        let (header, claims) = signed_part.split_once('.').ok_or(JwtError::Malformed)?;
        let decode = |part: &str| BASE64.decode(part).map_err(|_| JwtError::Malformed);
        let header: Value = serde_json::from_slice(&decode(header)?).map_err(|_| JwtError::Malformed)?;
        if header["alg"] != "ES256" {
            return Err(JwtError::WrongAlgorithm);
        }
        let key = UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, self.key.public_key().as_ref());
        key.verify(signed_part.as_bytes(), &decode(signature)?).map_err(|_| JwtError::WrongSignature)?;
        serde_json::from_slice(&decode(claims)?).map_err(|_| JwtError::Malformed)
    }

    /// Returns the public key as a JSON Web Key Set (RFC 7517).
    pub fn jwks(&self) -> Value {
        let point = self.key.public_key().as_ref();
        let (x, y) = (BASE64.encode(&point[1..33]), BASE64.encode(&point[33..65]));
        json!({"keys": [{"use": "sig", "kty": "EC", "kid": self.key_id, "crv": "P-256", "alg": "ES256", "x": x, "y": y}]})
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_own_tokens_are_accepted() {
        let signer = TokenSigner::from_pkcs8(&TokenSigner::generate_key().unwrap()).unwrap();
        let other_signer = TokenSigner::from_pkcs8(&TokenSigner::generate_key().unwrap()).unwrap();
        let token = signer.sign(&json!({"sub": "me"})).unwrap();
        assert_eq!(signer.verify(&token).unwrap()["sub"], "me");
        assert!(other_signer.verify(&token).is_err());
        let parts: Vec<&str> = token.split('.').collect();
        let forged_claims = BASE64.encode(json!({"sub": "admin"}).to_string());
        assert!(signer.verify(&format!("{}.{forged_claims}.{}", parts[0], parts[2])).is_err());
        let unsigned_header = BASE64.encode(json!({"alg": "none"}).to_string());
        assert!(signer.verify(&format!("{unsigned_header}.{forged_claims}.")).is_err());
        for invalid_token in ["", "..", "a.b", "a.b.c", &format!("{token}.x"), &"A".repeat(5000)] {
            assert!(signer.verify(invalid_token).is_err(), "{invalid_token}");
        }
        assert_eq!(signer.jwks()["keys"][0]["kid"], signer.key_id.as_str());
    }
}
