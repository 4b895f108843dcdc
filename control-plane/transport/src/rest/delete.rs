//! Delete and deletecollection.

use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::StatusCode;
use serde::Deserialize;
use trellis_apiserver::ops::delete::{DeleteArgs, Propagation};
use trellis_apiserver::ops::{ApiError, Target, WriteOptions};
use trellis_model::field::Path;
use trellis_model::k8s_openapi::apimachinery::pkg::apis::meta::v1::DeleteOptions;
use trellis_model::{FieldError, Resource};

use super::error::object_details;
use super::list_options::{self, catch_up};
use super::request::dry_run;
use super::view::View;
use super::{Error, Request, Response, Result, State, body, read, response};

/// Deletions of one collection that are in flight together, and so can share a disk write.
const CONCURRENT_DELETES: usize = 32;
const ORPHANED_PODS: &str = "child pods are preserved by default when jobs are deleted; set \
    propagationPolicy=Background to remove them or set propagationPolicy=Orphan to suppress this warning";

pub(super) fn supports_collection(kind: Resource) -> bool {
    kind != Resource::Namespace
}

/// Kubernetes answers the removal of these kinds with the object, and that of all others with a `Status`.
fn returns_removed_object(kind: Resource) -> bool {
    matches!(
        (kind.group(), kind.plural()),
        ("", "pods" | "podtemplates" | "services" | "serviceaccounts" | "resourcequotas")
            | ("", "persistentvolumes" | "persistentvolumeclaims")
            | ("storage.k8s.io", "storageclasses" | "csidrivers" | "csinodes")
            | ("storage.k8s.io", "volumeattachments" | "volumeattributesclasses")
            | ("resource.k8s.io", _)
    )
}

/// A deletion as the operations take it.
pub(super) struct Deletion {
    pub args: DeleteArgs,
    pub options: WriteOptions,
    warnings: Vec<String>,
}

impl Deletion {
    /// Fields of `body` take precedence over query parameters.
    pub fn new(request: &Request, kind: Resource, body: DeleteOptions) -> Result<Self> {
        let query = &request.query;
        let policy = body.propagation_policy.as_deref().or(query.get("propagationPolicy"));
        let legacy = body.orphan_dependents.or(query.get("orphanDependents").map(|_| query.flag("orphanDependents")));
        let field = Path::new("propagationPolicy");
        let invalid = |cause| Err(Error::invalid_options("DeleteOptions", cause));
        let (orphan, foreground) = match (policy, legacy) {
            (Some(policy), Some(_)) => {
                let why = "orphanDependents and deletionPropagation cannot be both set";
                return invalid(FieldError::invalid(&field, policy, why));
            }
            (Some("Orphan"), _) => (true, false),
            (Some("Foreground"), _) => (false, true),
            (Some("Background"), _) => (false, false),
            (Some(other), _) => {
                return invalid(FieldError::not_supported(&field, other, &["Foreground", "Background", "Orphan"]));
            }
            (None, Some(orphan)) => (orphan, false),
            (None, None) => (false, false),
        };
        let otherwise = if policy.is_some() || legacy.is_some() {
            Propagation::Background
        } else if kind == Resource::Job || kind == Resource::ReplicationController {
            // These two keep the default of early Kubernetes releases.
            Propagation::OrphanByDefault
        } else {
            Propagation::Unspecified
        };
        let by_default = kind == Resource::Job && policy.is_none() && legacy.is_none();
        let warnings = by_default.then(|| ORPHANED_PODS.to_owned()).into_iter().collect();

        let preconditions = body.preconditions.unwrap_or_default();
        let revision = match preconditions.resource_version.as_deref() {
            None | Some("") => 0,
            Some("0") => {
                let why = "Precondition failed: no object has the resourceVersion 0";
                return Err(Error::new(StatusCode::CONFLICT, "Conflict", why));
            }
            Some(text) => text.parse().ok().filter(|revision| *revision > 0).ok_or_else(|| {
                Error::bad_request(format!("preconditions.resourceVersion {text:?} is not a resource version"))
            })?,
        };
        let grace = body.grace_period_seconds.or(query.number("gracePeriodSeconds")?);
        let grace_seconds = grace.map(|seconds| if seconds < 0 { 1 } else { seconds });
        let mut options = request.write_options()?;
        options.dry_run |= dry_run("DeleteOptions", body.dry_run.iter().flatten().map(String::as_str))?;
        let uid = preconditions.uid.unwrap_or_default();
        Ok(Self { args: DeleteArgs { grace_seconds, uid, revision, orphan, foreground, otherwise }, options, warnings })
    }

    async fn read(request: &mut Request, kind: Resource) -> Result<Self> {
        let json = request.json().await?;
        let body = if json.is_empty() { None } else { body::decode("DeleteOptions", &json)? };
        Self::new(request, kind, body.unwrap_or_default())
    }
}

pub(super) async fn delete(state: &State, mut request: Request, target: &Target, view: &View) -> Result<Response> {
    #[derive(Default, Deserialize)]
    struct Identified {
        metadata: Uid,
    }
    #[derive(Default, Deserialize)]
    struct Uid {
        uid: String,
    }

    let Deletion { args, options, mut warnings } = Deletion::read(&mut request, target.kind).await?;
    let deleted = state.ops.delete(&request.caller, target, &args, &options).await;
    let mut deleted = deleted.map_err(|error| Error::from(error).warned(&options))?;
    warnings.append(&mut deleted.answer.warnings);
    let mut response = if deleted.removed && !returns_removed_object(target.kind) {
        let object: Identified = serde_json::from_slice(&deleted.answer.json).unwrap_or_default();
        let mut details = object_details(&target.kind.qualified_plural(), &target.name);
        details["uid"] = object.metadata.uid.into();
        response::success(StatusCode::OK, Some(details))
    } else {
        view.respond(StatusCode::OK, deleted.answer.json, deleted.answer.revision)?
    };
    response::warn(&mut response, &warnings);
    Ok(response)
}

/// Deletes what a list with the same parameters returns, and answers with that list. Not atomic.
pub(super) async fn delete_collection(
    state: &State,
    mut request: Request,
    target: &Target,
    view: View,
) -> Result<Response> {
    let deletion = Deletion::read(&mut request, target.kind).await?;
    let (args, at_least) = list_options::for_list(&request.query)?;
    catch_up(state, at_least).await?;
    let selection = state.ops.select(&request.caller, target, &args).await?;
    let (caller, deletion) = (&request.caller, &deletion);
    let delete_one = |target: Target| async move {
        match state.ops.delete(caller, &target, &deletion.args, &deletion.options).await {
            Ok(_) | Err(ApiError::NotFound { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    };
    let targets: Vec<Target> =
        selection.keys().map(|key| Target::new(target.kind, &*key.namespace, &*key.name)).collect();
    stream::iter(targets).map(delete_one).buffer_unordered(CONCURRENT_DELETES).try_collect::<()>().await?;
    let mut response = read::render_list(selection, view).await?;
    response::warn(&mut response, &[deletion.warnings.clone(), deletion.options.notes.warnings()].concat());
    Ok(response)
}
