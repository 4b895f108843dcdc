//! The parameters of lists and watches, and what `resourceVersion` means for each.

use http::StatusCode;
use serde_json::json;
use trellis_apiserver::ops::SelectArgs;
use trellis_model::FieldError;
use trellis_model::field::Path;

use super::{Error, Query, Result, State};

const MATCH: &str = "resourceVersionMatch";

fn forbidden(field: &str, why: &str) -> Error {
    Error::invalid_options("ListOptions", FieldError::forbidden(&Path::new(field), why))
}

/// Waits until the local replica is new enough. Without a revision the read is linearizable; 0 accepts any state.
pub(super) async fn catch_up(state: &State, at_least: Option<u64>) -> Result<()> {
    let store = state.ops.store();
    if at_least.is_none_or(|wanted| wanted > store.revision()) {
        state.ops.backend().read_barrier().await?;
    }
    let (wanted, current) = (at_least.unwrap_or(0), store.revision());
    if wanted <= current {
        return Ok(());
    }
    // Informers recognize the cause and list again without a version.
    let cause = json!({"reason": "ResourceVersionTooLarge", "message": "Too large resource version"});
    let message = format!("Timeout: Too large resource version: {wanted}, current: {current}");
    Err(Error::new(StatusCode::GATEWAY_TIMEOUT, "Timeout", message).with_details(json!({"causes": [cause]})))
}

/// What to list, and the argument for [`catch_up`].
pub(super) fn for_list(query: &Query) -> Result<(SelectArgs, Option<u64>)> {
    let revision = query.number::<u64>("resourceVersion")?;
    let limit = query.number::<i64>("limit")?.map_or(0, |limit| usize::try_from(limit).unwrap_or(0));
    let continue_token = query.text("continue");
    if query.get("sendInitialEvents").is_some() {
        return Err(forbidden("sendInitialEvents", "sendInitialEvents is forbidden for list"));
    }
    let exact = match query.text(MATCH) {
        "" => limit > 0,
        _ if revision.is_none() => {
            return Err(forbidden(MATCH, "resourceVersionMatch is forbidden unless resourceVersion is provided"));
        }
        _ if !continue_token.is_empty() => {
            return Err(forbidden(MATCH, "resourceVersionMatch is forbidden when continue is provided"));
        }
        "Exact" if revision == Some(0) => {
            return Err(forbidden(MATCH, "resourceVersionMatch \"exact\" is forbidden for resourceVersion \"0\""));
        }
        "Exact" => true,
        "NotOlderThan" => false,
        other => {
            let cause = FieldError::not_supported(&Path::new(MATCH), other, &["Exact", "NotOlderThan", ""]);
            return Err(Error::invalid_options("ListOptions", cause));
        }
    };
    let specific = revision.filter(|revision| *revision > 0);
    if specific.is_some() && !continue_token.is_empty() {
        return Err(Error::bad_request("specifying resource version is not allowed when using continue"));
    }
    let args = SelectArgs {
        label_selector: query.text("labelSelector").to_owned(),
        field_selector: query.text("fieldSelector").to_owned(),
        limit,
        continue_token: continue_token.to_owned(),
        at_revision: specific.filter(|_| exact),
    };
    // Another member may have issued the token, at a revision that this one has not applied yet.
    Ok((args, revision.filter(|_| continue_token.is_empty())))
}

/// Where a watch starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Start {
    /// With an `ADDED` event for every object, from a state at least as new as the revision.
    Existing { at_least: u64, mark_end: bool },
    /// With the next change.
    Now,
    /// With the first change after the revision.
    After(u64),
}

pub(super) fn for_watch(query: &Query) -> Result<Start> {
    let revision = query.number::<u64>("resourceVersion")?.unwrap_or(0);
    let initial = query.get("sendInitialEvents").map(|_| query.flag("sendInitialEvents"));
    match (initial, query.text(MATCH)) {
        (Some(_), "NotOlderThan") | (None, "") => {}
        (Some(_), _) => {
            return Err(forbidden(MATCH, "sendInitialEvents requires setting resourceVersionMatch to NotOlderThan"));
        }
        (None, _) => {
            let why = "resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided";
            return Err(forbidden(MATCH, why));
        }
    }
    Ok(match (initial, revision) {
        (Some(true), at_least) => Start::Existing { at_least, mark_end: true },
        (None, 0) => Start::Existing { at_least: 0, mark_end: false },
        (Some(false), 0) => Start::Now,
        (_, revision) => Start::After(revision),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resource_versions_of_lists() {
        let parse = |text| for_list(&Query::parse(text)).map(|(args, at_least)| (at_least, args.at_revision)).ok();
        assert_eq!(parse("limit=5"), Some((None, None)));
        assert_eq!(parse("resourceVersion=0&limit=5"), Some((Some(0), None)));
        assert_eq!(parse("resourceVersion=7"), Some((Some(7), None)));
        assert_eq!(parse("resourceVersion=7&limit=5"), Some((Some(7), Some(7))));
        assert_eq!(parse("resourceVersion=7&limit=5&resourceVersionMatch=NotOlderThan"), Some((Some(7), None)));
        assert_eq!(parse("resourceVersion=7&resourceVersionMatch=Exact"), Some((Some(7), Some(7))));
        assert_eq!(parse("resourceVersion=0&continue=x"), Some((None, None)));
        for invalid in [
            "resourceVersion=x",
            "resourceVersionMatch=Exact",
            "resourceVersion=0&resourceVersionMatch=Exact",
            "resourceVersion=7&resourceVersionMatch=Any",
            "resourceVersion=7&continue=x",
            "sendInitialEvents=true",
        ] {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn resource_versions_of_watches() {
        let parse = |text: &str| for_watch(&Query::parse(text)).ok();
        let initial = |text: &str| parse(&format!("resourceVersionMatch=NotOlderThan&sendInitialEvents={text}"));
        assert_eq!(parse("resourceVersion=0"), Some(Start::Existing { at_least: 0, mark_end: false }));
        assert_eq!(parse("resourceVersion=7"), Some(Start::After(7)));
        assert_eq!(initial("true&resourceVersion=7"), Some(Start::Existing { at_least: 7, mark_end: true }));
        assert_eq!(initial("false"), Some(Start::Now));
        assert_eq!(parse("sendInitialEvents=true"), None);
        assert_eq!(parse("resourceVersionMatch=NotOlderThan"), None);
    }
}
