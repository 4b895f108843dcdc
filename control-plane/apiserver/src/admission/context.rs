//! What policies, webhooks and conversions need from the member that they run on.

use std::sync::Arc;

use trellis_model::Resource;
use trellis_model::resource::is_custom_group;
use trellis_store::Store;

use super::Admission;
use crate::auth::Auth;
use crate::backend::Backend;
use crate::crd::{Catalog, Definition};
use crate::error::ApiError;

pub(crate) struct Context {
    backend: Arc<dyn Backend>,
    admission: Admission,
    auth: Arc<Auth>,
}

impl Context {
    pub fn new(backend: Arc<dyn Backend>, admission: Admission) -> Self {
        let admission = admission.with_plugins(backend.store().clone());
        let auth = Arc::new(Auth::new(Arc::clone(&backend), admission.sealer().clone()));
        Self { backend, admission, auth }
    }

    pub fn store(&self) -> &Store {
        self.backend.store()
    }

    pub fn backend(&self) -> &dyn Backend {
        &*self.backend
    }

    pub fn admission(&self) -> &Admission {
        &self.admission
    }

    pub fn auth(&self) -> &Arc<Auth> {
        &self.auth
    }

    /// The served kind of this name. The group may be `GROUP/VERSION`.
    pub async fn resolve_kind(&self, group: &str, kind: &str) -> Result<Resource, ApiError> {
        let (bare, version) = group.split_once('/').unwrap_or((group, ""));
        if is_custom_group(bare)
            && let Some(found) = self.custom(version, |catalog| catalog.of_kind(self.store(), bare, kind)).await?
        {
            return Ok(found);
        }
        let built_in = Resource::from_group_kind(group, kind).or_else(|_| Resource::from_api_version_kind(group, kind));
        built_in.map_err(|error| ApiError::BadRequest(error.to_string()))
    }

    /// One version of the definition that `find` picks, with its schema compiled.
    pub async fn custom(
        &self,
        version: &str,
        find: impl Fn(&Catalog) -> Option<Arc<Definition>>,
    ) -> Result<Option<Resource>, ApiError> {
        let find = || find(self.admission().catalog()).filter(|definition| definition.version(version).is_some());
        let mut found = find();
        if found.is_none() {
            // Another member may have just established it.
            self.backend().read_barrier().await?;
            found = find();
        }
        let Some(definition) = found else { return Ok(None) };
        definition.compile().await;
        Ok(definition.version(version))
    }
}
