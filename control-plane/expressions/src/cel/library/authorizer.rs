//! `authorizer.group('apps').resource('deployments').check('create').allowed()` and its relatives.

use std::sync::Arc;

use trellis_model::names;
use trellis_model::rbac::{Access, ResourceAccess};

use super::{Arguments, Opaque, Row, mismatch};
use crate::cel::cost::{Cost, UNIT};
use crate::cel::value::{Text, Value};
use crate::cel::{Decision, Error, Result};

pub(in crate::cel) const AUTHORIZER: &str = "Authorizer";
pub(in crate::cel) const RESOURCE_CHECK: &str = "ResourceCheck";
/// As in Kubernetes, this allows two checks in one expression.
const CHECK_COST: u64 = 350_000;
/// The steps that a check counts as. It reads the bindings of a user.
const CHECK_STEPS: usize = 10_000;

pub(super) const ROWS: &[Row] = &[
    ("Authorizer.serviceAccount(string, string) Authorizer", UNIT, service_account),
    ("Authorizer.path(string) PathCheck", UNIT, |c| {
        required(c, "path")?;
        refine(c, Stage::Path, |check| &mut check.path)
    }),
    ("Authorizer.group(string) GroupCheck", UNIT, |c| refine(c, Stage::Group, |check| &mut check.group)),
    ("GroupCheck.resource(string) ResourceCheck", UNIT, |c| {
        required(c, "resource")?;
        refine(c, Stage::Resource, |check| &mut check.resource)
    }),
    ("ResourceCheck.subresource(string) ResourceCheck", UNIT, |c| {
        refine(c, Stage::Resource, |check| &mut check.subresource)
    }),
    ("ResourceCheck.namespace(string) ResourceCheck", UNIT, |c| {
        refine(c, Stage::Resource, |check| &mut check.namespace)
    }),
    ("ResourceCheck.name(string) ResourceCheck", UNIT, |c| refine(c, Stage::Resource, |check| &mut check.name)),
    // RBAC does not look at selectors.
    (
        "ResourceCheck.fieldSelector(string) ResourceCheck; ResourceCheck.labelSelector(string) ResourceCheck",
        Cost::Scan(1),
        |c| c.get(0).cloned(),
    ),
    ("PathCheck.check(string) Decision; ResourceCheck.check(string) Decision", Cost::Fixed(CHECK_COST), check),
    ("Decision.allowed() bool", UNIT, |c| Ok(Value::Bool(decision(c)?.allowed))),
    ("Decision.reason() string", UNIT, |c| c.new_string(&decision(c)?.reason)),
    // A check reads the local replica, which cannot fail.
    ("Decision.errored() bool", UNIT, |_| Ok(Value::Bool(false))),
    ("Decision.error() string", UNIT, |_| Ok(Value::String(Text::Borrowed("")))),
];

/// How far a check has been specified, which is its CEL type.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub enum Stage {
    #[default]
    Authorizer,
    Path,
    Group,
    Resource,
}

impl Stage {
    pub(super) fn type_name(self) -> &'static str {
        match self {
            Self::Authorizer => AUTHORIZER,
            Self::Path => "PathCheck",
            Self::Group => "GroupCheck",
            Self::Resource => RESOURCE_CHECK,
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct AccessCheck {
    pub stage: Stage,
    /// A namespace and name; `None` for the user of the request.
    pub service_account: Option<(Arc<str>, Arc<str>)>,
    pub path: Arc<str>,
    pub group: Arc<str>,
    pub resource: Arc<str>,
    pub subresource: Arc<str>,
    pub namespace: Arc<str>,
    pub name: Arc<str>,
}

impl AccessCheck {
    pub(super) fn text_bytes(&self) -> usize {
        let texts = [&self.path, &self.group, &self.resource, &self.subresource, &self.namespace, &self.name];
        texts.into_iter().map(|text| text.len()).sum()
    }
}

impl From<AccessCheck> for Value<'_> {
    fn from(check: AccessCheck) -> Self {
        Self::Opaque(Arc::new(Opaque::AccessCheck(check)))
    }
}

fn receiver<'c>(c: &Arguments<'c, '_>) -> Result<&'c AccessCheck> {
    if let Opaque::AccessCheck(check) = c.opaque(0)? { Ok(check) } else { Err(mismatch()) }
}

fn decision<'c>(c: &Arguments<'c, '_>) -> Result<&'c Decision> {
    if let Opaque::Decision(decision) = c.opaque(0)? { Ok(decision) } else { Err(mismatch()) }
}

fn required(c: &Arguments<'_, '_>, what: &str) -> Result<()> {
    if c.slow_str(1)?.trim().is_empty() { Err(Error::failed(format!("{what} must not be empty"))) } else { Ok(()) }
}

/// The receiver with one field set to the argument.
fn refine<'a>(c: &Arguments<'_, 'a>, stage: Stage, field: fn(&mut AccessCheck) -> &mut Arc<str>) -> Result<Value<'a>> {
    let mut check = AccessCheck { stage, ..receiver(c)?.clone() };
    *field(&mut check) = c.str(1)?.into();
    c.new_opaque(Opaque::AccessCheck(check))
}

fn service_account<'a>(c: &Arguments<'_, 'a>) -> Result<Value<'a>> {
    let (namespace, name) = (c.slow_str(1)?, c.slow_str(2)?);
    if !names::check_dns1123_label(namespace).is_empty() || !names::check_dns1123_subdomain(name).is_empty() {
        return Err(Error::failed("invalid namespace or name of a ServiceAccount"));
    }
    let service_account = Some((namespace.into(), name.into()));
    c.new_opaque(Opaque::AccessCheck(AccessCheck { service_account, ..AccessCheck::default() }))
}

fn check<'a>(c: &Arguments<'_, 'a>) -> Result<Value<'a>> {
    let (check, verb) = (receiver(c)?, c.str(1)?);
    let AccessCheck { path, group, resource, subresource, namespace, name, .. } = check;
    let access = match check.stage {
        Stage::Path => Access::Path { verb, path },
        _ => Access::Resource(ResourceAccess { verb, group, resource, subresource, namespace, name }),
    };
    c.budget.step(CHECK_STEPS)?;
    let service_account = check.service_account.as_ref().map(|(namespace, name)| (&**namespace, &**name));
    c.new_opaque(Opaque::Decision(c.authorizer.ok_or_else(mismatch)?.check(service_account, &access)))
}
