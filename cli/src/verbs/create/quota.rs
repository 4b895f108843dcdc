//! `create quota`.

use serde_json::{Map, Value, json};

use crate::error::CliError;

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// Name of the ResourceQuota
    name: String,
    /// Limits, such as pods=10,requests.cpu=2
    #[arg(long, value_name = "RESOURCE=QUANTITY", value_delimiter = ',')]
    hard: Vec<String>,
    /// Count only Pods in all of these scopes, such as BestEffort
    #[arg(long, value_name = "SCOPE", value_delimiter = ',')]
    scopes: Vec<String>,
}

pub(crate) fn object(args: &Args) -> Result<Value, CliError> {
    let limit = |text: &String| match text.split_once('=') {
        Some((name, amount)) => Ok((name.to_owned(), amount.into())),
        None => Err(CliError::Usage(format!("--hard {text:?}: expected RESOURCE=QUANTITY"))),
    };
    let mut spec = json!({"hard": args.hard.iter().map(limit).collect::<Result<Map<String, Value>, _>>()?});
    if !args.scopes.is_empty() {
        spec["scopes"] = json!(args.scopes);
    }
    Ok(json!({"metadata": {"name": args.name}, "spec": spec}))
}
