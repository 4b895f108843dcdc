//! Finds the server and the credentials where the AWS command line does.

use std::fs::File;
use std::io;

use object_store::aws::AmazonS3Builder;
use trellis_model::s3::{Endpoint, InvalidAddress, Region};
use trellis_proto::text;

use crate::profile::{self, Section};

const ACCESS_KEY_ID: &str = "AWS_ACCESS_KEY_ID";
const SECRET_ACCESS_KEY: &str = "AWS_SECRET_ACCESS_KEY";
const SESSION_TOKEN: &str = "AWS_SESSION_TOKEN";
const METADATA_DISABLED: &str = "AWS_EC2_METADATA_DISABLED";
const DEFAULT_PROFILE: &str = "default";
const MAX_CREDENTIAL_BYTES: usize = 16 << 10;
const MAX_FILE_BYTES: u64 = 1 << 20;

/// What is wrong with the configuration. No message quotes a credential.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// Neither the variables nor the profile have any.
    #[error(
        "no S3 credentials; set {ACCESS_KEY_ID} and {SECRET_ACCESS_KEY}, or put them in ~/.aws/credentials. With \
         sudo, use `sudo env AWS_SHARED_CREDENTIALS_FILE=FILE trellis ...`. To use the role of an EC2 instance, set \
         {METADATA_DISABLED}=false"
    )]
    NoCredentials,
    /// Only one half of the key pair is given.
    #[error("incomplete S3 credentials: {0} is missing")]
    Missing(&'static str),
    /// A credential cannot be sent in a header.
    #[error("{0} must have at most {MAX_CREDENTIAL_BYTES} printable ASCII characters")]
    Malformed(&'static str),
    /// `AWS_PROFILE` is in neither file.
    #[error("the AWS profile {0:?} does not exist")]
    UnknownProfile(String),
    /// The endpoint or the region is invalid.
    #[error("invalid {0}: {1}")]
    Address(&'static str, InvalidAddress),
    /// A profile or the CA bundle cannot be read.
    #[error("cannot read {0}: {1}")]
    File(String, io::Error),
}

/// How requests are authenticated. It has no `Debug`, so that it cannot be logged.
pub struct Credentials(Provider);

enum Provider {
    Keys { id: String, secret: String, token: Option<String> },
    InstanceRole,
}

impl Credentials {
    /// From `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY` and `AWS_SESSION_TOKEN`. Without them, the instance's role is
    /// used only if `AWS_EC2_METADATA_DISABLED` is `false`.
    pub fn from_variables(variable: impl Fn(&str) -> Option<String>) -> Result<Option<Self>, ConfigError> {
        Ok(Self::keys(&variable)?.or_else(|| Self::instance_role(&variable)))
    }

    fn keys(variable: &impl Fn(&str) -> Option<String>) -> Result<Option<Self>, ConfigError> {
        let checked = |name: &'static str| {
            let value = variable(name).unwrap_or_default();
            let value = value.trim();
            if value.len() > MAX_CREDENTIAL_BYTES || !value.bytes().all(|byte| matches!(byte, b' '..=b'~')) {
                return Err(ConfigError::Malformed(name));
            }
            Ok((!value.is_empty()).then(|| value.to_owned()))
        };
        match (checked(ACCESS_KEY_ID)?, checked(SECRET_ACCESS_KEY)?) {
            (Some(id), Some(secret)) => Ok(Some(Self(Provider::Keys { id, secret, token: checked(SESSION_TOKEN)? }))),
            (Some(_), None) => Err(ConfigError::Missing(SECRET_ACCESS_KEY)),
            (None, Some(_)) => Err(ConfigError::Missing(ACCESS_KEY_ID)),
            (None, None) => Ok(None),
        }
    }

    fn instance_role(variable: &impl Fn(&str) -> Option<String>) -> Option<Self> {
        variable(METADATA_DISABLED)?.trim().eq_ignore_ascii_case("false").then_some(Self(Provider::InstanceRole))
    }

    pub(crate) fn apply(&self, builder: AmazonS3Builder) -> AmazonS3Builder {
        // A builder without keys asks the instance metadata service.
        let Provider::Keys { id, secret, token } = &self.0 else { return builder };
        let builder = builder.with_access_key_id(id).with_secret_access_key(secret);
        match token {
            Some(token) => builder.with_token(token),
            None => builder,
        }
    }
}

/// How to reach a server.
pub struct Config {
    /// `None` for AWS.
    pub endpoint: Option<Endpoint>,
    /// Also selects the endpoint of AWS.
    pub region: Region,
    /// The certificates to trust instead of the system's.
    pub ca_pem: Option<Vec<u8>>,
    pub(crate) credentials: Credentials,
}

impl Config {
    /// For AWS, in the default region.
    pub fn new(credentials: Credentials) -> Self {
        Self { endpoint: None, region: Region::default(), ca_pem: None, credentials }
    }

    /// From the `AWS_*` variables, and from the profile for those that are not set.
    pub fn from_environment() -> Result<Self, ConfigError> {
        Self::resolve(&|name: &str| {
            let value = std::env::var_os(name).filter(|value| !value.is_empty())?;
            Some(value.to_string_lossy().into_owned())
        })
    }

    fn resolve(variable: &impl Fn(&str) -> Option<String>) -> Result<Self, ConfigError> {
        let profile = load_profile(variable)?;
        let property = |name: &str| profile.get(&name.to_ascii_lowercase()).cloned();
        let first = |variables: &[&str], properties: &[&str]| {
            let from_profile = || properties.iter().copied().find_map(property);
            variables.iter().copied().find_map(variable).or_else(from_profile)
        };
        let credentials = match Credentials::keys(variable)? {
            Some(keys) => Some(keys),
            None => Credentials::keys(&property)?.or_else(|| Credentials::instance_role(variable)),
        };
        let mut config = Self::new(credentials.ok_or(ConfigError::NoCredentials)?);
        let endpoint_variables = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];
        if let Some(endpoint) = first(&endpoint_variables, &["s3.endpoint_url", "endpoint_url"]) {
            config.endpoint = Some(endpoint.parse().map_err(|why| ConfigError::Address("AWS_ENDPOINT_URL", why))?);
        }
        if let Some(region) = first(&["AWS_REGION", "AWS_DEFAULT_REGION"], &["region"]) {
            config.region = region.parse().map_err(|why| ConfigError::Address("AWS_REGION", why))?;
        }
        if let Some(path) = first(&["AWS_CA_BUNDLE"], &["ca_bundle"]) {
            config.ca_pem = Some(read(&path).map_err(|error| ConfigError::File(path, error))?.into_bytes());
        }
        Ok(config)
    }
}

