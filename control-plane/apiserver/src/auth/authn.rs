//! Authentication: from a request's certificate, bearer token and impersonation headers to a [`Caller`].

use std::collections::BTreeMap;

use http::{Extensions, HeaderMap, header::AUTHORIZATION};
use trellis_model::rbac::{Access, ResourceAccess};
use trellis_proto::pki::UserSubject;
use trellis_proto::server::{Login, PeerInfo};

use super::token::{API_AUDIENCE, invalid};
use super::user::{Token, User, UserInfo, split_service_account};
use super::{Auth, Caller};
use crate::error::ApiError;

const IMPERSONATE: &str = "impersonate-";
/// Each header is authorized separately.
const MAX_IMPERSONATION_HEADERS: usize = 64;

impl Auth {
    /// The holder of a request's certificate or, without one, its token.
    pub(crate) async fn identify(
        &self,
        headers: &HeaderMap,
        extensions: &Extensions,
    ) -> Result<Option<Caller>, ApiError> {
        let caller = match extensions.get::<PeerInfo>().and_then(certificate_holder) {
            Some(caller) => caller,
            None => {
                let Some(token) = bearer_token(headers)? else { return Ok(None) };
                let user = self.token_holder(token).await?;
                if let Some(login) = extensions.get::<Login>() {
                    login.confirm();
                }
                Caller::User(user)
            }
        };
        Ok(Some(caller))
    }

    async fn token_holder(&self, token: &str) -> Result<User, ApiError> {
        if let Some(user) = self.oidc_user(token).await? {
            return Ok(user);
        }
        let claims = self.verify_shared(token, &[API_AUDIENCE]).await?;
        let user = User::new(claims.user());
        Ok(User { token: Some(Token::ServiceAccount(claims)), ..user })
    }

    /// The user that the headers ask to act as, if they do.
    pub(crate) async fn impersonate(&self, caller: &Caller, headers: &HeaderMap) -> Result<Option<Caller>, ApiError> {
        const AUTHENTICATION: &str = "authentication.k8s.io";
        let Some(wanted) = impersonated(headers)? else { return Ok(None) };
        let access =
            |group, resource, name| ResourceAccess { verb: "impersonate", group, resource, name, ..Default::default() };
        let account = split_service_account(&wanted.name);
        let mut needed = vec![match account {
            Some((namespace, name)) => ResourceAccess { namespace, ..access("", "serviceaccounts", name) },
            None => access("", "users", &wanted.name),
        }];
        needed.extend(wanted.groups.iter().map(|group| access("", "groups", group)));
        needed.extend((!wanted.uid.is_empty()).then(|| access(AUTHENTICATION, "uids", &wanted.uid)));
        for (key, values) in &wanted.extra {
            for value in values {
                needed.push(ResourceAccess { subresource: key, ..access(AUTHENTICATION, "userextras", value) });
            }
        }
        for access in needed {
            self.require(caller, &Access::Resource(access)).await?;
        }
        let groups = match account {
            Some((namespace, name)) if wanted.groups.is_empty() => UserInfo::service_account(namespace, name).groups,
            _ => UserInfo::authenticated(String::new(), wanted.groups).groups,
        };
        tracing::info!(%caller, user = ?wanted.name, ?groups, "impersonating");
        let token = if let Caller::User(own) = caller { own.token.clone() } else { None };
        Ok(Some(Caller::User(User { token, ..User::new(UserInfo { groups, ..wanted }) })))
    }
}

fn certificate_holder(peer: &PeerInfo) -> Option<Caller> {
    if let Some(identity) = &peer.identity {
        return Some(Caller::Peer(identity.clone()));
    }
    let subject = UserSubject::from_der(peer.certificate.as_deref()?)?;
    Some(Caller::User(User::new(UserInfo::authenticated(subject.name, subject.groups))))
}

fn bearer_token(headers: &HeaderMap) -> Result<Option<&str>, ApiError> {
    let Some(header) = headers.get(AUTHORIZATION) else { return Ok(None) };
    match header.to_str().ok().and_then(|text| text.split_once(' ')) {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => Ok(Some(token.trim())),
        _ => Err(invalid("the Authorization header must be \"Bearer TOKEN\"")),
    }
}

/// The user that the `Impersonate-*` headers ask for.
fn impersonated(headers: &HeaderMap) -> Result<Option<UserInfo>, ApiError> {
    let (mut user, mut groups, mut uid) = (None, Vec::new(), String::new());
    let mut extra = BTreeMap::<String, Vec<String>>::new();
    let mut count = 0;
    for (header, value) in headers {
        let Some(field) = header.as_str().strip_prefix(IMPERSONATE) else { continue };
        count += 1;
        if count > MAX_IMPERSONATION_HEADERS {
            let message = format!("a request can have at most {MAX_IMPERSONATION_HEADERS} impersonation headers");
            return Err(ApiError::BadRequest(message));
        }
        let value = String::from_utf8(value.as_bytes().to_vec()).ok().filter(|value| !value.is_empty());
        let value = value.ok_or_else(|| ApiError::BadRequest(format!("the header {header} is empty or not UTF-8")))?;
        match (field, field.strip_prefix("extra-")) {
            ("user", _) if user.is_none() => user = Some(value),
            ("uid", _) if uid.is_empty() => uid = value,
            ("group", _) => groups.push(value),
            (_, Some(key)) => {
                let key = percent_encoding::percent_decode_str(key).decode_utf8_lossy();
                extra.entry(key.into_owned()).or_default().push(value);
            }
            _ => return Err(ApiError::BadRequest(format!("the header {header} is repeated or unknown"))),
        }
    }
    match user {
        Some(name) => Ok(Some(UserInfo { name, uid, groups, extra })),
        None if count == 0 => Ok(None),
        None => Err(ApiError::BadRequest("impersonating a group, uid or extra field needs Impersonate-User".into())),
    }
}
