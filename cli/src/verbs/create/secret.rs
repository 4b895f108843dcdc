//! `create secret`: those of any content, and the two whose content has a form.

mod tls;

use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::config_map::{self, Data};
use crate::error::{CliError, about};
use crate::kinds::Kind;

/// Where docker keeps the hub's password.
const HUB: &str = "https://index.docker.io/v1/";
const DOCKER_CONFIG: &str = ".dockerconfigjson";
/// A Secret holds 1 MiB, which is twice as long in UTF-16.
const MAX_FILE_BYTES: u64 = 2 << 20;

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// generic (the default), docker-registry or tls, then the name of the Secret
    #[arg(value_name = "[TYPE] NAME", required = true)]
    words: Vec<String>,
    #[command(flatten)]
    data: Data,
    #[command(flatten)]
    parts: Parts,
}

pub(crate) fn object(args: &Args) -> Result<Value, CliError> {
    let (sort, name) = Sort::named(&args.words.iter().map(String::as_str).collect::<Vec<_>>())?;
    let mut object = json!({"metadata": {"name": name}});
    if sort == Sort::Generic {
        config_map::fill(&args.data, Kind::SECRET, &mut object)?;
    } else if !(args.data.from_literal.is_empty() && args.data.from_env_file.is_empty()) {
        return Err(CliError::Usage("--from-literal and --from-env-file are for a generic Secret".to_owned()));
    }
    args.parts.fill(sort, &args.data.from_file, &mut object)?;
    Ok(object)
}

// Flags of docker-registry and tls Secrets.
#[derive(clap::Args, Debug)]
struct Parts {
    /// Registry of a docker-registry Secret [default: Docker Hub's]
    #[arg(long, value_name = "URL", requires = "docker_username")]
    docker_server: Option<String>,
    /// Registry user name
    #[arg(long, value_name = "NAME", requires = "docker_password")]
    docker_username: Option<String>,
    /// Registry password or token
    #[arg(long, value_name = "TEXT", requires = "docker_username")]
    docker_password: Option<String>,
    /// Registry email address
    #[arg(long, value_name = "ADDRESS", requires = "docker_username")]
    docker_email: Option<String>,
    /// Certificate of a tls Secret (PEM)
    #[arg(long, value_name = "FILE", requires = "key")]
    cert: Option<PathBuf>,
    /// Private key of a tls Secret (PEM)
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
    /// Type of a generic Secret [default: Opaque]
    #[arg(long = "type", value_name = "TYPE")]
    kind: Option<String>,
}

/// kubectl's sub-commands of `create secret`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sort {
    Generic,
    DockerRegistry,
    Tls,
}

impl Sort {
    /// What `create secret` is given, and the Secret's name: without a sort it is generic.
    fn named<'a>(words: &[&'a str]) -> Result<(Self, &'a str), CliError> {
        match words {
            [name] if Self::called(name).is_none() => Ok((Self::Generic, *name)),
            [sort, name] => match Self::called(sort) {
                Some(sort) => Ok((sort, *name)),
                None => Err(CliError::Usage(format!(
                    "the type must be generic, docker-registry or tls, not {sort:?}; for others use `trellis create -f FILE`"
                ))),
            },
            _ => Err(CliError::Usage("exactly one NAME is required for a Secret".to_owned())),
        }
    }

    fn called(word: &str) -> Option<Self> {
        match word {
            "generic" => Some(Self::Generic),
            "docker-registry" => Some(Self::DockerRegistry),
            "tls" => Some(Self::Tls),
            _ => None,
        }
    }
}

impl Parts {
    /// Adds to a Secret of that sort what makes it one. `files` are those of `--from-file`.
    fn fill(&self, sort: Sort, files: &[String], secret: &mut Value) -> Result<(), CliError> {
        let unfit = |option: &str, of: &str| Err(CliError::Usage(format!("{option} is for a {of} Secret")));
        match sort {
            _ if sort != Sort::DockerRegistry && self.docker_username.is_some() => {
                unfit("--docker-username", "docker-registry")
            }
            _ if sort != Sort::Tls && self.cert.is_some() => unfit("--cert", "tls"),
            _ if sort != Sort::Generic && self.kind.is_some() => unfit("--type", "generic"),
            Sort::Generic => {
                if let Some(kind) = &self.kind {
                    secret["type"] = json!(kind);
                }
                Ok(())
            }
            Sort::DockerRegistry => {
                secret["type"] = json!("kubernetes.io/dockerconfigjson");
                secret["data"] = json!({ DOCKER_CONFIG: STANDARD.encode(self.docker_config(files)?) });
                Ok(())
            }
            Sort::Tls => {
                let (Some(cert), Some(key), []) = (&self.cert, &self.key, files) else {
                    let told = "a tls Secret needs --cert=FILE and --key=FILE, and nothing else";
                    return Err(CliError::Usage(told.to_owned()));
                };
                let pair = tls::KeyPair::read(cert, key)?;
                secret["type"] = json!("kubernetes.io/tls");
                secret["data"] =
                    json!({ "tls.crt": STANDARD.encode(pair.chain), "tls.key": STANDARD.encode(pair.key) });
                Ok(())
            }
        }
    }

    fn docker_config(&self, files: &[String]) -> Result<Vec<u8>, CliError> {
        match (&self.docker_username, &self.docker_password, files) {
            (Some(username), Some(password), []) => {
                let mut auth = json!({
                    "username": username, "password": password, "auth": STANDARD.encode(format!("{username}:{password}")),
                });
                if let Some(email) = &self.docker_email {
                    auth["email"] = json!(email);
                }
                let server = self.docker_server.as_deref().unwrap_or(HUB);
                Ok(json!({ "auths": { server: auth } }).to_string().into_bytes())
            }
            (None, _, [file]) => {
                let path = PathBuf::from(file.strip_prefix(&format!("{DOCKER_CONFIG}=")).unwrap_or(file));
                let text = read(&path)?;
                let config = serde_json::from_str(&text).map_err(|e| about(&path)(format!("invalid JSON: {e}")))?;
                if has_password(&config) {
                    return Ok(text.into_bytes());
                }
                // With a credential helper docker writes down only where it has been.
                Err(CliError::Local(format!(
                    "{}: the file contains no registry credentials; use --docker-username and --docker-password",
                    path.display()
                )))
            }
            _ => Err(CliError::Usage(
                "a docker-registry Secret needs either --docker-username and --docker-password, or \
                 --from-file=$HOME/.docker/config.json"
                    .to_owned(),
            )),
        }
    }
}

fn has_password(config: &Value) -> bool {
    let given = |auth: &Value, key: &str| auth[key].as_str().is_some_and(|text| !text.is_empty());
    let auths = config["auths"].as_object();
    auths.is_some_and(|auths| auths.values().any(|auth| given(auth, "auth") || given(auth, "username")))
}

fn read(path: &Path) -> Result<String, CliError> {
    trellis_proto::text::read_file(path, MAX_FILE_BYTES).map_err(about(path))
}
