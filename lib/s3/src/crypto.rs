//! The hashes for request signing, from the `ring` that TLS already uses.

use object_store::client::{CryptoProvider, DigestAlgorithm, DigestContext, HmacContext, Signer, SigningAlgorithm};
use object_store::{Error, Result};
use ring::{digest, hmac};

#[derive(Debug)]
pub(crate) struct Ring;

impl CryptoProvider for Ring {
    fn digest(&self, algorithm: DigestAlgorithm) -> Result<Box<dyn DigestContext>> {
        let DigestAlgorithm::Sha256 = algorithm else { return Err(unsupported()) };
        Ok(Box::new(Hasher { context: digest::Context::new(&digest::SHA256), output: Vec::new() }))
    }

    fn hmac(&self, algorithm: DigestAlgorithm, secret: &[u8]) -> Result<Box<dyn HmacContext>> {
        let DigestAlgorithm::Sha256 = algorithm else { return Err(unsupported()) };
        let key = hmac::Key::new(hmac::HMAC_SHA256, secret);
        Ok(Box::new(Hasher { context: hmac::Context::with_key(&key), output: Vec::new() }))
    }

    fn sign(&self, _: SigningAlgorithm, _: &[u8]) -> Result<Box<dyn Signer>> {
        Err(unsupported())
    }
}

fn unsupported() -> Error {
    Error::NotSupported { source: "S3 requests are signed with HMAC-SHA256 only".into() }
}

struct Hasher<C> {
    context: C,
    output: Vec<u8>,
}

impl DigestContext for Hasher<digest::Context> {
    fn update(&mut self, data: &[u8]) {
        self.context.update(data);
    }

    fn finish(&mut self) -> Result<&[u8]> {
        self.output = self.context.clone().finish().as_ref().to_vec();
        Ok(&self.output)
    }
}

impl HmacContext for Hasher<hmac::Context> {
    fn update(&mut self, data: &[u8]) {
        self.context.update(data);
    }

    fn finish(&mut self) -> Result<&[u8]> {
        self.output = self.context.clone().sign().as_ref().to_vec();
        Ok(&self.output)
    }
}
