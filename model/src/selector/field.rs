//! Field selectors: `metadata.name=x,spec.nodeName!=n`, over the fields that Kubernetes lets each
//! kind be selected by.

use super::SelectorError;
use crate::resource::Resource;

#[derive(Clone, Debug, PartialEq, Eq)]
struct Term {
    field: String,
    value: String,
    negated: bool,
}

/// A field selector, ready to match. The empty one matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldSelector {
    terms: Vec<Term>,
}

impl FieldSelector {
    /// Reads the text; `\,`, `\=` and `\\` stand for the characters themselves.
    pub fn parse(text: &str) -> Result<Self, SelectorError> {
        let bad = |why: &str| SelectorError::Field { text: text.to_owned(), why: why.to_owned() };
        let mut terms = Vec::new();
        for part in split_terms(text) {
            if part.is_empty() {
                continue;
            }
            let (field, value, negated) =
                split_operator(part).ok_or_else(|| bad(&format!("{part:?} has no operator; use FIELD=VALUE")))?;
            let value = unescape(value).map_err(bad)?;
            terms.push(Term { field: field.trim().to_owned(), value, negated });
        }
        Ok(FieldSelector { terms })
    }

    /// Refuses fields that the kind cannot be selected by.
    pub fn check(&self, kind: Resource) -> Result<(), SelectorError> {
        let known: Vec<&str> = kind.selectable_fields().collect();
        match self.terms.iter().find(|t| !known.contains(&t.field.as_str())) {
            None => Ok(()),
            Some(t) => Err(SelectorError::FieldNotSupported {
                kind: kind.name(),
                field: t.field.clone(),
                supported: known.join(", "),
            }),
        }
    }

    /// Whether it matches every object.
    pub fn is_everything(&self) -> bool {
        self.terms.is_empty()
    }

    /// The value that the field must have, if the selector pins it: for the use of an index.
    pub fn required_value(&self, field: &str) -> Option<&str> {
        self.terms.iter().find(|t| !t.negated && t.field == field).map(|t| t.value.as_str())
    }

    /// Whether an object matches, whose fields `get` tells; an absent field is empty.
    pub fn matches<'a>(&self, get: impl Fn(&str) -> Option<&'a str>) -> bool {
        self.terms.iter().all(|t| (get(&t.field).unwrap_or_default() == t.value) != t.negated)
    }
}

fn split_terms(text: &str) -> Vec<&str> {
    let mut escaped = false;
    let is_separator = |c: char| {
        let was_escaped = escaped;
        escaped = c == '\\' && !was_escaped;
        c == ',' && !was_escaped
    };
    text.split(is_separator).collect()
}

fn split_operator(part: &str) -> Option<(&str, &str, bool)> {
    let i = part.find('=')?;
    if let Some(field) = part[..i].strip_suffix('!') {
        return Some((field, &part[i + 1..], true));
    }
    let value = &part[i + 1..];
    Some((&part[..i], value.strip_prefix('=').unwrap_or(value), false))
}

fn unescape(value: &str) -> Result<String, &'static str> {
    let mut out = String::with_capacity(value.len());
    let mut chars = value.chars();
    while let Some(c) = chars.next() {
        match c {
            '\\' => match chars.next() {
                Some(e @ ('\\' | ',' | '=')) => out.push(e),
                _ => return Err("a backslash must be followed by a comma, '=' or a backslash"),
            },
            '=' => return Err("a value's '=' is written \"\\=\""),
            c => out.push(c),
        }
    }
    Ok(out)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;
    use crate::AnyObject;
    use serde_json::json;
    use std::collections::BTreeMap;

    fn pod() -> AnyObject {
        let v = json!({"apiVersion":"v1","kind":"Pod","metadata":{"name":"a","namespace":"d"},
            "spec":{"containers":[],"nodeName":"n1"},"status":{"phase":"Running"}});
        AnyObject::from_value(Resource::Pod, &v).unwrap().0
    }

    #[test]
    fn table() {
        let fields = BTreeMap::from_iter(pod().fields());
        for (text, want) in [
            ("", true),
            ("metadata.name=a", true),
            ("metadata.name==a,spec.nodeName=n1", true),
            ("spec.nodeName!=n1", false),
            ("status.phase!=Running", false),
            ("status.podIP=", true),
        ] {
            let s = FieldSelector::parse(text).unwrap();
            s.check(Resource::Pod).unwrap();
            assert_eq!(s.matches(|name| fields.get(name).map(String::as_str)), want, "{text}");
        }
    }

    #[test]
    fn every_supported_field_is_told() {
        let pod = pod();
        let told: Vec<&str> = pod.fields().into_iter().map(|(f, _)| f).collect();
        for f in Resource::Pod.selectable_fields() {
            assert!(told.contains(&f), "{f}");
        }
    }

    #[test]
    fn refused() {
        assert!(FieldSelector::parse("metadata.name").is_err());
        assert!(FieldSelector::parse("a=b\\x").is_err());
        assert_eq!(FieldSelector::parse("a=b\\,c").unwrap().required_value("a"), Some("b,c"));
        let e = FieldSelector::parse("spec.foo=1").unwrap().check(Resource::Pod).unwrap_err();
        assert!(e.to_string().starts_with("field label not supported: spec.foo"), "{e}");
    }
}
