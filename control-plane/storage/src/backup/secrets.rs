//! Reads the passphrase and the credentials of scheduled backups from their Secrets.

use std::collections::BTreeMap;

use anyhow::{Context as _, bail, ensure};
use trellis_apiserver::ops::{Ops, encode};
use trellis_backup::format::PASSPHRASE_BYTES;
use trellis_model::backup::{NAMESPACE, PASSPHRASE_KEY};
use trellis_model::s3::Endpoint;
use trellis_model::settings::{
    BACKUP_PASSPHRASE_SECRET, BACKUP_S3_ENDPOINT, BACKUP_S3_REGION, BACKUP_S3_SECRET, Settings,
};
use trellis_model::{AnyObject, Resource};
use trellis_proto::passphrase::{visible, without_line_breaks};
use trellis_restic::Repository;
use trellis_s3::{Config, Credentials};
use zeroize::Zeroizing;

const CA_KEY: &str = "ca.crt";
/// The keys that reach restic. Others, such as `RESTIC_PASSWORD_COMMAND`, would let a Secret start a program.
const S3_VARIABLES: [&str; 4] =
    ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_DEFAULT_REGION"];
const REPOSITORY_PASSWORD_KEY: &str = "RESTIC_PASSWORD";
const RESTIC_VARIABLES: [&str; 2] = ["RESTIC_REST_USERNAME", "RESTIC_REST_PASSWORD"];

type Data = BTreeMap<String, Zeroizing<Vec<u8>>>;

fn read(ops: &Ops, name: &str, create_flags: &str) -> anyhow::Result<Data> {
    let stored = ops.store().get(&encode::key_of(Resource::Secret, NAMESPACE, name)).with_context(|| {
        format!(
            "Secret {NAMESPACE}/{name} does not exist; create it with `trellis -n {NAMESPACE} create secret generic \
             {name} {create_flags}`"
        )
    })?;
    let AnyObject::Secret(secret) = encode::decode(&stored, ops.admission().sealer())? else {
        bail!("{NAMESPACE}/{name} is not a Secret");
    };
    Ok(secret.data.into_iter().flatten().map(|(key, value)| (key, Zeroizing::new(value.0))).collect())
}

fn stored_passphrase(ops: &Ops, settings: &Settings) -> anyhow::Result<Zeroizing<Vec<u8>>> {
    let name = settings.get(&BACKUP_PASSPHRASE_SECRET);
    let value = read(ops, &name, &format!("--from-file={PASSPHRASE_KEY}=FILE"))?.remove(PASSPHRASE_KEY);
    let stored = value.with_context(|| format!("Secret {NAMESPACE}/{name} has no key {PASSPHRASE_KEY:?}"))?;
    // A restore reads it from a terminal or the environment, where it cannot contain NUL.
    let is_valid = |text: &[u8]| PASSPHRASE_BYTES.contains(&text.len()) && !text.contains(&0);
    // Release 0.8.0 counted a byte order mark.
    ensure!(
        is_valid(&visible(&stored)) || is_valid(without_line_breaks(&stored)),
        "the passphrase in Secret {NAMESPACE}/{name} must have {} to {} bytes, none of them NUL",
        PASSPHRASE_BYTES.start(),
        PASSPHRASE_BYTES.end()
    );
    Ok(stored)
}

pub(super) fn passphrase(ops: &Ops, settings: &Settings) -> anyhow::Result<Zeroizing<Vec<u8>>> {
    Ok(visible(&stored_passphrase(ops, settings)?))
}

/// A value that may have come from a file.
fn text_of(value: &[u8]) -> Zeroizing<String> {
    Zeroizing::new(String::from_utf8_lossy(&visible(value)).trim().to_owned())
}

pub(super) fn s3_config(ops: &Ops, settings: &Settings) -> anyhow::Result<Config> {
    let name = settings.get(&BACKUP_S3_SECRET);
    let data = read(ops, &name, "--from-literal=AWS_ACCESS_KEY_ID=ID --from-file=AWS_SECRET_ACCESS_KEY=FILE")?;
    config_from(&data, settings).with_context(|| format!("Secret {NAMESPACE}/{name}"))
}

pub(super) fn repository(ops: &Ops, settings: &Settings, location: &str) -> anyhow::Result<Repository> {
    let mut repository = Repository::new(location, without_line_breaks(&stored_passphrase(ops, settings)?));
    if let Some(password) = read(ops, &settings.get(&BACKUP_PASSPHRASE_SECRET), "")?.get(REPOSITORY_PASSWORD_KEY) {
        repository.set_password(text_of(password).as_bytes());
    }
    let mut secrets = vec![(BACKUP_PASSPHRASE_SECRET, &RESTIC_VARIABLES[..])];
    if location.starts_with("s3:") {
        // Without keys, restic would ask for the role of an EC2 instance.
        s3_config(ops, settings)?;
        secrets.push((BACKUP_S3_SECRET, &S3_VARIABLES));
    }
    for (setting, variables) in secrets {
        let data = read(ops, &settings.get(&setting), "")?;
        for (name, value) in variables.iter().filter_map(|name| Some((name, data.get(*name)?))) {
            repository.set_variable(name, &text_of(value));
        }
    }
    Ok(repository)
}

/// Only an administrator may decide where the cluster's keys go, so the endpoint never comes from the Secret.
fn config_from(data: &Data, settings: &Settings) -> anyhow::Result<Config> {
    let text = |key: &str| data.get(key).map(|value| text_of(value).to_string());
    let credentials = Credentials::from_variables(text)?;
    let mut config =
        Config::new(credentials.context("the keys AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY are missing")?);
    config.endpoint = settings.get(&BACKUP_S3_ENDPOINT);
    config.region = settings.get(&BACKUP_S3_REGION);
    config.ca_pem = data.get(CA_KEY).map(|pem| pem.to_vec());
    for key in data.keys().filter(|key| key.starts_with("AWS_ENDPOINT")) {
        let named: Option<Endpoint> = text(key).and_then(|url| url.parse().ok());
        let agrees = named.is_some() && named == config.endpoint;
        ensure!(agrees, "{key} differs from the setting {}; change the setting", BACKUP_S3_ENDPOINT.name);
    }
    Ok(config)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_secret_needs_keys_and_cannot_choose_the_server() {
        let url = "https://s3.example";
        let pairs = [("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "secret\n"), ("AWS_ENDPOINT_URL", url)];
        let data = Data::from(pairs.map(|(key, value)| (key.to_owned(), value.as_bytes().to_vec().into())));
        let error = |data: &Data| config_from(data, &Settings::default()).err().unwrap().to_string();
        assert!(error(&Data::new()).contains("are missing"));
        assert!(error(&data).contains("backup-s3-endpoint"));
        let settings = Settings::from_iter([(BACKUP_S3_ENDPOINT.name.to_owned(), url.to_owned())]);
        assert_eq!(config_from(&data, &settings).unwrap().endpoint, url.parse().ok());
    }
}
