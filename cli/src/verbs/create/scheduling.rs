//! `create poddisruptionbudget` and `create priorityclass`.

use serde_json::{Map, Value, json};

use crate::error::CliError;

#[derive(clap::Args, Debug)]
#[command(group = clap::ArgGroup::new("rule").required(true))]
pub(crate) struct BudgetArgs {
    /// Name of the PodDisruptionBudget
    name: String,
    /// Labels of its Pods, such as app=web,tier=front
    #[arg(long, required = true, value_name = "KEY=VALUE", value_delimiter = ',')]
    selector: Vec<String>,
    /// Number or percentage of Pods that must stay available
    #[arg(long, group = "rule")]
    min_available: Option<String>,
    /// Number or percentage of Pods that may be unavailable
    #[arg(long, group = "rule")]
    max_unavailable: Option<String>,
}

pub(crate) fn budget(args: &BudgetArgs) -> Result<Value, CliError> {
    let label = |text: &String| match text.split_once('=') {
        Some((key, value)) => Ok((key.to_owned(), value.into())),
        None => Err(CliError::Usage(format!("--selector {text:?}: expected KEY=VALUE"))),
    };
    let labels = args.selector.iter().map(label).collect::<Result<Map<String, Value>, _>>()?;
    let mut spec = json!({"selector": {"matchLabels": labels}});
    for (field, text) in [("minAvailable", &args.min_available), ("maxUnavailable", &args.max_unavailable)] {
        if let Some(text) = text {
            spec[field] = text.parse::<i32>().map_or_else(|_| json!(text), Value::from);
        }
    }
    Ok(json!({"metadata": {"name": args.name}, "spec": spec}))
}

#[derive(clap::Args, Debug)]
pub(crate) struct PriorityArgs {
    /// Name of the PriorityClass
    name: String,
    /// The priority of its Pods
    #[arg(long, default_value_t = 0, allow_negative_numbers = true)]
    value: i32,
    /// Use it for Pods that name no class
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    global_default: Option<bool>,
    /// When to use it
    #[arg(long)]
    description: Option<String>,
    /// Whether its Pods evict Pods of lower priority
    #[arg(long, default_value = "PreemptLowerPriority", value_parser = ["PreemptLowerPriority", "Never"])]
    preemption_policy: String,
}

pub(crate) fn priority_class(args: &PriorityArgs) -> Value {
    let mut class = json!({"metadata": {"name": args.name}, "value": args.value, "preemptionPolicy": args.preemption_policy,
        "globalDefault": args.global_default.unwrap_or(false)});
    if let Some(description) = &args.description {
        class["description"] = json!(description);
    }
    class
}
