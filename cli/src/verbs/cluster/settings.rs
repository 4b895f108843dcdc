//! `cluster settings`. The names, defaults and rules come from the server.

use serde_json::{Value, json};
use trellis_model::settings::IPV6;
use trellis_proto::api::cluster_settings_client::ClusterSettingsClient;
use trellis_proto::api::{ClusterSetting, ListSettingsRequest, SettingChange, UpdateSettingsRequest};

use crate::error::CliError;
use crate::output::{self, Format, table};
use crate::session::Session;
use crate::yaml;

/// Arguments of `cluster settings`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Option<Action>,
    /// Output format
    #[arg(short, long, value_enum, global = true)]
    output: Option<Format>,
}

#[derive(clap::Subcommand, Debug)]
enum Action {
    /// Print the value of a setting, or list all
    Get {
        /// Name of the setting
        name: Option<String>,
    },
    /// Change settings
    Set {
        /// The new values, which are applied together
        #[arg(required = true, value_name = "NAME=VALUE", value_parser = assignment)]
        changes: Vec<SettingChange>,
    },
    /// Restore the defaults of settings
    Reset {
        /// Names of the settings
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
}

fn assignment(text: &str) -> Result<SettingChange, String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok(SettingChange { name: name.to_owned(), value: Some(value.to_owned()) })
}

/// Runs the command.
pub(crate) async fn run(session: Session, args: Args) -> Result<(), CliError> {
    let (wanted, changes) = match args.action.unwrap_or(Action::Get { name: None }) {
        Action::Get { name } => (name, Vec::new()),
        Action::Set { changes } => (None, changes),
        Action::Reset { names } => (None, names.into_iter().map(|name| SettingChange { name, value: None }).collect()),
    };
    let mut settings = call(&session, &changes).await?;
    let api_address = changes.iter().rfind(|change| change.name == trellis_model::settings::API_ADDRESS.name);
    if let Some(address) = api_address.and_then(|change| change.value.as_ref()?.trim().parse().ok()) {
        crate::api_address::warn_if_unheld(&session, address).await;
    }
    let turns_ipv6_on = |change: &SettingChange| {
        change.name == IPV6.name && change.value.as_deref().is_some_and(|value| value != IPV6.default)
    };
    if changes.iter().any(turns_ipv6_on) {
        super::ipv6::warn_about_exposure();
        eprintln!("Running Pods get IPv6 when they are recreated; `trellis cluster ipv6` lists them.");
    }
    if let Some(name) = &wanted {
        settings.retain(|setting| setting.name == *name);
        if settings.is_empty() {
            return Err(CliError::Usage(format!("unknown setting {name:?}; `trellis cluster settings` lists them")));
        }
    } else if !changes.is_empty() {
        settings.retain(|setting| changes.iter().any(|change| change.name == setting.name));
    }
    let document = || json!({"settings": settings.iter().map(to_json).collect::<Vec<_>>()});
    output::print(&match args.output {
        Some(Format::Json) => output::json_text(&document()),
        Some(Format::Yaml) => yaml::write(&document()),
        Some(Format::Name) => settings.iter().map(|setting| format!("{}\n", setting.name)).collect(),
        _ if wanted.is_some() => settings.iter().map(|setting| format!("{}\n", setting.value)).collect(),
        _ => {
            let row =
                |s: &ClusterSetting| [&s.name, &s.value, &s.default_value, &s.description].map(String::clone).to_vec();
            table::render(["NAME", "VALUE", "DEFAULT", "DESCRIPTION"], &settings.iter().map(row).collect::<Vec<_>>())
        }
    })
}

/// Makes the changes, if there are any, and returns all settings.
pub(super) async fn call(session: &Session, changes: &[SettingChange]) -> Result<Vec<ClusterSetting>, CliError> {
    let reply = session.conn()?.call(|channel| {
        let (mut client, changes) = (ClusterSettingsClient::new(channel), changes.to_vec());
        async move {
            if changes.is_empty() {
                client.list(ListSettingsRequest { stale: false }).await
            } else {
                client.update(UpdateSettingsRequest { changes }).await
            }
        }
    });
    Ok(reply.await?.into_inner().settings)
}

pub(super) fn to_json(setting: &ClusterSetting) -> Value {
    json!({"name": setting.name, "value": setting.value, "default": setting.default_value,
        "description": setting.description})
}
