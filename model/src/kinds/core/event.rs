//! Event.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Event;

use crate::field::{FieldError, Path};
use crate::resource::{Column, ResourceInfo, Scope, Strategy};
use crate::table;

const COLUMNS: &[Column] = &[
    Column::new("LAST SEEN"),
    Column::new("TYPE"),
    Column::new("REASON"),
    Column::new("OBJECT"),
    Column::wide("SUBOBJECT"),
    Column::wide("SOURCE"),
    Column::new("MESSAGE"),
    Column::wide("FIRST SEEN"),
    Column::wide("COUNT"),
    Column::wide("NAME"),
];

impl Strategy for Event {
    const INFO: ResourceInfo = ResourceInfo {
        short_names: &["ev"],
        selectable_fields: &[
            "involvedObject.kind",
            "involvedObject.namespace",
            "involvedObject.name",
            "involvedObject.uid",
            "involvedObject.apiVersion",
            "involvedObject.resourceVersion",
            "involvedObject.fieldPath",
            "reason",
            "reportingComponent",
            "source",
            "type",
        ],
        indexed_fields: &["involvedObject.uid", "involvedObject.kind", "involvedObject.name"],
        ..ResourceInfo::new(Scope::Namespaced, 1, COLUMNS)
    };

    fn validate(&self, out: &mut Vec<FieldError>) {
        let about = self.involved_object.namespace.as_deref().unwrap_or_default();
        let own = self.metadata.namespace.as_deref().unwrap_or_default();
        // Events about cluster-scoped objects live in default.
        if about != own && !(about.is_empty() && own == "default") {
            out.push(FieldError::invalid(
                &Path::new("involvedObject").child("namespace"),
                about,
                "does not match event.namespace",
            ));
        }
    }

    fn fields(&self) -> Vec<(&'static str, String)> {
        let about = &self.involved_object;
        vec![
            ("involvedObject.kind", table::text(&about.kind)),
            ("involvedObject.namespace", table::text(&about.namespace)),
            ("involvedObject.name", table::text(&about.name)),
            ("involvedObject.uid", table::text(&about.uid)),
            ("involvedObject.apiVersion", table::text(&about.api_version)),
            ("involvedObject.resourceVersion", table::text(&about.resource_version)),
            ("involvedObject.fieldPath", table::text(&about.field_path)),
            ("reason", table::text(&self.reason)),
            ("reportingComponent", table::text(&self.reporting_component)),
            ("source", component(self)),
            ("type", table::text(&self.type_)),
        ]
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        let about = &self.involved_object;
        let event_time = self.event_time.as_ref().map(|t| t.0);
        let last_seen = (self.series.as_ref().and_then(|s| s.last_observed_time.as_ref()).map(|t| t.0))
            .or(self.last_timestamp.as_ref().map(|t| t.0))
            .or(event_time)
            .or(self.metadata.creation_timestamp.as_ref().map(|t| t.0));
        let source = match self.source.as_ref().and_then(|s| s.host.as_deref()).unwrap_or_default() {
            "" => component(self),
            host => format!("{}, {host}", component(self)),
        };
        vec![
            table::elapsed(last_seen, now),
            table::text(&self.type_),
            table::text(&self.reason),
            format!("{}/{}", table::text(&about.kind).to_ascii_lowercase(), table::text(&about.name)),
            table::text(&about.field_path),
            source,
            table::text(&self.message).trim().to_owned(),
            table::elapsed(self.first_timestamp.as_ref().map(|t| t.0).or(event_time), now),
            self.count.unwrap_or(1).to_string(),
            table::name(&self.metadata),
        ]
    }
}

fn component(event: &Event) -> String {
    let source = event.source.as_ref().and_then(|s| s.component.clone()).filter(|c| !c.is_empty());
    source.unwrap_or_else(|| table::text(&event.reporting_component))
}
