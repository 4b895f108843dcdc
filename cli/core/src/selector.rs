//! The selectors of the command line. A blank one would match every object, so it never becomes a [`Selector`].

use std::convert::Infallible;
use std::str::FromStr;

use trellis_model::selector::FieldSelector;

use crate::error::CliError;

/// A label or field selector with at least one requirement. The server checks its syntax.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selector(String);

impl Selector {
    /// Its text, in kubectl's syntax.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// The value of a selector flag. It is blank if a script passes an unset variable, as in `-l "$A $B"`.
#[derive(Clone, Debug)]
pub struct SelectorFlag(Option<Selector>);

impl SelectorFlag {
    /// Reads the value of `--field-selector`, where commas alone select everything too.
    pub fn fields(text: &str) -> Result<Self, Infallible> {
        let is_blank = FieldSelector::parse(text.trim()).is_ok_and(|selector| selector.is_everything());
        if is_blank { Ok(Self(None)) } else { text.parse() }
    }

    /// The selector, unless it is blank.
    pub fn get(&self) -> Option<&Selector> {
        self.0.as_ref()
    }

    /// The selector, for a command that would otherwise act on every object. `flag` names it in the error.
    pub fn required(&self, flag: &str) -> Result<&Selector, CliError> {
        self.get().ok_or_else(|| CliError::Usage(format!("the selector is empty: {flag} would match every object")))
    }
}

impl FromStr for SelectorFlag {
    type Err = Infallible;

    fn from_str(text: &str) -> Result<Self, Infallible> {
        Ok(Self(if text.trim().is_empty() { None } else { Some(Selector(text.to_owned())) }))
    }
}

/// The selector of an optional flag as a [`Query`](crate::session::Query) takes it.
pub fn query_text(flag: Option<&SelectorFlag>) -> String {
    flag.and_then(SelectorFlag::get).map(Selector::as_str).unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_selector_without_requirements_is_blank() {
        for text in ["", " ", "\t\n", "\u{a0}"] {
            assert_eq!(SelectorFlag::from_str(text).unwrap().get(), None, "{text:?}");
        }
        for text in ["", " ", ",", " ,, "] {
            assert_eq!(SelectorFlag::fields(text).unwrap().get(), None, "{text:?}");
        }
        assert_eq!(query_text(Some(&SelectorFlag::fields("a=b").unwrap())), "a=b");
    }
}
