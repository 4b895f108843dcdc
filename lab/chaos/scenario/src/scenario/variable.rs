//! `{ variable = "NAME" }`: a credential that a scenario takes from the environment, so that no file has it.

use serde::Deserialize;
use toml::{Table, Value};

/// `trellis-lab` keeps only these variables when it runs sudo.
const PREFIX: &str = "TRELLIS_";

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(try_from = "Reference")]
pub struct Variable(String);

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "{ variable = \"TRELLIS_NAME\" }")]
pub struct Reference {
    variable: String,
}

#[derive(Debug, thiserror::Error)]
#[error("a variable's name must begin with {PREFIX}, and have only letters, digits and _")]
pub struct InvalidName;

impl TryFrom<Reference> for Variable {
    type Error = InvalidName;

    fn try_from(Reference { variable }: Reference) -> Result<Self, InvalidName> {
        let is_valid = variable.starts_with(PREFIX) && variable.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
        if is_valid { Ok(Self(variable)) } else { Err(InvalidName) }
    }
}

impl Variable {
    /// `TRELLIS_HEADER_X_TOKEN` for `header x-token`.
    pub fn for_words(words: &str) -> Self {
        Self(PREFIX.to_owned() + &words.to_ascii_uppercase().replace(|c: char| !c.is_ascii_alphanumeric(), "_"))
    }

    pub fn name(&self) -> &str {
        &self.0
    }

    pub fn to_value(&self) -> Value {
        Table::from_iter([("variable".to_owned(), self.0.as_str().into())]).into()
    }
}
