//! The files of `create secret tls`.

use std::path::Path;

use trellis_diagnose::key_pair::{self, Flaw};

use crate::error::{CliError, about};

/// A certificate chain and its key, as PEM that OpenSSL and Go can read.
pub(super) struct KeyPair {
    pub chain: String,
    pub key: String,
}

impl KeyPair {
    pub(crate) fn read(chain_path: &Path, key_path: &Path) -> Result<Self, CliError> {
        let chain = read_pem(chain_path)?;
        let key = read_pem(key_path)?;
        key_pair::check(chain.as_bytes(), key.as_bytes()).map_err(|flaw| {
            let fix = match flaw {
                Flaw::EncodedTwice => "pass the PEM file itself",
                Flaw::Swapped => "exchange --cert and --key",
                _ => flaw.fix(),
            };
            CliError::Local(format!("--cert={} --key={}: {flaw}; {fix}", chain_path.display(), key_path.display()))
        })?;
        Ok(Self { chain, key })
    }
}

fn read_pem(path: &Path) -> Result<String, CliError> {
    // A chain that was joined from several files has a byte order mark before each.
    let text = super::read(path)?.replace('\u{feff}', "");
    for (line, number) in text.lines().zip(1..) {
        if is_misplaced_boundary(line) {
            return Err(about(path)(format!(
                "line {number}: BEGIN and END must each be alone on a line, not indented"
            )));
        }
    }
    Ok(text)
}

/// Some parsers skip such a block, and others refuse the file.
fn is_misplaced_boundary(line: &str) -> bool {
    let has_boundary = line.contains("-----BEGIN") || line.contains("-----END");
    let label = line.trim_end().strip_prefix("-----").and_then(|rest| rest.strip_suffix("-----"));
    has_boundary && label.is_none_or(|label| label.contains('-'))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::process::Command;

    use super::*;

    /// A self-signed certificate and its key, from `openssl req -newkey`.
    fn generate(algorithm: &str) -> KeyPair {
        let directory = tempfile::tempdir().unwrap();
        let arguments = format!("req -x509 -nodes -subj /CN=a -out crt -keyout key -newkey {algorithm}");
        let output = Command::new("openssl").args(arguments.split(' ')).current_dir(&directory).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        let read = |name| std::fs::read_to_string(directory.path().join(name)).unwrap();
        KeyPair { chain: read("crt"), key: read("key") }
    }

    fn read(chain: impl AsRef<[u8]>, key: impl AsRef<[u8]>) -> Result<KeyPair, CliError> {
        let directory = tempfile::tempdir().unwrap();
        let [chain_path, key_path] = ["crt", "key"].map(|name| directory.path().join(name));
        std::fs::write(&chain_path, chain).unwrap();
        std::fs::write(&key_path, key).unwrap();
        KeyPair::read(&chain_path, &key_path)
    }

    fn refusal(chain: &str, key: &str) -> String {
        read(chain, key).err().unwrap().to_string()
    }

    #[test]
    fn files_that_windows_saved_are_stored_as_plain_pem() {
        let own = generate("ed25519");
        let issuer = generate("ed25519");
        let saved = |pem: &str| format!("\u{feff}{}", pem.replace('\n', "\r\n"));
        let utf16_key: Vec<u8> = saved(&own.key).encode_utf16().flat_map(u16::to_le_bytes).collect();
        let stored = read(saved(&own.chain) + &saved(&issuer.chain), utf16_key).unwrap();
        assert_eq!(stored.chain, own.chain + &issuer.chain);
        assert_eq!(stored.key, own.key);
    }

    #[test]
    fn a_key_of_any_type_must_belong_to_its_certificate() {
        for algorithm in ["rsa:1024", "ec -pkeyopt ec_paramgen_curve:P-256", "ec -pkeyopt ec_paramgen_curve:P-521"] {
            let pair = generate(algorithm);
            assert!(read(&pair.chain, &pair.key).is_ok(), "{algorithm}");
            assert!(refusal(&pair.chain, &generate(algorithm).key).contains("does not belong"), "{algorithm}");
        }
    }

    #[test]
    fn what_a_server_cannot_read_is_refused() {
        let KeyPair { chain, key } = generate("ed25519");
        for (chain, key, cause) in [
            (String::new(), key.as_str(), "not a PEM certificate"),
            (key.clone(), &chain, "exchange --cert and --key"),
            (chain.clone(), "", "not an unencrypted PEM key"),
            (format!("{chain}{}", &chain[..100]), &key, "certificate 2 of the chain is damaged"),
            (format!("{}{chain}", chain.trim_end()), &key, "alone on a line"),
            (format!(" {chain}"), &key, "line 1: BEGIN and END"),
            (chain.replace('\n', "\r"), &key, "line 1: BEGIN and END"),
        ] {
            let error = refusal(&chain, key);
            assert!(error.contains(cause), "{cause}: {error}");
        }
    }
}
