//! Checks that the services for clients keep their methods, and their messages the names, numbers and types of their
//! fields. `client_api.txt` records these. Regenerating it adds lines, and never removes one.

use std::collections::{BTreeMap, BTreeSet};
use std::{error::Error, fs};

use prost::Message;

use super::descriptors::{Descriptors, EnumType, MessageType, Method};
use super::{FOR_CLIENTS, REGENERATE};

const RECORD: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/grpc/reference/client_api.txt");
/// It travels in the details of an error, so no method names it.
const STATUS_DETAILS: &str = ".trellis.api.v1.StatusDetails";

/// A message or an enum.
#[derive(Default)]
struct Definition {
    /// One for each field or value.
    lines: Vec<String>,
    field_types: Vec<String>,
}

/// By full name.
#[derive(Default)]
struct Definitions(BTreeMap<String, Definition>);

impl Definitions {
    fn add(&mut self, scope: &str, messages: &[MessageType], enums: &[EnumType]) {
        for message in messages {
            let name = format!("{scope}.{}", message.name);
            let mut definition = Definition::default();
            for field in &message.fields {
                let label = if field.is_repeated() { "repeated " } else { "" };
                let element = short(field.element_type());
                definition.lines.push(format!(
                    "field {}.{} = {}: {label}{element}",
                    short(&name),
                    field.name,
                    field.number
                ));
                definition.field_types.push(field.type_name.clone());
            }
            self.add(&name, &message.messages, &message.enums);
            self.0.insert(name, definition);
        }
        for EnumType { name, values } in enums {
            let name = format!("{scope}.{name}");
            let lines = values.iter().map(|value| format!("value {}.{} = {}", short(&name), value.name, value.number));
            let definition = Definition { lines: lines.collect(), field_types: Vec::new() };
            self.0.insert(name, definition);
        }
    }
}

fn short(type_name: &str) -> &str {
    type_name.strip_prefix(".trellis.api.v1.").unwrap_or(type_name)
}

fn signature(method: &Method) -> String {
    let request = if method.client_streaming { "stream " } else { "" };
    let reply = if method.server_streaming { "stream " } else { "" };
    format!("{}({request}{}): {reply}{}", method.name, short(&method.input_type), short(&method.output_type))
}

/// A line for each method of the services for clients, and for each field and enum value that one can carry.
fn current_api() -> Result<BTreeSet<String>, prost::DecodeError> {
    let mut lines = BTreeSet::new();
    let mut definitions = Definitions::default();
    let mut pending = vec![STATUS_DETAILS.to_owned()];
    for file in Descriptors::decode(trellis_proto::DESCRIPTORS)?.files {
        definitions.add(&format!(".{}", file.package), &file.messages, &file.enums);
        for service in file.services {
            if !FOR_CLIENTS.iter().any(|(name, _)| *name == service.name) {
                continue;
            }
            for method in service.methods {
                lines.insert(format!("rpc {}.{}/{}", file.package, service.name, signature(&method)));
                pending.extend([method.input_type, method.output_type]);
            }
        }
    }
    while let Some(name) = pending.pop() {
        // A scalar has no definition, nor has a type that was already visited.
        if let Some(definition) = definitions.0.remove(&name) {
            lines.extend(definition.lines);
            pending.extend(definition.field_types);
        }
    }
    Ok(lines)
}

#[test]
fn the_services_for_clients_keep_their_methods_and_fields() -> Result<(), Box<dyn Error>> {
    let current = current_api()?;
    let recorded: BTreeSet<String> = fs::read_to_string(RECORD)?.lines().map(str::to_owned).collect();

    let broken = Vec::from_iter(recorded.difference(&current));
    assert!(broken.is_empty(), "clients depend on these; see Compatibility in CONTRIBUTING.md: {broken:#?}");

    if std::env::var_os("TRELLIS_UPDATE_DOCS").is_some() {
        return Ok(fs::write(RECORD, Vec::from_iter(current).join("\n") + "\n")?);
    }
    let added = Vec::from_iter(current.difference(&recorded));
    assert!(added.is_empty(), "client_api.txt lacks {added:#?}; run: {REGENERATE}");
    Ok(())
}
