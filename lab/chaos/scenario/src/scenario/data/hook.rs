//! The `[[hook]]` table: a command that the application needs, such as an installer or an unseal.

use std::{collections::BTreeMap, fmt};

use serde::Deserialize;
use toml::Spanned;

use super::{DataCheck, DataClient, DataTable, EnvValue, Source};
use crate::Result;

const MAX_HOOKS: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum HookTime {
    /// Once the application's containers have started, and before it has to be Ready.
    Before,
    /// The same, each time that a node has its power back.
    AfterReturn,
}

impl fmt::Display for HookTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Before => "before",
            Self::AfterReturn => "after-return",
        })
    }
}

#[derive(Clone, Debug)]
pub struct Hook {
    pub when: HookTime,
    pub command: Vec<String>,
    /// A hook runs in the client Pod of a data check, as that check's `setup`.
    client: DataCheck,
}

impl Hook {
    pub fn namespace(&self) -> &str {
        &self.client.namespace
    }

    pub fn env(&self) -> &BTreeMap<String, EnvValue> {
        &self.client.env
    }

    /// A data check with the hook's image and variables, whose `setup` is `command`.
    pub fn client(&self, command: &[String]) -> DataCheck {
        let mut check = self.client.clone();
        if let DataClient::Commands(commands) = &mut check.client {
            commands.setup = Some(command.to_vec());
        }
        check
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::scenario) struct HookTable {
    when: HookTime,
    command: Spanned<Vec<String>>,
    image: Option<Spanned<String>>,
    image_of: Option<Spanned<String>>,
    namespace: Option<Spanned<String>>,
    env: Option<Spanned<BTreeMap<String, EnvValue>>>,
}

impl Source<'_> {
    pub(in crate::scenario) fn hooks(&self, tables: &[Spanned<HookTable>]) -> Result<Vec<Hook>> {
        self.forbid(tables.get(MAX_HOOKS).map(Spanned::span), format!("a scenario can have {MAX_HOOKS} hooks"))?;
        tables.iter().map(|table| self.hook(table)).collect()
    }

    fn hook(&self, spanned: &Spanned<HookTable>) -> Result<Hook> {
        let table = spanned.get_ref();
        if table.image.is_none() && table.image_of.is_none() {
            return Err(self.error(spanned.span(), "a hook needs `image` or `image_of`"));
        }
        let unused = Some(Spanned::new(spanned.span(), vec!["false".to_owned()]));
        let client = DataTable {
            image: table.image.clone(),
            image_of: table.image_of.clone(),
            namespace: table.namespace.clone(),
            env: table.env.clone(),
            setup: Some(table.command.clone()),
            write: unused.clone(),
            read: unused,
            ..DataTable::default()
        };
        let client = self.data_check(&Spanned::new(spanned.span(), client))?;
        Ok(Hook { when: table.when, command: table.command.get_ref().clone(), client })
    }
}