fn load_profile(variable: &impl Fn(&str) -> Option<String>) -> Result<Section, ConfigError> {
    let home = if cfg!(windows) { "USERPROFILE" } else { "HOME" };
    let file = |path_variable: &str, name: &str| {
        let path = variable(path_variable).or_else(|| Some(format!("{}/.aws/{name}", variable(home)?)));
        let Some(path) = path else { return Ok(String::new()) };
        match read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
            other => other.map_err(|error| ConfigError::File(path, error)),
        }
    };
    let name = variable("AWS_PROFILE").unwrap_or_else(|| DEFAULT_PROFILE.to_owned());
    let config = file("AWS_CONFIG_FILE", "config")?;
    let sections = [
        profile::section(&config, &format!("profile {name}")).or_else(|| profile::section(&config, &name)),
        profile::section(&file("AWS_SHARED_CREDENTIALS_FILE", "credentials")?, &name),
    ];
    if name != DEFAULT_PROFILE && sections.iter().all(Option::is_none) {
        return Err(ConfigError::UnknownProfile(name));
    }
    let mut merged: Section = sections.into_iter().flatten().flatten().collect();
    let services = merged.get("services").and_then(|name| profile::section(&config, &format!("services {name}")));
    merged.extend(services.unwrap_or_default());
    Ok(merged)
}

fn read(path: &str) -> io::Result<String> {
    text::read_keeping_line_ends(File::open(path)?, MAX_FILE_BYTES)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;

    use super::*;

    /// The configuration or the error, as text. No client is created.
    fn resolved(variables: &[(&str, &str)]) -> String {
        let variable = |name: &str| variables.iter().find(|(key, _)| *key == name).map(|(_, value)| value.to_string());
        let config = match Config::resolve(&variable) {
            Ok(config) => config,
            Err(error) => return error.to_string(),
        };
        let Provider::Keys { id, secret, token } = config.credentials.0 else { return "instance role".into() };
        let endpoint = config.endpoint.map(|endpoint| endpoint.to_string()).unwrap_or_default();
        format!("{id},{secret},{},{},{endpoint}", token.unwrap_or_default(), config.region)
    }

    #[test]
    fn the_instance_role_is_used_only_on_request() {
        assert!(resolved(&[]).starts_with("no S3 credentials"));
        assert!(resolved(&[(METADATA_DISABLED, "true"), (ACCESS_KEY_ID, " ")]).starts_with("no S3 credentials"));
        assert!(Credentials::from_variables(|_| None).unwrap().is_none());
        assert_eq!(resolved(&[(METADATA_DISABLED, "false")]), "instance role");
    }

    #[test]
    fn a_bad_value_is_named_but_not_quoted() {
        for (variable, why) in [
            ((ACCESS_KEY_ID, ""), "AWS_ACCESS_KEY_ID is missing"),
            ((SESSION_TOKEN, "hunter2\nx"), "AWS_SESSION_TOKEN must have"),
            (("AWS_ENDPOINT_URL", "https://id:hunter2@s3.example"), "must not contain credentials"),
            (("AWS_REGION", "a/b"), "invalid AWS_REGION"),
            (("AWS_PROFILE", "work"), "\"work\" does not exist"),
            (("AWS_CA_BUNDLE", "/dev/zero"), "larger than the limit"),
        ] {
            let error = resolved(&[variable, (ACCESS_KEY_ID, "id"), (SECRET_ACCESS_KEY, "hunter2")]);
            assert!(error.contains(why) && !error.contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn variables_take_precedence_over_the_profile() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join(".aws")).unwrap();
        let credentials = "\u{feff}[default]\r\naws_access_key_id = a\r\naws_secret_access_key = b=\r\naws_session_token=t\r\n\
            [work]\nAWS_ACCESS_KEY_ID=c\n# aws_access_key_id=old\naws_secret_access_key=d\n";
        let config = "[default]\nregion = eu-west-1\n[profile work]\nservices = own\n\
            [services own]\ns3 =\n  endpoint_url = https://s3.example\nsts =\n  endpoint_url = https://sts.example\n";
        fs::write(dir.path().join(".aws/credentials"), credentials).unwrap();
        fs::write(dir.path().join(".aws/config"), config).unwrap();
        let home = ("HOME", dir.path().to_str().unwrap());
        assert_eq!(resolved(&[home]), "a,b=,t,eu-west-1,");
        assert_eq!(resolved(&[home, ("AWS_PROFILE", "work")]), "c,d,,us-east-1,https://s3.example");
        let variables = [home, (ACCESS_KEY_ID, "e"), (SECRET_ACCESS_KEY, "f\n"), ("AWS_REGION", "auto")];
        assert_eq!(resolved(&variables), "e,f,,auto,");
    }
}
