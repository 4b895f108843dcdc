//! A client for one bucket.

use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use object_store::aws::{AmazonS3, AmazonS3Builder, Checksum};
use object_store::list::{PaginatedListOptions, PaginatedListStore as _};
use object_store::path::Path;
use object_store::{BackoffConfig, ObjectStoreExt as _, RetryConfig};

use crate::config::Config;
use crate::crypto::Ring;
use crate::error::{Error, root_cause};
use crate::executor::{CancelOnDrop, Executor};
use crate::object::Object;
use crate::transport::Transport;
use crate::upload::Upload;

const RETRY: RetryConfig = RetryConfig {
    backoff: BackoffConfig { init_backoff: Duration::from_millis(500), max_backoff: Duration::from_secs(5), base: 3.0 },
    max_retries: 8,
    // From the first attempt, and a part takes 100 s at 2 Mbit/s. A signature is valid for five minutes.
    retry_timeout: Duration::from_secs(240),
};
const PAGE_KEYS: usize = 250;
const MAX_PAGES: usize = 1000;

/// A client for one bucket. Clones share its connections.
#[derive(Clone)]
pub struct Bucket {
    pub(crate) store: AmazonS3,
    /// The same, but it sends a checksum with each part of an upload, which Object Lock requires.
    pub(crate) checksumming_store: AmazonS3,
    pub(crate) transport: Transport,
    pub(crate) executor: Arc<Executor>,
}

/// An object in a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listed {
    /// The last segment of its key.
    pub name: String,
    /// Its size.
    pub bytes: u64,
}

impl Bucket {
    /// Sends no request.
    pub fn new(config: &Config, name: &str) -> Result<Self, Error> {
        let transport = Transport::new(config)?;
        let mut builder = AmazonS3Builder::new()
            .with_bucket_name(name)
            .with_region(config.region.to_string())
            .with_http_connector(transport.clone())
            .with_crypto_provider(Arc::new(Ring))
            .with_disable_bulk_delete(true)
            .with_retry(RETRY);
        if let Some(endpoint) = &config.endpoint {
            builder = builder.with_endpoint(endpoint.to_string());
        }
        let builder = config.credentials.apply(builder);
        let build = |builder: AmazonS3Builder| builder.build().map_err(|error| Error::Setup(root_cause(&error)));
        Ok(Self {
            store: build(builder.clone())?,
            checksumming_store: build(builder.with_checksum_algorithm(Checksum::SHA256))?,
            transport,
            executor: Arc::new(Executor::new()?),
        })
    }

    /// Lets another thread interrupt the blocking calls.
    pub fn cancel_on_drop(&self) -> CancelOnDrop {
        self.executor.cancel_on_drop()
    }

    /// Opens an object for reading.
    pub fn open(&self, key: &str) -> Result<Object, Error> {
        Object::open(self.clone(), path(key)?)
    }

    /// Also false if the bucket does not exist.
    pub fn exists(&self, key: &str) -> Result<bool, Error> {
        match self.open(key) {
            Ok(_) => Ok(true),
            Err(error) if error.status() == Some(StatusCode::NOT_FOUND) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Starts an upload, and so checks the endpoint, the bucket and the permission to write.
    pub fn upload(&self, key: &str) -> Result<Upload, Error> {
        let with_checksums = Self { store: self.checksumming_store.clone(), ..self.clone() };
        match Upload::start(with_checksums, path(key)?) {
            // Some servers predate checksums.
            Err(error) if matches!(error.status(), Some(StatusCode::BAD_REQUEST | StatusCode::NOT_IMPLEMENTED)) => {
                Upload::start(self.clone(), path(key)?)
            }
            started => started,
        }
    }

    /// The objects whose keys begin with `prefix` and have no slash after it.
    pub fn list(&self, prefix: &str) -> Result<Vec<Listed>, Error> {
        let directory = &prefix[..prefix.rfind('/').map_or(0, |slash| slash + 1)];
        let (mut listed, mut page_token) = (Vec::new(), None);
        for _ in 0..MAX_PAGES {
            let options = PaginatedListOptions {
                delimiter: Some("/".into()),
                max_keys: Some(PAGE_KEYS),
                page_token,
                ..PaginatedListOptions::default()
            };
            let (store, wanted) = (self.store.clone(), prefix.to_owned());
            let page = self.executor.spawn(async move { store.list_paginated(Some(&wanted), options).await }).wait()?;
            for object in &page.result.objects {
                let key: &str = object.location.as_ref();
                if key.strip_prefix(prefix).is_some_and(|rest| !rest.contains('/')) {
                    listed.push(Listed { name: key[directory.len()..].to_owned(), bytes: object.size });
                }
            }
            page_token = page.page_token.filter(|token| !token.is_empty());
            if page_token.is_none() {
                return Ok(listed);
            }
        }
        Err(Error::Limit(MAX_PAGES, "pages in a listing"))
    }

    /// Succeeds if the object is already gone.
    pub fn delete(&self, key: &str) -> Result<(), Error> {
        let (store, path) = (self.store.clone(), path(key)?);
        match self.executor.spawn(async move { store.delete(&path).await }).wait() {
            Err(error) if error.status() == Some(StatusCode::NOT_FOUND) => Ok(()),
            other => other,
        }
    }
}

/// `Path::from` would percent-encode some characters into the key itself.
fn path(key: &str) -> Result<Path, Error> {
    Path::parse(key).map_err(|error| Error::Setup(root_cause(&error)))
}
